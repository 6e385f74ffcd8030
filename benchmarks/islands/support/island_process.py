"""A process that trains as an island on request, and the handle that controls it."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.errors import UserError

CURVE_POINTS = 15


class Trial(NamedTuple):
    """One island's part in a run."""

    sizes: dict[str, Any]
    """The fields of `Sizes`."""
    inner: tuple[float, float]
    seed: int
    index: int
    step_seconds: float
    settings: dict[str, Any]
    """Keywords of `islands.join`."""
    peers: int
    """The number of other islands to wait for."""
    has_curve: bool


class IslandProcess:
    """Runs `serve` in a network namespace."""

    def __init__(self, namespace: str, host: int) -> None:
        # On one core XLA starts no threads, which would double a small step's cost.
        cores = sorted(os.sched_getaffinity(0))
        command = ["taskset", "-c", str(cores[host % len(cores)])]
        command += ["ip", "netns", "exec", namespace, sys.executable, "-m", __name__]
        self._process = subprocess.Popen(
            command,
            cwd=Path(__file__).parents[3],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def send(self, request: Any) -> None:
        """Sends a `Trial`, or anything else to start its next phase."""
        print(json.dumps(request), file=self._process.stdin, flush=True)

    def receive(self) -> Any:
        """Returns the next reply."""
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise UserError(f"an island exited with {self._process.wait()}")
        return json.loads(line)

    def close(self) -> None:
        """Kills the process."""
        self._process.kill()
        with contextlib.suppress(BrokenPipeError):
            self._process.communicate()


def serve() -> None:
    """Replies after each phase of `run_trial`, and waits for a line before the next."""
    import jax

    from jaxlab._compat import use_compilation_cache

    # The padding stands for an accelerator's step, and exchanges must add to it.
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    use_compilation_cache()
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    for line in sys.stdin:
        for reply in run_trial(Trial(*json.loads(line))):
            print(json.dumps(reply), file=replies)
            if not reply:
                next(sys.stdin)


def run_trial(trial: Trial) -> Iterator[dict[str, Any]]:
    """Compiles, finds the peers, trains and evaluates; only the last has a result."""
    import jax

    from benchmarks.islands.support.baselines import Inner, Worker, load_task
    from benchmarks.noloco.support.task import Sizes
    from jaxlab import islands

    sizes = Sizes(**trial.sizes)
    task = load_task(sizes)
    inner = Inner(*trial.inner)
    worker = Worker(task, inner, sizes.steps, trial.seed, trial.index)
    params = task.init(trial.seed)
    island = islands.join(
        params, steps=sizes.steps, inner_momentum=inner.b1, **trial.settings
    )
    started_at = last_step_at = 0.0
    snapshots = []
    for count, step in enumerate(island):
        deadline = time.monotonic() + trial.step_seconds
        with _yield_to_others():
            params = worker.train(params, step)
        time.sleep(max(deadline - time.monotonic(), 0))
        last_step_at = time.monotonic()
        params = island.sync(params)
        if count == 0:
            yield {}
            while len(island._peers.list_live()) < trial.peers:
                time.sleep(0.1)
            yield {}
            started_at = time.monotonic() - trial.step_seconds
        elif trial.has_curve and count % max(sizes.steps // CURVE_POINTS, 1) == 0:
            copy = jax.tree.map(lambda x: x.copy(), params)
            snapshots.append((last_step_at - started_at, copy))
    yield {}
    yield {
        "seconds": round(last_step_at - started_at, 2),
        "loss": task.loss([params]),
        "metrics": island.metrics(),
        "curve": [(round(seconds, 2), task.loss([x])) for seconds, x in snapshots],
    }


@contextlib.contextmanager
def _yield_to_others() -> Iterator[None]:
    """Lets other islands' exchanges go first, as they would on hosts of their own."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    yield
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


if __name__ == "__main__":
    serve()
