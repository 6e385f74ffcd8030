"""Parses and lints a plain-text manuscript, in which every number is a fact.

The lint rejects digits (except in names such as bfloat16), number words, and
comparative words ("better", "faster") in a sentence without a supporting claim.
"""

import re
import unicodedata
from collections.abc import Iterator, Sequence

from jaxlab.research.types import ToolError
from jaxlab.research.writeup import claim_lint
from jaxlab.research.writeup.manuscript import (
    Document,
    Facts,
    Inline,
    expand_claim,
    iter_texts,
    parse_claim,
    require_fact,
)

TERMS = re.compile(
    r"(?<![\w.-])(?:bfloat16|float(?:8|16|32|64)|[bt]?f(?:8|16|32|64)|fp(?:4|8|16|32|64)"
    r"|u?int(?:4|8|16|32)|L[12]|GPT-[1-4]|Llama [1-4]|T5|ByT5|T3|C4|beta[12]|b[12]"
    r"|Python 3|word2vec|H100|H200|A100|V100)(?![\w-]|\.\d)"
)
"""Technical names whose digits are not results."""
_NUMBERS = re.compile(
    r"\b(two|three|four|five|six|seven|eight|nine|ten|eleven|twelve|\w+teen|twenty"
    r"|thirty|forty|fifty|sixty|seventy|eighty|ninety|hundreds?|thousands?|millions?"
    r"|billions?|dozens?|twice|thrice|doubl\w*|tripl\w*|quadrupl\w*|half|halv\w*"
    r"|thirds?|quarters?|percent|zero)\b(?!-(?:sided|tailed))",
    re.IGNORECASE,
)
_GOOD = (
    r"better|best|improv\w*|outperform\w*|superior\w*|beats?|surpass\w*|wins?|gains?"
)
_BAD = r"worse|worst|degrad\w*|underperform\w*|inferior\w*|loses?|hurts?|harms?"
_OTHER = (
    r"faster|slower|higher|lower|larger|smaller|reduc\w*|increas\w*|decreas\w*|exceed\w*"
    r"|differ(s|ed|ent|ence|ences)?|significan\w*|effective\w*|robust\w*|helps?"
)
_EQUAL = r"match(es|ed)?|equivalen\w*|equals?|comparable|same|identical\w*|on par"
_NONE = re.compile(r"\bno detectable difference\b", re.IGNORECASE)
_CATEGORIES = {"better": _GOOD, "worse": _BAD, "differs": _OTHER, "equivalent": _EQUAL}
_WORDS = {k: re.compile(rf"\b({v})\b", re.IGNORECASE) for k, v in _CATEGORIES.items()}


def parse(text: str) -> list[Inline]:
    """Splits a text into segments; raises `ToolError` for a stray brace."""
    pieces = []
    offset = 0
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
    for match in TERMS.finditer(text):
        if match.start() > offset:
            yield Inline("text", text[offset : match.start()])
        yield Inline("name", match[0])
        offset = match.end()
    if offset < len(text):
        yield Inline("text", text[offset:])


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
                problems = find_literals(value)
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
        words = find_result_words(sentence)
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


def find_literals(text: str) -> Iterator[str]:
    """Yields findings for digits of any script, number words and hidden characters."""
    plain = unicodedata.normalize("NFKC", text)
    stripped = TERMS.sub(" ", plain)
    if match := [c for c in TERMS.sub(" ", text) + stripped if c.isnumeric()]:
        yield f"the number {match[0]!r} is typed in {text.strip()[:60]!r}; use a fact"
    if match := _NUMBERS.search(claim_lint.ABOUT_SETTINGS.sub(" ", plain)):
        yield f"the number word {match[0]!r} is typed; use a fact"
    if hidden := [c for c in text if unicodedata.category(c) in ("Cf", "Cc", "Co")]:
        yield f"the invisible character {hidden[0]!r}"


def find_result_words(sentence: str) -> dict[str, str]:
    """Returns the words of a sentence that state a result, by category.

    The categories are better, worse, differs, equivalent, none (no detectable
    difference) and tested (a hypothesis was confirmed or refuted).
    """
    plain = claim_lint.PLACEHOLDER.sub(" ", sentence)
    if claim_lint.QUESTION.match(plain):
        return {}
    refuted = claim_lint.REFUTED.search(plain)
    stripped = claim_lint.asserted_text(plain)
    used = {name: m[0] for name in _WORDS if (m := _WORDS[name].search(stripped))}
    if _NONE.search(plain) and set(used) <= {"differs"}:
        used = {"none": "no detectable difference"}
    return used or ({"tested": refuted[0]} if refuted else {})
