"""Escapes text for Typst and LaTeX, and marks the spans that Typst locates.

A span is anything that puts a number on the page, such as a fact or a citation.
"""

SPAN_MACROS = """\
#let mark(..what) = box(width: 0pt)[#metadata(what.pos())<span>]
#let long(kind, id, body) = mark(kind, id, "start") + body + mark(kind, id, "end")
#let span(kind, id, body) = box(long(kind, id, body))
#set document(title: TITLE, date: none)
"""
SPAN_QUERY = (
    "#context [#metadata(query(<span>).map(m => (m.value, "
    "m.location().position())))<spans>]"
)

BREAK = "\n\n"

LATEX_PREAMBLE = r"""\documentclass[a4paper]{article}
\usepackage[utf8]{inputenc}
\usepackage[T1]{fontenc}
\usepackage[margin=2.5cm]{geometry}
\usepackage{graphicx}
\newwrite\factsfile
\immediate\openout\factsfile=\jobname.facts
\newcommand{\jlfact}[2]{\immediate\write\factsfile{#1}#2}
\setlength{\emergencystretch}{3em}
"""


def quote(text: str) -> str:
    """Quotes text as a Typst string literal, in which nothing is markup."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'"{escaped}"'


_LATEX_ESCAPES = {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "−": "$-$",
    "<": "$<$",
    ">": "$>$",
    "|": "$|$",
    '"': "''",
    "\n": " ",
} | {c: "\\" + c for c in "&%$#_{}"}


def escape_latex(text: str) -> str:
    """Escapes text for LaTeX; characters outside Latin-1 become "?"."""
    plain = "".join(_LATEX_ESCAPES.get(c, c) for c in text)
    return plain.encode("latin-1", "replace").decode("latin-1")
