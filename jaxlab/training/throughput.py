"""Measures step time, tokens/s and model FLOPs utilization (MFU)."""

import functools
import math
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AxisType, Mesh

from jaxlab.core.model import compute_dtype
from jaxlab.core.state import parameter_count
from jaxlab.system.device_specs import data_sheet_flops
from jaxlab.training.inputs.rows import get_usual_length
from jaxlab.training.program import Program

FLOPS_PER_WEIGHT = 6
"""Training FLOPs per weight and token: 2 forward and 4 backward (PaLM, arXiv
2204.02311, appendix B)."""
MATMUL_SIZES = (1024, 8192)
"""The second is used only if the first is too fast to time."""
MIN_MATMUL_S = 1e-3
"""The shortest matmul that can be timed, since its time includes the dispatch."""
TIMING_WINDOW_S = 0.1
"""The time for which a matmul is repeated. Noise only adds time, so the best counts."""
MIN_LAP_S = 1e-9
"""Keeps the rates finite if all of a lap is excluded."""


def peak_flops(device: Any, dtype: jax.typing.DTypeLike) -> float:
    """Returns the dense matmul rate in FLOP/s that MFU is measured against.

    It comes from the data sheet if the device is known. Otherwise, as for a CPU or a
    GPU slice, a large matmul is timed, which takes about 0.2 s on a CPU. Virtual CPU
    devices share the cores, so each is rated as all of them. A multiply-add counts as
    two FLOPs.
    """
    name = jnp.dtype(dtype).name
    return data_sheet_flops(device.device_kind, name) or _measure_flops(device, name)


@functools.cache
def _measure_flops(device: Any, dtype: str) -> float:
    mesh = Mesh(np.array([device]), ("device",), axis_types=(AxisType.Auto,))
    rate = 0.0
    with jax.set_mesh(mesh):  # the caller's mesh may span more devices
        matmul = jax.jit(jnp.matmul)
        for size in MATMUL_SIZES:
            a = jax.device_put(np.ones((size, size), jnp.dtype(dtype)), device)
            matmul(a, a).block_until_ready()
            best = math.inf
            deadline = time.perf_counter() + TIMING_WINDOW_S
            while time.perf_counter() < deadline:
                begin = time.perf_counter()
                matmul(a, a).block_until_ready()
                best = min(best, time.perf_counter() - begin)
            rate = 2 * size**3 / best
            if best > MIN_MATMUL_S:
                break
    return rate


def skipped_gradient_flops(program: Program) -> int:
    """Returns the FLOPs per token that LoRA saves on frozen matrices' gradients."""
    roles = program.tuning.roles.values()
    leaves = zip(jax.tree.leaves(program.weight_shapes), roles, strict=True)
    # The gradient of a matrix is one matmul, with 2 FLOPs per weight and token.
    return 2 * sum(x.size for x, role in leaves if role.adapted)


class StepTimer:
    """Splits the time between two log lines by cause.

    `with timer("data"): ...` adds to a section. `lap` returns each section's seconds,
    and the throughput without compilation, evaluation and checkpoints. Waiting for data
    counts as step time.
    """

    _EXCLUDED = ("compile", "evaluation", "checkpoint")

    def __init__(
        self,
        program: Program,
        start: int,
        pause: Callable[[str], AbstractContextManager[object]] = nullcontext,
        clock: Callable[[], float] = time.perf_counter,
    ):
        """Starts at step `start`; `pause` wraps evaluations and checkpoints."""
        run = program.run
        length = get_usual_length(run)
        self._tokens = run.batch_size * length
        flops = program.model.flops or (
            lambda _: FLOPS_PER_WEIGHT * parameter_count(program.weight_shapes)
        )
        per_token = flops(length) - skipped_gradient_flops(program)
        self._flops = self._tokens * per_token
        device = jax.devices()[0]
        # Virtual CPU devices share the cores by which each of them is rated.
        count = jax.process_count() if device.platform == "cpu" else program.mesh.size
        self._peak = peak_flops(device, compute_dtype(run.model)) * count
        self._clock = clock
        self._since = clock()
        self._step = start
        self._pause = pause
        self._spent: dict[str, float] = dict.fromkeys(("data", *self._EXCLUDED), 0.0)

    @contextmanager
    def __call__(self, name: str | None) -> Iterator[None]:
        """Adds the time of a block to the section `name`; None: to no section."""
        begin = self._clock()
        pauses = name in ("evaluation", "checkpoint")
        with self._pause(name) if pauses and name else nullcontext():
            yield
        if name is not None:
            self._spent[name] += self._clock() - begin

    def skip(self, steps: int) -> None:
        """Excludes steps that this job did not take from the current lap."""
        self._step += steps

    def lap(self, step: int) -> dict[str, float]:
        """Returns the seconds by section, tokens/s and MFU since the last lap."""
        now = self._clock()
        excluded = sum(self._spent[name] for name in self._EXCLUDED)
        elapsed = max(now - self._since - excluded, MIN_LAP_S)
        seconds = elapsed / max(step - self._step, 1)
        scalars = {f"time/{name}": spent for name, spent in self._spent.items()} | {
            "time/step": seconds,
            "time/tokens_per_second": self._tokens / seconds,
            "time/mfu": self._flops / seconds / self._peak,
        }
        self._since = now
        self._step = step
        self._spent = dict.fromkeys(self._spent, 0.0)
        return scalars
