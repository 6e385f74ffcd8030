"""Chooses the settings that the user has left open; see `config.auto`.

The dtype follows from the device. Then the step is compiled with smaller micro-batches
and more rematerialization until it fits. The global batch never changes. The policy
`dots` repeats only elementwise work, whereas `block` repeats the forward pass.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jaxlab import config
from jaxlab.core.model import compute_dtype
from jaxlab.parallel.host_batch import count_batch_shards
from jaxlab.system import logs
from jaxlab.system.auto import auto, is_auto
from jaxlab.system.device_specs import choose_dtype
from jaxlab.training.fit.footprint import Footprint, format_gib
from jaxlab.training.inputs.rows import get_usual_length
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


def _can_choose(run: config.Run, field: str) -> bool:
    """Returns whether a field of the model is open; islands must agree on them all."""
    is_gpt = isinstance(run.model, config.GPT)
    return is_gpt and run.island is None and is_auto(run.model, field)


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


def list_candidates(
    run: config.Run, mesh: Mesh, resumes: bool = False
) -> Iterator[config.Run]:
    """Yields the run's variants for a mesh, from the fastest to the smallest.

    An open `remat` starts from "none", or if the run `resumes`, from its value. The
    value in a new run's config thus holds only where nothing is fitted, as on a CPU.
    """
    model = run.model
    if not isinstance(model, config.GPT):  # its sequences may interact
        yield run
        return
    if _can_choose(run, "dtype"):
        run = _with_model(run, dtype=choose_dtype(mesh.devices.flat[0]))
    remats = [model.remat]
    if _can_choose(run, "remat"):
        first = REMAT_ORDER.index(model.remat) if resumes else 0
        remats = [auto(remat) for remat in REMAT_ORDER[first:]]
    sequences = max(run.batch_size // count_batch_shards(mesh), 1)
    length = get_usual_length(run)
    counts = [run.grad_accum_steps]
    if is_auto(run, "grad_accum_steps") and run.grad_accum_steps > 0:
        counts = _list_accumulations(run.grad_accum_steps, sequences, length)
    tokens = sequences * length
    # The micro-batches on either side of EFFICIENT_TOKENS, which may be the same one.
    above = max([counts[0], *(n for n in counts if tokens >= n * EFFICIENT_TOKENS)])
    below = min([counts[-1], *(n for n in counts if tokens <= n * EFFICIENT_TOKENS)])
    for remat in remats:
        fewest = counts[0] if remat == remats[0] else above
        most = counts[-1] if remat == remats[-1] else below
        variant = _with_model(run, remat=remat)
        yield from (_with_accumulate(variant, n) for n in counts if fewest <= n <= most)


def _list_accumulations(preferred: int, sequences: int, length: int) -> list[int]:
    """Lists the numbers of micro-batches to try for a device's batch of `sequences`.

    They are divisors of `sequences`, from `preferred` upwards, and each is at least
    twice the one before. Two are never left out: the first with a micro-batch of at
    most `EFFICIENT_TOKENS`, and `sequences` itself. For example, `preferred` 1 and 12
    sequences of 2,048 tokens give [1, 2, 4, 6, 12].
    """
    divisors = [n for n in range(preferred, sequences) if sequences % n == 0]
    counts: list[int] = []
    for n in divisors:
        if not counts or n >= 2 * counts[-1]:
            counts.append(n)
    small = [n for n in divisors if sequences * length <= n * EFFICIENT_TOKENS]
    return sorted({*counts, *small[:1], sequences})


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
    resumes: bool = False,
) -> Fit:
    """Returns the first of `list_candidates` that fits, or else the last.

    Args:
        run: the config.
        mesh: its mesh.
        limit: the bytes that JAX may allocate on a device.
        build: builds a candidate's program.
        measure: compiles it; must return the same on all processes.
        resumes: whether `run` has the choices of an earlier start; see `keep_choice`.
    """
    budget = (1 - HEADROOM) * limit
    candidates = list(list_candidates(run, mesh, resumes))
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
        "--frozen-dtype int8": is_frozen and run.frozen_dtype not in ("int8", "nf4"),
        "--frozen-dtype nf4": is_frozen and run.frozen_dtype != "nf4",
    }
    flags = ", ".join(remedy for remedy, applies in remedies.items() if applies)
    return f"try {flags}, or more devices with --mesh.fsdp"
