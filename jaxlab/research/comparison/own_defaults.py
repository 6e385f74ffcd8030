"""Lets each side run with its own default, where the TOML file only repeats it.

A field is passed to every run. That would hide a commit's change of the program's own
default, whether it is in a flag, a constant or a config file. A field is *suspect* if
the change replaces its value in any file. BASE then runs without that field. If its
result stays the same, the field only repeats the program's default, and neither side
receives it.
"""

import dataclasses
import re
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from jaxlab.research.comparison.runs import Runner, name_run
from jaxlab.research.comparison.sides import Side
from jaxlab.research.experimentation import command_lines, program_schema
from jaxlab.research.statistics import analysis
from jaxlab.research.types import ToolError

_NUMBER = re.compile(r"(?<![\w.])\d[\d_]*\.?\d*(?:e[-+]?\d+)?|(?<![\w.])\.\d+", re.I)


def find_suspects(fields: Mapping[str, Any], diff: str) -> dict[str, bool]:
    """Returns the fields whose value a diff replaces, and if it names each nearby."""
    suspects: dict[str, bool] = {}
    for hunk in re.split(r"^(?:@@|diff --git ).*", diff, flags=re.M):
        removed = "\n".join(re.findall(r"^-(?!-- )(.*)", hunk, re.M))
        added = "\n".join(re.findall(r"^\+(?!\+\+ )(.*)", hunk, re.M))
        for field, value in fields.items():
            if _count_value(value, removed) > _count_value(value, added):
                leaf = re.split(r"[./]", field.lstrip("+~"))[-1]
                name = "[-_]".join(map(re.escape, re.split("[-_]", leaf)))
                is_named = re.search(rf"(?<![a-z]){name}(?![a-z])", hunk, re.I)
                suspects[field] = suspects.get(field, False) or bool(is_named)
    return suspects


def _count_value(value: object, text: str) -> int:
    """Returns how often a text has a value, in any spelling such as 1e-3 or True."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        word = re.escape(str(value))
        return len(re.findall(rf"(?<![^\W_]){word}(?![^\W_])", text, re.I))
    numbers = Counter(float(x.replace("_", "")) for x in _NUMBER.findall(text))
    return numbers[abs(value)]


def omit_repeated_fields(
    runner: Runner, pair: tuple[Side, Side], diff: str, seed: int
) -> tuple[tuple[Side, Side], list[str]]:
    """Returns the sides without the suspect fields that repeat BASE's own defaults.

    The names of these fields are returned too. `diff` leads from BASE to HEAD, and
    `seed` is the first of the test.
    """
    base, head = pair
    words = [x for side in pair for x in program_schema.list_arguments(side.program)]
    in_command = command_lines.list_placeholders(words)
    shared = {
        name: value
        for name, value in base.program.fields.items()
        if head.program.fields.get(name) == value and name not in in_command
    }

    def score(side: Side) -> object:
        runner.run_all([(side, seed)])
        run = name_run(side, seed)
        return analysis.final_metric(runner.workspace, run, side.program.metric)

    suspects = find_suspects(shared, diff)
    names = [x for x in suspects if _is_repeated(x, suspects[x], base, score)]
    return (_omit_fields(base, names), _omit_fields(head, names)), names


def _is_repeated(
    field: str, is_named: bool, base: Side, score: Callable[[Side], object]
) -> bool:
    """Returns whether BASE has the same result without a field."""
    label = re.sub(r"\W", "-", field)
    without = dataclasses.replace(_omit_fields(base, [field]), name=f"without-{label}")
    expected = score(base)
    try:
        if score(without) == expected:
            return True
    except ToolError:  # the program requires it
        return False
    # If runs do not repeat their results, as on many GPUs, only the diff is evidence.
    return is_named and score(dataclasses.replace(base, name="again")) != expected


def _omit_fields(side: Side, names: list[str]) -> Side:
    fields = {k: v for k, v in side.program.fields.items() if k not in names}
    switches = {k: v for k, v in side.program.switches.items() if k not in names}
    program = dataclasses.replace(side.program, fields=fields, switches=switches)
    return dataclasses.replace(side, program=program)
