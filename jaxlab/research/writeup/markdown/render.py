"""Renders a Markdown paper as Typst source.

Text is always quoted. Measured values are printed in color, and Typst reports where
each of them starts and ends; see `pdf.Span`.
"""

import re
from collections.abc import Iterable
from typing import Any

from jaxlab.research.writeup import facts, fonts, manuscript
from jaxlab.research.writeup.markdown import formulas, syntax
from jaxlab.research.writeup.markdown.formulas import quote

FORMULA = r"/\*<\*/.*?/\*>\*/"
"""Matches a formula in Typst source, whose form depends on latex2mathml's version."""

_PREAMBLE = """\
#let mark(..what) = box(width: 0pt)[#metadata(what.pos())<span>]
#let span(kind, id, body) = box(mark(kind, id, "start") + body + mark(kind, id, "end"))
#set page(paper: "a4", margin: (x: 2.6cm, top: 2.4cm, bottom: 2.6cm), footer: context {
  set text(8pt)
  [#FOOTER #h(1fr)]
  counter(page).display("1")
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
_SPAN_QUERY = (
    "#place[#context [#metadata(query(<span>).map(m => (m.value, "
    "m.location().position())))<spans>]]"
)

# The source of each element; `@` stands for its content.
_FORMS = {
    "strong": "#strong[@]",
    "em": "#emph[@]",
    "s": "#strike[@]",
    "hardbreak": "#linebreak()",
    "hr": "#line(length: 100%, stroke: 0.5pt)",
    "blockquote": "#quote(block: true)[@]",
    "bullet_list": "#list(tight: false, @)",
    "ordered_list": "#enum(tight: false, @)",
    "list_item": "[@],",
    "title": '#align(center)[#set par(justify: false);#text(16pt, weight: "bold")[@]]',
    "byline": "#align(center)[@]",
    "abstract": "#pad(x: 1.2cm, y: 0.6em)[*Abstract.* @]",
    "section": "#heading(level: 1)[@]",
    "subsection": "#heading(level: 2, text(10pt)[@])",
    "caption": "#caption[@]",
    "keep": "#keep[@]",
    # At the top of a page, a figure could precede the title or its own section.
    "figure": "#place(bottom + center, float: true, clearance: 1.8em)[@]",
    "flush": "#place.flush()",
    "upper": "#apart(above: 1.8em, sticky: true)[@]",
    "lower": "#apart(below: 1.8em)[@]",
    "cite": '#box(cite(label("@")))',
    "image": '#image("../figures/@.svg", width: 100%)',
    "references": '#bibliography("refs.bib", title: "References", style: "ieee")',
}
_SHORT = 700
"""A paragraph of fewer characters is not split across pages."""


class _Writer:
    """Renders syntax trees as Typst."""

    def __init__(self, parts: list[syntax.Part], ledger: facts.Ledger) -> None:
        self.ledger = ledger
        self.floats = syntax.list_floats(parts)
        self.counts = {"figure": 0, "table": 0}
        self.pending: list[Any] = []  # images, which follow their paragraph
        self.printed = ""  # the text of the current paragraph so far

    def form(self, name: str, content: str = "") -> str:
        return _FORMS[name].replace("@", content)

    def text(self, text: str) -> str:
        self.printed += text
        long_words = re.compile(r"\S{24,}")  # such as arms' names; they may wrap
        breakable = long_words.sub(_mark_breaks, re.sub(r"[ \t\r\n\0]+", " ", text))
        return "#box()".join(f"#{quote(piece)}" for piece in breakable.split("\0"))

    def fact(self, name: str, fmt: str = "") -> str:
        fact = self.ledger[name]
        text = facts.format_fact(facts.with_format(fact, fmt))
        if isinstance(fact["value"], str):
            return self.text(text)
        self.printed += text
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
        self.printed += "x"
        body = formulas.to_typst(node.content.strip(), self.placeholder)
        if node.type == "math_inline":
            return f"/*<*/${body}$/*>*/"
        return f"/*<*/$ {body} $/*>*/"

    def code(self, node: Any) -> str:
        code = node.content.rstrip("\n")
        self.printed += "x"
        if node.type == "code_inline":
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
            case "link":
                target = quote(node.attrs["href"] or "#")
                return f"#link({target})[{self.inline(node.children)}]"
            case "inline":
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
        return "\n\n".join(filter(None, rendered))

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
            case "ordered_list" if "start" in node.attrs:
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

        # markdown-it gives a column's alignment as a style such as "text-align:right".
        styles = [cell.attrs.get("style", ":left") for cell in rows[0]]
        aligns = [style.partition(":")[2] for style in styles]
        table = _format_table(head, body, aligns)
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
    ledger: facts.Ledger,
    footer: str,
    missing: str = "",
) -> str:
    """Returns the source of a paper without lint findings, to be compiled in `paper/`.

    `parts` are those of `syntax.parse_document`. The characters in `missing` are
    printed as code points.
    """
    writer = _Writer([*parts, appendix], ledger)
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

    head = f"#set document(title: {quote(plain_title)}, date: none)\n"
    head += _PREAMBLE.replace("FOOTER", quote(footer))
    for char in missing:
        head += f'#show "\\u{{{ord(char):x}}}": "{fonts.format_code_point(char)}"\n'
    return "\n\n".join([head, *rows, _SPAN_QUERY]) + "\n"


def _format_table(head: list[str], body: list[list[str]], aligns: list[str]) -> str:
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
