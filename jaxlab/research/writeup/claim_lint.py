"""Detects literal numbers and statements of results in a paper's sentences.

A paper may freely state hypotheses, questions, differences between settings, training
dynamics and cited findings. To say that one arm beat another, or to give a quantity, it
needs a claim or a fact (see `manuscript`). Detection uses word lists, so it catches
most such sentences but not all.
"""

import re
import unicodedata
from collections.abc import Iterator

PLACEHOLDER = re.compile(r"\{(fact|claim|cite|figure|table):([^{}]*)\}")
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


_QUALIFIER = (
    r"(?:(?:peak|learning|weight|global|batch|context|sequence|training|random|inner"
    r"|outer|warm[- ]?up|hyper)[\s-]*)*"
)
_SETTING = (
    _QUALIFIER + r"(?:rates?(?!\s+of)|batch(?:es)?|sizes?|seeds?|data|text|corpus"
    r"|corpora|orders?|configs?|configurations?|parameters?|settings?|budgets?"
    r"|(?:tokens|steps)(?!\s+(?:per|a|each)\s+s)"
    r"|tokeni[sz]ers?|schedules?|lengths?|widths?|depths?|layers|heads|models?"
    r"|optimi[sz]ers?|architectures?|code|decay|momentum|warm[- ]?up|precision"
    r"|hardware|machines?|initiali[sz]ations?|weights)\b"
)
_QUANTITIES = (
    r"(?:gradients?|updates?|moments?|estimates?|activations?|logits|norms?|steps?)"
)
_DYNAMICS = (
    rf"(?:{_QUANTITIES}(?:\s+(?:noise|variance))?\b"
    rf"|(?:noise|variance|scale|size)\s+(?:of|in)\s+(?:the\s+|each\s+|its\s+)?{_QUANTITIES}\b)"
)
"""Matches training dynamics, such as gradient noise, which are not results."""
_FILLER = (
    r"(?:\s+(?:of|the|a|an|its|their|this|each|all|as|many|much|only|in|by|from"
    r"|number)\b)*"
)
_ABOUT_SETTINGS = re.compile(
    r"(?<!in )(?<!need )(?<!needs )(?<!needed )(?<!takes )(?<!requires )"
    r"\b(?:same|equal|identical|different|effective|higher|lower|larger|smaller|half"
    rf"|twice|double|differ(?:s|ed|ing)?|(?:doubl|halv|reduc|increas|decreas)(?:es?|ed"
    rf"|ing)){_FILLER}\s+(?:{_SETTING}|{_DYNAMICS})"
    r"|\b(?:paired|pairwise)\s+differences?\b"
    rf"|\b{_SETTING}\s+(?:is|was|are|were)\s+(?:then\s+)?(?:doubled|halved|reduced"
    r"|increased|decreased|lowered|the same|identical|equal|different)\b",
    re.IGNORECASE,
)
"""Matches differences in settings or training dynamics, which are not results."""


_CLAUSE = (
    r"(?!\s+(?:correctly|rightly))(?:(?!\b(?:and|but|while|yet|which|as)\b)[^,;:])*"
)
_BELIEF = (
    r"expect(?:ed|ation)?|assum(?:ed|ption)|predict(?:ed|ion)|suspect(?:ed)?|asked"
    r"|hypothesi[sz]e[d]?|hypothesis|suppos(?:ed|ition)|conjectur(?:ed?)|guess(?:ed)?"
    r"|thought|believed|hoped|wondered"
)
_HYPOTHETICAL = re.compile(
    rf"\b(?:(?:we|one)\s+(?:had\s+|first\s+|would\s+|might\s+)*(?:{_BELIEF}"
    rf"|tested\s+whether|asks?\s+whether)\b{_CLAUSE}"
    rf"|(?:(?:our|the|a|an|this|one)\s+(?:\w+\s+)?(?:{_BELIEF}|question|idea)"
    r"|(?:a|one|another|the)\s+(?:possible|plausible|likely|natural|tentative)\s+"
    r"(?:explanation|reason|mechanism|cause))"
    rf"(?:\s*(?:is|was|that|:|would\s+be)(?=\W))+{_CLAUSE}"
    rf"|(?:whether|if)\b{_CLAUSE}"
    rf"|\b(?:may|might|could|would|should|perhaps|possibly|presumably)\b{_CLAUSE})",
    re.IGNORECASE,
)
"""Matches a hypothetical clause: an expectation, a question or a conjecture."""
_IF = re.compile(rf"\b(?:whether|if)\b{_CLAUSE}", re.IGNORECASE)
_CONFIRMED = re.compile(
    r"(?<!not )(?<!n't )(?<!neither )\b(?:confirm\w*|support(?:s|ed)?|prov(?:es|ed|en)"
    r"|verif(?:y|ies|ied)|vindicat\w*|borne? out|bears? out|correct(?:ly)?|right(?:ly)?"
    r"|true|came true|holds?|held)\b",
    re.IGNORECASE,
)
"""Matches a statement that a hypothesis was confirmed."""
_REFUTED = re.compile(
    r"\b(?:refut\w*|reject\w*|contradict\w*|disprov\w*|(?:not|n't|neither) (?:confirm"
    r"|support|borne? out|bear out|prove|hold|come true)\w*)\b",
    re.IGNORECASE,
)
_QUESTION = re.compile(
    r"^\W*(?:do|does|did|is|are|was|can|could|would|should|which|how|what|why|when)\b"
    r"[^?]*\?\W*$",
    re.IGNORECASE,
)
_THIS_STUDY = re.compile(
    r"\b(?:we|our|ours|us|here|this (?:study|paper|work|experiment)|these (?:runs|arms"
    r"|results))\b",
    re.IGNORECASE,
)


def split_sentences(text: str) -> list[str]:
    """Splits a text into sentences, never inside a `{kind:id}` placeholder."""
    return re.split(r"(?<=[.!?;])\s+(?![^{}]*\})", text)


def find_literals(text: str) -> Iterator[str]:
    """Yields findings for digits of any script, number words and hidden characters."""
    plain = unicodedata.normalize("NFKC", text)
    stripped = TERMS.sub(" ", plain)
    if match := [c for c in TERMS.sub(" ", text) + stripped if c.isnumeric()]:
        yield f"the number {match[0]!r} is typed in {text.strip()[:60]!r}; use a fact"
    if match := _NUMBERS.search(_ABOUT_SETTINGS.sub(" ", plain)):
        yield f"the number word {match[0]!r} is typed; use a fact"
    if hidden := [c for c in text if unicodedata.category(c) in ("Cf", "Cc", "Co")]:
        yield f"the invisible character {hidden[0]!r}"


def is_cited_finding(sentence: str, arms: frozenset[str] = frozenset()) -> bool:
    """Returns whether a sentence cites a source and mentions neither us nor `arms`."""
    kinds = {match[1] for match in PLACEHOLDER.finditer(sentence)}
    words = set(re.findall(r"[\w+=.-]*\w", PLACEHOLDER.sub(" ", sentence)))
    return kinds == {"cite"} and not _THIS_STUDY.search(sentence) and not words & arms


def asserted_text(plain: str) -> str:
    """Returns a sentence without its questions, hypotheses and settings."""
    if _QUESTION.match(plain):
        return ""
    confirmed = not _REFUTED.search(plain) and _CONFIRMED.search(_IF.sub(" ", plain))
    # A confirmed hypothesis states a result.
    stripped = plain if confirmed else _HYPOTHETICAL.sub(" ", plain)
    return _ABOUT_SETTINGS.sub(" ", stripped)


def find_result_words(sentence: str) -> dict[str, str]:
    """Returns the words of a sentence that state a result, by category.

    The categories are better, worse, differs, equivalent, none (no detectable
    difference) and tested (a hypothesis was confirmed or refuted).
    """
    plain = PLACEHOLDER.sub(" ", sentence)
    if _QUESTION.match(plain):
        return {}
    refuted, stripped = _REFUTED.search(plain), asserted_text(plain)
    used = {name: m[0] for name in _WORDS if (m := _WORDS[name].search(stripped))}
    if _NONE.search(plain) and set(used) <= {"differs"}:
        used = {"none": "no detectable difference"}
    return used or ({"tested": refuted[0]} if refuted else {})
