"""Injects faults into a supervised job, and scores jaxlab.health's diagnoses.

    python -m benchmarks.health.fault_injection   # as root; takes hours
    python -m benchmarks.health.fault_injection --evict-after 0 --budget 1800
    python -m benchmarks.health.fault_injection --summary

Needs Linux. Four ranks and a spare run on fully connected simulated hosts
(`benchmarks.common.hosts`) under one supervisor, and all-reduce half a megabyte of
gradients per step. Faults are injected one at a time, without notifying the supervisor.
The seed determines the victim and the time. Links are sampled from those that the ring
uses, in its direction, according to the interface counters. Fault classes:

- `throttle`: a rank gets 0.1 cores (by a cgroup quota, or by SIGSTOP and SIGCONT).
- `slow_link`: a link has 1/20 of its bandwidth, in the direction that the ring uses;
  `slow_link_both`: in both directions.
- `slow_out`, `slow_in`: the same for all outgoing or incoming links of a host.
- `stop`: SIGSTOP. `stuck`: a rank's host code sleeps while its process stays alive.
- `cut`: a link goes down. `kill`, `kill_first`: SIGKILL of a random rank, of rank 0.
- `clean`: no fault.

Each finished injection appends a line to the output, and is skipped on a rerun. The
fault is removed once training resumes, or `patience` seconds after `evict_after`. The
supervisor has `--profile`, without which it cannot locate a slow link. Scoring:

- `first`: the first diagnosis after the injection. `verdict`: the last one before the
  supervisor acts or, if it does not act, the last that names a rank or link.
- correct: `verdict` has the fault's kind and exactly its ranks or links.
- seconds are counted from the injection.
"""

import contextlib
import dataclasses
import json
import math
import os
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.faults import (
    JobLayout,
    find_ring_links,
    inject_fault,
    sample_victim,
)
from benchmarks.common.hosts import full_mesh
from benchmarks.common.namespaces import stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.health.support.supervised import Job, Policy, Workload, run_job
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError, UserError
from jaxlab.health.steer import SteerConfig
from jaxlab.rl.algorithm.intervals import wilson_interval
from jaxlab.system.flags import parse_options

EXPECTED_KINDS = {
    "throttle": "noncomm_slow",
    "slow_link": "comm_slow",
    "slow_link_both": "comm_slow",
    "slow_out": "comm_slow",
    "slow_in": "comm_slow",
    "stop": "frozen",
    "stuck": "noncomm_hang",
    "cut": "comm_hang",
    "kill": "crash",
    "kill_first": "crash",
    "clean": "healthy",
}
SLOW_FAULTS = (
    "throttle",
    "slow_link",
    "slow_link_both",
    "slow_out",
    "slow_in",
    "clean",
)
RANKS, HEALTHY_MBIT = 4, 1000.0
ACTIONS = ("restart", "reorder", "resigned", "give_up")


@dataclasses.dataclass(frozen=True)
class Options:
    """Injects faults and records the diagnoses."""

    out: str = "campaign.jsonl"
    """output file, with a line per injection"""
    seeds: int = 20
    """injections per fault class"""
    first: int = 0
    """the first seed"""
    classes: tuple[str, ...] = tuple(EXPECTED_KINDS)
    budget: float = math.inf
    """seconds after which no further injection begins"""
    patience: float = 90.0
    """seconds beyond --evict-after until a fault counts as missed"""
    quiet: float = 30.0
    """seconds that `clean` lasts"""
    job: str = ""
    """folder for the job's files; default: a temporary one"""
    summary: bool = False
    """only read the output, and print the summary"""
    rows: bool = False
    """only read the output, and print the summarized fields as JSON lines"""
    evict_after: float = SteerConfig.evict_after
    """the supervisor's --recovery.evict-after"""


# ---------------------------------------------------------------------- injections


def read_layout(job: Job) -> JobLayout:
    """Returns the job's current layout; takes half a second."""
    ranks = job.status()["ranks"]
    host_of = tuple(
        job.hosts.names.index(row["slot"].rpartition(":")[0]) for row in ranks
    )
    pids = tuple(row["pid"] for row in ranks)
    return JobLayout(job.hosts, host_of, pids, find_ring_links(job.hosts, host_of))


def is_training(job: Job, min_step: int = 20) -> bool:
    """Returns whether all ranks of the latest launch have reached `min_step`."""
    starts = [e["time"] for e in job.events() if e["event"] == "start"]
    status = job.status()
    if not starts or status.get("time", 0.0) < starts[-1] or len(status["ranks"]) < 1:
        return False
    pids = [row["pid"] for row in status["ranks"]]
    all_in_step = all(pids) and all(row["phase"] == 1 for row in status["ranks"])
    return all_in_step and status["state"] == "running" and status["step"] >= min_step


def has_baseline(job: Job) -> bool:
    """Returns whether the latest launch has recorded its reference profile."""
    last = [e["event"] for e in job.events() if e["event"] in ("start", "learned")]
    return last[-1:] == ["learned"]


def run_injection(job: Job, fault: str, seed: int, options: Options) -> dict[str, Any]:
    """Injects one fault at a random time, waits for recovery, and removes it.

    Raises:
        UserError: the job does not start training.
    """
    rng = random.Random(f"{fault} {seed}")
    job.wait(lambda: is_training(job), 120, "steps")
    if fault in SLOW_FAULTS:
        job.wait(lambda: has_baseline(job), 120, "profile of healthy steps")
    time.sleep(rng.uniform(4, 8) if fault in SLOW_FAULTS else rng.uniform(1, 4))
    job.wait(lambda: is_training(job), 120, "steps")
    layout = read_layout(job)
    victim = sample_victim(fault, layout, rng)
    start = time.time()
    patience = options.patience + options.evict_after
    patience = options.quiet if fault == "clean" else patience
    with inject_fault(fault, layout, victim):
        injection_seconds = time.time() - start
        deadline = start + patience
        while time.time() < deadline:
            seen = [event["event"] for event in job.events(start)]
            if "recovered" in seen or "give_up" in seen:
                break
            time.sleep(0.05)
    row = dict(fault=fault, seed=seed, time=start, injecting=injection_seconds)
    row |= dict(victim=victim._asdict(), used=layout.ring_links, ranks=len(layout.pids))
    row |= dict(expected=EXPECTED_KINDS[fault], load=os.getloadavg()[0])
    return row | summarize_events(job.events(start), start)


def summarize_events(events: Sequence[dict[str, Any]], start: float) -> dict[str, Any]:
    """Extracts the diagnoses, action and recovery after an injection at `start`."""

    def summarize(event: dict[str, Any] | None) -> dict[str, Any] | None:
        if event is None:
            return None
        kept = {k: event[k] for k in ("kind", "ranks", "links", "text") if k in event}
        return kept | {"event": event["event"], "seconds": event["time"] - start}

    diagnoses = [e for e in events if e["event"] == "diagnosis"]
    action = next((e for e in events if e["event"] in ACTIONS), None)
    before = [e for e in diagnoses if action is None or e["time"] <= action["time"]]
    named = [e for e in before if e["ranks"] or e["links"]]
    last = before if action else named or before
    # A hang is reported again, with stacks, just before the restart.
    keys = "kind", "ranks", "links"
    last = [e for e in last if all(e[k] == last[-1][k] for k in keys)][:1]
    after = [e for e in events if action is None or e["time"] >= action["time"]]
    recovered = next((e for e in after if e["event"] == "recovered"), None)
    row = {
        "first": summarize(diagnoses[0] if diagnoses else None),
        "verdict": summarize(last[-1] if last else None),
        "action": summarize(action),
        "recovered": summarize(recovered),
    }
    if recovered:
        names = ("detection", "isolation", "reinit")
        row["recovered"] |= {name: recovered[name] for name in names}
    timeline = [[e["time"] - start, e["event"], e["text"]] for e in events if e["text"]]
    return row | {"events": timeline}


def run_campaign(options: Options, pending: Sequence[tuple[str, int]]) -> None:
    """Injects the faults in order, restarting the job when necessary."""
    end = time.monotonic() + options.budget
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(full_mesh(RANKS + 1, HEALTHY_MBIT))
        folder = Path(options.job or stack.enter_context(tempfile.TemporaryDirectory()))
        folder.mkdir(parents=True, exist_ok=True)
        policy = Policy(options.evict_after)
        job = stack.enter_context(run_job(hosts, folder, Workload(), RANKS, policy))
        out = stack.enter_context(open(options.out, "a", encoding="utf-8"))
        for fault, seed in pending:
            if time.monotonic() > end:
                break
            try:
                row = run_injection(job, fault, seed, options)
            except UserError as error:
                print(f"{fault} {seed}: {error}", file=sys.stderr, flush=True)
                job.stop()
                job.start()
                continue
            out.write(json.dumps(row) + "\n")
            out.flush()
            print(format_result(row), file=sys.stderr, flush=True)
            all_ranks_present = len(job.status().get("ranks", ())) == RANKS
            no_alarm = fault == "clean" and row["first"] is None
            if not all_ranks_present or not (row["recovered"] or no_alarm):
                job.stop()  # or the supervisor would remember the fault
                job.start()


def format_result(row: dict[str, Any]) -> str:
    """Formats an injection's result as one line."""
    diagnosis = row["verdict"] or {"kind": "nothing", "seconds": math.nan}
    diagnosed = [
        *diagnosis.get("ranks", ()),
        *(f"{i}->{j}" for i, j in diagnosis.get("links", ())),
    ]
    victim = row["victim"]
    injected_at = [*victim["ranks"], *(f"{i}->{j}" for i, j in victim["links"])]
    recovery_seconds = row["recovered"]["seconds"] if row["recovered"] else math.nan
    mark = "right" if is_correct(row) else "WRONG"
    return (
        f"{mark} {row['fault']} {row['seed']} of {injected_at}: "
        f"{diagnosis['kind']} {diagnosed} after "
        f"{diagnosis['seconds']:.1f} s, {(row['action'] or {}).get('event')}, "
        "resumed after "
        f"{recovery_seconds:.1f} s (load {row['load']:.1f})"
    )


# ------------------------------------------------------------------------- tables


def diagnosed_kind(row: dict[str, Any]) -> str:
    """Returns the kind of fault that was diagnosed."""
    return row["verdict"]["kind"] if row["verdict"] else "healthy"


def is_correct(row: dict[str, Any]) -> bool:
    """Returns whether the diagnosis has the fault's kind and location."""
    diagnosis, victim = row["verdict"], row["victim"]
    if diagnosed_kind(row) != row["expected"]:
        return False
    if diagnosis is None:
        return True
    links = {tuple(link) for link in diagnosis["links"]}
    return set(diagnosis["ranks"]) == set(victim["ranks"]) and links == {
        tuple(link) for link in victim["links"]
    }


def _summarize_accuracy(hits: int, count: int) -> dict[str, Any]:
    interval = [round(x, 2) for x in wilson_interval(hits, count)]
    return {"hits": hits, "interval": interval}


def _summarize_seconds(
    rows: Sequence[dict[str, Any]], end: str, start: str = ""
) -> dict[str, float] | None:
    """Returns percentiles of the time to `end`, from `start` or the injection."""
    if not rows:
        return None
    seconds = [r[end]["seconds"] - (r[start]["seconds"] if start else 0) for r in rows]
    p50, p90 = np.percentile(seconds, [50, 90]).round(1).tolist()
    return {"p50": p50, "p90": p90}


def _summarize_trials(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    detected = [r for r in rows if r["first"] and r["fault"] != "clean"]
    recovered = [r for r in detected if r["recovered"]]
    kinds = sum(diagnosed_kind(r) == r["expected"] for r in rows)
    return {
        "trials": len(rows),
        "diagnosed_as": Counter(map(diagnosed_kind, rows)),
        "kind": _summarize_accuracy(kinds, len(rows)),
        "kind_and_location": _summarize_accuracy(sum(map(is_correct, rows)), len(rows)),
        "seconds": {
            "first_alarm": _summarize_seconds(detected, "first"),
            "located": _summarize_seconds(detected, "verdict"),
            "resumed": _summarize_seconds(recovered, "recovered"),
            "diagnosis": _summarize_seconds(detected, "verdict", "first"),
            "restart": _summarize_seconds(recovered, "recovered", "action"),
        },
        "load": round(float(np.median([r["load"] for r in rows])), 1),
    }


def summarize(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns the diagnoses, accuracies and latencies of each fault and of all."""
    groups = {name: [r for r in rows if r["fault"] == name] for name in EXPECTED_KINDS}
    groups["all faults"] = [r for r in rows if r["fault"] != "clean"]
    return {name: _summarize_trials(group) for name, group in groups.items() if group}


def read_results(path: Path) -> list[dict[str, Any]]:
    """Reads a file of JSON lines, skipping truncated ones."""
    rows = []
    with contextlib.suppress(FileNotFoundError):
        for text in path.read_text().splitlines():
            with contextlib.suppress(ValueError):
                rows.append(json.loads(text))
    return rows


def compact_result(row: dict[str, Any]) -> dict[str, Any]:
    """Keeps only the fields of a result that the summary needs."""
    kept = {k: row[k] for k in ("fault", "seed", "expected", "victim")}
    kept["load"] = round(row["load"], 1)
    for key in ("first", "verdict", "action", "recovered"):
        event = row[key]
        names = ("event", "kind", "ranks", "links")
        kept[key] = event and {k: event[k] for k in names if k in event} | {
            "seconds": round(event["seconds"], 2)
        }
    return kept


def main(arguments: list[str]) -> None:
    """Injects and prints the summary."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.health.fault_injection"
    )
    unknown = set(options.classes) - set(EXPECTED_KINDS)
    if unknown:
        raise ConfigError(
            f"no class {', '.join(unknown)}: there are {', '.join(EXPECTED_KINDS)}"
        )
    path = Path(options.out)
    if options.rows:
        for row in read_results(path):
            print(json.dumps(compact_result(row)))
        return
    stop_on_signals()
    done = {(row["fault"], row["seed"]) for row in read_results(path)}
    pending = []
    for seed in range(options.first, options.first + options.seeds):
        order = list(options.classes)
        random.Random(seed).shuffle(order)
        pending += [(fault, seed) for fault in order if (fault, seed) not in done]
    if not options.summary:
        run_campaign(options, pending)
    print_report({"faults": summarize(read_results(path))})


if __name__ == "__main__":
    run_main(main)
