"""Finds the step, the time and the loss in a sample of the lines that a trainer prints.

A value is found by the words before it, which are read like a column's name, or by one
of a few forms without a name, such as `[10/500]`. All expressions are valid both in
Python and in RE2, which pyarrow uses.

For example, `iter 20: loss 2.5, time 31ms` has three *fields*, whose *keys* are `iter`,
`loss` and `time`. `find_fields` collects all candidates. `choose_layout` then selects
one field for each *role*, such as the step or the loss.
"""

import itertools
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from jaxlab.health.offline.reading.columns import (
    EVALUATION,
    Role,
    choose_columns,
    find_role,
    normalize_name,
)
from jaxlab.health.offline.reading.rows import Meaning


class Field(NamedTuple):
    """A value in the lines of a log."""

    column: str
    """The name that the value would have in a table."""
    label: str
    """Its name in the log."""
    regex: str
    """Has the group `value`, and perhaps `total` or `unit`."""
    meaning: Meaning | None = None
    """For a duration: "sample", "mean" or "total", if its form shows that."""


Layout = dict[Role, Field]
"""The field for each role."""
Values = dict[Field, dict[int, str]]
"""Each field's values in a sample, by the index of their lines."""

MAX_KEYS = 200
"""The most frequent keys are tried, since each costs a pass over the sample."""
MEANING_LINES = 20
"""Training lines that are compared with known trainers'; they all have one form."""
MIN_PRESENCE = 0.5
"""The fraction of the training lines that must have a field."""
MIN_LOSS_PRESENCE = 0.05
"""The fraction of the training lines that must have a loss for it to be used. It is
low, since a loss may be omitted if it is NaN, or be logged rarely."""
FULL_PRESENCE = 0.9
"""A field this frequent beats a rarer one with a more usual name."""
LOSS_WEIGHT = 4.0
"""Multiplies a counter's score if its lines have a loss, the best sign of training."""
DURATION_WEIGHT = 2.0
"""Multiplies the score if the lines have a duration, which other work prints too."""
LAST_RESORT = 0.1
"""The weight of a counter that should lose to nearly any other."""
EPOCH_RISE = 1.01
"""The score of a line in which a counter does not rise, but the epoch does. A rise of
the counter itself scores 1. With a little more, a step counter that restarts in each
epoch beats the epoch number, even if both rise in the same number of lines."""

_NUMBER = r"\d+(?:\.\d*)?(?:[eE][-+]?\d+)?"
_SEPARATOR = r"""["']?\s*[:=]?\s*(?:tensor\(|np\.float\d+\(|Array\()?["'\[(]?\s*"""
_UNIT = r"(?: ?(?P<unit>ms|us|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?)\b)?"
_SPAN = (
    r"\d{4}[-/]\d\d[-/]\d\d[T ]\d\d:\d\d:\d\d(?:[.,]\d+)?"
    r"|(?:\d+ days?,? )?\d+:\d\d(?::\d\d)?(?:\.\d+)?"
    r"|\d+h ?\d+m(?:in)?(?: ?[\d.]+s)?|\d+m(?:in)? ?[\d.]+s"
)
"""A time in several parts, such as `2025-01-31 12:00:00`, `1:02:03` or `2m 3s`."""
_COUNT = r"\d+(?:,\d\d\d)*"
_TIME = rf"(?P<value>{_SPAN}|\d+(?:,\d\d\d)+(?:\.\d+)?\b|{_NUMBER}){_UNIT}"
_VALUES: dict[Role, str] = {
    # With its suffix, a rounded step such as 12K is rejected instead of misread.
    "step": rf"(?P<value>{_COUNT}(?:(?:\.\d+)?[kKM]\b)?)"
    rf"(?:\s*(?:/|of)\s*(?P<total>{_COUNT}))?",
    "epoch": r"(?P<value>\d+(?:\.\d+)?)",
    "rank": r"(?P<value>\d+)",
    "loss": rf"(?P<value>[-+]?(?:{_NUMBER}|\.\d+|(?i:nan|inf)))",
    "rate": rf"(?P<value>{_NUMBER})",
}
"""The form of a value by its role; all others are times."""
_WORD = r"[A-Za-z_][A-Za-z_/-]*(?:\([A-Za-z]+\))?"
_PAIR = re.compile(
    rf"(?P<key>{_WORD}(?: (?:{_WORD}|\([a-z]+\))){{0,4}}?){_SEPARATOR}"
    r"(?:[-+]?\.?\d[\d.]*(?:[eE][-+]?\d+)?(?: ?(?:ms|s|sec)\b)?|-?(?i:nan|inf)\b)"
)
"""A key of up to five words and the number after it, such as `data time: 0.3s`."""
_BOUNDARY = r"(?:^ ?|[^A-Za-z_/ ]|(?:[^A-Za-z]|nan|NaN|inf|\d ?(?:ms|s|sec)) )"
"""Precedes a key; without it, "time" would also match within "data time"."""
_ALIASES = {
    "data": "data_time",
    "batch": "batch_idx",
    "update": "batch_idx",
    "updates": "batch_idx",
    "train": "epoch",
    "ep": "epoch",
    "epoch_train": "epoch",
    "iter_train": "iter",
    "step_train": "step",
    "time_taken": "time",
    "took": "time",
}
_QUALIFIER = re.compile(
    rf"{EVALUATION}|data|load\w*|forward|backward|fwd|bwd|optim\w*|comm\w*|compil\w*"
    r"|left|remain\w*|eta|est\w*|max|min|best|per|every|warmup|sav\w*|checkpoint|ckpt"
    r"|avg|average|mean|total|num|of|local|micro|accum\w*|cpu|gpu|sampl\w*|aux|z"
)
"""Words that give the name after them another meaning, as in "data time"."""

_FRACTION = r"\s*(?P<value>\d+)\s*/\s*(?P<total>\d+)"
_PER_STEP = r"\s*(?:/|per )\s*(?:step|it|iter|iteration|batch)\b"
BAR = Field(
    "batch_idx",
    "the progress bar",
    r"(?:^|[\s|])(?P<value>\d+)(?:/(?P<total>\d+)|it) \[\d+:",
)
TRAINING_BAR = r"^\s*\d+(?:%\||it )|(?i:epoch|train|step|iter|loss)"
"""Matches a progress bar unless its title names other work, such as a download."""
KERAS = Field("batch_idx", "Keras' bar", rf"^{_FRACTION} (?:\[[=>.]+\]|━+|- \d+s)")
EPOCH_BAR = Field(
    "batch_idx", "the epoch's bar", rf"^\s*\d+/\d+\s.*\d\d\d% ━+{_FRACTION}"
)
"""A finished bar after the epoch's number, as Ultralytics prints it."""
_EPOCH_BAR_LAYOUT: Layout = {
    "step": EPOCH_BAR,
    "epoch": Field("epoch", "its epoch", r"^\s*(?P<value>\d+)/"),
    "seconds": Field("elapsed", "its time", rf"(?:it/s|s/it) {_TIME}", "total"),
}
EPOCH_TIME = Field(
    "epoch_time",
    "the epoch's time",
    r"(?i:epoch\W{0,3}\d+(?:/\d+)?\W+(?:(?:train|end|done|finish|complete)[a-z]*\W+)*"
    rf"(?:total time|time cost|total|took|time|in))[ :=]+{_TIME}\s*(?:$|[,(|;])",
)
"""A line that states how long an epoch took."""
_EPOCH_TIME_LAYOUT: Layout = {
    "epoch": Field("epoch", "the epoch", r"(?i:epoch)\W{0,3}(?P<value>\d+)"),
    "either": EPOCH_TIME,
}
_BAR_CLOCK = Field(
    "elapsed", "the progress bar's time", r"[\dt] \[(?P<value>\d+:\d\d(?::\d\d)?)[<,]"
)
_TIME_PER_STEP = Field(
    "s_per_step",
    "the time per step",
    rf"(?P<value>{_NUMBER}) ?(?P<unit>ms|us|s|secs?|seconds){_PER_STEP}",
    "mean",
)
_KERAS_EPOCH_TIME = Field("time", "the epoch's time", r" (?P<value>\d+)s ")
STAMP = Field(
    "timestamp",
    "the time stamp",
    r"(?P<value>(?:\d{4}[-/]\d\d[-/]\d\d[T ])?\d\d:\d\d:\d\d(?:[.,]\d+)?)",
)
_UNNAMED = (
    BAR,
    KERAS,
    Field("batch_idx", "[N/M]", rf"(?:\]\s*\[|\d\s+\[|\]\s*\(){_FRACTION}"),
    Field("batch_idx", "[N/M]", rf"\[{_FRACTION}"),
    Field("batch_idx", "[epoch][N]", r"\[\s*\d+\]\[\s*(?P<value>\d+)\]"),
    Field("batch_idx", "N/M batches", rf"{_FRACTION} (?:batches|steps|iters)"),
    Field("batch_idx", "[epoch, N]", r"\[\s*\d+,\s*(?P<value>\d+)\]"),
    Field("epoch", "[epoch, N]", r"\[\s*(?P<value>\d+),\s*\d+\]"),
    Field("rank", "rank", r"^\[?(?:rank|default)?\s*(?P<value>\d+)(?:\]:|: )"),
    _TIME_PER_STEP,
    Field("nan_iterations", "nan iterations", r"nan iterations: *(?P<value>\d+)"),
    Field(
        "it_per_s", "the steps per second", rf"(?P<value>{_NUMBER}) ?(?:it|steps?)/s"
    ),
    Field(
        "ms",
        "the time in ms",
        rf"(?:\| *|\()(?P<value>{_NUMBER}) ?(?P<unit>ms) *[|)]",
        "sample",
    ),
    STAMP,
)
_MEANINGS: tuple[tuple[str, Meaning], ...] = (
    (r"iter \d+: loss \S+, time [\d.]+ms", "sample"),  # nanoGPT
    (r"(?i)\btime:? +[\d.]+s?(?:, +[\d.]+/s)? *\( *[\d.]+", "sample"),  # and its mean
    (r"\beta: .*\btime: [\d.]+,? +data(?:_time)?: ", "mean"),  # OpenMMLab, torchvision
)
"""Lines whose trainer is known to print one step's duration, or a mean."""
_PREFERRED = ("step", "global_step", "num_updates", "iter", "iteration")

MAY_HAVE_STEP = (
    r"(?i)(step|it|iter|itr|batch|update|ep|epoch)\D{0,12}\d|\d\s*/\s*\d|\d\]"
)


def make_evaluation_regex(step: Field) -> str:
    """Returns an expression for the lines that count an evaluation's steps."""
    counter = re.sub(r"\(\?P<\w+>", "(?:", step.regex)
    before = rf"(?:^|[^\w/.-])(?i:{EVALUATION})(?:[^\w/.-].*)?{counter}"
    # As a heading, in "epoch 3 val | loss 2"; "val loss" and "val: 2" name one value.
    after = rf"{counter}(?:/\d+)?\W+(?i:{EVALUATION})(?: +-|\s*[|:\])])\W*[A-Za-z]"
    return f"{before}|{after}"


def find_fields(lines: Iterable[str]) -> Values:
    """Returns the values of each known field."""
    lines = list(lines)
    keys = Counter(key for line in lines for key in sorted(_list_keys(line)))
    named = (_make_field(*key) for key, _ in keys.most_common(MAX_KEYS))
    values: Values = defaultdict(dict)
    for field in dict.fromkeys([*filter(None, named), *_UNNAMED]):
        regex = re.compile(field.regex, re.ASCII)
        for index, line in enumerate(lines):
            if match := regex.search(line):
                values[field][index] = match["value"]
    return values


def _list_keys(line: str) -> set[tuple[str, str]]:
    """Returns a (key, prefix) pair for each named number in a line.

    The prefix is empty if `_BOUNDARY` precedes the key. Otherwise it is the two
    characters before the key, which the field's expression must then match instead.
    """
    keys = set()
    for match in _PAIR.finditer(line):
        before = line[max(match.start() - 2, 0) : match.start()]
        if before[-1:].isdigit():
            continue  # a unit, as in "18it [01:03"
        is_bounded = re.search(f"{_BOUNDARY}$", line[: match.start()][-8:])
        keys.add((match["key"], "" if is_bounded else before))
    return keys


def _make_field(key: str, before: str) -> Field | None:
    """Returns the field for a key; words such as "INFO" may precede its name."""
    words = key.split()
    for first, word in enumerate(words):
        label = " ".join(words[first:])
        column = normalize_name(label)
        column = _ALIASES.get(column, column)
        if match := find_role(column):
            role, _ = match
            if role == "mode":
                return None
            context = re.escape(before) or _BOUNDARY
            regex = context + re.escape(key) + _SEPARATOR + _VALUES.get(role, _TIME)
            is_mean = role == "seconds" and re.search("/| per ", label)
            return Field(column, label, regex, "mean" if is_mean else None)
        if _QUALIFIER.fullmatch(normalize_name(word)):
            return None
    return None


def choose_layout(lines: list[str], values: Values) -> Layout:
    """Returns the fields of the training lines; none if no steps have times.

    Of several counters, the one that rises most often is the step.
    """
    best: Layout = {}
    best_rank = (0.0, False)
    for step in values:
        role, _ = find_role(step.column) or ("", 0)
        if role not in ("step", "epoch"):
            continue
        indices = _select_training_lines(step, values[step], lines)
        layout = complete_layout({role: step}, values, indices)
        if role == "epoch":
            layout.pop("step", None)
        if not choose_columns([field.column for field in layout.values()]):
            continue
        score = _score_counter(step, layout, values, indices)
        wins_ties = step == KERAS or step.column in _PREFERRED
        if score > 0 and (score, wins_ties) > best_rank:
            best = _add_meaning(layout, [lines[i] for i in indices[:MEANING_LINES]])
            best_rank = score, wins_ties
    return best or _choose_epoch_layout(lines)


def _score_counter(
    counter: Field, layout: Layout, values: Values, indices: list[int]
) -> float:
    """Scores the evidence that a counter numbers the training steps; 0 rules it out.

    `indices` are the counter's lines, and `layout` has the fields in those lines.
    """
    is_epoch = "step" not in layout
    has_loss = "loss" in layout
    has_duration = bool(layout.keys() & {"seconds", "either", "rate"})
    is_unnamed = is_epoch or counter in _UNNAMED
    if not has_loss and (counter == KERAS or (is_unnamed and not has_duration)):
        return 0.0  # it may count anything, such as the files of a download

    weight = LOSS_WEIGHT if has_loss else 1.0
    if has_duration and counter != BAR:
        weight *= DURATION_WEIGHT
    if is_epoch and any(float(values[counter][i]) % 1 for i in indices):
        weight = LAST_RESORT  # a fraction of an epoch numbers no steps

    if counter == KERAS:  # it prints each epoch's last step, which never rises
        return weight * len(indices)
    rises = _count_rises(values[counter], values[layout.get("epoch", counter)], indices)
    if has_loss and has_duration and not is_epoch:
        rises = max(rises, LAST_RESORT)  # a log of a single step has no rise
    return weight * rises


def find_rival(duration: Field, values: Values) -> Field | None:
    """Returns a second duration in the same lines that disagrees with `duration`."""
    chosen = values.get(duration, {})
    for field, others in values.items():
        role, _ = find_role(field.column) or ("", 0)
        differing = sum(others.get(i, value) != value for i, value in chosen.items())
        if role == "seconds" and differing > MIN_PRESENCE * len(chosen):
            return field
    return None


def _choose_epoch_layout(lines: list[str]) -> Layout:
    """Returns the fields of the lines that sum up an epoch; none if there are none."""
    for layout in (_EPOCH_BAR_LAYOUT, _EPOCH_TIME_LAYOUT):
        matches = [x for x in lines if _has_fields(x, layout)]
        if len(matches) > 1:
            return dict(layout)
    return {}


def _has_fields(line: str, layout: Layout) -> bool:
    return all(re.search(field.regex, line, re.ASCII) for field in layout.values())


def _count_rises(
    steps: dict[int, str], epochs: dict[int, str], indices: list[int]
) -> float:
    """Counts the lines in which a counter or its epoch has risen."""

    def list_rises(values: dict[int, str]) -> list[bool]:
        counts = [float(re.sub(r"[^\d.]", "", values.get(i, "0"))) for i in indices]
        return [a < b for a, b in itertools.pairwise(counts)]

    pairs = zip(list_rises(steps), list_rises(epochs), strict=True)
    return math.fsum(
        1 if of_step else EPOCH_RISE * of_epoch for of_step, of_epoch in pairs
    )


def _select_training_lines(
    step: Field, values: dict[int, str], lines: list[str]
) -> list[int]:
    evaluation = re.compile(make_evaluation_regex(step), re.ASCII)
    indices = [i for i in values if not evaluation.search(lines[i])]
    if step == BAR:
        indices = [i for i in indices if re.search(TRAINING_BAR, lines[i])]
    return indices


def complete_layout(layout: Layout, values: Values, indices: list[int]) -> Layout:
    """Adds the fields that most of the lines `indices` have."""
    counter = layout.get("step")
    counts = {field: len(x.keys() & indices) for field, x in values.items()}
    candidates = []
    for field, count in counts.items():
        role, place = find_role(field.column) or ("", 0)
        least = MIN_LOSS_PRESENCE if role == "loss" else MIN_PRESENCE
        if count and count >= least * len(indices):
            is_rare = count < FULL_PRESENCE * len(indices)
            candidates.append((is_rare, place, role, field))
    layout = dict(layout)
    for _, _, role, field in sorted(candidates, key=lambda entry: entry[:2]):
        if role != "step":
            layout.setdefault(role, field)
    if counter == BAR:  # its rate is a moving average
        layout = {k: x for k, x in layout.items() if k not in ("seconds", "clock")}
        layout["either"] = _BAR_CLOCK
    if counter == KERAS:  # only the last of an epoch's many bars may have it
        layout = {k: x for k, x in layout.items() if k in ("step", "loss")}
        layout["seconds"] = _TIME_PER_STEP
        layout["either"] = _KERAS_EPOCH_TIME
    if layout.keys() & {"seconds", "either", "clock"}:
        layout.pop("rate", None)
    return layout


def _add_meaning(layout: Layout, lines: list[str]) -> Layout:
    meaning = find_meaning(lines)
    for role in layout.keys() & {"seconds", "either"}:
        layout[role] = layout[role]._replace(meaning=layout[role].meaning or meaning)
    return layout


def assume_meaning(layout: Layout) -> Meaning:
    """Returns what a duration most likely covers, if nothing shows it.

    Scripts usually time each step and print some; the other names suggest a mean.
    """
    duration = layout.get("seconds") or layout.get("either")
    is_sample = duration and re.search(r"(?i)tim(e|ing)|\bdt\b", duration.label)
    return "sample" if is_sample else "mean"


def find_meaning(lines: list[str]) -> Meaning | None:
    """Returns "sample" or "mean", if the lines are of a trainer that is known."""
    for regex, meaning in _MEANINGS:
        if 2 * sum(bool(re.search(regex, line)) for line in lines) > len(lines):
            return meaning
    return None
