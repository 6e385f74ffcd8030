"""A supervised job on simulated hosts (`benchmarks.common.hosts`).

    python supervised.py supervise SPEC.json    # on the head node, started by `Job`
    python supervised.py work FOLDER SPEC.json  # a rank, started by an agent

The ranks train a small data-parallel network and all-reduce one gradient matrix per
step. Checkpoints go to the job's folder, so a restart resumes from the last one.
SIGTERM makes the ranks save and exit. SIGUSR1 makes a rank's host code hang.
"""

import contextlib
import dataclasses
import gc
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.common.hosts import HEAD, Hosts
from benchmarks.common.namespaces import address
from jaxlab.errors import UserError

ROOT = Path(__file__).parents[3]
PORT = 7077
"""The supervisor's port on the head node."""
STEERING = dict(
    # Far more faults per hour than a real job; a repaired host is a spare at once.
    evictions_per_hour=10**6,
    restarts_per_hour=10**6,
    readmit_after=1.0,
    crashes=10**6,
    without_progress=10**6,
)


@dataclasses.dataclass(frozen=True)
class Policy:
    """Options of `jaxlab supervise`; by default, those that react fastest."""

    evict_after: float = 0.0
    profile: bool = True
    limits: dict[str, Any] = dataclasses.field(default_factory=STEERING.copy)
    """Other fields of `SteerConfig`."""


@dataclasses.dataclass(frozen=True)
class Workload:
    """The workload of a rank."""

    width: int = 360
    """Width of the square float32 matrix that is trained and all-reduced."""
    rows: int = 160
    """Batch size per rank."""
    rest: float = 0.06
    """Seconds per step in which the CPU is idle, as if an accelerator were working."""
    checkpoint: int = 200
    """steps between checkpoints"""
    evaluation: int = 0
    """steps between evaluations; 0: none"""
    recompile: int = 0
    """Steps between changes of the batch size, which recompile; 0: never."""
    garbage: int = 0
    """Steps between forced collections of much garbage; 0: none."""


# -------------------------------------------------------------------------- a rank


def run_rank(folder: Path, workload: Workload) -> None:
    """Trains until the process is stopped."""
    import jax
    import jax.numpy as jnp
    import numpy as np
    from jax.sharding import AxisType, NamedSharding
    from jax.sharding import PartitionSpec as P

    from jaxlab.config import Distributed, MeshShape
    from jaxlab.health.worker import monitor
    from jaxlab.parallel.distributed import resolve_distributed, start_processes

    signal.signal(signal.SIGUSR1, lambda *_: time.sleep(3600))
    with monitor() as health:
        start_processes(resolve_distributed(Distributed()), MeshShape())
        rank, n = jax.process_index(), jax.process_count()
        mesh = jax.make_mesh((n,), ("data",), axis_types=(AxisType.Auto,))
        data_sharding = NamedSharding(mesh, P("data"))

        def loss(w, x):
            return jnp.mean(jnp.square(jnp.tanh(x @ w) @ w.T - x))

        def train(w, x):
            value, grad = jax.value_and_grad(loss)(jax.lax.pcast(w, "data", to=VARY), x)
            grad, value = jax.lax.pmean((grad, value), "data")
            return w - 0.1 * grad, value

        def sharded(body, out):
            in_specs = (P(), P("data"))
            mapped = jax.shard_map(body, mesh=mesh, in_specs=in_specs, out_specs=out)
            return jax.jit(mapped)

        step_fn = health.wrap(sharded(train, (P(), P())))
        test = sharded(lambda w, x: jax.lax.pmean(loss(w, x), "data"), P())
        rng = np.random.default_rng(rank)

        def batch(rows):
            shape = (rows * n, workload.width)
            local_batch = rng.standard_normal((rows, workload.width), np.float32)
            return jax.make_array_from_callback(
                shape, data_sharding, lambda _: local_batch
            )

        checkpoint_path = folder / "state.npz"
        w, first = _restore(checkpoint_path, workload.width)
        w, last, x = jnp.asarray(w), None, batch(workload.rows)
        for step in range(first, 10**9):
            health.step(step)
            if workload.recompile and step % workload.recompile == 0:
                x = batch(workload.rows + step // workload.recompile % 1000)
            time.sleep(workload.rest)
            w, metric = step_fn(w, x)
            if last is not None:
                last.block_until_ready()
            last = metric
            is_stopping = health.should_save()
            if is_stopping or step % workload.checkpoint == 0:
                with health.pause("checkpoint"):
                    _save(checkpoint_path, rank, w=w, step=step)
            if is_stopping:
                break
            if workload.evaluation and step % workload.evaluation == 0:
                with health.pause("evaluation"):
                    for _ in range(10):
                        time.sleep(workload.rest)
                        test(w, x).block_until_ready()
            if workload.garbage and step % workload.garbage == 0:
                _collect_garbage()


def _collect_garbage() -> None:
    cycles: list[list] = [[] for _ in range(200_000)]
    for cycle in cycles:
        cycle.append(cycle)
    del cycles
    gc.collect()


VARY = "varying"


def _restore(path: Path, width: int) -> tuple[Any, int]:
    """Returns the weights and the next step."""
    import numpy as np

    if not path.exists():
        return np.eye(width, dtype=np.float32) / 2, 1
    with np.load(path) as state:
        return state["w"], int(state["step"]) + 1


def _save(path: Path, rank: int, **arrays: Any) -> None:
    import numpy as np

    if rank == 0:
        tmp_path = path.with_suffix(".new.npz")
        np.savez(tmp_path, **{k: np.asarray(v) for k, v in arrays.items()})
        os.replace(tmp_path, path)


# ---------------------------------------------------------------------- supervisor


def supervise(spec: dict[str, Any]) -> int:
    """Runs the supervisor on the head node until it is signalled."""
    from jaxlab.health.steer import SteerConfig
    from jaxlab.health.supervisor.context import Settings
    from jaxlab.health.supervisor.membership import Roster
    from jaxlab.health.supervisor.reporting.event_log import EventLog
    from jaxlab.health.supervisor.supervisor import Supervisor
    from jaxlab.system import channel

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder, policy = Path(spec["folder"]), Policy(**spec["policy"])
    keys = channel.generate_keys(f"tcp://{HEAD}:{PORT}")
    channel.write_keys(folder / "agent.key", keys._replace(master_secret=""))
    agents: list[subprocess.Popen] = []

    def start(name: str) -> None:
        argv = ["agent", "--keys", str(folder / "agent.key"), "--host", name]
        argv += ["--address", spec["hosts"][name], "--folder", str(folder)]
        supervise = sys.executable, "-m", "jaxlab", "supervise"
        command_line = ["ip", "netns", "exec", name, *supervise, *argv]
        quiet: Any = dict(stdin=subprocess.DEVNULL, start_new_session=True)
        agents.append(subprocess.Popen(command_line, **quiet))

    with contextlib.ExitStack() as stack:
        log = lambda text: print(text, flush=True)  # noqa: E731
        event_log = EventLog(folder, None, log)
        stack.enter_context(contextlib.closing(event_log))
        master = stack.enter_context(channel.listen(keys))
        stack.callback(_reap, agents)
        roster = Roster(master, event_log, start_agent=start)
        sizes = tuple(range(1, spec["ranks"] + 1))
        steering = SteerConfig(
            sizes=sizes, evict_after=policy.evict_after, **policy.limits
        )
        settings = Settings(steering, profile=policy.profile, folder=folder)
        supervisor = Supervisor(spec["command"], roster, event_log, settings)
        return supervisor.run({name: 1 for name in spec["hosts"]})
    return 1


def _reap(agents: list[subprocess.Popen]) -> None:
    end = time.monotonic() + 5
    for agent in agents:
        try:
            agent.wait(max(end - time.monotonic(), 0.1))
        except subprocess.TimeoutExpired:
            agent.kill()
            agent.wait()


# ------------------------------------------------------------- controlling the job


def job_environment(folder: Path) -> dict[str, str]:
    """Returns the environment of a job's processes, with a compilation cache."""
    kept = {k: v for k, v in os.environ.items() if k != "XLA_FLAGS"}
    return kept | {
        "JAX_PLATFORMS": "cpu",
        "PYTHONPATH": str(ROOT),
        "JAX_COMPILATION_CACHE_DIR": str(folder / "cache"),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES": "-1",
    }


class Job:
    """Starts, stops and observes a supervised job from outside."""

    def __init__(
        self,
        hosts: Hosts,
        folder: Path,
        workload: Workload,
        ranks: int,
        policy: Policy | None = None,
    ) -> None:
        """Only writes the job's spec. Hosts beyond `ranks` are spares."""
        self.hosts, self.folder, self._log = hosts, folder, folder / "log"
        addresses = {name: address(i) for i, name in enumerate(hosts.names)}
        spec: dict[str, Any] = dict(hosts=addresses, folder=str(folder), ranks=ranks)
        spec["todo"] = dataclasses.asdict(workload)
        spec["policy"] = dataclasses.asdict(policy or Policy())
        path = folder / "spec.json"
        launcher = [sys.executable, str(Path(__file__).resolve())]
        self.command = [*launcher, "work", str(folder), str(path)]
        spec["command"] = self.command
        path.write_text(json.dumps(spec))
        command_line = [
            "ip",
            "netns",
            "exec",
            hosts.head,
            *launcher,
            "supervise",
            str(path),
        ]
        if shutil.which("setpriv"):
            command_line = ["setpriv", "--pdeathsig", "TERM", *command_line]
        self._command, self.process = command_line, None

    def start(self) -> None:
        """Starts the supervisor, and with it the job."""
        (self.folder / "job.json").unlink(missing_ok=True)
        (self.folder / "status.json").unlink(missing_ok=True)
        with open(self._log, "ab") as log:
            self.process = subprocess.Popen(
                self._command,
                env=job_environment(self.folder),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def stop(self) -> None:
        """Terminates the supervisor, and with it the job."""
        if self.process is None:
            return
        with contextlib.suppress(ProcessLookupError):
            self.process.terminate()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.process = None

    def events(self, since: float = 0.0) -> list[dict[str, Any]]:
        """Returns the supervisor's events from `since` on, in seconds since 1970."""
        with contextlib.suppress(FileNotFoundError):
            lines = (self.folder / "events.jsonl").read_text().splitlines()
            rows = [json.loads(line) for line in lines if line.endswith("}")]
            return [row for row in rows if row["time"] >= since]
        return []

    def status(self) -> dict[str, Any]:
        """Returns the latest status, or {} before there is one."""
        with contextlib.suppress(FileNotFoundError):
            return json.loads((self.folder / "status.json").read_text())
        return {}

    def wait(self, done: Callable[[], Any], seconds: float, what: str) -> Any:
        """Polls `done` and returns its first true result.

        Raises:
            UserError: on a timeout, or if the supervisor has exited.
        """
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if result := done():
                return result
            if self.process is None or self.process.poll() is not None:
                raise UserError(
                    f"the supervisor has exited, see {self._log}: no {what}"
                )
            time.sleep(0.05)
        raise UserError(f"no {what} within {seconds:g} s")


@contextlib.contextmanager
def run_job(
    hosts: Hosts,
    folder: Path,
    workload: Workload,
    ranks: int,
    policy: Policy | None = None,
) -> Iterator[Job]:
    """Starts a job, and stops it on exit."""
    job = Job(hosts, folder, workload, ranks, policy)
    job.start()
    try:
        yield job
    finally:
        job.stop()


def main(arguments: list[str]) -> int:
    """Runs as a supervisor, or as a rank."""
    spec = json.loads(Path(arguments[-1]).read_text())
    if arguments[0] == "supervise":
        return supervise(spec)
    run_rank(Path(arguments[1]), Workload(**spec["todo"]))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
