"""Times one outer exchange over rate-limited links: pairwise gossip and all-reduce.

    python -m benchmarks.noloco.links > links.json      # 5 to 6 minutes, as root
    python -m benchmarks.noloco.links --quick

Linux only. Each process of a `jax.distributed` CPU job (gloo) runs in its own network
namespace, with its egress rate limited (common/namespaces.py).

In a trial, all processes start an exchange at the same instant and report when it
finished. Each round runs all arms on the same data. Gossip uses that round's partners,
in a precompiled `outer_step(row=...)`. Before timing, the results are checked against a
vmap simulation. Values are [median, min, max] over rounds:

- `slowest`, `middle`: seconds of the slowest and of the median process.
- `limit`: seconds that the computed bytes need at the link's rate.
- `bytes_computed`, `bytes_interface`: bytes sent per process, by `exchange_bytes` and
  by the interface's counter, which includes TCP overhead.
- `cpu`: CPU seconds per process; 8 processes on 2 CPUs need at least 4 times that. Rate
  0 (unlimited) shows the time without the link. Traffic shaping also uses CPU, not
  counted here: at 1000 Mbit/s, 2 CPUs cannot saturate 8 links, so such rows are
  CPU-bound.

Gossip takes twice its `limit` because of XLA on gloo: each partner posts its send
before its receive, and the receive is announced on the same stream, behind the data, so
the two directions run in sequence. A ring permute or a pairwise psum uses both at once.

`slow_link` gives one process a tenth of the rate in both directions, and reports which
processes wait.
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

from benchmarks.common.namespaces import (
    INTERFACE,
    START_SECONDS,
    Job,
    join_job,
    limit_rate,
    network,
    run_tool,
    stop_on_signals,
    summary,
)
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options

ARMS: dict[str, dict[str, str]] = {
    "gossip": {},
    "gossip_bfloat16": {"wire_dtype": "bfloat16"},
    "gossip_int8": {"wire_dtype": "int8"},
    "all_reduce": {"pairing": "all"},
}
LEAVES, COLUMNS, SEED = 4, 1024, 0
QUICK = dict(processes=(4,), rates=(0, 200), sizes=(4,), rounds=2, slow_size=4)


@dataclasses.dataclass(frozen=True)
class Options:
    """Time of one outer exchange over shaped links, as JSON."""

    processes: tuple[int, ...] = (4, 8)
    """numbers of processes, one replica each"""
    rates: tuple[int, ...] = (0, 50, 200, 1000)
    """link rates in Mbit/s; 0: unlimited"""
    sizes: tuple[int, ...] = (1, 8, 32)
    """MiB of float32 parameters"""
    rounds: int = 4
    """interleaved rounds; medians and extremes are reported"""
    longest: float = 1.5
    """skip combinations of size and rate that take more seconds than this"""
    delay: float = 5.0
    """link delay in milliseconds, if the kernel has netem; 0: none"""
    slow_rate: int = 400
    """Mbit/s of the normal links in the slow-link experiment; 0: skip it"""
    slow_size: int = 8
    """MiB of parameters in the slow-link experiment"""
    quick: bool = False
    """4 processes, one size, one rate, two rounds"""


# ---------------------------------------------------------------- the exchange


def shapes(mebibytes: int) -> dict[str, tuple[int, int]]:
    """Returns the shapes of equal matrices with this total size."""
    rows = mebibytes * 2**20 // (4 * LEAVES * COLUMNS)
    return {f"w{i}": (rows, COLUMNS) for i in range(LEAVES)}


def initial_weights(index: int, mebibytes: int) -> tuple[dict, dict]:
    """Slow and fast weights of a replica before the exchange."""
    rng = np.random.default_rng([SEED, index])
    sizes = shapes(mebibytes).items()
    slow = {name: rng.standard_normal(shape, np.float32) for name, shape in sizes}
    fast = {k: x + np.float32(0.01) * np.roll(x, 1) for k, x in slow.items()}
    return slow, fast


def sample(tree: dict) -> list[float]:
    """Returns a few elements of each leaf of one replica."""
    return [float(v) for k in sorted(tree) for v in np.ravel(tree[k])[:: 2**15 + 1]]


def make_exchange(arm: str, processes: int, row: tuple[int, ...], state: Any) -> Any:
    """Returns an arm's outer step, and its vmap axes."""
    from jaxlab.optim import outer_step, replica_axes

    step = functools.partial(
        outer_step, row=row, axis_size=processes, seed=SEED, **ARMS[arm]
    )
    return step, (0, replica_axes(state))


def simulate(arm: str, rows: list[tuple[int, ...]], mebibytes: int) -> np.ndarray:
    """Returns `sample` of all replicas after an exchange per row, by vmap."""
    import jax
    import optax

    from jaxlab.optim import noloco, replicate

    processes = len(rows[0])
    starts = [initial_weights(i, mebibytes) for i in range(processes)]
    slow, fast = jax.tree.map(lambda *x: np.stack(x), *starts)
    tx = noloco(optax.identity(), axis_size=processes, inner_steps=None)
    state = replicate(tx.init({k: x[0] for k, x in slow.items()}), processes)
    state = state._replace(slow=slow)
    samples = []
    for row in rows:
        step, axes = make_exchange(arm, processes, row, state)
        mapped = jax.vmap(step, in_axes=axes, out_axes=axes, axis_name="replica")
        new = jax.device_get(jax.jit(mapped)(fast, state)[0])
        per_replica = [{k: x[i] for k, x in new.items()} for i in range(processes)]
        samples.append([sample(x) for x in per_replica])
    return np.asarray(samples)


# ------------------------------------------------------------------ a process


def run_worker(index: int, processes: int) -> None:
    """Runs one worker process, which replies to each JSON line on stdin."""
    replies = join_job(index, processes)
    import jax
    import optax
    from jax.sharding import AxisType, NamedSharding

    from jaxlab.optim import noloco, replica_specs

    mesh = jax.make_mesh((processes,), ("replica",), axis_types=(AxisType.Auto,))

    def to_global(x, spec):
        """Builds a global array from this process's shard."""
        local = np.asarray(x)[None] if len(spec) else np.asarray(x)
        sharding = NamedSharding(mesh, spec)
        return jax.make_array_from_process_local_data(sharding, local)

    @functools.cache
    def inputs(mebibytes):
        slow, fast = initial_weights(index, mebibytes)
        tx = noloco(optax.identity(), axis_size=processes, inner_steps=None)
        state = jax.device_get(tx.init(slow))
        return jax.tree.map(to_global, (fast, state), replica_specs((fast, state)))

    @functools.cache
    def program(arm, mebibytes, row):
        step, axes = make_exchange(arm, processes, row, inputs(mebibytes)[1])
        specs = tuple(map(replica_specs, inputs(mebibytes)))
        local = jax.vmap(step, in_axes=axes, out_axes=axes)
        return jax.jit(jax.shard_map(local, mesh=mesh, in_specs=specs, out_specs=specs))

    def run(arm, mebibytes, row, at):
        call, args = program(arm, mebibytes, tuple(row)), inputs(mebibytes)
        time.sleep(max(0.0, at - time.monotonic()))
        cpu = time.process_time()
        new = jax.block_until_ready(call(*args))
        seconds = time.monotonic() - at
        local = {k: x.addressable_data(0) for k, x in new[0].items()}
        return {
            "seconds": seconds,
            "cpu": time.process_time() - cpu,
            "sample": None if at else sample(local),
        }

    print(json.dumps({"jax": jax.__version__}), file=replies)
    for line in sys.stdin:
        print(json.dumps(run(**json.loads(line))), file=replies)
    os._exit(0)  # a clean shutdown would wait for peers that may have exited


# ------------------------------------------------------------- the measurement


def add_delay(switch: str, ports: int, milliseconds: float) -> bool:
    """Adds latency to each link; returns False if the kernel has no netem."""
    netem = ("root", "netem", "delay", f"{milliseconds}ms", "limit", "100000")
    for i in range(ports):
        try:
            run_tool("tc", "-n", switch, "qdisc", "add", "dev", f"port{i}", *netem)
        except UserError:
            return False
    return True


def make_request(arm: str, size: int, row: tuple[int, ...]) -> dict[str, Any]:
    """Returns the request that makes all processes run one exchange."""
    return {"arm": arm, "mebibytes": size, "row": row_for(arm, row)}


def row_for(arm: str, row: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the row for an arm; an all-reduce ignores the partners."""
    return tuple(range(len(row))) if arm == "all_reduce" else row


def warm_up(job: Job, sizes: set[int], rows: list[tuple[int, ...]]) -> dict[str, float]:
    """Runs every program once, and returns the errors against the simulation."""
    errors = {}
    for arm, size in itertools.product(ARMS, sorted(sizes)):
        arm_rows = sorted({row_for(arm, row) for row in rows})
        replies = [job.ask(**make_request(arm, size, row), at=0) for row in arm_rows]
        if size == min(sizes):
            actual = np.asarray([[x["sample"] for x in answers] for answers in replies])
            errors[arm] = float(np.abs(actual - simulate(arm, arm_rows, size)).max())
            if not errors[arm] < 1e-5:
                raise UserError(
                    f"{arm} differs from its simulation by {errors[arm]:.3g}"
                )
    return errors


def expected_bytes(arm: str, processes: int, mebibytes: int) -> int:
    """Returns the bytes that each process must send."""
    import jax

    from jaxlab.optim import exchange_bytes

    sizes = shapes(mebibytes).items()
    params = {k: jax.ShapeDtypeStruct(x, np.float32) for k, x in sizes}
    return exchange_bytes(params, axis_size=processes, **ARMS[arm])


def time_arms(job: Job, rate: int, size: int, rows: list) -> Iterator[dict[str, Any]]:
    """Times all arms, interleaved, with each round's partners."""
    trials: dict[str, list[dict]] = {arm: [] for arm in ARMS}
    for row, arm in itertools.product(rows, ARMS):
        trials[arm].append(job.trial(**make_request(arm, size, row)))
    for arm, arm_trials in trials.items():
        computed = expected_bytes(arm, len(job.processes), size)
        yield {
            "processes": len(job.processes),
            "rate": rate,
            "size": size,
            "arm": arm,
            "slowest": summary([max(t["seconds"]) for t in arm_trials]),
            "middle": summary([statistics.median(t["seconds"]) for t in arm_trials]),
            "limit": round(computed * 8e-6 / rate, 5) if rate else None,
            "cpu": summary([statistics.median(t["cpu"]) for t in arm_trials]),
            "bytes_computed": computed,
            "bytes_interface": summary(
                [statistics.median(t["bytes"]) for t in arm_trials]
            ),
        }


def time_slow_link(job: Job, size: int, rows: list) -> Iterator[dict[str, Any]]:
    """Times each role's exchange when the last process has a slow link."""
    slow = len(job.processes) - 1
    trials: dict[str, list] = {"gossip": [], "all_reduce": []}
    for row, arm in itertools.product(rows, trials):
        trials[arm].append((row, job.trial(**make_request(arm, size, row))["seconds"]))
    for arm, arm_trials in trials.items():
        seconds: dict[str, list[float]] = {"slow": [], "partner": [], "others": []}
        for row, took in arm_trials:
            for i, s in enumerate(took):
                seconds[{slow: "slow", row[slow]: "partner"}.get(i, "others")].append(s)
        by_role = {role: summary(s) for role, s in seconds.items() if s}
        yield {"processes": slow + 1, "size": size, "arm": arm, **by_role}


def measure_job(processes: int, options: Options) -> dict[str, Any]:
    """Runs all measurements for one number of processes."""
    from jaxlab.optim import partners

    rounds = range(options.rounds)
    pairs = [partners("round_robin", processes, SEED, i) for i in rounds]
    rows = [tuple(row.tolist()) for row in pairs]
    report: dict[str, Any] = {"links": [], "slow_link": []}
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile())
        switch, names = stack.enter_context(network(processes))
        job = Job(names, __file__, log)
        stack.callback(job.close)
        report |= job.answers(START_SECONDS)[0]
        delayed = bool(options.delay) and add_delay(switch, processes, options.delay)
        report["delay"] = options.delay if delayed else None
        used = {*options.sizes} | ({options.slow_size} if options.slow_rate else set())
        report["apart_from_simulation"] = warm_up(job, used, rows)
        print(f"{processes} processes: compiled", file=sys.stderr)
        for rate, size in itertools.product(options.rates, options.sizes):
            if size * 2**20 * 8e-6 > options.longest * (rate or 1e9):
                continue
            for name in names:
                limit_rate(name, INTERFACE, rate)
            report["links"] += time_arms(job, rate, size, rows)
            print(json.dumps(report["links"][-len(ARMS) :]), file=sys.stderr)
        if options.slow_rate:
            for name in names:
                limit_rate(name, INTERFACE, options.slow_rate)
            for end in ((names[-1], INTERFACE), (switch, f"port{processes - 1}")):
                limit_rate(*end, options.slow_rate / 10)
            report["slow_link"] += time_slow_link(job, options.slow_size, rows)
    return report


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    os.environ["JAX_PLATFORMS"] = "cpu"
    if arguments[:1] == ["--process"]:
        run_worker(*map(int, arguments[1:]))
        return
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.links")
    options = dataclasses.replace(options, **(QUICK if options.quick else {}))
    stop_on_signals()
    report = {
        "benchmark": "noloco_links",
        "options": dataclasses.asdict(options),
        "jobs": {n: measure_job(n, options) for n in options.processes},
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
