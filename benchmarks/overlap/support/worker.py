"""One process of `links`: compiles, checks, times and profiles programs on request.

An arm is a mode, optionally followed by "+memory" for XLA's other CPU scheduler, or by
"+serial" for a ring whose steps first send and then multiply.
"""

import functools
import json
import os
import pickle
import re
import resource
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np
from jax.experimental import serialize_executable

from benchmarks.common import namespaces
from benchmarks.overlap.support.workloads import CASES
from jaxlab.overlap.analysis import hlo
from jaxlab.overlap.collective_matmul import concurrency
from jaxlab.overlap.collective_matmul.permute import RING_NAME
from jaxlab.overlap.tuning.consensus import all_gather
from jaxlab.parallel.cpu_dispatch import reserve_transfer_threads

OPTIONS = {"memory": {"xla_cpu_scheduler_type": "CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED"}}
TRANSFER = re.compile(r"ppermute|psum|pmax|all[-_]|reduce[-_]scatter|collective")
MATMUL = re.compile(r"dot|ynn_fusion")
COPY = re.compile(
    r"(wrapped_)?((bitcast|broadcast|concatenate|copy|transpose|\S*slice)_?)+(fusion)?\b"
)
BLOCK_BYTES = 2**18


class Worker:
    """The compiled arms of one case, and their arguments."""

    def compile(self, case: str, arms: list[str], folder: str) -> None:
        """Compiles this process's share of the arms that are not yet in `folder`."""
        prefix = f"{jax.__version__}-{case}-{jax.process_count()}"
        self.case, self.paths = case, {a: Path(folder, f"{prefix}-{a}") for a in arms}
        for arm in arms[jax.process_index() :: jax.process_count()]:
            if self.paths[arm].exists():
                continue
            mode, _, variant = arm.partition("+")
            # XLA runs a computation of at most eight operations in sequence.
            fillers = 1 if variant == "serial" else concurrency.NUM_FILLERS
            jax.clear_caches()  # the fillers are no part of their keys
            fn, mesh, abstract, _ = CASES[case].build(mode)
            patch = mock.patch.object(concurrency, "NUM_FILLERS", fillers)
            with patch, jax.set_mesh(mesh):
                compiled = fn.lower(*abstract).compile(OPTIONS.get(variant))
            partial = Path(f"{self.paths[arm]}.partial")
            partial.write_bytes(pickle.dumps(serialize_executable.serialize(compiled)))
            partial.replace(self.paths[arm])

    def load(self) -> float:
        """Loads and runs all arms; returns the largest relative error of an output."""
        load = serialize_executable.deserialize_and_load
        self.arms = {
            arm: load(*pickle.loads(path.read_bytes()))
            for arm, path in self.paths.items()
        }
        self.args = CASES[self.case].build("off").make_args()
        expected, errors = None, []
        for arm, program in self.arms.items():
            outputs = jax.tree.leaves(program(*self._copy_donated(arm)))
            values = [np.asarray(x.addressable_data(0), np.float32) for x in outputs]
            expected = expected or values
            for x, y in zip(values, expected, strict=True):
                errors.append(np.abs(x - y).max() / (np.abs(y).max() + 1e-30))
        return float(np.max(errors))

    def time(self, arm: str) -> list[float]:
        """Returns the times at which a call starts and ends."""
        return _time_call(self.arms[arm], *self._copy_donated(arm))

    def count_bytes(self, arm: str) -> int:
        """Returns the bytes that a call sends, with their headers."""
        before = namespaces.bytes_sent(os.getpid())
        self.time(arm)
        return namespaces.bytes_sent(os.getpid()) - before

    def count_cpu(self, arm: str) -> list[float]:
        """Returns a call's CPU milliseconds in the process, and in the kernel."""
        args = self._copy_donated(arm)
        before = resource.getrusage(resource.RUSAGE_SELF)
        _time_call(self.arms[arm], *args)
        after = resource.getrusage(resource.RUSAGE_SELF)
        seconds = after.ru_utime - before.ru_utime, after.ru_stime - before.ru_stime
        return [1e3 * x for x in seconds]

    def send(self, size: int) -> list[float]:
        """Times permutes of `size` bytes in all, without any computation."""
        return _time_call(_build_permutes(), round(size / BLOCK_BYTES))

    def profile(self, arm: str) -> dict[str, list[list[float]]]:
        """Returns the milliseconds at which operations start and end, by kind."""
        options = jax.profiler.ProfileOptions()
        options.python_tracer_level = 0
        with tempfile.TemporaryDirectory() as folder:
            with jax.profiler.trace(folder, profiler_options=options):
                self.time(arm)
            (path,) = Path(folder).rglob("*.xplane.pb")
            planes = jax.profiler.ProfileData.from_file(str(path)).planes
        events = sorted(
            (event.start_ns / 1e6, event.end_ns / 1e6, event.name)
            for plane in planes
            for line in plane.lines
            for event in line.events
        )
        computations = hlo.parse(self.arms[arm].as_text() or "").computations.values()
        instructions = {name: x for body in computations for name, x in body.items()}
        has_rings = any(RING_NAME in x.attributes for x in instructions.values())
        kinds = "transfers", "matmuls", "other_matmuls", "copies", "other"
        spans, running = {kind: [] for kind in kinds}, {}
        for start, end, name in events:
            instruction = instructions.get(name)
            if name in running:  # too late if its thread first ran a transfer
                running.pop(name)[1] = start
            elif instruction is None or instruction.op in ("call", "while"):
                continue
            elif TRANSFER.match(name):
                spans["transfers"].append([start, end])
            elif MATMUL.match(name):  # it is only launched here
                is_own = RING_NAME in instruction.attributes or not has_rings
                span = running.setdefault(f"end: {name}", [start, end])
                spans["matmuls" if is_own else "other_matmuls"].append(span)
            else:
                spans["copies" if COPY.match(name) else "other"].append([start, end])
        first = min(start for kind in spans.values() for start, _ in kind)
        return {k: (np.array(v) - first).round(1).tolist() for k, v in spans.items()}

    def _copy_donated(self, arm: str) -> Any:
        def copy(x, info):
            if not info.donated:
                return x
            shard = np.array(x.addressable_data(0))
            return jax.make_array_from_callback(x.shape, x.sharding, lambda _: shard)

        args = jax.tree.map(copy, self.args, self.arms[arm].args_info[0])
        return jax.block_until_ready(args)


def _time_call(fn: Any, *args: Any) -> list[float]:
    all_gather(None)
    start = time.monotonic()
    jax.block_until_ready(fn(*args))
    end = time.monotonic()
    all_gather(None)
    return [start, end]


@functools.cache
def _build_permutes() -> Any:
    mesh = jax.sharding.Mesh(np.array(jax.devices()), ("t",))
    pairs = [(i, (i + 1) % mesh.size) for i in range(mesh.size)]

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=jax.P(), out_specs=jax.P("t"))
    def permute(count):
        block = jax.numpy.full(BLOCK_BYTES // 4, jax.lax.axis_index("t"))
        return jax.lax.fori_loop(
            0, count, lambda _, x: jax.lax.ppermute(x, "t", pairs), block
        )

    permute(1).block_until_ready()
    return permute


def _serve(index: int, processes: int) -> None:
    reserve_transfer_threads()
    replies, worker = namespaces.join_job(index, processes), Worker()
    print(json.dumps({"devices": jax.device_count()}), file=replies)
    for request in map(json.loads, sys.stdin):
        result = getattr(worker, request["method"])(*request["args"])
        print(json.dumps({"result": result}), file=replies)


if __name__ == "__main__":
    _serve(*map(int, sys.argv[2:]))
