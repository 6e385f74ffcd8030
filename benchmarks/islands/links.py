"""Compares islands with NoLoCo, DiLoCo and data parallelism on slow links and hosts.

    python -m benchmarks.islands.links > islands_links.json    # as root, 20 minutes

Six processes, each in a network namespace with a rate-limited link, train a small GPT
with the real train step, on the same number of tokens in every arm. A sleep before each
step simulates accelerator time, so few CPUs suffice. All arms send float32.

- `alone`: no communication; the upper bound on speed.
- `islands`; `islands waiting` uses `delay=0`, so exchanges block.
- `noloco`, `diloco`, `dp`: one program across all processes, over XLA's gloo backend.

`speed` is steps per second relative to `alone`, as the median over the processes that
are not slowed. Islands stop when their steps add up to the total. `link` is the time
that a process's bytes need on its link, and `hidden` the fraction of that time which is
overlapped with compute. `loss` is process 0's held-out loss. `predicted` is the
`seconds` that the simulated clock of `benchmarks.noloco.time_to_loss` gives for the
step times of `alone`, if all links are equal.
"""

import dataclasses
import functools
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from benchmarks.common import namespaces
from benchmarks.common.report import print_report
from benchmarks.noloco.support import clock
from jaxlab import config
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError
from jaxlab.system.flags import parse_options
from jaxlab.training.inputs import load_tokens

ARMS = ("alone", "islands", "islands waiting", "noloco", "diloco", "dp")
CASES = {
    "1000": (1000, 1000, 1),
    "100": (100, 100, 1),
    "10": (10, 10, 1),
    "slow link": (100, 10, 1),
    "slow island": (100, 100, 10),
}
"""Per case: link Mbit/s, the last process's link Mbit/s, and its slowdown factor."""
BATCH_SIZE, LENGTH, ROUND = 2, 64, 10


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the speed of each strategy on rate-limited links as JSON."""

    processes: int = 6
    """number of processes, each in its own network namespace"""
    steps: int = 125
    """mean training steps per process"""
    seconds: float = 0.1
    """sleep per step, in seconds"""
    arms: tuple[str, ...] = ARMS[1:]
    """arms to compare with `alone`"""
    cases: tuple[str, ...] = tuple(CASES)
    """network conditions; see CASES in this file"""
    width: int = 64
    """width of the model"""


def arm_config(arm: str, processes: int, width: int) -> config.Run:
    """Returns an arm's run config."""
    adam = config.AdamW(lr=3e-3, warmup=5, schedule="constant")
    model = config.GPT(layers=2, width=width, heads=4)
    run = config.Run(batch_size=BATCH_SIZE, seq_len=LENGTH, model=model, optimizer=adam)
    if arm == "alone":
        return run
    if arm.startswith("islands"):
        delay = 2 if arm == "islands" else 0
        island = config.Island(inner_steps=ROUND, delay=delay, comm_dtype="float32")
        return dataclasses.replace(run, island=island)
    pairing = "all" if arm == "diloco" else "round_robin"
    return dataclasses.replace(
        run,
        batch_size=BATCH_SIZE * processes,
        mesh=config.MeshShape(replica=processes),
        optimizer=adam if arm == "dp" else config.NoLoCo(adam, ROUND, pairing=pairing),
    )


def serve(index: int, processes: int) -> None:
    """Runs one worker process, which prepares and trains each arm on request."""
    replies = namespaces.join_job(index, processes)
    import jax

    from jaxlab import data, optim
    from jaxlab.core.step import mean_loss
    from jaxlab.islands.rounds import member, runner
    from jaxlab.islands.transport import connect
    from jaxlab.parallel.host_batch import local_rows, put_batch
    from jaxlab.parallel.mesh import make_mesh
    from jaxlab.training import program

    use_compilation_cache()
    tokens = load_tokens(config.Data(), "stdlib")
    text = data.train_batches(tokens.train, length=LENGTH, batch=BATCH_SIZE, seed=0)

    @functools.cache
    def build(arm: str, width: int) -> tuple[Any, Any]:
        run = arm_config(arm, processes, width)
        devices = jax.local_devices() if run.batch_size == BATCH_SIZE else None
        mesh = make_mesh(run.mesh, devices=devices)
        compiled = program.build_program(run, tokens.tokenizer.vocab_size, mesh=mesh)
        return compiled, run.island and member.build_exchange(run.island, compiled)

    def loss(compiled: Any, alone: Any, params: Any) -> float:
        own = jax.tree.map(lambda x: jax.device_get(x.addressable_data(0)), params)
        own = jax.tree.map(lambda x: x[0], own) if compiled.outer else own
        held_out = data.eval_batches(
            tokens.eval, length=LENGTH, batch=64, limit=4, spread=False
        )
        return mean_loss([alone.evaluate(own, x) for x in held_out])[0]

    def trial(
        arm: str, steps: int, sleeps: list[float], folder: str, width: int
    ) -> Iterator[dict]:
        compiled, exchange = build(arm, width)
        rows = local_rows(compiled.mesh, compiled.run.batch_size)

        def step(state: Any, number: int) -> Any:
            own = text[number * processes + index]
            batch = put_batch(compiled.mesh, own, compiled.run.batch_size, rows)
            return jax.block_until_ready(compiled.step(state, batch)[0])

        with jax.set_mesh(compiled.mesh), ExitStack() as stack:
            state, island = step(compiled.init(), 0), None  # compile before timing
            if exchange:
                offer = exchange.offer(state, 0)
                own = tuple(jax.tree.leaves(offer.message))
                for received in own, jax.device_get(own):
                    state, _ = exchange.absorb(state, 0, offer, received, (1.0, 1.0))
                address = namespaces.address(index)
                peers = connect.connect_peers(folder, f"i{index}", arm, address=address)
                island = stack.enter_context(closing(runner.Runner(peers, exchange)))
            state, done = compiled.init(), 0
            step_counter = stack.enter_context(
                open(f"{folder}/steps", "ab", buffering=0)
            )
            yield {}
            start, is_independent = (
                time.monotonic(),
                compiled.run.batch_size == BATCH_SIZE,
            )
            while (
                step_counter.tell() < steps * processes
                if is_independent
                else done < steps
            ):
                time.sleep(sleeps[index])
                state, done = step(state, done), done + 1
                state = island.advance(done, state) if island else state
                step_counter.write(b".")
            result = {"steps": done, "seconds": time.monotonic() - start}
            if island:
                state = island.advance(done, state, final=True)
                result["swaps"] = island.stats.rounds - island.stats.alone
        alone, outer = build("alone", width)[0], compiled.outer
        if not is_independent:
            outer = outer or dict(axis_size=processes, pairing="all")
            result["payload"] = optim.exchange_bytes(alone.abstract.params, **outer)
        result["loss"] = loss(compiled, alone, state.params) if index == 0 else None
        yield result

    print("{}", file=replies)
    for line in sys.stdin:
        phases = trial(**json.loads(line))
        print(json.dumps(next(phases)), file=replies)
        next(sys.stdin)
        print(json.dumps(next(phases)), file=replies)


def predict_seconds(
    arm: str, mbit: float, paces: list[float], steps: float, payload: int
) -> float:
    """Returns the simulated time of `steps`, given each process's seconds per step."""
    if arm in ("alone", "islands"):  # they never block
        return steps * statistics.median(paces[:-1])
    cluster = clock.Cluster(tuple(paces), step_seconds=1.0, mbit=mbit)
    period, count = 1 if arm == "dp" else ROUND, len(paces)
    return clock.time_steps(cluster, int(steps), period, {count: payload}, count)[
        -1
    ].end


def measure(job: namespaces.Job, case: str, options: Options) -> Iterator[dict]:
    """Yields one result row per arm."""
    mbit, last_mbit, slower = CASES[case]
    sleeps = [options.seconds] * (options.processes - 1) + [options.seconds * slower]
    limit, paces, width = 0.0, [], options.width
    for arm in ("alone", *options.arms):
        with tempfile.TemporaryDirectory() as folder:
            job.ask(
                arm=arm, steps=options.steps, sleeps=sleeps, folder=folder, width=width
            )
            if arm.startswith("islands"):
                time.sleep(3)  # until all have seen each other's leases
            results = job.trial()
        steps, seconds, sent = (
            statistics.median(results[name][:-1])
            for name in ("steps", "seconds", "bytes")
        )
        limit = limit or steps / seconds
        link, lost = 8 * sent / (1e6 * mbit), seconds - steps / limit
        paces = paces or [
            x / n for x, n in zip(results["seconds"], results["steps"], strict=True)
        ]
        payload, predicted = results.get("payload", [0])[0], None
        if mbit == last_mbit and arm != "islands waiting":
            predicted = round(predict_seconds(arm, mbit, paces, steps, payload), 2)
        yield {
            "case": case,
            "arm": arm,
            "speed": round(steps / seconds / limit, 3),
            "seconds": round(seconds, 2),
            "predicted": predicted,
            "link": round(link, 2),
            "hidden": round(max(1 - lost / link, 0), 2) if link > 0.5 else None,
            "loss": round(results["loss"][0], 3),
            "steps": results["steps"],
            "swaps": results.get("swaps"),
        }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    if arguments[:1] == ["--process"]:
        return serve(*map(int, arguments[1:]))
    options = parse_options(Options, arguments, "python -m benchmarks.islands.links")
    for chosen, known in (options.arms, ARMS), (options.cases, CASES):
        if unknown := sorted({*chosen} - {*known}):
            raise ConfigError(f"unknown {unknown[0]!r}; choose from {', '.join(known)}")
    namespaces.stop_on_signals()
    rows = []
    with (
        namespaces.network(options.processes) as (switch, names),
        tempfile.TemporaryFile() as log,
        closing(namespaces.Job(names, str(Path(__file__).resolve()), log)) as job,
    ):
        job.answers(namespaces.START_SECONDS)
        for case in options.cases:
            for i, name in enumerate(names):
                mbit = CASES[case][name == names[-1]]
                namespaces.limit_rate(name, namespaces.INTERFACE, mbit)
                namespaces.limit_rate(switch, f"port{i}", mbit)
            for row in measure(job, case, options):
                rows.append(row)
                print(json.dumps(row), file=sys.stderr, flush=True)
    report = {
        "benchmark": "islands_links",
        "options": dataclasses.asdict(options),
        "rows": rows,
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
