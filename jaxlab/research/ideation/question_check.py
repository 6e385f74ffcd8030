"""Finds the part of a free-text question that its rewritten form leaves out.

The check only ever rejects; it adds no readings. It deletes from the question what the
form accounts for, and reports a number, field or alternative that remains.
"""

import re
from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import Any

from jaxlab.research.ideation import question_rewriter as rewriter

_ORDINARY = """
    a about accurate actually adam adamw add affect against all also an and another any
    anything apply are as at attention average bad baseline be beat best better between
    both by can change choice choose compare config convergence cost could cpu current
    data decay default difference different disable do each effect embedding enable
    enough equal eval evaluation even ever exchange faster final fine fixed for from
    full function get give go good gpt gradient harm have held help here higher how hurt
    i if improve in instead is it its just keep kind language learn less logit long lose
    loss lower make match matter me mixed model more much my need no none norm normal
    not nothing now number of off ok okay on one optimal optimizer or ordinary other our
    out outperform over perform performance perplexity pick plain practice prefer
    quality rather really recommend regular remove replace result right run safe same
    seed send should similar simple size slower small so some speed stability stable
    standard still suit swap switch than that the there these this throughput tiny to
    too train transformer try turn type up us use usual validation value versus vs we
    weight well what when which why will with without work worse worth would you your
    zero
"""
"""Words that name no setting. Another word may be one that the rules do not know."""
_UNITS = {
    "warmup": "step",
    "inner_steps": "step",
    "length": "token",
    "batch": "(?:example|sample)",
    "width": "(?:unit|dimension)",
}
# In the patterns below, @ stands for a field that the form varies, and # for a choice.
_ARTICLES = r"(?:(?:an?|the|my|our|this|no|any|some|both|as|many|much|number|of) )*"
_FACTOR = r"\b(?:doubl\w+|twice|2x|hal(?:f|v\w+))\b"
_FIELDS = rf"{_ARTICLES}@(?: (?:, |and )+{_ARTICLES}@)*"
_SCALED = re.compile(rf"{_FACTOR} {_FIELDS}|{_FIELDS} (?:is |are )?{_FACTOR}")
_CONTRAST = r"\b(?:than|vs|versus|or|against|beats?|match|outperforms?|instead of|as)\b"
_LISTED = rf"{_CONTRAST}|,|and|to|from|is|are"
_ALTERNATIVE = re.compile(
    rf"(?:{_CONTRAST}|\b(?:with|without|using|for|on|by)\b|# (?:, )?(?:and|,))"
    rf"(?= {_ARTICLES}([a-z]\w*))|(\w+)(?= (?:, )?(?:,|or|and|vs) {_ARTICLES}#)"
)
_QUANTITY = re.compile(
    r"(?<!the )\b(?:two|three|four|five|six|seven|eight|nine|ten|twelve|sixteen|hundred"
    r"|thousand|million|[a-z]+fold|tripl\w+|quadrupl\w+|quarter|third|tenth|percent)\b|%"
    r"|\b(?:long|larg|bigg|small|short|few)e(?:r|st) (?:model|run|train|step)\w*"
    r"|\b(?:more|less) (?:data|tokens|steps|compute)\b"
    r"|\b(?:converg|learn|fall|drop)\w* faster|faster convergence"
)
_INCREASE = re.compile(
    rf"\b(?:more|(?:long|larg|bigg|high|strong)er|(?:increas|rais)\w+) {_ARTICLES}@"
)


def find_unaccounted(
    question: str, form: str, values: Mapping[str, Any], known: Iterable[str] = ()
) -> str | None:
    """Returns the first part of a question that its rewritten form ignores or misreads.

    Args:
        question: the user's free text.
        form: the question in the parser's grammar, from `question_rewriter`.
        values: the fields of the configs in `form`, by the last part of their dotted
            names. A field's value is None if the configs disagree on it.
        known: the names of those configs, and of the metric.

    Returns:
        The words in question, or None if `form` accounts for all of the text.
    """
    text = re.sub(r"[@#]|['’]s\b|n['’]t\b", "", question.lower())
    return next(_iter_unaccounted(text, form.lower(), values, known), None)


def find_ignored_negation(question: str, form: str) -> str | None:
    """Returns words such as "without" unless an arm of `form` turns that thing off."""
    text = question.lower()
    form = form.lower()
    if not re.search(r"[= ](0(\.0)?|false|none|constant|float32)(,| |$)", form):
        negation = rewriter.NEGATION.search(text)
        return negation[0] if negation else None
    other = rf"\b(?:with no|without|disabl\w+|remov\w+) {_ARTICLES}"
    other += r"(?:attention|decay|embedding|exchange|norm)s?\b(?! [@#])"
    return next(iter(re.findall(other, _mask(text, form, ())[0])), None)


def _mask(
    text: str, form: str, known: Iterable[str]
) -> tuple[str, list[rewriter.Topic]]:
    """Replaces the parts of a question that `form` accounts for by markers.

    The name of a field that `form` varies becomes "@", and a choice of that field
    becomes "#". Names of configs and the other `known` names become "config". Settings
    of the form FIELD=VALUE are removed. Returns the new text, and the question's topics
    that `form` varies.
    """
    text = rewriter.strip_high_lr(rewriter.GROUP.sub(" ", text))[1]
    topics = rewriter.find_topics(text)
    topics = [t for t in topics if re.search(rf"\b{t.field}(=| over)", form)]
    for topic in topics:
        for choice, pattern in topic.values.items():
            text = re.sub(pattern, " # ", text) if choice in form else text
        text = re.sub(topic.words, " @ ", text)
        if topic.field == "schedule":
            text = re.sub(r"\blearning[- ]rates?\b|\blr\b", " ", text)
    text = re.sub(r"[\w./-]*\b(\w+)\.(?:py|toml)\b", r"\1", text)
    aliases = [w for w, name in rewriter.CONFIG_ALIASES.items() if name in form]
    for name in (*aliases, *known):
        text = re.sub(rf"\b{re.escape(name.lower())}(?:ism)?\b", "config", text)
    text = re.sub(r"(?<=[\w ])-(?=[a-z ])|\.(?!\w)|[?!:;()]", " ", text)
    return " ".join(text.replace(",", " , ").split()), topics


def _iter_unaccounted(
    text: str, form: str, values: Mapping[str, Any], known: Iterable[str]
) -> Iterator[str]:
    yield from re.findall(r"(?<![\d,])\d+,\d{3}\b(?!,[1-9])", text)  # 2,000 is no list
    yield from _check_settings(text, form)
    owners = re.findall(rf"(\w+) (?:with|at) {rewriter.SETTING}", text)
    text, topics = _mask(text, form, known)
    words = {*re.findall(r"\w+", form)}
    for pattern in (*rewriter.CONFIG_ALIASES, *(t.words for t in rewriter.TOPICS)):
        yield from (match[0] for match in re.finditer(pattern, text))
    yield from _check_factors(text, topics)
    text = _SCALED.sub("@", text)
    yield from _QUANTITY.findall(text)
    text = rewriter.SPEED.sub("speed", text)
    if not re.search(r"\d", text) and not form.startswith(("sweep", "scale")):
        yield from (w.replace("@", topics[0].field) for w in _INCREASE.findall(text))
    text = yield from _check_numbers(text, form, values, topics, words)
    unit = _UNITS.get(topics[0].field, "@") if topics else "@"
    for name in values.keys() - words:
        if not _is_ordinary(name) and not re.fullmatch(f"{unit}s", name):
            pattern = re.escape(name).replace("_", "[ _]?")
            yield from re.findall(rf"\b{pattern}s?\b", text)
    candidates = ["".join(groups) for groups in _ALTERNATIVE.findall(text)]
    candidates += re.findall(r"\w+_\w+", text)
    candidates += [word for word in owners if word in text.split()]
    if re.search(_CONTRAST, text):
        candidates += re.findall(rf"^(?:is|are|does|do) {_ARTICLES}([a-z]\w*)", text)
    if any(topic.values for topic in topics) and text.count("#") < 2:
        candidates += re.findall(r"[a-z]\w*", text)  # any word may name another choice
    for word in candidates:
        if word not in words and not _is_ordinary(word):
            yield word


def _check_settings(text: str, form: str) -> Iterator[str]:
    """Yields the FIELD=VALUE settings of a question that its rewritten `form` misreads.

    These are the settings that `form` lacks. The second of two groups of settings is
    yielded too if the groups share no field and no word between them, such as "than" or
    "vs", asks for a comparison. `form` would then wrongly make that group an arm.
    """
    for setting in re.findall(rewriter.SETTING, text):
        is_micro_batch = setting.startswith("batch") and "accumulate=" in form
        if setting.replace(" ", "") not in re.split(",? ", form) and not is_micro_batch:
            yield setting
    if len(groups := list(rewriter.GROUP.finditer(text))) == 2:
        first, second = ({*re.findall(r"(\w+)\s*=", group[0])} for group in groups)
        between = text[groups[0].end() : groups[1].start()]
        if not first & second and not re.search(f"{_CONTRAST}|compare|differ", between):
            yield groups[1][0]


def _check_factors(text: str, topics: list[rewriter.Topic]) -> Iterator[str]:
    """Yields a word such as "double" or "halve" if the rewritten form would misread it.

    The rewriter applies one factor to all fields. That is wrong if the question both
    doubles and halves, if it has a field or a factor outside a phrase such as "double
    the batch size", or if one of the `topics` is categorical. `text` comes from
    `_mask`.
    """
    factors = re.findall(_FACTOR, text)
    rest = _SCALED.sub("", text)
    if factors and (
        len({factor.startswith("hal") for factor in factors}) > 1
        or re.search(f"@|{_FACTOR}", rest)
        or any(topic.values for topic in topics)
    ):
        yield factors[-1]


def _check_numbers(
    text: str,
    form: str,
    values: Mapping[str, Any],
    topics: list[rewriter.Topic],
    words: set[str],
) -> Generator[str, None, str]:
    """Yields the numbers in a question that are no value of a field that `form` varies.

    A number that only restates the config, as in "with 8 replicas", is accepted.

    Args:
        text: the question, from `_mask`.
        form: the rewritten question.
        values: as in `find_unaccounted`.
        topics: the topics that `form` varies.
        words: the words of `form`; a name among them may contain digits.

    Returns:
        The text for further checks, without the nouns of the restated values.
    """
    planned = {_to_number(word) for word in re.split(r"[ ,=]+", form)}
    current = [values.get(topic.field) for topic in topics]
    unit = _UNITS.get(topics[0].field, "@") if topics else "@"
    tokens = ["", "", *text.split(), "", ""]
    for i, token in enumerate(tokens):
        if not re.search(r"\d", token) or (token in words and token[0].isalpha()):
            continue
        number = _to_number(token)
        before = tokens[i - 1]
        noun = tokens[i + 1]
        fixed = values.get(noun, values.get(noun.removesuffix("s")))
        has_unit = bool(re.fullmatch(f"{unit}s?", noun))
        is_near = "@" in (tokens[i - 2], before, noun) or "@" in tokens[i + 2 : i + 4]
        if number is not None and number == fixed and number not in planned:
            tokens[i + 1] = ""  # restates the config, as in "with 8 replicas"
        elif (
            number is None
            or not topics
            or number not in (*planned, *current)
            or before in ("step", "seed", "epoch", "top")
            or (noun.endswith("s") and not has_unit and not _is_ordinary(noun))
            or re.fullmatch("runs?|seeds?|training|config", tokens[i + 1 + has_unit])
            or (has_unit and not is_near and not re.fullmatch(_LISTED, before))
        ):
            yield f"{token} {noun}" if noun.isalpha() and noun.endswith("s") else token
    return " ".join(filter(None, tokens))


def _is_ordinary(word: str) -> bool:
    stem = re.sub(r"(e?s|ed|ing)$", "", word)
    return not {word, stem, f"{stem}e"}.isdisjoint(_ORDINARY.split())


def _to_number(word: str) -> float | None:
    try:
        return float(word)
    except ValueError:
        return None
