"""Builds a run's program for the devices of the running job."""

import math
from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh

from jaxlab import config, data
from jaxlab.parallel.multihost import all_gather_text
from jaxlab.strategies import overlap_choice
from jaxlab.system import logs
from jaxlab.training import elastic, resume
from jaxlab.training.fit import gpu_memory, search
from jaxlab.training.fit.footprint import Footprint, format_gib, measure_step
from jaxlab.training.inputs import checks
from jaxlab.training.program import Program, assemble_program
from jaxlab.training.state_plan import StatePlan, plan_state

logger = logs.get_logger(__name__)


def build_fitted_program(
    run: config.Run, tokens: data.Tokens, mesh: Mesh, pairs: np.ndarray | None = None
) -> Program:
    """Builds the program with its tuned overlap mode, and logs the choices.

    It is built once, unless the step exceeds an accelerator's memory and a smaller
    candidate is left. All processes must call it together.
    """
    limit = read_memory_limit()
    overlap_reason = None
    if previous := resume.load_resumed_config(run):
        run = search.keep_choice(run, previous, on_cpu=limit is None)

    def build(candidate: config.Run) -> Program:
        nonlocal overlap_reason  # the last candidate built is the one that runs
        checks.check_counts(candidate)
        plan = plan_state(candidate, tokens.tokenizer.vocab_size, mesh, pairs=pairs)
        checks.validate(plan.run, config.MeshShape(**mesh.shape))
        best, overlap_reason = _choose_overlap(plan)
        return assemble_program(plan, best)

    if limit is None:
        program = build(run)
    else:
        program = _fit(run, tokens, mesh, limit, build, resumes=previous is not None)
    if mesh.size < jax.device_count():
        idle = elastic.describe_idle_devices(run, mesh.size, jax.device_count())
        logger.warning(f"warning: {idle}")
    if overlap_reason:
        logger.info(f"overlap   {overlap_reason}")
    return program


def _choose_overlap(plan: StatePlan) -> tuple[str, str | None]:
    """Returns the mode that `best` stands for, and the reason if there was a choice.

    All processes must call it together.
    """
    modes = overlap_choice.list_modes(plan.mesh)
    if not plan.run.parallel.is_tuned or len(modes) == 1:
        return "off", None
    tuning = overlap_choice.load_choice(plan, plan.mesh)
    if tuning is None:
        return "off", (
            "off: XLA inserts the collectives, as `jaxlab overlap tune` has no result "
            "for this step, devices and versions"
        )
    return tuning.winner, f"{tuning.summarize()}, as tuned on {tuning.date}"


def _fit(
    run: config.Run,
    tokens: data.Tokens,
    mesh: Mesh,
    limit: float,
    build: Callable[[config.Run], Program],
    resumes: bool,
) -> Program:
    """Fits the step to `limit` bytes a device; only warns if none fits."""

    def measure(program: Program) -> Footprint:
        footprint = measure_step(program, tokens=tokens)
        return footprint._replace(temporary=max(_all_gather(footprint.temporary)))

    smallest = min(_all_gather(limit))
    fit = search.fit_program(run, mesh, smallest, build, measure, resumes)
    for line in search.format_fit(fit):
        logger.info(line)
    usage = f"{format_gib(fit.footprint.peak)} of {format_gib(fit.budget)} a device"
    if fit.fits:
        logger.info(f"memory    a step needs {usage}")
    else:
        remedies = search.suggest_remedies(fit.program.run)
        logger.warning(f"warning: a step needs {usage}; if it fails, {remedies}")
    return fit.program


def read_memory_limit() -> float | None:
    """Returns the bytes that JAX may allocate on each accelerator; None on CPU."""
    devices = jax.local_devices()
    if devices[0].platform == "cpu":
        return None
    # An allocator without a pool has no statistics.
    pools = [(x.memory_stats() or {}).get("bytes_limit") or math.inf for x in devices]
    pool_bytes = float(min(pools))
    if devices[0].platform != "gpu":
        return pool_bytes
    fraction = gpu_memory.read_pool_fraction()
    return gpu_memory.count_usable_bytes(pool_bytes, fraction, jax.device_count())


def _all_gather(value: float) -> list[float]:
    return [float(text) for text in all_gather_text(str(value))]
