"""Formats the summary that the monitor logs at exit, and suggests remedies."""

from collections.abc import Mapping

from jaxlab.health.detectors.step_times.times import Finding
from jaxlab.system.durations import format_seconds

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
RESTART_REMEDY = "if many steps were repeated, save checkpoints more often"


def suggest_remedy(finding: Finding) -> str:
    """Returns what to try against a finding."""
    if finding.kind == "loss_spike":
        return "lower the learning rate, clip the gradients, or check those batches"
    if finding.kind == "hang":
        return "check what that line waits for; jaxlab supervise restarts a hung job"
    if finding.ranks == (0,) and finding.cause in ("host", "device"):
        return (
            "if only rank 0 logs, saves or evaluates, mark that with pause(); "
            "otherwise check its host with jaxlab doctor"
        )
    if finding.ranks and finding.cause in (None, "host", "device"):
        return "check its host with jaxlab doctor, and its share of the work"
    if finding.cause in (None, "device"):
        return "profile a slow step, and check the devices with jaxlab doctor"
    if finding.cause == "peers":
        return "check the network with jaxlab doctor"
    return _get_remedy(finding.cause, "the function")


def _get_remedy(cause: str, function: str) -> str:
    remedy = REMEDIES.get(cause, "shorten the section {name!r}")
    return remedy.format(function=function, name=cause)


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
        remedy = _get_remedy(worst, function)
        advice = f"largest gain ({worst}, {percent[worst]}): {remedy}"
    mean = format_seconds(total / steps)
    return (
        f"monitor: {steps:,} steps after the first, {mean} each\n  {split}\n  {advice}"
    )
