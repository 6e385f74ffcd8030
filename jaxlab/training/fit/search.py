"""Chooses the settings that the user has left open; see `config.auto`.

The dtype follows from the device. Then the step is compiled with smaller micro-batches
and more rematerialization until it fits. The global batch never changes.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jaxlab import config
from jaxlab.core.model import compute_dtype
from jaxlab.parallel.mesh import RULES
from jaxlab.system import logs
from jaxlab.system.auto import auto, is_auto
from jaxlab.system.device_specs import choose_dtype
from jaxlab.training.fit.footprint import Footprint, format_gib
from jaxlab.training.program import Program

logger = logs.get_logger(__name__)

HEADROOM = 0.04
"""The fraction of JAX's memory that is left for fragmentation and prefetched data."""
EFFICIENT_TOKENS = 4096
"""Down to this many tokens a device, micro-batches shrink before any recomputation."""
REMAT_ORDER = ("none", "dots", "block")


class Fit(NamedTuple):
    """The result of `fit_program`."""

    program: Program
    footprint: Footprint
    budget: float
    """The bytes of a device that the step may use."""

    @property
    def fits(self) -> bool:
        """Whether the step is within the budget."""
        return self.footprint.peak < self.budget  # either may be infinite


def keep_choice(run: config.Run, previous: config.Run, on_cpu: bool) -> config.Run:
    """Gives a resumed run the automatic settings that were chosen at its last start.

    `previous` is the config of that start. Only settings that the user has left open
    are changed. Checkpoints record the dtype, so the dtype is final. For a smaller
    device or mesh, micro-batches may still shrink, and rematerialization may grow. With
    `on_cpu`, the number of micro-batches is not taken over.
    """
    model = run.model
    before = previous.model
    if not (isinstance(model, config.GPT) and isinstance(before, config.GPT)):
        return run
    if is_auto(model, "dtype"):
        run = _with_model(run, dtype=before.dtype)
    if is_auto(model, "remat"):
        run = _with_model(run, remat=auto(before.remat))
    if on_cpu or not is_auto(run, "grad_accum_steps"):
        return run
    return _with_accumulate(run, previous.grad_accum_steps)


def list_candidates(run: config.Run, mesh: Mesh) -> Iterator[config.Run]:
    """Yields the run's variants for a mesh, from the fastest to the smallest."""
    model = run.model
    if not isinstance(model, config.GPT):  # its sequences may interact
        yield run
        return
    remats = ()
    if run.island is None:  # islands on other devices must have the same model config
        if is_auto(model, "dtype"):
            run = _with_model(run, dtype=choose_dtype(mesh.devices.flat[0]))
        if is_auto(model, "remat"):
            remats = REMAT_ORDER[REMAT_ORDER.index(model.remat) + 1 :]
    sequences = max(
        run.batch_size // math.prod(mesh.shape[x] for x in RULES["batch"]), 1
    )
    counts = [run.grad_accum_steps]
    if is_auto(run, "grad_accum_steps") and run.grad_accum_steps > 0:
        counts = _list_accumulations(run.grad_accum_steps, sequences)
    tokens = sequences * run.seq_len
    efficient = counts[:1] + [n for n in counts[1:] if tokens >= n * EFFICIENT_TOKENS]
    yield from (_with_accumulate(run, n) for n in efficient)
    for remat in remats:
        run = _with_model(run, remat=remat)
        yield _with_accumulate(run, efficient[-1])
    yield from (_with_accumulate(run, n) for n in counts[len(efficient) :])


def _list_accumulations(preferred: int, sequences: int) -> list[int]:
    """Lists the numbers of micro-batches to try for a device's batch of `sequences`.

    They are divisors of `sequences`, from `preferred` upwards, and each is at least
    twice the one before. The last is always `sequences` itself. For example,
    `preferred` 1 and 12 sequences give [1, 2, 4, 12].
    """
    counts: list[int] = []
    for n in range(preferred, sequences):
        if sequences % n == 0 and (not counts or n >= 2 * counts[-1]):
            counts.append(n)
    return [*counts, sequences]


def _with_model(run: config.Run, **fields: Any) -> config.Run:
    assert isinstance(run.model, config.GPT)
    return replace(run, model=replace(run.model, **fields))


def _with_accumulate(run: config.Run, count: int) -> config.Run:
    """Returns the run with `count` micro-batches per step, marked as automatic."""
    if count == run.grad_accum_steps:
        return run
    return replace(run, grad_accum_steps=auto(count))


def fit_program(
    run: config.Run,
    mesh: Mesh,
    limit: float,
    build: Callable[[config.Run], Program],
    measure: Callable[[Program], Footprint],
) -> Fit:
    """Returns the first of `list_candidates` that fits, or else the last.

    Args:
        run: the config.
        mesh: its mesh.
        limit: the bytes that JAX may allocate on a device.
        build: builds a candidate's program.
        measure: compiles it; must return the same on all processes.
    """
    budget = (1 - HEADROOM) * limit
    candidates = list(list_candidates(run, mesh))
    fit = None
    for candidate in candidates:
        if fit and candidate is not candidates[-1] and _is_too_large(candidate, fit):
            continue
        program = build(candidate)
        fit = Fit(program, measure(program), budget)
        if fit.fits or candidate is candidates[-1]:
            break
        logger.info(
            f"fitting   {format_flags(candidate)} needs "
            f"{format_gib(fit.footprint.peak)} of {format_gib(budget)}"
        )
    assert fit is not None
    return fit


def _is_too_large(candidate: config.Run, last: Fit) -> bool:
    """Returns whether a candidate surely exceeds the memory, without compiling it.

    `last` is the previous candidate, which was measured and did not fit.
    """
    before = last.program.run
    (state, temporary, _) = last.footprint
    remats = {getattr(x.model, "remat", None) for x in (before, candidate)}
    if len(remats) > 1 or math.isinf(temporary):
        return state > last.budget
    # At best, all temporary memory shrinks with the micro-batch.
    return (
        state + temporary * before.grad_accum_steps / candidate.grad_accum_steps
        > last.budget
    )


def format_flags(run: config.Run) -> str:
    """Returns the flags that fix the settings which may be chosen."""
    flags = f"--grad-accum-steps {run.grad_accum_steps}"
    if isinstance(run.model, config.GPT):
        flags += f" --model.remat {run.model.remat} --model.dtype {run.model.dtype}"
    return flags


def format_fit(fit: Fit) -> Iterator[str]:
    """Yields the lines that state a fit's settings and kernels."""
    run = fit.program.run
    yield f"settings  {format_flags(run)}"
    yield f"kernels   {fit.footprint.attention}, {compute_dtype(run.model)} matmuls"


def suggest_remedies(run: config.Run) -> str:
    """Lists the flags that would lower a run's memory, as far as they apply."""
    is_frozen = bool(run.lora.rank or run.trainable)
    remedies = {
        "a larger --grad-accum-steps": run.grad_accum_steps < run.batch_size,
        "--model.remat block": getattr(run.model, "remat", "block") != "block",
        "a shorter --seq-len": True,
        "--lora.rank 16": run.init.path is not None and not is_frozen,
        "--frozen-dtype int8": is_frozen and run.frozen_dtype != "int8",
    }
    flags = ", ".join(remedy for remedy, applies in remedies.items() if applies)
    return f"try {flags}, or more devices with --mesh.fsdp"
