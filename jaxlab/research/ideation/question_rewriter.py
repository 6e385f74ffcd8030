"""Rewrites free-text questions into the grammar of `question_parser`.

"What learning rate should I use?" becomes "sweep lr over 0.0017, 0.005, 0.015 of
gpt_tiny". `TOPICS` maps common phrases to config fields, and the values are chosen
around the config's. A question that mentions no topic, or is ambiguous, is not
rewritten.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

UNITS = r"\s*(?:%|epochs?\b|minutes?\b|hours?\b|days?\b|gpus?\b|seeds?\b|runs?\b)"
NUMBER = re.compile(rf"(?<![\w.=])\d+(?:\.\d+)?(?:e[-+]?\d+)?(?![\w=])(?!{UNITS})")
SETTING = r"[A-Za-z_][\w.]*\s*=\s*[-+\w.]*\w"
GROUP = re.compile(rf"{SETTING}(?:\s*(?:,|and)\s*{SETTING})*")
ASKS_FOR_VALUE = re.compile(
    r"\b(?:what|which|how (?:long|large|big|high|many|much|often))\b"
)
ASKS_FOR_MAXIMUM = re.compile(r"\bhow (?:long|large|big|high|many|often)\b.*\bcan\b")
OUT_OF_SCOPE = re.compile(
    r"^why (?!not\b)|\b(?:last|previous|earlier|first) (?:study|result|paper|run)\b"
)
SPEED = re.compile(r"\btokens (?:per|a|/) ?s(?:econd)?\b|\bthroughput\b|\bfaster\b")
NEGATION = re.compile(
    r"\b(?:no(?! (?:worse|better|differen))|(?<!or )(?<!why )not(?! (?:be|too|help))"
    r"|without(?! (?:los|hurt|harm|diverg))|w/o|none|never|(?<!loss )drop(?:s|p\w+)?"
    r"|(?:disabl|deactivat|remov|skip|omit|eliminat|exclud|ditch|lack|absen|zero)\w*"
    r"|(?:i|we|you) (?:do|did)n['’]?t|stop\w*|rid|away|free|gone|missing|except|sans"
    r"|(?<!pay )(?<!trade.)(?<!better )off|(?:leav|left|tak)\w*(?=.* out\b))\b"
)
"""Words that ask for training without something."""
CONFIG_ALIASES = {
    "noloco": "gpt_noloco",
    "diloco": "gpt_diloco",
    "data parallel": "gpt_dp",
}


class Topic(NamedTuple):
    """A config field and the phrases that refer to it."""

    field: str
    words: str
    """Regular expression for its common names."""
    without: Any = None
    """The value that disables the feature."""
    usual: Any = None
    """The value that enables it, if the config does not."""
    factor: float = 2.0
    """Ratio between neighboring values of a sweep."""
    values: Mapping[str, str] = {}
    """For a categorical field: each choice and a regular expression for its names."""
    config: str = ""
    """The config that has the field, if not all do."""


FLOAT32 = r"\bf(?:p|loat)? ?32\b|\b(?:full|single) precision\b"
BFLOAT16 = r"\bbf(?:loat)? ?16\b|\bhalf precision\b"
TOPICS = (
    Topic(
        "wire",
        r"\bon the wire\b|\bsent in\b",
        values={"int8": r"\bint ?8\b", "bfloat16": BFLOAT16, "float32": FLOAT32},
        config="gpt_noloco",
    ),
    Topic(
        "inner_steps",
        r"\bsteps between (?:two )?exchanges\b|\binner steps\b|\bexchange every\b",
        config="gpt_noloco",
    ),
    Topic(
        "schedule",
        r"\bschedules?\b|\bdecay of the learning rate\b",
        values={
            "cosine": r"\bcosine\b",
            "constant": r"\bconstant\b|\bno decay\b",
            "wsd": r"\bwsd\b|\bstable[- ]decay\b",
        },
    ),
    Topic(
        "activation",
        r"\bactivations?\b",
        values={"swiglu": r"\bswiglu\b", "gelu": r"\bgelu\b", "geglu": r"\bgeglu\b"},
    ),
    Topic("dtype", r"\bprecision\b", values={"bfloat16": BFLOAT16, "float32": FLOAT32}),
    Topic("warmup", r"\bwarm[- ]?up\b", without=0, usual=50, factor=4.0),
    Topic("weight_decay", r"\bweight[- ]decay\b", without=0, usual=0.1, factor=3.0),
    Topic("clip", r"\b(?:gradient )?clip(?:ping)?\b", usual=1.0),
    Topic("b2", r"\bbeta ?_?2\b|\bb2\b"),
    Topic("b1", r"\bbeta ?_?1\b|\bb1\b"),
    Topic(
        "ema", r"\bema\b|\baverages? of the weights\b|\bweight averaging\b", usual=0.99
    ),
    Topic("z_loss", r"\bz[- ]?loss\b", without=0, usual=1e-4),
    Topic("qk_norm", r"\b(?:qk|query[- ]key)[- ]?norm\w*\b", without=False, usual=True),
    Topic("tied", r"\b(?:un)?ti(?:ed|e|ing)\b.*\bembeddings?\b", False, True),
    Topic(
        "isolate_documents",
        r"\bisolat\w+ (?:the )?documents\b|\bdocuments apart\b",
        without=False,
        usual=True,
    ),
    Topic("kv_heads", r"\bgrouped[- ]query\b|\bgqa\b|\b(?:kv|key) heads\b", usual=1),
    Topic("heads", r"\b(?:attention )?heads?\b"),
    Topic("lr", r"\blearning[- ]rates?\b|\blr\b", factor=3.0),
    Topic("batch", r"\bbatch(?:es)?(?:[- ]sizes?)?\b"),
    Topic("length", r"\b(?:context|sequence)s?(?:[- ](?:lengths?|windows?))?\b"),
    Topic("width", r"\bwidths?\b|\bwider\b"),
    Topic("layers", r"\blayers\b|\bdepth\b|\bdeeper\b"),
)


def rewrite_question(
    question: str,
    configs: Mapping[str, str],
    fields: Callable[[str], Mapping[str, Any]],
    default_config: str = "gpt_tiny",
    read_negation: bool = True,
) -> str | None:
    """Returns the question in the parser's grammar, or None if it is ambiguous.

    `question` excludes the corpus, metric and equal-budget phrases. `configs` maps the
    available names to paths, and `fields` returns a config's values by dotted name.
    """
    text = " ".join(question.split())
    if OUT_OF_SCOPE.search(text.lower()):
        return None
    spellings = {name: name for name in configs} | CONFIG_ALIASES
    mentions = sorted(
        (match.start(), name)
        for words, name in spellings.items()
        if (match := re.search(rf"\b{re.escape(words)}\b", text, re.IGNORECASE))
    )
    named = [*dict.fromkeys(name for _, name in mentions if name in configs)]
    metric = " by time/tokens_per_second" if SPEED.search(text.lower()) else ""
    groups = [_normalize_settings(group) for group in GROUP.findall(text)]
    high, text = strip_high_lr(GROUP.sub(" ", text).lower())
    topics = find_topics(text)
    if groups and not topics:
        config = named[0] if named else default_config
        unambiguous = len(named) < 2 and len(groups) < 3
        return _format_comparison(config, groups) + metric if unambiguous else None
    if len(groups) > 1 or any(t.field in group for t in topics for group in groups):
        return None
    if not topics:
        if len(named) == 2:
            return f"does {named[0]} match {named[1]}{metric}"
        return f"compare {', '.join(named)}{metric}" if len(named) > 2 else None
    config = named[0] if named else topics[0].config or default_config
    values = {n.rpartition(".")[2]: v for n, v in fields(configs[config]).items()}
    if high and _is_number(values.get("lr")):
        groups.append(f"lr={_format_value(3 * values['lr'])}")
    if read_negation and NEGATION.search(text) and topics[0].usual is not None:
        text = ASKS_FOR_VALUE.sub(" ", text)  # on against off, instead of a sweep
    common = ", ".join(groups)
    request = _scale_all(text, topics, values) or (
        _vary_topic(text, topics[0], values) if len(topics) == 1 else None
    )
    if request is None:
        return None
    if isinstance(request, str):
        return f"{request} of {config}{' with ' + common if common else ''}{metric}"
    request = [", ".join(filter(None, (group, common))) for group in request]
    return _format_comparison(config, request) + metric


def suggest_question(
    question: str, fields: Callable[[], Mapping[str, Any]], config: str = "gpt_tiny"
) -> str | None:
    """Suggests a parsable question about the first topic that `question` mentions."""
    if not (topics := find_topics(question.lower())):
        return None
    values = {name.rpartition(".")[2]: value for name, value in fields().items()}
    for topic in topics:
        request = _vary_topic("" if topic.values else "what", topic, values)
        if isinstance(request, str):
            return f"{request} of {topic.config or config}"
        if request:
            return _format_comparison(topic.config or config, request)
    return None


def _normalize_settings(group: str) -> str:
    """Normalizes settings, converting a micro-batch size to the global batch size.

    `batch` is taken for a micro-batch size if it is smaller than `accumulate`.
    """
    pairs = dict(
        re.split(r"\s*=\s*", item, maxsplit=1) for item in re.findall(SETTING, group)
    )
    batch = pairs.get("batch", "")
    accumulate = pairs.get("accumulate", "")
    if batch.isdecimal() and accumulate.isdecimal() and int(batch) < int(accumulate):
        pairs["batch"] = str(int(batch) * int(accumulate))
    return ", ".join(f"{name}={value}" for name, value in pairs.items())


def _format_comparison(config: str, groups: list[str]) -> str:
    first, second = (f" with {group}" if group else "" for group in [*groups, ""][:2])
    return f"does {config}{first} match {config}{second}"


def strip_high_lr(text: str) -> tuple[bool, str]:
    """Returns whether the text asks for a high learning rate, and the rest of it."""
    pattern = r"\b(?:at|with) (?:a )?(?:high|large)(?:er)? learning rates?\b"
    return bool(re.search(pattern, text)), re.sub(pattern, " ", text)


def find_topics(text: str) -> list[Topic]:
    """Returns the topics that the text mentions; two choices of a field identify it."""
    for topic in TOPICS:
        names = [n for n, pattern in topic.values.items() if re.search(pattern, text)]
        anchored = topic.field != "wire" or re.search(topic.words, text)
        if len(names) > 1 and anchored:
            return [topic]
    topics = []
    for topic in TOPICS:
        if re.search(topic.words, text):
            topics.append(topic)
            text = re.sub(topic.words, " ", text)
    return topics


def _scale_all(
    text: str, topics: list[Topic], values: Mapping[str, Any]
) -> list[str] | None:
    """Returns settings that double or halve all topics, if the text asks so."""
    factor = 2.0 if re.search(r"\bdoubl\w+|\btwice\b|\b2x\b", text) else None
    factor = 0.5 if re.search(r"\bhal(?:f|v\w+)\b", text) else factor
    if factor is None or not all(_is_number(values.get(t.field)) for t in topics):
        return None
    changed = [f"{t.field}={_format_scaled(values[t.field], factor)}" for t in topics]
    return [", ".join(changed), ""]


def _vary_topic(
    text: str, topic: Topic, values: Mapping[str, Any]
) -> list[str] | str | None:
    """Returns two settings to compare, or a sweep, for a single topic."""
    field = topic.field
    current = values.get(topic.field)
    if topic.values:
        matches = {n: re.search(p, text) for n, p in topic.values.items()}
        named = sorted((m.start(), n) for n, m in matches.items() if m)
        chosen = [name for _, name in named] or list(topic.values)
        if len(chosen) > 2 and (named or ASKS_FOR_VALUE.search(text)):
            return f"sweep {field} over {', '.join(chosen)}"
        return [f"{field}={name}" for name in chosen[:2]]
    numbers = list(dict.fromkeys(NUMBER.findall(text)))
    if len(numbers) == 2 and re.search(r"\bfrom\b.+\bto\b", text):
        low, high = sorted(map(float, numbers))
        steps = [low * 2**i for i in range(12) if low * 2**i < high]
        return f"scale {field} over {', '.join(map(_format_value, [*steps, high]))}"
    if len(numbers) > 2:
        return f"sweep {field} over {', '.join(numbers)}"
    if len(numbers) == 2:
        return [f"{field}={number}" for number in numbers]
    if numbers and re.search(r"\btoo (?:high|large|big|long|many|much)\b", text):
        lower = _format_scaled(numbers[0], 1 / topic.factor)
        return [f"{field}={numbers[0]}", f"{field}={lower}"]
    if numbers and re.search(r"\btoo (?:low|small|short|few|little)\b", text):
        higher = _format_scaled(numbers[0], topic.factor)
        return [f"{field}={numbers[0]}", f"{field}={higher}"]
    optional = topic.without is not None or topic.usual is not None
    if (
        ASKS_FOR_VALUE.search(text)
        and _is_number(current)
        and not isinstance(current, bool)
    ):
        around = 1 / topic.factor, 1.0, topic.factor
        factors = (1.0, 2.0, 4.0, 8.0) if ASKS_FOR_MAXIMUM.search(text) else around
        candidates = dict.fromkeys(_format_scaled(values[field], f) for f in factors)
        return f"sweep {field} over {', '.join(candidates)}"
    if optional:
        enabled = current if current not in (None, topic.without) else topic.usual
        value = numbers[0] if numbers else enabled
        return [f"{field}={_format_value(v)}" for v in (value, topic.without)]
    if numbers and _is_number(current) and float(numbers[0]) != current:
        return [f"{field}={numbers[0]}", ""]
    return None


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)


def _format_scaled(value: int | float | str, factor: float) -> str:
    """Scales a value; integers stay integers, others keep two significant digits."""
    number = float(value)
    if number.is_integer() and number >= 1:
        return str(max(round(number * factor), 1))
    return _format_value(float(f"{number * factor:.2g}"))


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if _is_number(value) else str(value)
