"""Finds what a sentence asserts about its own study, by word lists.

Hypotheses, questions, differences between settings, training dynamics and cited
findings need no evidence; `markdown.results` looks for results in the rest.
"""

import re

PLACEHOLDER = re.compile(r"\{(fact|claim|cite|figure|table):([^{}]*)\}")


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
ABOUT_SETTINGS = re.compile(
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
REFUTED = re.compile(
    r"\b(?:refut\w*|reject\w*|contradict\w*|disprov\w*|(?:not|n't|neither) (?:confirm"
    r"|support|borne? out|bear out|prove|hold|come true)\w*)\b",
    re.IGNORECASE,
)
QUESTION = re.compile(
    r"^\W*(?:do|does|did|is|are|was|can|could|would|should|which|how|what|why|when)\b"
    r"[^?]*\?\W*$",
    re.IGNORECASE,
)
_THIS_STUDY = re.compile(
    r"\b(?:we|our|ours|us|here|this (?:study|paper|work|experiment)|these (?:runs|arms"
    r"|results))\b",
    re.IGNORECASE,
)


def is_cited_finding(sentence: str, arms: frozenset[str] = frozenset()) -> bool:
    """Returns whether a sentence cites a source and mentions neither us nor `arms`."""
    kinds = {match[1] for match in PLACEHOLDER.finditer(sentence)}
    words = set(re.findall(r"[\w+=.-]*\w", PLACEHOLDER.sub(" ", sentence)))
    return kinds == {"cite"} and not _THIS_STUDY.search(sentence) and not words & arms


def asserted_text(plain: str) -> str:
    """Returns a sentence without its questions, hypotheses and settings."""
    if QUESTION.match(plain):
        return ""
    confirmed = not REFUTED.search(plain) and _CONFIRMED.search(_IF.sub(" ", plain))
    # A confirmed hypothesis states a result.
    stripped = plain if confirmed else _HYPOTHETICAL.sub(" ", plain)
    return ABOUT_SETTINGS.sub(" ", stripped)
