"""Runs the anomaly detectors on public step times, offline and as a stream.

    python -m benchmarks.health.traces FOLDER

FOLDER holds `bytedance_*.csv`, in the format of `jaxlab analyze`, and
`nanogpt_step_ms.npz`, with each log's step times in ms. docs/results/health.md gives
their sources. The logs are split by position: thresholds were chosen on the even ones.

ByteDance's traces are reduced to each rank's own work per step. A log is classified by
its median step time: a jump of 15% is a change of the schedule, and a rise of 5%
without a jump is drift. The stream has 20 steps at a time.
"""

import argparse
import json
import time
from collections import Counter, defaultdict
from pathlib import Path

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.health.detectors.step_times.anomalies import (
    FindingsState,
    update_findings,
)
from jaxlab.health.detectors.step_times.times import Finding, StepTimes, slice_times
from jaxlab.health.offline.analysis.findings import locate_findings
from jaxlab.health.offline.analysis.recurring import find_stalls
from jaxlab.health.offline.reading.sources import load_trace

CHUNK = 20  # steps per call, as in the monitor


def analyze_findings(times: StepTimes) -> list[Finding]:
    """Returns what `jaxlab analyze` prints."""
    series, _ = find_stalls(times, resolution=1)
    return [entry.finding for entry in locate_findings(times, series)]


def stream_findings(times: StepTimes) -> list[Finding]:
    """Returns what a monitor would have printed."""
    state, findings = FindingsState(), []
    for t in range(0, len(times.steps), CHUNK):
        state, new = update_findings(state, slice_times(times, slice(t, t + CHUNK)))
        findings += new
    return findings


def classify_log(seconds: np.ndarray) -> tuple[str, int]:
    """Returns a log's shape and the findings allowed, without the detectors."""
    blocks = seconds[: len(seconds) // 50 * 50].reshape(-1, 5, 10)
    level = np.median(blocks.mean(2), axis=1)  # steps may alternate in length
    jumps = level[2:] > 1.15 * level[:-2]
    changes = int(np.sum(jumps & ~np.append(False, jumps[:-1])))
    if changes:
        return "schedule", changes
    drifts = np.median(level[-3:]) > 1.05 * np.median(level[:3])
    return ("drift", 1) if drifts else ("flat", 0)


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?")
    if (folder := parser.parse_args().folder) is None:  # as under `make bench`
        print(json.dumps({"skipped": "pass the folder with the public traces"}))
        return
    stragglers = {}
    for path in sorted(folder.glob("bytedance_*.csv")):
        times = load_trace(path).times
        stragglers[path.stem] = {
            "offline": [str(finding) for finding in analyze_findings(times)],
            "stream": [str(finding) for finding in stream_findings(times)],
        }
    counts: dict[str, Counter] = defaultdict(Counter)
    cpu, calls = 0.0, 0.0
    with np.load(folder / "nanogpt_step_ms.npz") as logs:
        for index, name in enumerate(logs):
            seconds = logs[name] / 1e3
            times = StepTimes(np.arange(len(seconds)), seconds)
            shape, allowed = classify_log(seconds)
            start = time.process_time()
            stream = len(stream_findings(times))
            cpu, calls = cpu + time.process_time() - start, calls + len(seconds) / CHUNK
            offline = len(analyze_findings(times))
            counts[f"{('even', 'odd')[index % 2]}/{shape}"].update(
                logs=1,
                allowed=allowed,
                offline=offline,
                stream=stream,
                logs_over_limit=int(max(offline, stream) > allowed),
            )
    result = {"bytedance": stragglers, "nanogpt": dict(sorted(counts.items()))}
    print_report(result | {"ms_per_update": round(1e3 * cpu / calls, 2)})


if __name__ == "__main__":
    main()
