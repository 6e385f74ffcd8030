"""Compares the results with their goals, in a Markdown table."""

from collections.abc import Iterator
from typing import Any, NamedTuple

MFU_GOALS = {"gpt_124m": 0.45, "gpt_1b": 0.55}
STEP_SPEEDUP_GOAL = 1.1
LORA_SPEEDUP_GOAL = 2.0
COMMAND_SPEEDUP_GOAL = 1.0
BANDWIDTH_GOAL = 0.5

Arms = dict[str, dict[str, Any]]
"""A row's results by arm."""


class Line(NamedTuple):
    """The cells of a line; the goals are for an H100 or H200."""

    work: str
    jaxlab: str
    rival: str
    result: str
    goal: str
    met: str


def format_table(rows: dict[str, Arms], device: dict[str, Any]) -> str:
    """Returns the table, and under it the arms that failed or were not run again."""
    lines = []
    for name, arms in rows.items():
        if name == "decode":
            lines += _list_decode_lines(arms, device["bytes_per_second"])
        elif name == "lora":
            lines += _list_lora_lines(arms)
        else:
            lines += _list_step_lines(name, arms, device["flops"])
    header = f"On {device['label']}", "jaxlab", "Rival", "Result", "Goal", "Met"
    cells = [header, ["---"] * len(header), *lines]
    table = "\n".join(f"| {' | '.join(line)} |" for line in cells)
    return "\n\n".join(filter(None, [table, "\n".join(_list_notes(rows))]))


def _list_notes(rows: dict[str, Arms]) -> Iterator[str]:
    for name, arms in rows.items():
        for arm, result in arms.items():
            if "error" in result:
                yield f"- {name}, {arm}, failed: {result['error']}"
            elif result["from_earlier_run"]:
                yield f"- {name}, {arm}, is from an earlier run."


def _list_step_lines(name: str, arms: Arms, peak: float | None) -> Iterator[Line]:
    speeds = {
        arm: result["tokens_per_second"]["median"]
        for arm, result in arms.items()
        if "error" not in result
    }
    ours = speeds.get("jaxlab")
    theirs = speeds.get("torch")
    no_rival = "failed" if "torch" in arms else "not run"
    yield Line(
        f"`{name}`, tokens/s",
        _format(ours, "{:,.0f}", "failed"),
        _format(theirs, "{:,.0f} (PyTorch)", no_rival),
        *_compare(_divide(ours, theirs), STEP_SPEEDUP_GOAL, "{:.2f} times"),
    )
    speed_at_peak = _divide(peak, arms["jaxlab"].get("flops_per_token"))
    mfu = _divide(ours, speed_at_peak)
    yield Line(
        f"`{name}`, MFU",
        _format(mfu, "{:.1%}"),
        _format(_divide(theirs, speed_at_peak), "{:.1%}"),
        *_compare(mfu, MFU_GOALS[name], "{:.1%}"),
    )


def _list_lora_lines(arms: Arms) -> Iterator[Line]:
    rivals = {k: v for k, v in arms.items() if k != "jaxlab" and "error" not in v}
    no_rival = "failed" if len(arms) > 1 else "not run"

    speeds = {arm: result["tokens_per_second"] for arm, result in rivals.items()}
    best = max(speeds, key=speeds.get, default=None)
    ours = arms["jaxlab"].get("tokens_per_second")
    yield Line(
        "LoRA, steady tokens/s",
        _format(ours, "{:,.0f}", "failed"),
        f"{speeds[best]:,.0f} (TRL, {best})" if best else no_rival,
        *_compare(_divide(ours, speeds.get(best)), LORA_SPEEDUP_GOAL, "{:.2f} times"),
    )

    seconds = {arm: result["command_seconds"] for arm, result in rivals.items()}
    best = min(seconds, key=seconds.get, default=None)
    ours = arms["jaxlab"].get("command_seconds")
    speedup = _divide(seconds.get(best), ours)
    yield Line(
        "LoRA, whole command",
        _format(ours, "{:.0f} s", "failed"),
        f"{seconds[best]:.0f} s (TRL, {best})" if best else no_rival,
        *_compare(speedup, COMMAND_SPEEDUP_GOAL, "{:.2f} times as fast"),
    )


def _list_decode_lines(arms: Arms, bandwidth: float | None) -> Iterator[Line]:
    for arm, result in arms.items():
        ours = None if "error" in result else result["ms_per_token"]["median"]
        limit = _divide(result.get("bytes_per_step"), _divide(bandwidth, 1e3))
        yield Line(
            f"Decoding, {arm}",
            _format(ours, "{:.2f} ms a token", "failed"),
            _format(limit, "{:.2f} ms (the memory's bandwidth)"),
            *_compare(_divide(limit, ours), BANDWIDTH_GOAL, "{:.1%} of it"),
        )


def _compare(value: float | None, goal: float, template: str) -> tuple[str, str, str]:
    """Returns the last three cells of a line."""
    met = "-" if value is None else "yes" if value >= goal else "no"
    return _format(value, template), template.format(goal), met


def _divide(numerator: float | None, denominator: float | None) -> float | None:
    return None if numerator is None or denominator is None else numerator / denominator


def _format(value: float | None, template: str, missing: str = "-") -> str:
    return missing if value is None else template.format(value)
