"""Utilization under lockstep, batch-wise, task-wise and rollout-wise scheduling.

    python -m benchmarks.rl.modes --seconds 60 --rounds 3
    python -m benchmarks.rl.modes --seconds 60 --rounds 3 --chromium

Only `rollout.mode` differs between runs. Latencies are simulated by sleeping
(`support/fake_latency.py`), by default as in the paper: 8 s per update, 0.12 s per step
and 30 ms per inference. `--chromium` uses eight MiniWoB++ tabs instead, with 50 to 500
ms added per step, 3 s per update and no added inference time. `--scale 0.25` makes
every sleep four times shorter. Modes are interleaved, and results are medians over
rounds, from the first update on. Environment times are measured in their hosts.
"""

import argparse
import dataclasses
import os
import statistics
import tempfile
import time
from dataclasses import dataclass

from benchmarks.common.report import print_report
from benchmarks.rl.support import fake_latency
from benchmarks.rl.support.fake_latency import (
    SCALE,
    LatentPolicy,
    latent_worker,
    slow_trainer,
)
from jaxlab import config
from jaxlab.optimizers import AdamW
from jaxlab.rl import launch
from jaxlab.rl.config import Curation, Envs, Objective, RLRun, Rollout
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.host import SLOT_STATES

MODES = ("lockstep", "batch", "task", "rollout")


@dataclass(frozen=True)
class Regime:
    """The environments and latencies of a benchmark setting."""

    envs: Envs
    batch: int
    """rollouts per update"""
    act: float
    """minimum seconds per inference batch"""
    update: float
    """seconds"""
    workers: int


SIMULATED = Regime(
    Envs(
        f"{fake_latency.__name__}:Latent-v0",
        tuple("abcdefgh"),
        hosts=2,
        slots=16,
        max_steps=30,
    ),
    batch=32,
    act=0.03,
    update=8.0,
    workers=4,
)
CHROMIUM = Regime(
    Envs(
        f"{fake_latency.__name__}:LatentWeb-v0",
        ("click-button", "click-checkboxes", "enter-text", "login-user"),
        hosts=1,
        slots=8,
        max_steps=20,
    ),
    batch=16,
    act=0.0,
    update=3.0,
    workers=2,
)


def measure(mode: str, regime: Regime, options: argparse.Namespace) -> dict[str, float]:
    """Measures one scheduling mode for `options.seconds`."""
    scale = options.scale
    with tempfile.TemporaryDirectory() as folder:
        run = RLRun(
            out=folder,
            steps=10**6,
            groups=regime.batch // 8,
            policy=LatentPolicy(regime.act * scale, regime.update * scale),
            envs=regime.envs,
            rollout=Rollout(mode=mode, workers=regime.workers, max_lag=options.max_lag),
            curation=Curation(
                dynamic_rollouts=False,
                dynamic_length=False,
                experience=False,
                keep_uninformative=True,
            ),
            objective=Objective(beta=0.0),
            optimizer=AdamW(warmup=1, schedule="constant"),
            checkpoint=config.Checkpoint(every=0),
        )
        samples: list[tuple] = []

        def watch(coordinator, backend):
            if coordinator.version < 2:
                return
            now = time.monotonic()
            if not samples or now - samples[0][0] > options.seconds:
                totals = coordinator.workers.total(), coordinator.hosts.total()
                samples.append(
                    (now, coordinator.version, coordinator.slot_seconds(), *totals)
                )
                coordinator.finished = len(samples) > 1

        mains = launch.EntryPoints(worker=latent_worker, learner=slow_trainer)
        launch.train(run, lambda line: None, watch, mains)
        store = Store(folder)
        collected, used = (
            store.database.query(
                "SELECT COALESCE(SUM(steps), 0) FROM trajectory JOIN grouping"
                f" ON grouping.id = trajectory.grouping WHERE {condition}"
            )[0][0]
            for condition in ("1 = 1", "grouping.state IN ('TRAINED', 'USED')")
        )
        store.close()
    if len(samples) < 2:
        raise SystemExit(f"{mode} was interrupted before it had been measured")
    begin, version0, envs0, work0, hosts0 = samples[0]
    end, version1, envs1, work1, hosts1 = samples[1]
    seconds = end - begin
    spent = {state: envs1[state] - envs0[state] for state in SLOT_STATES}
    utilisation = (spent["busy"] + spent["reset"]) / sum(spent.values())
    return {
        "env_utilisation": utilisation,
        "useful_utilisation": utilisation * used / max(collected, 1),
        "worker_utilisation": (work1["busy"] - work0["busy"])
        / seconds
        / regime.workers,
        "actions_per_minute": 60 * (hosts1["steps"] - hosts0["steps"]) / seconds,
        "updates_per_minute": 60 * (version1 - version0) / seconds,
        "consumed_share": used / max(collected, 1),
    } | {f"env_{state}": value / sum(spent.values()) for state, value in spent.items()}


def main() -> None:
    """Runs the benchmark and prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=60.0, help="duration per run")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiplier on all simulated latencies"
    )
    parser.add_argument("--update", type=float, help="seconds, unscaled: 8, or 3")
    parser.add_argument(
        "--act", type=float, help="seconds per inference batch, unscaled: 0.03, or 0"
    )
    parser.add_argument("--workers", type=int, help="rollout workers: 4, or 2")
    parser.add_argument("--chromium", action="store_true", help="on web pages")
    parser.add_argument("--max-lag", type=int, default=2)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    options = parser.parse_args()
    os.environ[SCALE] = str(options.scale)
    regime = CHROMIUM if options.chromium else SIMULATED
    overrides = {name: getattr(options, name) for name in ("act", "update", "workers")}
    regime = dataclasses.replace(
        regime,
        **{name: value for name, value in overrides.items() if value is not None},
    )
    rounds = [
        {mode: measure(mode, regime, options) for mode in options.modes}
        for _ in range(options.rounds)
    ]
    medians = {
        mode: {
            name: round(statistics.median(results[mode][name] for results in rounds), 4)
            for name in rounds[0][mode]
        }
        for mode in options.modes
    }
    ratios = {}
    if {"batch", "rollout"} <= set(medians):
        ratios = {
            f"{name}, rollout over batch": round(
                medians["rollout"][name] / max(medians["batch"][name], 1e-9), 3
            )
            for name in (
                "env_utilisation",
                "useful_utilisation",
                "worker_utilisation",
                "actions_per_minute",
                "updates_per_minute",
            )
        }
    print_report(
        {
            "benchmark": "rl_modes",
            "options": vars(options),
            "regime": dataclasses.asdict(regime),
            "medians": medians,
            "ratios": ratios,
            "rounds": rounds,
        }
    )


if __name__ == "__main__":
    main()
