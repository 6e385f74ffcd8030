"""Papers written in Markdown: their syntax, lint, appendix and typesetting."""
