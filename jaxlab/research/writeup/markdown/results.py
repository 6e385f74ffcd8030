"""Tells a paper's results from its methods, counts and formulas.

A result attaches a number or a comparison to an outcome, such as a loss or a run time.
Detection uses word lists and misses some phrasings, which is why a paper prints the
values that are bound to its runs in color.
"""

import re
from typing import NamedTuple

from jaxlab.research.writeup import claim_lint
from jaxlab.research.writeup.facts import Ledger

_OUTCOMES = (
    r"loss(?:es)?|scores?|accuracy|errors?|perplexity|rewards?|performance|results?"
    r"|(?:success|failure|error) rate|throughput|latency|memory|speed(?:-?up)?|runtime"
    r"|(?:step|run|running|training|wall(?:[- ]clock)?) time|tokens per second"
)
_STATISTICS = r"improvement|reduction|gain|effect|gap|difference|mean|p-value"
_NUMBER = r"(?<![\w.,-])[-+−]?(?:\d[\d,]*(?:\.\d+)?|\.\d+)(?:e[-+−]?\d+)?(?!\d|[.,]\d)"
_WORDS = r"two|three|four|five|six|seven|eight|nine|ten|twelve|\w+teen|\w+ty|a hundred"
_UNIT = r"%|×|(?:x|times|percent\w*|points?|nats?|bits|m?s|seconds|minutes|[kmg]i?b)\b"
_THEN = r"to|on|in|and|with|at|after|for|against|versus|over|under|than|when|while"
_VALUE = (
    rf"(?P<value>(?:{_NUMBER}|\b(?:{_WORDS}))\s?(?:{_UNIT})"
    rf"|(?![01]\b(?![.,]\d)){_NUMBER}(?=\s*(?:[.,;:)±]|$)|\s+(?:{_THEN})\b|\s+\()"
    r"|\b(?:half|a third|a quarter|a tenth)(?=\s*(?:[.,;:]|$)))"
)
"""Matches a quantity, but not a count ("3 layers") or the constants 0 and 1."""
_HEDGE = (
    r"(?:(?:about|only|just|roughly|nearly|almost|over|under|some|up to|an?)\s+|~)*"
)
_UP = (
    r"higher|larger|greater|increas\w+|rais\w+|rises?|rose|boost\w*|grows|grew|doubl\w+"
)
_DOWN = (
    r"lower\w*|lowest|smaller|less|reduc\w+|decreas\w+|cuts?|drop\w*|falls|fell|halv\w+"
)
_GOOD = r"better|best|improv(?:es?|ed)"
_BAD = r"worse\w*|worst|degrad(?:es?|ed)|hurts?|harms?"
_CHANGE = rf"{_UP}|highest|{_DOWN}|{_GOOD}|{_BAD}"
_DETERMINER = (
    r"(?:(?:the|an?|its|their|our|final|mean|held-out|test|validation|eval)\s+)*"
)
_BE = (
    r"(?:is|are|was|were|does|did|do|ends?|ended|runs?|ran"
    r"|(?:perform|work|train|scor|converg|generali[sz])\w*)"
)
_DEGREE = r"(?:(?:not|no|much|far|still|also|the|\w+ly|§)\s+)*"
_VALUES = (
    # "the loss of b is 2.31", "accuracy: 91 %"
    r"(?<![\w-])(?:OUTCOME|STATISTIC)(?:\s+(?:of|for|with|on)(?:\s+\S+){1,3}?)??\s*"
    r"(?:[=:≈<>(]\s*|(?:is|was|are|were|of|reach\w+|becomes|became)\s+"
    r"|(?:CHANGE|goes|went|end\w+)\s+(?:from\s+§\s+)?(?:by|to|from|at)\s+)?HEDGE VALUE",
    # "lowers the loss from 2.4 to 2.3", "beats b by 12 %"
    r"\b(?:CHANGE)\s+DETERMINER(?:OUTCOME)(?:\s+\S+){0,3}?"
    r"\s+(?:by|to|from)\s+HEDGE VALUE",
    r"\b(?:improv\w+|outperform\w*|beats?|wins?|better|worse|faster|slower|speeds up)"
    r"(?:\s+\S+){0,4}?\s+by\s+HEDGE VALUE",
    r"\b(?:reach|achiev|attain|obtain|scor|measur|sav|gain)(?:e?s|ed)\s+HEDGE VALUE",
    r"\b(?:got|end(?:s|ed) (?:at|with)|we (?:reach|achieve|get))\s+HEDGE VALUE",
    # "12 % faster", "91 % accuracy", "twice as fast", "halves the loss"
    r"VALUE\s+(?:better|worse|faster|slower|as (?:fast|slow|good|accurate)|improvement"
    r"|gain|(?:(?:CHANGE|more)\s+)?DETERMINER(?:OUTCOME))\b",
    r"\b(?P<value>twice|half)\s+"
    r"(?:as (?:fast|slow|good|accurate)|the (?:time|OUTCOME))\b",
    r"\b(?P<value>(?:halv|doubl|tripl)e[sd])\s+DETERMINER(?:OUTCOME)\b",
    r"\bp\s*[<≤]\s*(?P<value>0?\.0\d+)",
)
_STATEMENTS = (
    r"\b(?P<word>outperform(?:s|ed)?|beats?|surpass(?:es|ed)?|wins|won|superior"
    r"|underperform(?:s|ed)?|inferior|on par|statistically significant)\b(?!')",
    r"\bBE(?:n't)?\s+DEGREE(?P<word>better|worse|best|worst|faster|slower)\b"
    r"(?=\s*(?:[.,;:!(§]|$)|\s+(?:than|on|at|in|by|with|of|arms?|and)\b)",
    r"\b(?P<word>help(?:s|ed)?|hurts?|improve[sd]?)(?:\s+\w+ly)?\s*(?:[.,;:!(§]|$)",
    r"\b(?P<word>best|worst)\s+(?:arm|try|attempt|variant)\s+(?:is|was)\s+(?:ARM)\b",
    r"\b(?P<word>(?:more|less) accurate|fewer (?:steps|tokens) than)\b",
    r"\b(?P<word>improve[sd]?)\s+(?:up)?(?:on|over)\b",
    r"\b(?P<word>CHANGE|same|equal|comparable)\s+DETERMINER(?P<outcome>OUTCOME)\b",
    r"(?<![\w-])(?P<outcome>OUTCOME)(?:\s+(?:of|for|with)(?:\s+\S+){1,3}?)??\s+"
    r"(?:BE\s+)?DEGREE(?P<word>CHANGE|the same|equivalent)\b"
    r"(?!\s+(?:is|the|an?|its|over (?:the )?(?:batch|tokens))\b)",
    r"\b(?:arms|they|both|ARM)\s+(?:are|were|is|was)\s+(?P<word>equivalent)\b",
    r"\b(?P<word>significant(?:ly)?)\s+(?:CHANGE|faster|slower|outperform\w*|STATISTIC)\b",
    r"\b(?:STATISTIC)\s+(?:is|was)\s+DEGREE(?P<word>significant)\b",
)
_CATEGORIES = {
    "significant": r".*significant.*",
    "better": rf"{_GOOD}|more accurate|outperform\w*"
    r"|beats?|surpass\w*|wins|won|superior|help\w*",
    "worse": rf"{_BAD}|underperform\w*|inferior",
    "equivalent": r"(?:the )?same|equal|comparable|equivalent|on par",
    "higher": rf"{_UP}|highest",
    "lower": _DOWN,
    "differs": r".*",
}
_NO_RESULT = re.compile(
    r"\b(?:lower|higher|smaller|larger|less|more)(?:\s+\S+)?\s+(?:is|are)\s+better\b"
    r"|\bat\s+(?:the\s+)?(?:same|equal)\b|\b(?:use[sd]?|share[sd]?)\s+the\s+same\b"
    r"|\bto\s+(?:improve|lower|reduce|raise|increase|decrease|cut|beat|outperform)\b[^,;]*"
    r"|\b(?:keeps?|kept|picks?|picked|selects?|selected|choose|chose|takes?|took)\b[^,;]*"
    r"\b(?:best|lowest|highest)\b"
    r"|\b(?:when|unless|until|once)\b[^,;]*\b(?:keep|kept|stop\w*|discard\w*)\b"
    r"|\b(?:keep|kept|stop\w*|discard\w*)\b[^,;]*\b(?:when|unless|until|once)\b[^,;]*"
    r"|\b(?:goal|aim|objective|purpose)\s+(?:is|was)\b[^,;]*"
    r"|\bthat\s+(?:improve|lower|reduce|raise|increase|decrease)s?\b"
    r"|(?<!has )(?<!had )(?<!gives )(?<!gave )(?<!reaches )(?<!reached )"
    r"\bthe\s+(?:best|lowest|highest)(?=\s+(?:loss|score|accuracy|error|reward)\b)"
    r"|\b(?:rate|schedule|weight|decay|temperature|momentum)\s+(?:reach\w+|ends at)\b",
    re.IGNORECASE,
)
"""Matches aims, selection rules and schedules, which sound like results."""
_NEGATION = re.compile(r"(?:\b(?:not|no|nor|neither|never|none|without)\b|n't)[^,;:]*$")


class Names(NamedTuple):
    """The arms and metrics of a study."""

    arms: frozenset[str]
    tested: frozenset[str]
    """The metrics of its plans, and the last word of each."""
    metrics: frozenset[str]
    """Every logged metric and its last word, except metrics that describe a setting."""

    @classmethod
    def from_ledger(cls, ledger: Ledger) -> Names:
        """Collects the names from a study's facts."""
        arms = frozenset(
            f["selector"]["arm"] for f in ledger.values() if f["op"] == "arm"
        )
        tested = {f["value"] for k, f in ledger.items() if k.endswith(".plan.metric")}
        logged = {f["selector"].get("metric", "") for f in ledger.values()}
        tested |= {re.split("[/_]", metric)[-1] for metric in tested}
        logged = {x for x in logged if x and not re.search("lr|rate|step|epoch", x)}
        return cls(arms, frozenset(tested), frozenset(tested | logged))


class Statement(NamedTuple):
    """A comparison of outcomes."""

    category: str
    """better, worse, higher, lower, equivalent, significant or differs."""
    word: str
    negated: bool


def _search(
    patterns: tuple[str, ...], sentence: str, names: Names
) -> list[re.Match[str]]:
    """Returns the matches of `patterns` in the part of a sentence that is asserted.

    Questions, hypotheses, aims and settings are removed first, and placeholders become
    §, except for those of arms and of the plan's metric. In the patterns, capitalized
    terms such as OUTCOME and ARM stand for word lists, which include the study's
    `names`.
    """
    text = re.sub(r"\{fact:p\d+\.arm\.[^{}]*\}", "arms", sentence)
    text = re.sub(r"\{fact:p\d+\.plan\.metric\}", "result", text)
    text = _NO_RESULT.sub(
        " ", claim_lint.asserted_text(claim_lint.PLACEHOLDER.sub("§", text))
    )
    terms = {
        "OUTCOME": "|".join([*map(re.escape, sorted(names.metrics)), _OUTCOMES]),
        "ARM": "|".join([*map(re.escape, sorted(names.arms)), "arms"]),
        "STATISTIC": _STATISTICS,
        "CHANGE": _CHANGE,
        "DETERMINER": _DETERMINER,
        "DEGREE": _DEGREE,
        "BE": _BE,
        "HEDGE VALUE": _HEDGE + _VALUE,
        "VALUE": rf"(?P<value>(?:{_NUMBER}|\b(?:{_WORDS}))\s?(?:{_UNIT}))",
    }
    expanded = (re.sub("|".join(terms), lambda m: terms[m[0]], p) for p in patterns)
    return [m for p in expanded for m in re.finditer(p, text, re.IGNORECASE)]


def find_value(sentence: str, names: Names) -> str | None:
    """Returns the first typed quantity that a sentence gives as an outcome."""
    return next((match["value"] for match in _search(_VALUES, sentence, names)), None)


def find_statements(sentence: str, names: Names) -> list[Statement]:
    """Returns the comparisons of outcomes that a sentence asserts."""
    statements = []
    for match in _search(_STATEMENTS, sentence, names):
        word = match["word"]
        category = next(
            k for k, v in _CATEGORIES.items() if re.fullmatch(v, word.lower())
        )
        outcome = match.groupdict().get("outcome")
        if category in ("higher", "lower") and outcome not in names.tested:
            category = "differs"
        before = match.string[: match.start("word")].lower()
        statements.append(Statement(category, word, bool(_NEGATION.search(before))))
    return list(dict.fromkeys(statements))


def read_formula(source: str) -> str:
    """Returns the plain text that stands for a formula or for code in the lint.

    A single name, or a value such as `loss = 0.3`, is returned without its TeX markup,
    so that it is checked like prose. Anything else becomes "x".
    """
    text = source.replace(r"\times", "×").replace(r"\approx", "≈").replace(r"\pm", "±")
    text = re.sub(r"\\(?:text|mathrm)\b|[{}]|\\[,;]|\\(?=%)", "", text).strip()
    value = rf"(?:[\w/]+\s*[=<≈]\s*)?{_NUMBER}\s*(?:[%×]|±.*)?"
    return text if re.fullmatch(rf"{value}|[\w/]+", text) else "x"
