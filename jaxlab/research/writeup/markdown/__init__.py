"""Papers written in Markdown: their syntax, lint, appendix and typesetting.

Studies of protocol 1 keep the plain text of `manuscript` and `typeset`, so that their
papers verify and replay.
"""
