"""The stored form of a manuscript, and the wording of its claims.

`paper/paper.json` is {title, abstract, sections: [{title, blocks}]}. A block is {text},
{items}, {table, caption, header, rows} or {figure, caption}. Texts are Markdown with
the placeholders that `markdown.syntax.SYNTAX` describes.
"""

import difflib
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import facts
from jaxlab.research.writeup.facts import Ledger

MANUSCRIPT_PATH = "paper/paper.json"
BUILD_INFO_PATH = "paper/build.json"
Document = dict[str, Any]


class Inline(NamedTuple):
    """A segment of a text."""

    kind: str
    """Either text or fact."""
    value: str
    """The literal text, or the id."""


def load_manuscript(workspace: Workspace) -> Document:
    """Returns the manuscript; raises `ToolError` if it is missing or malformed."""
    document = workspace.read_json(MANUSCRIPT_PATH)
    check_schema(document)
    return document


def expand_claim(value: str, ledger: Ledger) -> list[Inline]:
    """Expands the claim "PLAN/NAME" into text and facts, or raises `ToolError`."""
    plan, verdict, arms = parse_claim(value, ledger)
    metric = Inline("fact", require_fact(ledger, f"p{plan}.plan.metric"))
    outcome = ledger[verdict["found"]]["value"]
    contrast = f"p{plan}.contrast.{value.partition('/')[2]}"
    if outcome == "unstable" or ledger[verdict["n"]]["value"] < 2:
        return _inconclusive_claim(plan, arms, outcome == "unstable", contrast, ledger)
    estimate = "mean difference"
    if contrast in ledger and not arms:
        estimate = "estimate"
    elif contrast in ledger and str(ledger[contrast]["value"]).startswith("log "):
        estimate = "mean log ratio"
    numbers = _evidence(value, estimate, ledger)
    if f"p{plan}.jump" in ledger:
        numbers += _inlines("; ", Inline("fact", f"p{plan}.jump"))
    if arms is None and contrast in ledger:
        sign = {"higher": "positive", "lower": "negative", "equivalent": "negligible"}
        lead = f" is {sign.get(outcome, 'not detectably different from zero')}"
        return _inlines("the ", Inline("fact", contrast), lead, *numbers)
    if arms is None:
        lead = {
            "higher": "the slope is positive",
            "lower": "the slope is negative",
        }.get(outcome, "no detectable difference from a slope of zero")
        return [metric, Inline("text", f": {lead}"), *numbers]
    a, b = (_name_arm(ledger, plan, arm) for arm in arms)
    if outcome in ("higher", "lower"):
        direction = ledger[require_fact(ledger, f"p{plan}.plan.direction")]["value"]
        quality = "better" if outcome == direction else "worse"
        lead = _inlines(a, f" has a {outcome} ({quality}) ", metric, " than ", b)
    elif outcome == "equivalent":
        margin = Inline("fact", require_fact(ledger, f"p{plan}.plan.min_effect"))
        lead = _inlines(a, " and ", b, " are equivalent in ", metric)
        p = Inline("fact", verdict["p_equivalence"])
        lead += _inlines(" within ", margin, " (p ", p, ")")
    else:
        lead = _inlines("there is no detectable difference between ", a)
        lead += [Inline("text", " and "), b, Inline("text", " in "), metric]
    return [*lead, *numbers]


def _name_arm(ledger: Ledger, plan: int, arm: str) -> Inline:
    if arm == "baseline":
        return Inline("text", "the baseline")
    return Inline("fact", require_fact(ledger, f"p{plan}.arm.{arm}"))


def _evidence(claim: str, estimate: str, ledger: Ledger) -> list[Inline]:
    """Returns the end of a claim: its data, statistics and unequal budgets."""
    plan, verdict, arms = parse_claim(claim, ledger)
    f = {part: Inline("fact", name) for part, name in verdict.items()}
    parts: list[str | Inline] = []
    if any(facts.is_try(ledger, plan, arm) for arm in arms or ()):
        parts += [" ", Inline("fact", f"p{plan}.data")]
    parts += [f": {estimate} ", f["mean"], " (", f["level"], " CI ", f["low"], " to "]
    data = ledger.get(f"p{plan}.data", {}).get("value", "")
    samples = "repeated runs" if "repeated runs" in data else "paired seeds"
    parts += [f["high"], "; ", f["n"], f" {samples}"]
    if f"p{plan}.rows" in ledger:
        parts += [" and ", Inline("fact", f"p{plan}.rows"), " evaluation samples"]
    if f"p{plan}.groups" in ledger:
        parts += [" in ", Inline("fact", f"p{plan}.groups"), " groups"]
    is_bound = facts.format_fact(ledger[verdict["p_adjusted"]]).startswith("<")
    parts += ["; adjusted p\xa0" + ("" if is_bound else "=\xa0"), f["p_adjusted"], ")"]
    budget = facts.fact_id(plan, "budget", comparison=claim.partition("/")[2])
    if budget in ledger:
        parts += [", with ", Inline("fact", budget)]
    return _inlines(*parts)


def format_claim(value: str, ledger: Ledger) -> str:
    """Returns the claim "PLAN/NAME" as a paper prints it."""
    return "".join(
        facts.format_fact(ledger[text]) if kind == "fact" else text
        for kind, text in expand_claim(value, ledger)
    )


def _inlines(*parts: str | Inline) -> list[Inline]:
    return [Inline("text", p) if isinstance(p, str) else p for p in parts]


def _inconclusive_claim(
    plan: int,
    arms: tuple[str, str] | None,
    diverged: bool,
    contrast: str,
    ledger: Ledger,
) -> list[Inline]:
    reason = "runs diverged" if diverged else "too few runs completed"
    subject = [Inline("text", "the slope")]
    if contrast in ledger:
        subject = _inlines("the ", Inline("fact", contrast))
        if (
            not diverged
            and ledger.get(f"p{plan}.design", {}).get("value") == "unseeded"
        ):
            reason = "the seed has no effect, so that each arm is a single draw"
    if arms is not None:
        a, b = (_name_arm(ledger, plan, arm) for arm in arms)
        subject = [a, Inline("text", " and "), b]
    verb = "compared" if arms else "judged"
    return [*subject, Inline("text", f" cannot be {verb}, since {reason}")]


def parse_claim(
    value: str, ledger: Ledger
) -> tuple[int, dict[str, str], tuple[str, str] | None]:
    """Returns a claim's plan, its verdict's fact ids, and its arms if it is a pair."""
    number, _, name = value.partition("/")
    if not number.isdigit():
        raise ToolError(f"{{claim:{value}}} is not PLAN/NAME")
    plan = int(number)
    parts = "found", "mean", "low", "high", "level", "n", "p_adjusted", "p_equivalence"
    ids = {p: facts.fact_id(plan, "verdict", comparison=name, part=p) for p in parts}
    verdict = {part: require_fact(ledger, fact) for part, fact in ids.items()}
    return plan, verdict, facts.compared_arms(ledger, plan, name)


def require_fact(ledger: Ledger, fact: str) -> str:
    """Returns a fact's id, or raises `ToolError` with similar ids."""
    if fact not in ledger:
        similar = ", ".join(difflib.get_close_matches(fact, ledger)) or "none"
        raise ToolError(
            f"there is no fact {fact}; similar ones: {similar}. `facts` lists the "
            "claims and facts that exist"
        )
    return fact


def _iter_texts(document: Document) -> Iterator[object]:
    """Yields every value of a document that must be a string."""
    yield document["title"]
    yield document["abstract"]
    for section in document["sections"]:
        yield section["title"]
        for block in section["blocks"]:
            yield from (block[key] for key in ("text", "caption") if key in block)
            yield from block.get("items", ())
            for row in block.get("header", []), *block.get("rows", []):
                yield from row


def check_schema(document: object) -> None:
    """Raises `ToolError`, with the location, if `document` violates the schema."""
    keys = {"title", "abstract", "sections"}
    if not isinstance(document, dict) or set(document) != keys:
        raise ToolError("a document has title, abstract and sections")
    for i, section in enumerate(document["sections"]):
        if not isinstance(section, dict) or set(section) != {"title", "blocks"}:
            raise ToolError(f"sections[{i}] has title and blocks")
        for j, block in enumerate(section["blocks"]):
            if not isinstance(block, dict) or frozenset(block) not in _BLOCK_KEYS:
                raise ToolError(
                    f"sections[{i}].blocks[{j}] is none of {{text}}, {{items}}, "
                    "{table, caption, header, rows} and {figure, caption}"
                )
            if any(len(row) != len(block["header"]) for row in block.get("rows", ())):
                raise ToolError(f"sections[{i}].blocks[{j}]: a row of another length")
            for name in (block.get("figure"), block.get("table")):
                if name is not None and not re.fullmatch(
                    r"[a-z][A-Za-z0-9_-]*", str(name)
                ):
                    raise ToolError(f"sections[{i}].blocks[{j}]: no name {name!r}")
    if not all(isinstance(text, str) for text in _iter_texts(document)):
        raise ToolError("a text of the document is no string")


_BLOCK_KEYS = {
    frozenset(["text"]),
    frozenset(["items"]),
    frozenset(["table", "caption", "header", "rows"]),
    frozenset(["figure", "caption"]),
}
