"""Kills a random process of a run every few seconds, and counts what is lost.

    python -m benchmarks.rl.crash --seconds 120 --every 5
    python -m benchmarks.rl.crash --seconds 120 --every 5 --chromium

Env hosts, rollout workers and the trainer of a Pix run get SIGKILL; `--chromium` uses
web pages, and also kills browsers and renderers. Each host logs its finished rollouts,
with hashes, outside the store. The audit checks that each of them is stored once, that
nothing was trained twice and that no crash was stored as reward 0. It also measures how
long after each kill all environments were back.
"""

import argparse
import contextlib
import hashlib
import os
import random
import signal
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks.common.report import print_report
from benchmarks.rl.support.audit import group_counts, max_staleness
from benchmarks.rl.support.fake_latency import audited_host
from jaxlab import config
from jaxlab.optimizers import AdamW
from jaxlab.rl import launch
from jaxlab.rl.config import Curation, Envs, PointerPolicy, RLRun, Rollout, TinyPolicy
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import decode
from jaxlab.rl.envs.web import miniwob_tasks

PIX = Envs(tasks=("color", "click"), hosts=3, slots=4, max_steps=6)
CHROMIUM = Envs(
    id="jaxlab/MiniWoB-v0",
    tasks=("click-test", "focus-text"),
    hosts=1,
    slots=3,
    max_steps=6,
)
SMALL = PointerPolicy(
    cell=5, stride=5, patch=10, pool=2, features=4, width=8, heads=2, layers=1
)


def audit(run: RLRun) -> dict[str, object]:
    """Compares the store's contents with the hosts' logs."""
    limits = miniwob_tasks.TASKS | {task: 8 for task in PIX.tasks}
    store = Store(run.out)
    query = store.database.query
    finished = dict(
        line.split()
        for line in (Path(run.out) / "spool/finished").read_text().splitlines()
    )
    stored = {
        str(rollout): (path, sha256, cap)
        for rollout, path, sha256, cap in query(
            "SELECT rollout, path, sha256, cap FROM trajectory"
            " JOIN rollout ON rollout.id = trajectory.rollout"
        )
    }
    corrupt = wrong = 0
    for path, sha256, cap in stored.values():
        blob = (Path(run.out) / path).read_bytes()
        corrupt += hashlib.sha256(blob).hexdigest() != sha256
        traj = decode(blob)
        wrong += traj.truncated and traj.length < min(cap, limits[traj.task])
    waiting = {path.stem for path in Path(run.out, "spool").glob("*/*.trajectory")}
    used_in = query(
        "SELECT COUNT(*) FROM grouping WHERE state = 'USED' AND lease IS NULL"
    )[0][0]
    died = query("SELECT COUNT(*) FROM event WHERE kind = 'rollout_died'")[0][0]
    result = {
        "finished_by_hosts": len(finished),
        "stored": len(stored),
        "finished_and_not_stored": len(set(finished) - set(stored) - waiting),
        "still_in_a_spool": len(waiting - set(stored)),
        "damaged": corrupt,
        "cut_short_and_stored": wrong,
        "used_without_a_lease": used_in,
        "rollouts_that_died": died,
        "largest_lag": max_staleness(store.database),
        "groups": group_counts(store.database),
    }
    store.close()
    return result


def browsers(host: int | None) -> dict[str, list[int]]:
    """Returns the ids of a host's browser and renderer processes."""
    pids: dict[str, list[int]] = {"browser": [], "renderer": []}
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(path.parent.name)] = int(
                path.read_text().rpartition(")")[2].split()[1]
            )
    for pid in parents:
        ancestor = pid
        while ancestor in parents and ancestor != host:
            ancestor = parents[ancestor]
        if host is None or ancestor != host:
            continue
        with contextlib.suppress(OSError):
            argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
            if b"--type=renderer" in argv:
                pids["renderer"].append(pid)
            elif b"--remote-debugging-pipe" in argv and b"chrom" in argv[0]:
                pids["browser"].append(pid)
    return pids


def main() -> None:
    """Runs the benchmark and prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=120.0)
    parser.add_argument("--every", type=float, default=5.0)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--chromium", action="store_true")
    options = parser.parse_args()
    rng = random.Random(options.seed)
    kills: list[tuple[float, str]] = []
    recovery_times: list[float] = []
    marks: list[float] = []
    progress: list[int] = []

    with tempfile.TemporaryDirectory() as folder:
        run = RLRun(
            out=folder,
            steps=10**6,
            groups=2,
            envs=CHROMIUM if options.chromium else PIX,
            policy=SMALL if options.chromium else TinyPolicy(),
            rollout=Rollout(workers=2, max_lag=2),
            curation=Curation(n_max=4),
            optimizer=AdamW(lr=1e-2, warmup=1, schedule="constant", weight_decay=0.0),
            checkpoint=config.Checkpoint(every=5),
            keep_blobs=None,  # the audit reads all of them
        )
        slots = run.envs.hosts * run.envs.slots
        names = [f"host{i}" for i in range(run.envs.hosts)]
        names += ["worker0", "worker1", "learner"]

        def watch(coordinator, backend):
            now = time.monotonic()
            if coordinator.version < 2:
                return
            if not marks:
                marks.extend([now, now])
            up = len(coordinator.slots) == slots
            if (
                kills
                and len(recovery_times) < len(kills)
                and up
                and now - kills[-1][0] > 0.2
            ):
                recovery_times.append(now - kills[-1][0])
            if now - marks[0] > options.seconds:
                coordinator.finished = len(recovery_times) == len(kills)
            elif now - marks[1] > options.every:
                marks[1] = now
                progress.append(coordinator.version)
                while len(recovery_times) < len(kills):
                    recovery_times.append(float("nan"))  # not back before the next kill
                alive = {n: [p] for n in names if (p := backend.pid(n)) is not None}
                if options.chromium:
                    pages = browsers(backend.pid("host0"))
                    alive |= {kind: pids for kind, pids in pages.items() if pids}
                name = rng.choice(sorted(alive))
                os.kill(rng.choice(alive[name]), signal.SIGKILL)
                kills.append((now, name))

        launch.train(
            run, lambda line: None, watch, launch.EntryPoints(host=audited_host)
        )
        if not marks:
            raise SystemExit("it was interrupted before anything was killed")
        result = audit(run)
    hosts = [
        s
        for s, (_, n) in zip(recovery_times, kills, strict=True)
        if n.startswith("host")
    ]
    print_report(
        {
            "benchmark": "rl_crash",
            "options": vars(options),
            "kills": [name for _, name in kills],
            "versions_at_kills": progress,
            "seconds_until_all_slots_are_back": {
                "each": [round(s, 2) for s in recovery_times],
                "median_after_a_host": statistics.median(hosts) if hosts else None,
                "longest": max(recovery_times, default=0.0),
            },
        }
        | result
    )


if __name__ == "__main__":
    main()
