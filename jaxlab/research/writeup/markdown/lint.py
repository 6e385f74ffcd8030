"""Checks a Markdown paper: its references, its formulas, and that results are bound.

A measured value must be a fact. A statement that an arm is better needs evidence, a
claim or a measured fact, in its sentence or else its paragraph; a heading or caption
may rest on any in the paper. If the evidence was tested, the test must agree.
"""

import re
import unicodedata
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from jaxlab.research.types import ToolError
from jaxlab.research.writeup import claim_lint, facts, manuscript
from jaxlab.research.writeup.claim_lint import PLACEHOLDER
from jaxlab.research.writeup.facts import Ledger
from jaxlab.research.writeup.markdown import citations, formulas, results, syntax

_OPPOSITE = {"better": "worse", "worse": "better", "higher": "lower", "lower": "higher"}


def lint(
    parts: list[syntax.Part],
    ledger: Ledger,
    keys: Collection[str],
    figures: Collection[str],
    cited: Mapping[str, str] | None = None,
) -> list[str]:
    """Returns one line per problem; `keys` may be cited and `figures` shown.

    `cited` has the BibTeX of the cited entries by key; None allows typed citations.
    """
    floats = syntax.list_floats(parts)
    findings = []
    units = [
        (part.location or f"line {_line(node)}", node)
        for part in parts
        for node in part.tree.walk(include_self=False)
        if node.type in ("inline", "math_block", "amsmath")
    ]
    everything = " ".join(_plain_text(node) for _, node in units)
    names = results.Names.from_ledger(ledger)
    for location, unit in units:
        problems = [] if cited is None else [*citations.check_citations(unit, cited)]
        for node in unit.walk():
            try:
                _check_node(node, ledger, floats | {"cite": keys, "image": figures})
            except ToolError as error:
                problems.append(str(error))
        text = context = _plain_text(unit)
        if unit.parent.type == "td":
            context = " ".join(map(_plain_text, unit.parent.siblings))
            problems += _check_cell(unit.parent, names)
        is_label = unit.parent.type in ("heading", "th") or syntax.match_caption(
            unit.parent
        )
        if is_label or any(node.type == "image" for node in unit.children):
            context = everything
        # No sentence ends inside a placeholder.
        for sentence in re.split(r"(?<=[.!?;])\s+(?![^{}]*\})", text):
            problems += _check_sentence(sentence, context, ledger, names)
        findings += [f"{location}: {problem}" for problem in dict.fromkeys(problems)]
    return findings


def _line(node: Any) -> int:
    return node.map[0] + 1 if node.map else _line(node.parent)


def _plain_text(node: Any) -> str:
    """Returns the prose of a node; of code and formulas, only what reads as a value."""
    if node.type in ("text", "text_special", "placeholder"):
        visible = (c for c in node.content if unicodedata.category(c) != "Cf")
        return "".join(visible)
    if node.type in ("code_inline", *syntax.MATH):
        bound = [match[0] for match in PLACEHOLDER.finditer(node.content)]
        return " ".join(bound) or results.read_formula(node.content)
    return "".join(map(_plain_text, node.children)) or " "


def _check_node(node: Any, ledger: Ledger, known: dict[str, Any]) -> None:
    def check(placeholder: str) -> str:
        kind, name, fmt = syntax.read_placeholder(placeholder)
        if kind == "fact":
            facts.with_format(ledger[manuscript.require_fact(ledger, name)], fmt)
        elif kind == "claim":
            manuscript.expand_claim(name, ledger)
        elif kind == "cite" and name not in known[kind]:
            raise ToolError(
                f"{name!r} is not in the stored bibliography; add it with `jaxlab "
                "research library add`"
            )
        elif not name or name not in known[kind]:
            raise ToolError(f"there is no {kind} {name!r} in the paper")
        return ""

    if node.type == "placeholder":
        check(node.content)
    elif node.type in syntax.MATH:
        formulas.to_typst(node.content, check)
    elif node.type == "image" and syntax.figure_name(node) not in known["image"]:
        names = ", ".join(known["image"]) or "none"
        raise ToolError(f"there is no figure {node.attrs['src']!r}; there are {names}")
    elif node.type == "text":
        if match := re.search(
            r"\{(fact|claim|cite|fig|tab|ref)\w*: ?\S*", node.content
        ):
            raise ToolError(f"{match[0]!r} is not a placeholder such as {{fact:ID}}")


def _check_cell(cell: Any, names: results.Names) -> Iterator[str]:
    """Yields a finding for a typed number under or beside a metric's name."""
    column = cell.siblings.index(cell)
    header = cell.parent.parent.parent.children[0].children[0].children[column]
    for label in (header, cell.siblings[0]) if column else (header,):
        name = re.sub(r"\s*[(\[↑↓,].*", "", _plain_text(label))
        text = _plain_text(cell).strip()
        if name and not text[:1].isalpha():
            if value := results.find_value(f"{name} is {text}", names):
                yield f"the result {value!r} is typed in a table; use a fact"


def _check_sentence(
    sentence: str, context: str, ledger: Ledger, names: results.Names
) -> Iterator[str]:
    if claim_lint.is_cited_finding(sentence, names.arms):
        return
    quoted = repr(sentence.strip()[:70])
    if value := results.find_value(sentence, names):
        yield f"the result {value!r} is typed in {quoted}; use a fact"
    statements = results.find_statements(sentence, names)
    if not statements:
        return
    claims, untested = _find_evidence(sentence, ledger)
    if not claims and not untested:
        claims, untested = _find_evidence(context, ledger)
    for statement in statements:
        if untested and statement.category != "significant":
            continue
        said = f"{statement.word!r} is said in {quoted}"
        if not claims:
            yield f"{said} without a {{claim:...}} or measured fact in its paragraph"
        elif not any(_agrees(statement, sentence, claim, ledger) for claim in claims):
            _, verdict, _ = manuscript.parse_claim(claims[0], ledger)
            found = ledger[verdict["found"]]["value"]
            yield f"{said}, but {{claim:{claims[0]}}} found {found!r}"


def _find_evidence(text: str, ledger: Ledger) -> tuple[list[str], bool]:
    """Returns the evidence that a text's placeholders refer to.

    The first result lists the tests, each as "PLAN/COMPARISON", that the text claims or
    whose measured values it states. The second is whether the text also states a
    measured value that no test covers, such as another metric than the plan's.
    """
    tests = {
        f"{name[1:].partition('.')[0]}/{fact['selector']['comparison']}"
        for name, fact in ledger.items()
        if fact["op"] == "verdict"
    }
    claims = []
    untested = False
    for match in PLACEHOLDER.finditer(text):
        kind, name, _ = syntax.read_placeholder(match[0])
        fact = ledger.get(name) if kind == "fact" else None
        if kind == "claim" and name in tests:
            claims.append(name)
        elif fact and fact["op"] in facts.RESULT_OPS:
            selector = fact["selector"]
            plan = name[1:].partition(".")[0]
            prefix = f"{plan}/{selector.get('comparison', '')}"
            own = sorted(test for test in tests if test.startswith(prefix))
            metric = ledger.get(f"p{plan}.plan.metric", {}).get("value")
            is_tested = fact["op"] in facts.TESTED_OPS and "over" not in selector
            if own and is_tested and selector.get("metric", metric) == metric:
                claims += own
            else:
                untested = True
    return claims, untested


def _agrees(
    statement: results.Statement, sentence: str, claim: str, ledger: Ledger
) -> bool:
    plan, verdict, pair = manuscript.parse_claim(claim, ledger)
    found = str(ledger[verdict["found"]]["value"])
    true = {found}
    sentence = re.sub(r"\b[Tt]ry\s?(?=\d)", "try", sentence)
    if found in ("higher", "lower"):
        direction = ledger[f"p{plan}.plan.direction"]["value"]
        true.add("better" if found == direction else "worse")
        if pair is None:  # a slope or contrast has no side to be the subject
            true |= set(_OPPOSITE)
        elif _find_subject(sentence, statement.word, plan, pair) == pair[1]:
            true = {_OPPOSITE[category] for category in true}
        true |= {"differs", "significant"}
    return (statement.category in true) != statement.negated


def _find_subject(sentence: str, word: str, plan: int, pair: tuple[str, str]) -> str:
    """Returns the arm of `pair` that is the subject of the comparative `word`.

    In "b is better than a", that is b. The result is the first arm named in the nearest
    clause before `word` that names one, ignoring arms after prepositions such as
    "than". If no arm is named, it is the first of `pair`. `plan` is the plan's number,
    by which the arms' placeholders are recognized.
    """
    text = re.sub(rf"\{{fact:p{plan}\.arm\.([^{{}}]*)\}}", r"\1", sentence)
    before = PLACEHOLDER.sub(" ", text).partition(word)[0]
    before = re.sub(
        r"(?i)\b(with|to|than|against|over|from|unlike)( the)? \S+", "", before
    )
    before = re.sub(r"\b(has|have|had|gives|with) a\b", "", before)  # the article
    for clause in reversed(re.split(r"[,:]|\b(?:but|while|whereas)\b", before)):
        if named := [x for x in re.findall(r"[\w+=.-]*\w", clause) if x in pair]:
            return named[0]
    return pair[0]
