"""Renders a Markdown paper as Typst source and as LaTeX.

Text is always quoted or escaped. Measured values are spans (see `typeset`) and are
printed in color.
"""

import re
from collections.abc import Iterable
from typing import Any

from jaxlab.research.writeup import facts, fonts, manuscript, typeset
from jaxlab.research.writeup.claim_lint import PLACEHOLDER
from jaxlab.research.writeup.markdown import formulas, syntax
from jaxlab.research.writeup.typeset import escape_latex, quote

FORMULA = r"/\*<\*/.*?/\*>\*/"
"""Matches a formula in Typst source, whose form depends on latex2mathml's version."""

_TYPST_PREAMBLE = """\
#set page(paper: "a4", margin: (x: 2.6cm, top: 2.4cm, bottom: 2.6cm), footer: context {
  set text(8pt)
  [#FOOTER #h(1fr)]
  span("page", "", counter(page).display("1"))
})
#set text(font: "Libertinus Serif", size: 10pt, lang: "en", hyphenate: false)
#set par(justify: true, leading: 0.6em, spacing: 0.95em)
#show heading.where(level: 1): set text(12pt)
#show heading: set block(above: 1.4em, below: 0.8em)
#show raw.where(block: true): set par(justify: false, leading: 0.5em)
#show raw.where(block: true): block.with(fill: luma(246), inset: 6pt, width: 100%)
#show raw.where(block: true): set text(7pt)
#show table: set text(8.5pt)
#show table: set par(justify: false, leading: 0.45em)
#show link: underline
#show bibliography: set text(9pt)
#let fact(id, value) = text(rgb("#14508c"), span("fact", id, value))
#let keep(body) = block(breakable: false, width: 100%, body)
#let apart(..edges, body) = block(width: 100%, ..edges, body)
#let caption(body) = pad(x: 1cm, align(center, box(align(left, text(9pt, body)))))
"""
_LATEX_PREAMBLE = r"""\usepackage{amsmath,amssymb,longtable,color}
\newcommand{\jlvalue}[2]{\textcolor[rgb]{0.08,0.31,0.55}{\jlfact{#1}{#2}}}
\begin{document}"""

# Typst and LaTeX by element; `@` stands for its content.
_FORMS = {
    "strong": ("#strong[@]", r"\textbf{@}"),
    "em": ("#emph[@]", r"\emph{@}"),
    "s": ("#strike[@]", "[@]"),
    "hardbreak": ("#linebreak()", r"\newline "),
    "hr": ("#line(length: 100%, stroke: 0.5pt)", r"\noindent\hrulefill"),
    "blockquote": ("#quote(block: true)[@]", r"\begin{quote}@\end{quote}"),
    "bullet_list": ("#list(tight: false, @)", r"\begin{itemize}@\end{itemize}"),
    "ordered_list": ("#enum(tight: false, @)", r"\begin{enumerate}@\end{enumerate}"),
    "list_item": ("[@],", r"\item{} @"),
    "title": (
        '#align(center)[#set par(justify: false);#text(16pt, weight: "bold")[@]]',
        r"\begin{center}\Large\bfseries @\end{center}",
    ),
    "byline": ("#align(center)[@]", r"\begin{center}@\end{center}"),
    "abstract": (
        "#pad(x: 1.2cm, y: 0.6em)[*Abstract.* @]",
        r"\begin{abstract}@\end{abstract}",
    ),
    "section": ("#heading(level: 1)[@]", r"\section*{@}"),
    "subsection": ("#heading(level: 2, text(10pt)[@])", r"\subsection*{@}"),
    "caption": ("#caption[@]", r"\begin{center}\small @\end{center}"),
    "keep": ("#keep[@]", "@"),
    # At the top of a page, a figure could precede the title or its own section.
    "figure": ("#place(bottom + center, float: true, clearance: 1.8em)[@]", "@"),
    "flush": ("#place.flush()", ""),
    "upper": ("#apart(above: 1.8em, sticky: true)[@]", "@"),
    "lower": ("#apart(below: 1.8em)[@]", "@"),
    "cite": ('#span("cite", "@", cite(label("@")))', r"\cite{@}"),
    "image": (
        '#image("../figures/@.svg", width: 100%)',
        r"\noindent\includegraphics[width=\linewidth]{../figures/@.pdf}\par",
    ),
    "references": (
        '#bibliography("refs.bib", title: "References", style: "ieee")',
        r"\bibliographystyle{plain}\bibliography{refs}",
    ),
}
_LATEX_PUNCTUATION = str.maketrans(
    {"‘": "`", "’": "'", "“": "``", "”": "''", "–": "--", "—": "---", "…": "..."}
)
_SHORT = 700
"""A paragraph of fewer characters is not split across pages."""


class _Writer:
    """Renders syntax trees as Typst, or with `latex` as LaTeX."""

    def __init__(
        self, parts: list[syntax.Part], ledger: manuscript.Facts, latex: bool
    ) -> None:
        self.ledger = ledger
        self.latex = latex
        self.floats = syntax.list_floats(parts)
        self.counts = {"figure": 0, "table": 0}
        self.pending: list[Any] = []  # images, which follow their paragraph
        self.printed = ""  # the text of the current paragraph so far

    def form(self, name: str, content: str = "") -> str:
        return _FORMS[name][self.latex].replace("@", content)

    def text(self, text: str) -> str:
        self.printed += text
        if self.latex:
            return escape_latex(text.translate(_LATEX_PUNCTUATION))
        long_words = re.compile(r"\S{24,}")  # such as arms' names; they may wrap
        breakable = long_words.sub(_mark_breaks, re.sub(r"[ \t\r\n\0]+", " ", text))
        return "#box()".join(f"#{quote(piece)}" for piece in breakable.split("\0"))

    def fact(self, name: str, fmt: str = "") -> str:
        fact = self.ledger[name]
        text = facts.format_fact(facts.with_format(fact, fmt))
        if isinstance(fact["value"], str):
            return self.text(text)
        self.printed += text
        if self.latex:
            return rf"\jlvalue{{\detokenize{{{name}}}}}{{{escape_latex(text)}}}"
        return f"#fact({quote(f'{name}:{fmt}' if fmt else name)}, {quote(text)})"

    def placeholder(self, source: str) -> str:
        kind, name, fmt = syntax.read_placeholder(source)
        if kind == "fact":
            return self.fact(name, fmt)
        if kind == "cite":
            return self.form("cite", name)
        if kind != "claim":
            return self.text(f"{kind.title()}\xa0{self.floats[kind].index(name) + 1}")
        first, *rest = manuscript.expand_claim(name, self.ledger)
        if first.kind == "text" and self.printed.rstrip()[-1:] in ".?!":
            first = first._replace(value=first.value[0].upper() + first.value[1:])
        render = {"text": self.text, "fact": self.fact}
        return "".join(render[kind](value) for kind, value in (first, *rest))

    def math(self, node: Any) -> str:
        tex = node.content.strip()
        inline = node.type == "math_inline"
        self.printed += "x"
        if not self.latex:
            body = formulas.to_typst(tex, self.placeholder)
            return f"/*<*/${body}$/*>*/" if inline else f"/*<*/$ {body} $/*>*/"
        tex = PLACEHOLDER.sub(lambda m: rf"\text{{{self.placeholder(m[0])}}}", tex)
        if re.match(r"\\begin\{(align|equation|gather)\*?\}", tex):
            return tex
        return f"${tex}$" if inline else rf"\[{tex}\]"

    def code(self, node: Any) -> str:
        code = node.content.rstrip("\n")
        inline = node.type == "code_inline"
        self.printed += "x"
        if self.latex:
            lines = [escape_latex(x).replace(" ", "\\ ") for x in code.split("\n")]
            body = "\\newline\n".join(rf"\texttt{{\mbox{{}}{x}}}" for x in lines)
            return body if inline else rf"{{\noindent\footnotesize {body}\par}}"
        if inline:
            return f"#raw({quote(code)})"
        language = quote("".join(node.info.split()[:1]) or "txt")
        block = f"#raw(block: true, lang: {language}, {quote(code)})"
        return self.form("keep", block) if code.count("\n") < 15 else block

    def inline(self, nodes: Iterable[Any]) -> str:
        return "".join(map(self.render_inline, nodes))

    def render_inline(self, node: Any) -> str:
        match node.type:
            case "text" | "text_special":
                return self.text(node.content)
            case "softbreak":
                before = getattr(node.previous_sibling, "type", "")
                return "" if before == "math_inline_double" else self.text(" ")
            case "placeholder":
                return self.placeholder(node.content)
            case "code_inline":
                return self.code(node)
            case "image":
                self.pending.append(node)
                return ""
            case "link" if not self.latex:
                target = quote(node.attrs["href"] or "#")
                return f"#link({target})[{self.inline(node.children)}]"
            case "link" | "inline":
                return self.inline(node.children)
            case kind if kind in syntax.MATH:
                return self.math(node)
        return self.form(node.type, self.inline(node.children))

    def line(self, node: Any) -> str:
        self.printed = ""
        return self.inline(node.children)

    def caption(self, kind: str, node: Any) -> str:
        self.counts[kind] += 1
        label = self.form("strong", self.text(f"{kind.title()} {self.counts[kind]}. "))
        return self.form("caption", label + self.line(node))

    def blocks(self, parent: Any) -> str:
        rendered = []
        for node in parent.children:
            rendered.append(self.block(node))
            while self.pending:
                image = self.pending.pop(0)
                figure = self.form("image", syntax.figure_name(image))
                rendered.append(
                    self.form("figure", figure + self.caption("figure", image))
                )
        return typeset.BREAK.join(filter(None, rendered))

    def block(self, node: Any) -> str:
        if match := syntax.match_caption(node):
            caption = self.caption("table", syntax.parse_inline(match[1]))
            above = node.next_sibling is not None and node.next_sibling.type == "table"
            return self.form("upper" if above else "lower", caption)
        match node.type:
            case "paragraph":
                body = self.line(node)
                plain = node.parent.type == "root" and "#fact(" not in body
                keep = body and not plain and len(self.printed) < _SHORT
                return self.form("keep", body) if keep else body
            case "heading":
                level = "section" if node.tag in ("h1", "h2") else "subsection"
                return self.form(level, self.line(node))
            case "fence" | "code_block":
                return self.code(node)
            case "table":
                return self.table(node)
            case "ordered_list" if not self.latex and "start" in node.attrs:
                items = self.blocks(node)
                return self.form(node.type, f"start: {node.attrs['start']}, {items}")
            case kind if kind in syntax.MATH:
                return self.math(node)
        return self.form(node.type, self.blocks(node))

    def table(self, node: Any) -> str:
        rows = [row.children for group in node.children for row in group.children]
        head = [self.form("strong", self.line(cell)) for cell in rows[0]]
        body = []
        for row in rows[1:]:
            body.append([self.line(cell) for cell in row])
        if self.latex:
            return _format_latex_table(head, body)

        # markdown-it gives a column's alignment as a style such as "text-align:right".
        styles = [cell.attrs.get("style", ":left") for cell in rows[0]]
        aligns = [style.partition(":")[2] for style in styles]
        table = _format_typst_table(head, body, aligns)
        if len(rows) < 12:  # a short table is not split across pages
            table = self.form("keep", table)
        # The gap goes on the side that has no caption.
        has_caption_above = syntax.match_caption(node.previous_sibling)
        if not has_caption_above and syntax.match_caption(node.next_sibling):
            return self.form("upper", table)
        return self.form("lower", table)


def _mark_breaks(word: re.Match[str]) -> str:
    return re.sub(r"([+=_/,]|[^+=_/,]{40})(?=.)", "\\1\0", word[0])


def render(
    parts: list[syntax.Part],
    appendix: syntax.Part,
    ledger: manuscript.Facts,
    footer: str,
    missing: str = "",
    latex: bool = False,
) -> str:
    """Returns the source of a paper without lint findings, to be compiled in `paper/`.

    `parts` are those of `syntax.parse_document`. The characters in `missing` are
    printed as code points.
    """
    writer = _Writer([*parts, appendix], ledger, latex)
    title, *byline = parts[0].tree.children
    rows = [writer.form("title", writer.line(title))]
    plain_title = writer.printed
    rows += [writer.form("byline", writer.block(node)) for node in byline]
    if abstract := writer.blocks(parts[1].tree):
        # A block would put the abstract's first line below its label.
        unkept = re.sub(r"^#keep\[", "#[", abstract)
        rows.append(writer.form("abstract", unkept))
    rows += [writer.blocks(part.tree) for part in parts[2:]]
    rows.append(writer.form("flush"))  # no figure floats into the references
    if syntax.placeholders(parts, "cite"):
        rows.append(writer.form("references"))
    rows.append(writer.blocks(appendix.tree))
    if latex:
        head = typeset.LATEX_PREAMBLE + _LATEX_PREAMBLE
        tail = rf"\noindent\footnotesize {escape_latex(footer)}" + "\n\\end{document}"
    else:
        head = typeset.SPAN_MACROS.replace("TITLE", quote(plain_title))
        head += _TYPST_PREAMBLE.replace("FOOTER", quote(footer))
        head += "".join(
            f'#show "\\u{{{ord(c):x}}}": "{fonts.format_code_point(c)}"\n'
            for c in missing
        )
        tail = f"#place[{typeset.SPAN_QUERY}]"
    return typeset.BREAK.join([head, *rows, tail]) + "\n"


def _format_latex_table(head: list[str], body: list[list[str]]) -> str:
    def format_row(cells: list[str]) -> str:
        # Without the braces, the `\\` before would take a leading `[` as its option.
        return "{}" + " & ".join(cells) + " \\\\\n"

    width = 0.8 / len(head)
    columns = rf"p{{{width:.2f}\linewidth}}" * len(head)
    rows = "".join(format_row(row) for row in body)
    content = f"\\hline\n{format_row(head)}\\hline\n{rows}\\hline"
    return rf"{{\small\begin{{longtable}}{{{columns}}}{content}\end{{longtable}}}}"


def _format_typst_table(
    head: list[str], body: list[list[str]], aligns: list[str]
) -> str:
    def format_row(cells: list[str]) -> str:
        return "".join(f"[{cell}], " for cell in cells)

    rule = "table.hline(stroke: 0.5pt), "
    options = (
        f"columns: {len(head)}, align: ({', '.join(aligns)},), "
        "stroke: none, inset: (x: 5pt, y: 3.5pt), "
    )
    lines = [f"{rule}table.header({format_row(head)}), {rule}"]
    lines += [format_row(row) for row in body]
    lines.append(rule)
    content = "\n".join(lines)
    return f"#align(center, table({options}{content}))"
