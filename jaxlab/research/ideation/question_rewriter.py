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
    named_configs = _find_configs(text, configs)
    metric = " by time/tokens_per_second" if SPEED.search(text.lower()) else ""
    groups = [_normalize_settings(group) for group in GROUP.findall(text)]
    asks_for_high_lr, text = strip_high_lr(GROUP.sub(" ", text).lower())
    topics = find_topics(text)
    if not topics:
        comparison = _compare_explicit(named_configs, groups, default_config)
        return None if comparison is None else comparison + metric

    # Beside a topic, FIELD=VALUE can only be a setting that all arms share.
    if len(groups) > 1:
        return None
    if groups and any(topic.field in groups[0] for topic in topics):
        return None
    if named_configs:
        config = named_configs[0]
    else:
        config = topics[0].config or default_config
    values = _by_short_name(fields(configs[config]))
    if asks_for_high_lr and _is_number(values.get("lr")):
        groups.append(f"lr={_format_value(3 * values['lr'])}")
    common = ", ".join(groups)

    if read_negation and NEGATION.search(text) and topics[0].usual is not None:
        text = ASKS_FOR_VALUE.sub(" ", text)  # on against off, instead of a sweep
    request = _scale_all(text, topics, values)
    if request is None and len(topics) == 1:
        request = _vary_topic(text, topics[0], values)
    if request is None:
        return None
    if isinstance(request, str):  # a sweep
        return f"{request} of {_format_arm(config, common)}{metric}"
    arm_settings = [", ".join(filter(None, (own, common))) for own in request]
    return _format_comparison(config, arm_settings) + metric


def _find_configs(text: str, configs: Mapping[str, str]) -> list[str]:
    """Returns the available configs that the text names, in order of appearance."""
    spellings = {name: name for name in configs} | CONFIG_ALIASES
    mentions = []
    for words, name in spellings.items():
        match = re.search(rf"\b{re.escape(words)}\b", text, re.IGNORECASE)
        if match and name in configs:
            mentions.append((match.start(), name))
    return list(dict.fromkeys(name for _, name in sorted(mentions)))


def _compare_explicit(
    configs: list[str], groups: list[str], default_config: str
) -> str | None:
    """Rewrites a question that spells out its settings or configs as a comparison.

    Each of `groups` is a list of FIELD=VALUE from the question. Two groups are compared
    with each other, and a single group with the unchanged config. That config is the
    one in `configs`, or else `default_config`. Without groups, the `configs` are
    compared with each other. Returns None if the comparison is unclear, as with three
    groups.
    """
    if groups:
        if len(configs) > 1 or len(groups) > 2:
            return None
        config = configs[0] if configs else default_config
        return _format_comparison(config, groups)
    if len(configs) == 2:
        return f"does {configs[0]} match {configs[1]}"
    if len(configs) > 2:
        return f"compare {', '.join(configs)}"
    return None


def _by_short_name(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a config's values by the last part of their names, as in `TOPICS`."""
    return {name.rpartition(".")[2]: value for name, value in fields.items()}


def suggest_question(
    question: str, fields: Callable[[], Mapping[str, Any]], config: str = "gpt_tiny"
) -> str | None:
    """Suggests a parsable question about the first topic that `question` mentions."""
    if not (topics := find_topics(question.lower())):
        return None
    values = _by_short_name(fields())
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
    first, second = [*groups, ""][:2]
    return f"does {_format_arm(config, first)} match {_format_arm(config, second)}"


def _format_arm(config: str, settings: str) -> str:
    return f"{config} with {settings}" if settings else config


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
    """Returns the two arms' settings for a question that doubles or halves its topics.

    The first arm scales the `values` of all topics, as in "lr=0.02, batch=64". The
    second is "", the unchanged config. Returns None if the text asks for neither, or a
    topic's value is no number.
    """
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
    if topic.values:
        return _vary_choice(text, topic)
    numbers = list(dict.fromkeys(NUMBER.findall(text)))
    if len(numbers) >= 2:
        return _vary_numbers(text, topic.field, numbers)

    field = topic.field
    current = values.get(field)
    number = numbers[0] if numbers else None
    if number and re.search(r"\btoo (?:high|large|big|long|many|much)\b", text):
        lower = _format_scaled(number, 1 / topic.factor)
        return [f"{field}={number}", f"{field}={lower}"]
    if number and re.search(r"\btoo (?:low|small|short|few|little)\b", text):
        higher = _format_scaled(number, topic.factor)
        return [f"{field}={number}", f"{field}={higher}"]

    is_scalable = _is_number(current) and not isinstance(current, bool)
    if is_scalable and ASKS_FOR_VALUE.search(text):
        if ASKS_FOR_MAXIMUM.search(text):
            factors = (1.0, 2.0, 4.0, 8.0)
        else:
            factors = (1 / topic.factor, 1.0, topic.factor)
        # Rounding can make two of them equal.
        candidates = dict.fromkeys(_format_scaled(values[field], f) for f in factors)
        return f"sweep {field} over {', '.join(candidates)}"

    can_be_disabled = topic.without is not None or topic.usual is not None
    if can_be_disabled:
        if number:
            enabled = number
        elif current in (None, topic.without):
            enabled = topic.usual
        else:
            enabled = current
        return [f"{field}={_format_value(v)}" for v in (enabled, topic.without)]
    if number and _is_number(current) and float(number) != current:
        return [f"{field}={number}", ""]  # against the config as it is
    return None


def _vary_choice(text: str, topic: Topic) -> list[str] | str:
    """Varies a categorical field over the choices in the text, or else over its own."""
    mentions = []
    for name, pattern in topic.values.items():
        if match := re.search(pattern, text):
            mentions.append((match.start(), name))
    choices = [name for _, name in sorted(mentions)] or list(topic.values)
    if len(choices) > 2 and (mentions or ASKS_FOR_VALUE.search(text)):
        return f"sweep {topic.field} over {', '.join(choices)}"
    return [f"{topic.field}={name}" for name in choices[:2]]


def _vary_numbers(text: str, field: str, numbers: list[str]) -> list[str] | str:
    """Varies a field over the text's two or more numbers, or over their range."""
    if len(numbers) > 2:
        return f"sweep {field} over {', '.join(numbers)}"
    if re.search(r"\bfrom\b.+\bto\b", text):
        low, high = sorted(map(float, numbers))
        doublings = [low * 2**i for i in range(12)]
        points = [value for value in doublings if value < high] + [high]
        return f"scale {field} over {', '.join(map(_format_value, points))}"
    return [f"{field}={number}" for number in numbers]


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
