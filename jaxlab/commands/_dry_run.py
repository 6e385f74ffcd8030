"""Compiles a run for accelerators that are absent: `train --dry-run --target`."""

import logging
import math
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jaxlab import config
from jaxlab.commands.overlap import open_mesh, vocab_size
from jaxlab.core.state import device_bytes
from jaxlab.errors import ConfigError, UserError
from jaxlab.overlap.analysis import aot
from jaxlab.parallel.mesh_config import count_devices
from jaxlab.system import logs
from jaxlab.training import elastic, run_info
from jaxlab.training.fit import gpu_memory, search
from jaxlab.training.fit.footprint import format_gib, measure_loading, measure_step
from jaxlab.training.inputs import resolve_init
from jaxlab.training.loop.progress import log_while_busy
from jaxlab.training.program import build_valid_program

logger = logs.get_logger(__name__)


class Prediction(NamedTuple):
    """A run as it would start on a target."""

    fit: search.Fit
    loading: int
    """A device's peak bytes while the weights are loaded or initialized."""

    @property
    def fits(self) -> bool:
        """Whether both the loading and the step are within the budget."""
        return self.fit.fits and self.loading < self.fit.budget


def predict(run: config.Run, target: str) -> Prediction:
    """Fits a run to a target of `overlap.target_mesh`; reads no weights or corpus.

    Raises:
        UserError: the target or the config is invalid, or there is no compiler.
    """
    mesh = open_mesh(target, run.mesh)
    total = mesh.size
    shape = elastic.choose_mesh_shape(run, [total], on_cpu=False)
    if (used := count_devices(shape)) < total:
        logger.warning(f"warning: {elastic.describe_idle_devices(run, used, total)}")
        grid = mesh.devices.ravel()[:used].reshape(*shape.axes().values())
        mesh = Mesh(grid, tuple(shape.axes()), axis_types=mesh.axis_types)
    gpu = aot.find_gpu(target)
    # The TPU compiler enforces its limit itself.
    limit = predict_limit(run, gpu, mesh.size) if gpu else math.inf
    run = resolve_init(run)
    build = partial(build_valid_program, vocab=vocab_size(run), mesh=mesh)

    def compile_fn(function: Any, arguments: tuple[Any, ...]) -> Any:
        with aot.trace_for(mesh):  # the function has the trainer's compiler options
            return aot.aot_compile(function, arguments, target, options={})

    measure = partial(measure_step, compile_fn=compile_fn)
    fit = search.fit_program(run, mesh, limit, build, measure)
    if math.isinf(fit.footprint.peak):
        return Prediction(fit, 0)
    return Prediction(fit, measure_loading(fit.program, compile_fn))


def predict_limit(run: config.Run, gpu: aot.GPUSpec, devices: int) -> float:
    """Returns what `read_memory_limit` would, in a job of so many GPUs."""
    fraction = _read_pool_fraction(run)
    pool_bytes = fraction * gpu.memory_gib * 2**30
    return gpu_memory.count_usable_bytes(pool_bytes, fraction, devices)


def _read_pool_fraction(run: config.Run) -> float:
    # An island allocates on demand; see `share_gpu_memory`.
    return gpu_memory.read_pool_fraction(preallocates=run.island is None)


def list_memory(prediction: Prediction) -> dict[str, int | float]:
    """Returns a device's bytes by purpose, followed by the two peaks."""
    state = prediction.fit.program.abstract
    footprint = prediction.fit.footprint
    return {
        "trainable weights": device_bytes(state.params),
        "frozen weights": device_bytes(state.frozen or ()),
        "optimizer state": device_bytes(state.opt_state),
        "moving average": device_bytes(state.ema),
        "activations, gradients and buffers": footprint.temporary,
        "peak of a step": footprint.peak,
        "peak while loading": prediction.loading,
    }


def format_prediction(prediction: Prediction, target: str) -> Iterator[str]:
    """Yields the lines of the report."""
    fit = prediction.fit
    program = prediction.fit.program
    run = program.run
    mesh = program.mesh
    kind = mesh.devices.flat[0].device_kind
    yield f"target    {mesh.size} x {kind}; compiled, not run"
    yield f"mesh      {run_info.format_axes(mesh)}"
    yield f"model     {run_info.count_weights(program) / 1e6:,.2f} M parameters"
    yield f"step      {run_info.format_step(run)}"
    yield from search.format_fit(fit)
    yield "memory    per device"
    for purpose, size in list_memory(prediction).items():
        if size:
            yield f"{size / 2**30:16.2f} GiB  {purpose}"
    budget = "the device's memory"
    if gpu := aot.find_gpu(target):
        budget = format_gib(fit.budget)
        reserved = format_gib(gpu_memory.count_reserved_bytes(mesh.size))
        yield (
            f"budget    {budget}: JAX may take {_read_pool_fraction(run):.0%} of "
            f"{gpu.memory_gib:g} GiB, but must leave {reserved} to CUDA and NCCL; "
            f"{search.HEADROOM:.0%} of its part stays free"
        )
    yield f"result    {'fits' if prediction.fits else 'does not fit'} in {budget}"


def report(run: object, target: str) -> None:
    """Prints the prediction; progress goes to stderr.

    Raises:
        UserError: the run does not fit, or `predict` fails.
    """
    if not isinstance(run, config.Run):
        raise ConfigError(
            f"--target needs the config of a language model, not {type(run).__name__}"
        )
    with (
        logs.forward_to(print, stderr_level=logging.INFO),
        log_while_busy(f"compiling for {target}"),
    ):
        prediction = predict(run, target)
    print("\n".join(format_prediction(prediction, target)))
    if not prediction.fits:
        remedies = search.suggest_remedies(prediction.fit.program.run)
        raise UserError(f"the run does not fit {target}; {remedies}")
