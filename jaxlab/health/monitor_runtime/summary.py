"""Formats the summary that the monitor logs at exit."""

from collections.abc import Mapping

from jaxlab.health.detectors.step_times.sentences import format_seconds

MIN_GAIN = 0.1  # of the time, for a change to be suggested
REMEDIES = {
    "input": "prefetch batches, or load them in more workers",
    "compilation": "keep shapes, shardings and static arguments of {function} fixed",
    "gc": "call gc.freeze() before the loop",
    "checkpoint": "save asynchronously, or less often",
    "evaluation": "evaluate less often",
    "pause": "shorten the pauses",
    "host": "mark evaluations and saves with pause(); if the rest is in each step, do "
    "less work there, or run several steps in one jit",
    "peers": "speed up the rank that the others wait for",
}


def format_summary(seconds: Mapping[str, float], steps: int, function: str) -> str:
    """Formats the seconds by cause of some steps; `function` recompiled the longest."""
    total = max(sum(seconds.values()), 1e-9)
    causes = sorted(seconds, key=lambda name: -seconds[name])
    percent = {name: f"{100 * seconds[name] / total:.0f} %" for name in causes}
    split = ", ".join(f"{name} {x}" for name, x in percent.items() if x != "0 %")
    # A wait for peers is the effect of what those lose their time to.
    losses = [x for x in causes if x != "device" and seconds[x] >= MIN_GAIN * total]
    advice = "no cause outside the devices takes a tenth of the time"
    if worst := min(losses, key=lambda name: name == "peers", default=None):
        remedy = REMEDIES.get(worst, "shorten the section {name!r}")
        remedy = remedy.format(function=function, name=worst)
        advice = f"largest gain ({worst}, {percent[worst]}): {remedy}"
    mean = format_seconds(total / steps)
    return (
        f"monitor: {steps:,} steps after the first, {mean} each\n  {split}\n  {advice}"
    )
