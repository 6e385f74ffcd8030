"""Runs random jobs that hang in some phase, and healthy ones, on a simulated clock.

    python -m benchmarks.health.phases --out phases.json   # resumes

The real supervisor has its default options. A job has 1 to 6 ranks, whose waits may
spin, and phases of a second to ten minutes. The healthy ones have one phase that is far
longer than usual. Times count from the start of the hang.

A healthy job's long phase is a 40-minute compilation, a tenfold evaluation or first
step, or a transfer of up to an hour. The culprit counts as right only if it is named in
time. In the jobs that have one rank, any report counts.
"""

import dataclasses
import functools
import math
import random
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from benchmarks.health.support import phased
from benchmarks.health.support.phased import Hang, PhasedCluster, Script, Stage, Work
from benchmarks.health.support.simulated import supervise
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

PHASES = "start-up", "compilation", "first step", "evaluation", "checkpoint", "download"
HANGS = {
    "blocked": phased.BLOCKED,
    "retrying": Work("retry", wchan="nanosleep", lines=3),
    "deadlock": Work("acquire", wchan="futex_wait"),
    "endless loop": phased.COMPUTE._replace(lines=3),
    "dead link": phased.DEVICE,
}
EPOCHS = 3
JITTER = 0.15
"""The fraction by which the length of a phase varies."""
CHUNK = 50
"""Number of jobs that are stored at a time."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the results of each phase as JSON."""

    jobs: int = 1000
    """number of jobs with a hang, and of healthy ones"""
    first: int = 20_000
    """the first job's seed; the rules were developed on lower ones"""
    out: str = ""
    """file that keeps finished jobs, from which the benchmark resumes"""


class HangResult(NamedTuple):
    """The supervisor's response to a hang; times are in seconds."""

    phase: str
    kind: str
    is_new: bool
    bound: float
    """Three usual lengths and at least 60 s, or 300 s in a new phase."""
    reported: float
    is_right: bool
    """Whether the reports within the bound name the faulty rank or link."""
    is_wrong: bool
    """Whether a diagnosis singles out a healthy rank."""
    restarted: float
    restarts: int


class HealthyResult(NamedTuple):
    """The supervisor's response to a healthy job."""

    phase: str
    restarts: int
    diagnoses: int


def draw_scale(rng: random.Random, low: float, high: float) -> float:
    """Draws from a log-uniform distribution."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))


def draw_script(rng: random.Random) -> Script:
    """Draws a job whose phases all have about their usual lengths."""
    ranks = rng.choice([1, 2, 2, 3, 4, 6])
    spin = rng.choice([0.0, 1.0])
    device = phased.DEVICE._replace(cores=spin)
    transfer = phased.TRANSFER._replace(bytes=draw_scale(rng, 5e4, 5e8))

    def draw_stage(name: str, *works: Work) -> Stage:
        worker = rng.choice([None, rng.randrange(ranks)])
        return Stage(name, rng.choice(works), draw_scale(rng, 1, 600), worker)

    steps = [Stage("step", device, draw_scale(rng, 0.5, 5))] * 2
    compilation = draw_stage("compilation", phased.COMPILE)
    batches = phased.BATCHES._replace(cores=spin)
    epoch = [
        draw_stage("evaluation", batches, device, phased.COMPUTE, phased.REQUESTS),
        *steps,
        draw_stage("checkpoint", transfer),
        *steps,
        draw_stage("download", transfer),
        *steps,
    ]
    startup = draw_stage("start-up", phased.COMPUTE, transfer)
    stages = [startup, compilation, *steps, *epoch * EPOCHS, compilation, *steps]
    for index, stage in enumerate(stages):
        if stage.name != "step":
            factor = rng.uniform(1 - JITTER, 1 + JITTER)
            stages[index] = stage._replace(seconds=factor * stage.seconds)
    wait = rng.choice([device, phased.NATIVE._replace(cores=spin)])
    return Script(stages, ranks, wait, waits_in_step=rng.random() < 0.5)


def list_occurrences(script: Script, phase: str) -> list[int]:
    """Returns the indices of a phase's stages."""
    names = [stage.name for stage in script.stages]
    if phase == "first step":
        return [names.index("step")]
    return [index for index, name in enumerate(names) if name == phase]


def run_hang(seed: int) -> HangResult:
    """Supervises a job that hangs once."""
    rng = random.Random(seed)
    script = draw_script(rng)
    phase = PHASES[seed % len(PHASES)]
    occurrences = list_occurrences(script, phase)
    index = rng.choice(occurrences)
    stage = script.stages[index]
    is_new = index == occurrences[0] and rng.random() < 0.6
    # A first occurrence is known from before a restart.
    crash_at = index + 3 if index == occurrences[0] and not is_new else None
    kind = rng.choice([x for x in HANGS if x != "dead link" or script.ranks > 1])
    rank = rng.randrange(script.ranks) if stage.worker is None else stage.worker
    offset = rng.uniform(0, stage.seconds)
    hang = Hang(index, rank, HANGS[kind], offset)
    if kind == "dead link":
        hang = hang._replace(work=script.wait, cuts_link=True)
    stages = script.stages[: index + 4]
    job = PhasedCluster(
        dataclasses.replace(script, stages=stages, hang=hang, crash_at=crash_at)
    )
    supervise(job)
    assert job.events[-1]["event"] == "done", job.events

    usual = float(np.mean([script.stages[i].seconds for i in occurrences]))
    bound = 300.0 if is_new else max(3 * usual, 60.0)
    reports = [x for x in job.select("overdue", "diagnosis") if x["time"] > job.hung_at]
    timely = [x for x in reports if x["time"] <= job.hung_at + bound]
    if hang.cuts_link:
        faulty = {rank, (rank + 1) % script.ranks}
        is_right = any({*link} == faulty for x in timely for link in x.get("links", ()))
        # Two hosts have no other link, so the diagnosis lists none.
        is_right |= script.ranks == 2 and any(
            "unreachable" in x["text"] for x in timely
        )
    else:
        faulty = {rank}
        is_right = any(x["ranks"] == (rank,) or script.ranks == 1 for x in timely)
    named = [set(x["ranks"]) for x in reports if x["event"] == "diagnosis"]
    restarts = job.select("restart")[crash_at is not None :]
    return HangResult(
        phase,
        kind,
        is_new,
        bound,
        reported=reports[0]["time"] - job.hung_at,
        is_right=is_right,
        is_wrong=any(x - faulty and len(x) < script.ranks for x in named),
        restarted=restarts[0]["time"] - job.hung_at,
        restarts=len(restarts),
    )


def lengthen_stage(stage: Stage, rng: random.Random) -> Stage:
    """Returns a healthy stage that takes far longer than usual."""
    if stage.name in ("evaluation", "step"):
        return stage._replace(seconds=10 * stage.seconds)
    if stage.name == "compilation":
        return stage._replace(seconds=2400.0)
    # A slow bucket, which also loses requests.
    rate = draw_scale(rng, 5e4, 5e6)
    work = phased.TRANSFER._replace(bytes=rate, outage=rng.uniform(0, 60))
    return stage._replace(work=work, seconds=rng.uniform(600, 3600))


def run_healthy(seed: int) -> HealthyResult:
    """Supervises a healthy job with one long phase."""
    rng = random.Random(seed)
    script = draw_script(rng)
    phase = PHASES[seed % len(PHASES)]
    index = rng.choice(list_occurrences(script, phase))
    stages = list(script.stages[: index + 4])
    # Half of the jobs have run before, at the usual speed.
    earlier = PhasedCluster(dataclasses.replace(script, stages=tuple(stages)))
    stages[index] = lengthen_stage(stages[index], rng)
    jobs = [PhasedCluster(dataclasses.replace(script, stages=stages))]
    jobs = [earlier, *jobs] if rng.random() < 0.5 else jobs
    supervise(*jobs)
    restarts = sum(len(job.select("restart", "give_up")) for job in jobs)
    return HealthyResult(phase, restarts, len(jobs[-1].select("diagnosis")))


def summarize_hangs(results: Sequence[HangResult]) -> dict[str, Any]:
    """Returns counts, and the median and maximum of the times."""
    if not results:
        return {"jobs": 0}
    summary: dict[str, Any] = {
        "jobs": len(results),
        "reported_in_time": sum(x.reported <= x.bound for x in results),
        "right_culprit_in_time": sum(x.is_right for x in results),
        "wrong_culprit": sum(x.is_wrong for x in results),
        "restarted_once": sum(x.restarts == 1 for x in results),
    }
    for name in "reported", "restarted":
        seconds = [getattr(x, name) for x in results]
        summary[f"{name}_s"] = {"median": np.median(seconds), "max": max(seconds)}
    return summary


def run_jobs(seeds: range) -> list[tuple[HangResult, HealthyResult]]:
    """Runs a job of each side for each seed."""
    return [(run_hang(seed), run_healthy(seed)) for seed in seeds]


def main(arguments: list[str]) -> None:
    """Simulates the jobs, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.health.phases")
    results = Results(options.out)
    seeds = range(options.first, options.first + options.jobs)
    rows = []
    for start in range(0, len(seeds), CHUNK):
        chunk = seeds[start : start + CHUNK]
        rows += results.get(chunk, functools.partial(run_jobs, chunk))
    hangs = [HangResult(*row) for row, _ in rows]
    healthy = [HealthyResult(*row) for _, row in rows]
    phases = {}
    for phase in PHASES:
        hung = [x for x in hangs if x.phase == phase]
        spared = [x for x in healthy if x.phase == phase]
        phases[phase] = {
            "seen": summarize_hangs([x for x in hung if not x.is_new]),
            "new": summarize_hangs([x for x in hung if x.is_new]),
            "healthy_jobs": len(spared),
            "false_restarts": sum(x.restarts for x in spared),
            "most_false_restarts": max((x.restarts for x in spared), default=0),
            "falsely_diagnosed": sum(x.diagnoses > 0 for x in spared),
        }
    seen = [x for x in hangs if not x.is_new]
    kinds = {k: summarize_hangs([x for x in seen if x.kind == k]) for k in HANGS}
    print_report({"simulated": True, "phases": phases, "kinds_if_seen": kinds})


if __name__ == "__main__":
    run_main(main)
