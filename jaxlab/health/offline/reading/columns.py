"""Finds the step, the time and the loss among a table's columns, by their names."""

import functools
import re
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Literal

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.types import format_list

Role = (
    Literal["step", "total", "epoch", "rank", "mode", "loss", "nans"]
    | Literal["seconds", "clock", "either", "rate", "input", "waited"]
    | int
)
"""The field of `Rows` that a column fills, or the rank whose own seconds it has."""
Columns = Mapping[Role, str]
"""The name of the column for each role."""

_STEP = "(?:step|iter|iteration|it|batch|update)"
_UNIT = "(?:s|secs?|seconds|ms)"
_IN_UNIT = f"(?:_(?:in_)?{_UNIT})?"
_PREFIX = "(?:(?:train|trainer|training|perf|metrics|timing|learning|stats)_)*"
_NAMES: dict[Role, tuple[str, ...]] = {
    "step": (
        "global_(?:steps?|iter)|num_updates",
        "(?:current_)?steps?(?:_num)?",
        "iter(?:s|ations?|_num)?|itr",
        "it|batch_idx",
        "wandb_step",
    ),
    "seconds": (
        f"{_STEP}_{_UNIT}",
        f"(?:time_)?{_STEP}_(?:time|timing|duration){_IN_UNIT}",
        f"(?:(?:elapsed_)?time|{_UNIT})_per_{_STEP}{_IN_UNIT}",
        f"(?:timing_)?{_UNIT}_{_STEP}|{_STEP}time",
    ),
    "clock": (
        f"(?:time_?stamp|wall_?(?:time|clock)|date_?time|ts|runtime){_IN_UNIT}",
        "created_at|date|wall|relative_time(?:_process|_wall)?",
    ),
    "either": (
        f"(?:time|duration|dt){_IN_UNIT}",
        "seconds|secs?|ms",
        f"epoch_(?:time|duration|seconds){_IN_UNIT}",
        f"(?:(?:elapsed|total)_time|(?:time_)?elapsed){_IN_UNIT}",
    ),
    "rate": (f"{_STEP}s?_(?:per_s|(?:per_)?sec(?:ond)?)",),
    "input": (
        f"(?:data|data_?load(?:er|ing)?|input|load)_(?:wait_)?time{_IN_UNIT}",
        f"(?:data|data_?load(?:er|ing)?|input)_(?:wait{_IN_UNIT}|{_UNIT})",
    ),
    "loss": (
        "(?:lm_)?loss",
        "(?:total|tot|reduced_train|batch|step)_loss|loss_(?:total|train|step)",
        "(?:avg|average|mean|running|ce|nll)_loss|loss_(?:avg|mean)",
    ),
    "nans": ("nan_iterations",),
    "epoch": ("(?:current_)?epoch",),
    "rank": ("(?:global_)?rank",),
    "mode": ("mode|split|phase|stage",),
}
"""The normalized column names for each role, the preferred ones first."""
_PATTERNS: dict[Role, list[re.Pattern]] = {
    role: [re.compile(f"{_PREFIX}(?:{pattern})") for pattern in patterns]
    for role, patterns in _NAMES.items()
}
_ITEMS = "(?:tok|toks|tokens?|samples?|examples?|images?|imgs?|words?|frames?|seqs?)"
THROUGHPUT = re.compile(
    f"{_PREFIX}(?:throughput_)?(?:[tswfi]ps|throughput|{_ITEMS}_(?:per_)?(?:s|sec|second))"
    "(?:_per_(?:gpu|device))?"
)
_OWN = re.compile(r"own_seconds_rank_?(\d+)")
EVALUATION = re.compile(
    r"(?i)(?<![a-z])(?:eval(?:uat[a-z]+)?|val|valid(?:at[a-z]+)?|test(?:ing)?)(?![a-z])"
)


@functools.lru_cache(4096)
def normalize_name(cell: str) -> str:
    """Returns a column's name in lower case, with its words joined by underscores."""
    name = unicodedata.normalize("NFKC", cell).lower()
    name = name.rpartition(" - ")[2]  # W&B's exports put the run's name first
    if name == "time/step":  # unlike `time_step`, which is a counter in RL
        return "time_per_step"
    if name == "_step":  # it counts rows, so any other step is preferred
        return "wandb_step"
    name = re.sub(rf"({_STEP}s?) ?/ ?(s|sec|second)$", r"\1_per_s", name)
    # A byte that was no UTF-8 is a letter, so that the unit µs does not become s.
    return re.sub(r"(?:[^\w\ufffd]|_)+", "_", name).strip("_")


@functools.lru_cache(4096)
def find_role(column: str) -> tuple[Role, int] | None:
    """Returns the role that a name fits, and its place among those names."""
    for role, patterns in _PATTERNS.items():
        for place, pattern in enumerate(patterns):
            if pattern.fullmatch(column):
                return role, place
    return None


def choose_columns(header: Sequence[str]) -> Columns:
    """Returns the column for each role; none if there are no step times."""
    fitting = [(role, column) for column in header if (role := find_role(column))]
    chosen: dict[Role, str] = {}
    for (role, _), column in sorted(fitting, key=lambda pair: pair[0][1]):
        chosen.setdefault(role, column)
    if chosen.keys() & {"seconds", "clock", "either"}:
        chosen.pop("rate", None)
    elif throughput := next(filter(THROUGHPUT.fullmatch, header), None):
        chosen.setdefault("rate", throughput)
    has_counter = chosen.keys() & {"step", "epoch"}
    has_time = chosen.keys() & {"clock", "either", "rate"}
    if "seconds" not in chosen and not (has_counter and has_time):
        return {}
    if chosen.get("seconds") == "time_per_step" and "time_data" in header:
        chosen["waited"] = "time_data"  # as `jaxlab train` logs it
    return chosen | {int(m[1]): x for x in header if (m := _OWN.fullmatch(x))}


def check_header(header: Sequence[str], chosen: Columns, ledger: Ledger) -> None:
    """Notes the unused columns.

    Raises:
        UserError: a chosen column occurs twice.
    """
    for column in chosen.values():
        if header.count(column) > 1:
            raise UserError(f"{ledger.name} has the column {column} twice; remove one")
    used = set(chosen.values())
    if unused := [column for column in header if column and column not in used]:
        ledger.note(f"unused columns: {format_list(unused, 8)}")


def explain_missing_times(name: str, fields: Sequence[str]) -> UserError:
    """Returns the error for a file without step times, with the fields that it has."""
    shown = [field[:30] for field in fields if field]
    found = f" (it has {format_list(shown, 12)})" if shown else ""
    return UserError(
        f"{name} has no step times: no column step_seconds or the like{found}, and no "
        "lines of a known trainer; for lines such as 'step 12, time 0.31', pass "
        r"--pattern 'step (?P<step>\d+).* time (?P<step_seconds>[\d.]+)'"
    )
