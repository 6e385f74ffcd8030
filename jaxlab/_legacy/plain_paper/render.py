"""Renders a plain-text manuscript as Typst and LaTeX, byte for byte as released."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from jaxlab._legacy.plain_paper.lint import expand
from jaxlab.research.writeup import facts
from jaxlab.research.writeup.manuscript import Document, Facts, Inline
from jaxlab.research.writeup.typeset import (
    BREAK,
    LATEX_PREAMBLE,
    SPAN_MACROS,
    SPAN_QUERY,
    escape_latex,
    quote,
)

LAYOUTS = {
    1: """\
#set page(paper: "a4", margin: 2.5cm, footer: context {
  set text(8pt)
  [#FOOTER #h(1fr)]
  span("page", "", counter(page).display("1"))
})
#set text(font: "Libertinus Serif", size: 10.5pt, lang: "en", hyphenate: false)
#set par(justify: false)
#show heading: set block(above: 1.4em, below: 0.8em)
#show table: set text(8.5pt)
""",
    2: """\
#set page(paper: "a4", margin: (x: 2.4cm, top: 2.2cm, bottom: 2.4cm), footer: context {
  set text(8pt)
  [#FOOTER #h(1fr)]
  span("page", "", counter(page).display("1"))
})
#set text(font: "Libertinus Serif", size: 10pt, lang: "en", hyphenate: false)
#set par(justify: false, leading: 0.6em, spacing: 0.85em)
#show heading: set text(12pt)
#show heading: set block(above: 1.3em, below: 0.7em)
#show table: set text(8.5pt)
#show table: set par(leading: 0.45em)
#show table: it => {
  show regex("[+=_/]"): sign => sign + sym.zws
  it
}
#set table(align: (x, y) => if x == 0 { left } else { center })
#show bibliography: set text(9pt)
#let whole(body) = block(breakable: false, width: 100%, body)
#let floating(body) = place(auto, float: true, clearance: 1.2em, whole(body))
""",
}
"""Typst preamble by version. Version 2 floats figures and never splits tables."""


LATEST_LAYOUT = max(LAYOUTS)


class Source(NamedTuple):
    """A manuscript rendered in a typesetting language."""

    text: str
    spans: list[tuple[str, str, str]]
    """The (kind, id, text) of each span in the body, in order."""


class _TypstWriter:
    """Renders texts and blocks as Typst markup, and collects their spans."""

    def __init__(self, document: Document, ledger: Facts, layout: int) -> None:
        self.ledger = ledger
        self.layout = layout
        self.numbers = _number_floats(document)
        self.spans: list[tuple[str, str, str]] = []

    def inline(self, piece: Inline) -> str:
        if piece.kind == "text":
            return f"#{quote(piece.value)}"
        kind, text = _span_content(piece, self.ledger, self.numbers)
        self.spans.append((kind, piece.value, text))
        key = quote(piece.value)
        if piece.kind == "cite":
            return f'#span("cite", {key}, cite(label({key})))'
        form = "long" if len(text) > 30 else "span"
        return f"#{form}({quote(kind)}, {key}, {quote(text)})"

    def line(self, text: str) -> str:
        return "".join(map(self.inline, expand(text, self.ledger, self.layout > 1)))

    def caption(self, kind: str, block: dict[str, Any]) -> str:
        name = block[kind]
        label = str(self.numbers[kind, block[kind]])
        self.spans.append(("label", name, label))
        head = f'{kind.capitalize()} #span("label", {quote(name)}, {quote(label)}): '
        return f"#align(center, text(9pt)[{head}{self.line(block['caption'])}])"

    def table(self, block: dict[str, Any]) -> str:
        head = ", ".join(f"strong[{self.line(c)}]" for c in block["header"])
        body = [", ".join(f"[{self.line(c)}]" for c in row) for row in block["rows"]]
        columns = f"columns: {len(block['header'])}, stroke: none, inset: 4pt"
        return (
            f"#align(center, table({columns}, table.hline(), "
            f"table.header({head}), table.hline(),\n"
            + "".join(f"{row},\n" for row in body)
            + "table.hline()))"
        )

    def block(self, block: dict[str, Any]) -> list[str]:
        if "items" in block:
            parts = ["\n".join(f"- {self.line(item)}" for item in block["items"])]
        elif "text" in block:
            parts = [self.line(block["text"])]
        elif "table" in block:
            parts = [self.table(block), self.caption("table", block)]
        else:
            path = quote(f"../figures/{block['figure']}.svg")
            image = f"image({path}, width: {'80%' if self.layout == 1 else '100%'})"
            parts = [f"#align(center, {image})", self.caption("figure", block)]
        if self.layout == 1:
            return parts
        if "figure" in block:
            return [f"#floating[{BREAK.join(parts)}]"]
        # A span split by a page break would include the footer.
        keep_together = "table" in block or "#long(" in parts[0]
        page_capacity = 30 if "table" in block else 6_000  # rows or characters
        fits = len(block.get("rows", parts[0])) < page_capacity
        return [f"#whole[{BREAK.join(parts)}]"] if keep_together and fits else parts


def to_typst(
    document: Document,
    ledger: Facts,
    footer: str,
    bibliography: bool = True,
    layout: int = LATEST_LAYOUT,
) -> Source:
    """Renders a document as Typst source, to be compiled in `paper/`."""
    writer = _TypstWriter(document, ledger, layout)
    line = writer.line
    spans = writer.spans
    head = SPAN_MACROS + LAYOUTS[layout]
    rows = [head.replace("TITLE", quote("paper")).replace("FOOTER", quote(footer))]
    title = line(document["title"])
    size = 16 if layout == 1 or len(spans[0][2] if spans else title) < 80 else 13
    rows.append(f'#align(center, text({size}pt, weight: "bold")[{title}])')
    rows.append(f"#pad(x: 1.2cm)[*Abstract.* {line(document['abstract'])}]")
    for section in document["sections"]:
        rows.append(f"#heading(level: 1)[{line(section['title'])}]")
        for block in section["blocks"]:
            rows += writer.block(block)
    if layout > 1:
        rows.append("#place.flush()")  # figures come before the references
    end = '#mark("bibliography", "", "end")'
    span_query = SPAN_QUERY
    if layout > 1:  # placed out of flow, so that they cannot start a new page
        end = f"#place(dy: 1em)[{end}]"
        span_query = f"#place[{span_query}]"
    if bibliography:
        rows.append('#mark("bibliography", "", "start")')
        rows.append('#bibliography("refs.bib", title: "References", style: "ieee")')
        rows.append(end)
    rows.append(span_query)
    return Source(BREAK.join(rows) + "\n", spans)


def to_latex(
    document: Document,
    ledger: Facts,
    footer: str,
    bibliography: bool = True,
    layout: int = LATEST_LAYOUT,
) -> Source:
    """Renders a document as LaTeX source, to be compiled in `paper/`."""
    spans: list[tuple[str, str, str]] = []
    numbers = _number_floats(document)

    def inline(piece: Inline) -> str:
        if piece.kind == "text":
            return escape_latex(piece.value)
        kind, text = _span_content(piece, ledger, numbers)
        spans.append((kind, piece.value, text))
        if piece.kind == "cite":
            return f"\\cite{{{piece.value}}}"
        if kind == "fact":
            return f"\\jlfact{{{_detokenized(piece.value)}}}{{{escape_latex(text)}}}"
        return escape_latex(text)

    def line(text: str) -> str:
        return "".join(map(inline, expand(text, ledger, layout > 1)))

    def caption(kind_title: str, name: str, text: str) -> str:
        label = str(numbers[kind_title.lower(), name])
        spans.append(("label", name, label))
        return f"\\par\\smallskip\\small {kind_title} {label}: {line(text)}"

    rows = [LATEX_PREAMBLE + "\\begin{document}"]
    rows.append(
        f"\\begin{{center}}\\Large\\bfseries {line(document['title'])}\\end{{center}}"
    )
    rows.append(f"\\begin{{abstract}}{line(document['abstract'])}\\end{{abstract}}")
    for section in document["sections"]:
        rows.append(f"\\section*{{{line(section['title'])}}}")
        for block in section["blocks"]:
            if "text" in block:
                rows.append(line(block["text"]))
            elif "items" in block:
                items = "\n".join(f"\\item {line(item)}" for item in block["items"])
                rows.append(f"\\begin{{itemize}}\n{items}\n\\end{{itemize}}")
            elif "table" in block:
                head = " & ".join(f"\\textbf{{{line(c)}}}" for c in block["header"])
                body = [" & ".join(map(line, row)) for row in block["rows"]]
                middle = "".join(f"{row} \\\\\n" for row in body)
                columns = "l" * len(block["header"])
                caption_text = caption("Table", block["table"], block["caption"])
                rows.append(
                    f"\\begin{{center}}\\begin{{tabular}}{{{columns}}}"
                    f"\\hline\n{head} \\\\\\hline\n{middle}\\hline\\end{{tabular}}"
                    f"{caption_text}\\end{{center}}"
                )
            else:
                caption_text = caption("Figure", block["figure"], block["caption"])
                rows.append(
                    "\\begin{center}\\includegraphics[width=0.8\\linewidth]"
                    f"{{../figures/{block['figure']}.pdf}}{caption_text}\\end{{center}}"
                )
    if bibliography:
        rows.append("\\bibliographystyle{plain}\n\\bibliography{refs}")
    rows.append(f"\\par\\medskip\\noindent\\footnotesize {escape_latex(footer)}")
    rows.append("\\end{document}")
    return Source("\n\n".join(rows) + "\n", spans)


def _detokenized(name: str) -> str:
    return f"\\detokenize{{{name}}}"


def _number_floats(document: Document) -> dict[tuple[str, str], int]:
    """Numbers the figures and tables in order of appearance, by (kind, name)."""
    numbers: dict[tuple[str, str], int] = {}
    for section in document["sections"]:
        for block in section["blocks"]:
            for kind in ("figure", "table"):
                if kind in block:
                    count = sum(k == kind for k, _ in numbers)
                    numbers.setdefault((kind, block[kind]), count + 1)
    return numbers


def _span_content(
    piece: Inline, ledger: Facts, numbers: Mapping[tuple[str, str], int]
) -> tuple[str, str]:
    if piece.kind == "fact":
        return "fact", facts.format_fact(ledger[piece.value])
    if piece.kind == "cite":
        return "cite", ""
    if piece.kind == "name":
        return "name", piece.value
    return "reference", f"{piece.kind.capitalize()} {numbers[piece.kind, piece.value]}"


def citation_keys(
    document_texts: Iterable[tuple[str, str]], ledger: Facts
) -> list[str]:
    """Returns the distinct citation keys of a document, in order."""
    pieces = (p for _, text in document_texts for p in expand(text, ledger))
    return list(dict.fromkeys(p.value for p in pieces if p.kind == "cite"))
