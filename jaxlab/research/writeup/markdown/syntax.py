"""Parses a paper's Markdown, and converts it to and from the stored manuscript."""

import functools
import re
from typing import Any, NamedTuple

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import claim_lint, manuscript

SYNTAX = """\
Write Markdown: `# Title`, `## Abstract`, further sections, lists, tables, code, and \
TeX mathematics in $...$ or $$...$$. Methods, settings, counts and formulas are free \
text. Only results are bound to the runs:
- {fact:ID} prints a measured value; {fact:ID:.2f} sets its format, {fact:ID:abs} \
drops its sign. Besides the listed ids there are pN.mean.ARM, pN.sd.ARM, \
pN.difference.ARM.OTHER and pN.relative.ARM.OTHER (in percent), each also with .METRIC \
(any logged one, with _ for /, or seconds) and then .mean, .median, .min or .max over \
a run instead of its last value; pN.value.ARM.SEED; pN.setting.ARM.FIELD; and \
script.NAME.KEY.
- {claim:N/NAME} prints a test's result as a clause. A paragraph that calls an arm \
better or worse needs a claim or fact that agrees.
- ![caption](FIGURE) shows a listed figure, and {figure:FIGURE} refers to it. A \
paragraph `Table: caption {#name}` labels a table for {table:name}.
- The figures curves-pN, arms-pN and sweep-pN take -METRIC for any other logged \
metric. Each claim of the abstract should be visible in a figure or table.
- For any other plot, pass `facts` a script that leaves one matplotlib.pyplot figure \
open, 6.4 inches wide; it gets a constrained layout, and becomes the figure \
script-NAME. It reads runs.json, a list of {plan, stage, arm, seed, status, \
retracted, config, metrics: [{NAME: value}], curves: {NAME: {counter, x, y}}}; a row \
of metrics may have only some names. Its only other input is past/runs.json, with the \
runs of any earlier studies.
- {cite:KEY} cites an entry of the library.
The references, an appendix with the plans and the program, and \
paper/supplement.pdf with everything that was tried are added."""

CAPTION = re.compile(r"Table: +(.*?)(?: *\{#([\w-]+)\})?", re.DOTALL)
MATH = ("math_inline", "math_inline_double", "math_block", "amsmath")
_MAX_NESTING = 50
_INLINE = {
    "placeholder": claim_lint.PLACEHOLDER,
    "math_inline": re.compile(r"\\\((.+?)\\\)", re.DOTALL),
    "math_inline_double": re.compile(r"\\\[(.+?)\\\]", re.DOTALL),
}


class Part(NamedTuple):
    """A parsed piece of a paper."""

    location: str
    """Its name in findings; empty: they give line numbers."""
    tree: Any
    """A `markdown_it.tree.SyntaxTreeNode`."""


@functools.cache
def _parser() -> Any:
    try:
        from markdown_it import MarkdownIt
        from mdit_py_plugins.amsmath import amsmath_plugin
        from mdit_py_plugins.dollarmath import dollarmath_plugin
    except ImportError:
        raise UserError(format_missing_extra("a paper", "research")) from None
    parser = MarkdownIt("commonmark", {"html": False, "typographer": True})
    parser.enable(["table", "strikethrough", "smartquotes"]).use(amsmath_plugin)
    strict = dict.fromkeys(("allow_labels", "allow_space", "allow_digits"), False)
    parser.use(dollarmath_plugin, double_inline=True, **strict)  # "$5" stays text
    parser.inline.ruler.before("escape", "placeholder", _match_inline)
    return parser


def _match_inline(state: Any, silent: bool) -> bool:
    for kind, pattern in _INLINE.items():
        if match := pattern.match(state.src, state.pos, state.posMax):
            if not silent:
                content = match[0] if kind == "placeholder" else match[1]
                state.push(kind, "", 0).content = content
            state.pos = match.end()
            return True
    return False


def parse(text: str, location: str = "") -> Part:
    """Parses Markdown; HTML in it is text. Extreme nesting raises `ToolError`."""
    tokens = _parser().parse(text)
    pending = list(tokens)
    for token in pending:
        pending += token.children or []
        if token.level > _MAX_NESTING:
            raise ToolError(f"emphasis is nested over {_MAX_NESTING} deep; simplify it")
    from markdown_it.tree import SyntaxTreeNode

    return Part(location, SyntaxTreeNode(tokens))


def read_placeholder(text: str) -> tuple[str, str, str]:
    """Splits `{kind:id:format}` into its three parts; the format may be empty."""
    kind, name, *fmt = (part.strip() for part in text[1:-1].split(":", 2))
    return kind, name, "".join(fmt)


def placeholders(parts: list[Part], kind: str) -> list[str]:
    """Returns the distinct ids of one kind that occur outside code, in order."""
    nodes = (node for part in parts for node in part.tree.walk())
    texts = [node.content for node in nodes if node.type in ("placeholder", *MATH)]
    matches = claim_lint.PLACEHOLDER.finditer("\n".join(texts))
    ids = (read_placeholder(match[0])[1] for match in matches if match[1] == kind)
    return list(dict.fromkeys(ids))


def figure_name(image: Any) -> str:
    """Returns the figure that an image node shows, also if it is given as a path."""
    return re.sub(r"^(\.\./)?figures/|\.(svg|pdf|png)$", "", str(image.attrs["src"]))


def match_caption(node: Any) -> re.Match[str] | None:
    """Matches a paragraph that is a table's caption; the groups are text and label."""
    if node is None or node.type != "paragraph":
        return None
    return CAPTION.fullmatch(node.children[0].content)


def list_floats(parts: list[Part]) -> dict[str, list[str]]:
    """Returns the labels of the figures and of the captioned tables, in order."""
    nodes = [node for part in parts for node in part.tree.walk()]
    return {
        "figure": [figure_name(node) for node in nodes if node.type == "image"],
        "table": [match[2] or "" for node in nodes if (match := match_caption(node))],
    }


def to_document(text: str) -> manuscript.Document:
    """Splits Markdown into title, abstract and sections, or raises `ToolError`."""
    nodes = parse(text).tree.children
    lines = text.split("\n")
    if not nodes or nodes[0].type != "heading":
        raise ToolError("line 1: a paper starts with its title, as `# Title`")
    # The highest level after the title marks the sections. Lower ones stay in the text.
    later_headings = [node for node in nodes[1:] if node.type == "heading"]
    section_tag = min((node.tag for node in later_headings), default="")
    section_headings = [node for node in later_headings if node.tag == section_tag]

    # A node's `map` has its first line and the line after its last.
    ends = [node.map[0] for node in section_headings] + [len(lines)]
    parts = []
    for heading, end in zip([nodes[0]] + section_headings, ends, strict=True):
        name = heading.children[0].content
        body = "\n".join(lines[heading.map[1] : end]).strip("\n")
        parts.append((name, body))

    title, abstract = parts.pop(0)
    if parts and parts[0][0].lower() == "abstract":
        # The text under the title is then no abstract, but for example the authors.
        title = f"{title}\n\n{abstract}".strip()
        _, abstract = parts.pop(0)
    sections = [{"title": name, "blocks": [{"text": body}]} for name, body in parts]
    return {"title": title, "abstract": abstract, "sections": sections}


def parse_document(document: manuscript.Document) -> list[Part]:
    """Parses each part of a manuscript; the first two are title and abstract."""
    parts = [parse(f"# {document['title']}", "title")]  # a second paragraph is a byline
    parts.append(parse(document["abstract"], "abstract"))
    for i, section in enumerate(document["sections"]):
        heading = " ".join(section["title"].split())
        parts.append(parse(f"## {heading}", f"sections[{i}].title"))
        for j, block in enumerate(section["blocks"]):
            parts.append(parse(format_block(block), f"sections[{i}].blocks[{j}]"))
    return parts


def format_block(block: dict[str, Any]) -> str:
    """Returns a block of a manuscript as Markdown."""
    if "text" in block:
        return block["text"]
    if "items" in block:
        return "\n".join("- " + item.replace("\n", "\n  ") for item in block["items"])
    caption = " ".join(block["caption"].split())
    if "figure" in block:
        return f"![{caption}]({block['figure']})"
    rows = [block["header"], ["-"] * len(block["header"]), *block["rows"]]
    cells = [[" ".join(c.split()).replace("|", r"\|") for c in row] for row in rows]
    table = "".join(f"| {' | '.join(row)} |\n" for row in cells)
    return f"{table}\nTable: {caption} {{#{block['table']}}}"


def escape(text: str) -> str:
    """Returns Markdown that shows `text` literally, on one line."""
    return re.sub(
        r"[!-/:-@\[-`{-~]", lambda m: f"&#{ord(m[0])};", " ".join(text.split())
    )


def fence(code: str, language: str) -> str:
    """Returns a code block that nothing in `code` can close."""
    ticks = "``" + max(re.findall("`+", code), default="`", key=len)
    return f"{ticks}{language}\n{code.rstrip()}\n{ticks}"


def parse_inline(text: str) -> Any:
    """Returns the syntax tree of one line, in which nothing starts a block."""
    from markdown_it.tree import SyntaxTreeNode

    return SyntaxTreeNode(_parser().parseInline(text))
