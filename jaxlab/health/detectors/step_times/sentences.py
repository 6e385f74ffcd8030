"""Puts anomalies into words: who, what, since when, the likely cause, the time lost."""

from collections.abc import Iterable, Sequence

from jaxlab.health.detectors.step_times.history import WASTE, Anomaly
from jaxlab.health.detectors.step_times.times import Finding
from jaxlab.system.durations import format_seconds

_MAX_RUNS = 12  # of consecutive ranks, up to which they are listed
KIND_BY_CAUSE = {
    "compilation": "recompilation",
    "gc": "garbage_collection",
    "input": "input_stall",
}
_CAUSES = {
    "compilation": "recompilation",
    "gc": "garbage collection",
    "input": "waiting for data",
    "host": "work on the host",
    "device": "work on the device",
    "peers": "waiting for other ranks or the network",
}


def format_ranks(numbers: Iterable[int]) -> str:
    """Formats ranks as "rank 3", "ranks 0-6, 8" or "32 ranks from 64 to 126"."""
    ranks = sorted(numbers)
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    if len(runs) > _MAX_RUNS:
        return f"{len(ranks)} ranks from {ranks[0]} to {ranks[-1]}"
    spans = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]
    noun = "rank" if len(ranks) == 1 else "ranks"
    return f"{noun} {', '.join(spans)}"


def describe_anomaly(
    anomaly: Anomaly, rank_ids: Sequence[int], ongoing: bool
) -> Finding:
    """Returns the finding for an anomaly, with its sentence."""
    ranks = tuple(sorted(int(rank_ids[column]) for column in anomaly.columns))
    (first, last) = anomaly.labels
    cause = anomaly.cause
    text = anomaly.symptom
    if ranks:
        text = f"{format_ranks(ranks)} {'have' if len(ranks) > 1 else 'has'} {text}"
    fraction = min(anomaly.lost / max(anomaly.seconds, 1e-9), 1.0)
    percent = f"{100 * fraction:.0f} %"
    lost = format_seconds(anomaly.lost)
    if anomaly.kind == "loss_spike":
        when = f"at step {first:,}"
        cost = "it has not recovered yet" if ongoing else f"recovering took {lost}"
    elif anomaly.end - anomaly.start == 1:
        when = f"at step {first:,}"
        cost = f"this cost {lost}"
    elif ongoing:
        when = f"since step {first:,}"
        cost = f"this costs {percent} of the run since then ({lost})"
    else:
        when = f"from step {first:,} to {last:,}"
        cost = f"this cost {percent} of that time ({lost})"
    why = ""
    if anomaly.kind == "compilation":
        why = ", probably because shapes, shardings or static arguments change"
    elif cause is not None and anomaly.kind not in WASTE:
        why = ", mostly due to " + _CAUSES.get(cause, f"the section {cause!r}")
    elif anomaly.moving:
        why = ", probably because of uneven work such as sequence lengths"
    is_sporadic = anomaly.kind == "stall" and ranks and anomaly.end - anomaly.start > 1
    kind = KIND_BY_CAUSE.get(cause or "", "straggler" if is_sporadic else anomaly.kind)
    message = f"{text} {when}{why}; {cost}"
    return Finding(kind, ranks, first, last, anomaly.lost, message, cause)
