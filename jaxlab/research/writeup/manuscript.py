"""The manuscript format, in which every number is a reference to a computed fact.

`paper/paper.json` is {title, abstract, sections: [{title, blocks}]}. A block is {text},
{items}, {table, caption, header, rows} or {figure, caption}. Text is plain, with these
placeholders:

    {fact:ID}                the value of a fact
    {claim:PLAN/NAME}        the full statement of a comparison's test result
    {cite:KEY}               an entry of the local bibliography
    {figure:ID} {table:ID}   cross-references

In new studies the texts are Markdown, which `markdown.lint` checks. For the others,
`lint` rejects digits (except in names such as bfloat16), number words, and comparative
words ("better", "faster") in a sentence without a supporting claim; see `claim_lint`.
"""

import difflib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jaxlab.research.types import ToolError
from jaxlab.research.writeup import claim_lint, facts

Document = dict[str, Any]
Facts = Mapping[str, Mapping[str, Any]]


class Inline(NamedTuple):
    """A segment of a text."""

    kind: str
    """One of text, name, fact, claim, cite, figure or table."""
    value: str
    """The literal text, or the id."""


def parse(text: str) -> list[Inline]:
    """Splits a text into segments; raises `ToolError` for a stray brace."""
    pieces, offset = [], 0
    for match in claim_lint.PLACEHOLDER.finditer(text):
        pieces += _split_terms(text[offset : match.start()])
        pieces.append(Inline(match[1], match[2].strip()))
        offset = match.end()
    pieces += _split_terms(text[offset:])
    for piece in pieces:
        if piece.kind == "text" and re.search(r"[{}]", piece.value):
            raise ToolError(f"a stray brace in {piece.value.strip()[:60]!r}")
    return pieces


def _split_terms(text: str) -> Iterator[Inline]:
    """Splits literal text around technical names that contain digits."""
    offset = 0
    for match in claim_lint.TERMS.finditer(text):
        if match.start() > offset:
            yield Inline("text", text[offset : match.start()])
        yield Inline("name", match[0])
        offset = match.end()
    if offset < len(text):
        yield Inline("text", text[offset:])


def expand_claim(value: str, ledger: Facts) -> list[Inline]:
    """Expands the claim "PLAN/NAME" into text and facts, or raises `ToolError`."""
    # Do not reword: `verify` rebuilds stored papers from these strings.
    plan, verdict, arms = parse_claim(value, ledger)
    f = {p: Inline("fact", verdict[p]) for p in verdict}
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
    numbers = _inlines(f": {estimate} ", f["mean"], ", ", f["level"], " interval ")
    numbers += _inlines(f["low"], " to ", f["high"], ", ", f["n"])
    numbers += _inlines(" pairs, corrected p ", f["p_adjusted"])
    if arms is None and contrast in ledger:
        sign = {"higher": "positive", "lower": "negative", "equivalent": "negligible"}
        lead = f" is {sign.get(outcome, 'not detectably different from zero')}"
        return _inlines("the ", Inline("fact", contrast), lead, *numbers)
    if arms is None:
        lead = {
            "higher": "the slope is positive",
            "lower": "the slope is negative",
        }.get(outcome, "no detectable difference from a slope of nought")
        return [metric, Inline("text", f": {lead}"), *numbers]
    a, b = (Inline("fact", require_fact(ledger, f"p{plan}.arm.{arm}")) for arm in arms)
    if outcome in ("higher", "lower"):
        direction = ledger[require_fact(ledger, f"p{plan}.plan.direction")]["value"]
        is_better = outcome == direction
        lead = _inlines(a, f" has a {outcome} ", metric, " than ", b)
        lead.append(Inline("text", f", which is {'better' if is_better else 'worse'}"))
    elif outcome == "equivalent":
        margin = Inline("fact", require_fact(ledger, f"p{plan}.plan.min_effect"))
        lead = [a, Inline("text", " and "), b, Inline("text", " are equivalent in ")]
        lead += [metric, Inline("text", " within "), margin, Inline("text", " (p ")]
        lead += [f["p_equivalence"], Inline("text", ")")]
    else:
        lead = [Inline("text", "no detectable difference between "), a]
        lead += [Inline("text", " and "), b, Inline("text", " in "), metric]
    return [*lead, *numbers]


def format_claim(value: str, ledger: Facts) -> str:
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
    ledger: Facts,
) -> list[Inline]:
    reason = "runs diverged" if diverged else "too few runs ended well"
    subject = [Inline("text", "the slope")]
    if contrast in ledger:
        subject = _inlines("the ", Inline("fact", contrast))
        if (
            not diverged
            and ledger.get(f"p{plan}.design", {}).get("value") == "unseeded"
        ):
            reason = "the seed has no effect, so that each arm is a single draw"
    if arms is not None:
        a, b = (Inline("fact", require_fact(ledger, f"p{plan}.arm.{x}")) for x in arms)
        subject = [a, Inline("text", " and "), b]
    verb = "compared" if arms else "judged"
    return [*subject, Inline("text", f" cannot be {verb}, since {reason}")]


def parse_claim(
    value: str, ledger: Facts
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


def require_fact(ledger: Facts, fact: str, suggest: bool = False) -> str:
    """Returns a fact's id, or raises `ToolError`, with similar ids if `suggest`."""
    if fact not in ledger and suggest:
        similar = ", ".join(difflib.get_close_matches(fact, ledger)) or "none"
        raise ToolError(f"there is no fact {fact}; similar ones: {similar}")
    if fact not in ledger:
        raise ToolError(f"there is no fact {fact}; compute the plan's facts first")
    return fact


def expand(text: str, ledger: Facts, capitals: bool = True) -> list[Inline]:
    """Parses a text and expands its claims; an unknown fact raises `ToolError`.

    With `capitals`, a claim that starts a sentence is capitalized.
    """
    pieces: list[Inline] = []
    for piece in parse(text):
        if piece.kind == "claim":
            expanded = expand_claim(piece.value, ledger)
            if (
                capitals
                and expanded[0].kind == "text"
                and _at_sentence_start(pieces, ledger)
            ):
                first = expanded[0].value
                expanded[0] = Inline("text", first[0].upper() + first[1:])
            pieces += expanded
        else:
            if piece.kind == "fact":
                require_fact(ledger, piece.value)
            pieces.append(piece)
    return pieces


def _at_sentence_start(pieces: list[Inline], ledger: Facts) -> bool:
    before = "".join(
        str(ledger[piece.value]["value"]) if piece.kind == "fact" else piece.value
        for piece in pieces[-2:]
    ).rstrip()
    return not before or before[-1] in ".?!"


def iter_texts(document: Document) -> Iterator[tuple[str, str]]:
    """Yields (location, text) for every string in a document."""
    yield "title", document["title"]
    yield "abstract", document["abstract"]
    for i, section in enumerate(document["sections"]):
        yield f"sections[{i}].title", section["title"]
        for j, block in enumerate(section["blocks"]):
            location = f"sections[{i}].blocks[{j}]"
            if "text" in block:
                yield f"{location}.text", block["text"]
            for k, item in enumerate(block.get("items", ())):
                yield f"{location}.items[{k}]", item
            if "caption" in block:
                yield f"{location}.caption", block["caption"]
            for k, row in enumerate([block.get("header", []), *block.get("rows", [])]):
                for m, cell in enumerate(row):
                    yield f"{location}.rows[{k}][{m}]", cell


def check_schema(document: object) -> None:
    """Raises `ToolError`, with the location, if `document` violates the schema."""
    if not isinstance(document, dict) or set(document) != {
        "title",
        "abstract",
        "sections",
    }:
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
                    r"[a-z][a-z0-9_-]*", str(name)
                ):
                    raise ToolError(f"sections[{i}].blocks[{j}]: no name {name!r}")
    if not all(isinstance(text, str) for _, text in iter_texts(document)):
        raise ToolError("a text of the document is no string")


_BLOCK_KEYS = {
    frozenset(["text"]),
    frozenset(["items"]),
    frozenset(["table", "caption", "header", "rows"]),
    frozenset(["figure", "caption"]),
}


def lint(document: Document, ledger: Facts, keys: Sequence[str] = ()) -> list[str]:
    """Returns one line per problem in a document's text; `keys` may be cited."""
    findings = []
    blocks = [block for section in document["sections"] for block in section["blocks"]]
    labels = {b[kind] for b in blocks for kind in ("figure", "table") if kind in b}
    for location, text in iter_texts(document):
        try:
            pieces = parse(text)
            expand(text, ledger)
        except ToolError as error:
            findings.append(f"{location}: {error}")
            continue
        for kind, value in pieces:
            if kind == "text":
                problems = claim_lint.find_literals(value)
                findings += [f"{location}: {problem}" for problem in problems]
            elif kind == "cite" and value not in keys:
                problem = f"{value!r} is not in the stored bibliography"
                findings.append(f"{location}: {problem}")
            elif kind in ("figure", "table") and value not in labels:
                findings.append(f"{location}: there is no {kind} {value!r}")
        findings += [f"{location}: {problem}" for problem in _lint_claims(text, ledger)]
    return findings


def _lint_claims(text: str, ledger: Facts) -> Iterator[str]:
    """Yields a finding for each result word that no claim in its sentence supports."""
    arms = frozenset(str(f["value"]) for f in ledger.values() if f["op"] == "arm")
    for sentence in claim_lint.split_sentences(text):
        words = claim_lint.find_result_words(sentence)
        if words and claim_lint.is_cited_finding(sentence, arms):
            continue
        placeholders = claim_lint.PLACEHOLDER.finditer(sentence)
        claims = [m[2] for m in placeholders if m[1] == "claim"]
        if words and not claims:
            yield f"{next(iter(words.values()))!r} is said without a {{claim:...}}"
        for value in claims if words else ():
            try:
                plan, verdict, pair = parse_claim(value, ledger)
            except ToolError:
                continue  # `lint` has reported it
            outcome = ledger[verdict["found"]]["value"]
            supported = _result_category(ledger, plan, outcome)
            subject = re.search(rf"\{{fact:p{plan}\.arm\.([^{{}}]*)\}}", sentence)
            if pair and subject and subject[1] == pair[1]:
                opposite = {"better": "worse", "worse": "better"}
                supported = opposite.get(supported, supported)
            differs = {"differs"} if supported in ("better", "worse") else set()
            unsupported = set(words) - {supported, "tested"} - differs
            if unsupported:
                word = words[next(iter(unsupported))]
                yield f"{word!r} is said, but {{claim:{value}}} is {supported!r}"
            elif words.keys() & {"better", "worse"} and pair and not subject:
                yield f"name the arm that is meant, as {{fact:p{plan}.arm.NAME}}"


def _result_category(ledger: Facts, plan: int, outcome: str) -> str:
    if outcome in ("higher", "lower"):
        direction = ledger.get(f"p{plan}.plan.direction", {}).get("value")
        return "better" if outcome == direction else "worse"
    return {"equivalent": "equivalent"}.get(outcome, "none")
