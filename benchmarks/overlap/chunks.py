"""Measures the cost of splitting a matmul into blocks, on the local accelerator.

    python -m benchmarks.overlap.chunks > chunks.json     # seconds on a GPU or TPU

One device suffices, since nothing communicates. It runs one device's shard of an MLP
(`rows` x `width` by `width` x `hidden` / N, and back) in blocks separated by barriers,
as a ring of N devices would, and compares that with a single matmul. The measured
FLOP/s and per-block overhead then replace the data-sheet values in the cost model, and
both choices are reported for each collective matmul. CPU results use small sizes and do
not transfer to accelerators.
"""

import dataclasses
import statistics
import time
from typing import Any

from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options


@dataclasses.dataclass(frozen=True)
class Options:
    """Efficiency of matmuls by the number of blocks, as JSON."""

    rows: int = 0
    """global number of input rows (tokens); 0: 8192, or 1024 on a CPU"""
    width: int = 0
    """input width; 0: 4096, or 512 on a CPU"""
    hidden: int = 0
    """global hidden width; 0: 14336, or 1536 on a CPU"""
    size: int = 8
    """ring size to plan for"""
    repeats: int = 8
    """calls per timing"""
    rounds: int = 9
    """interleaved timings of each form"""


def resolve(options: Options, cpu: bool) -> Options:
    """Fills in the default sizes, and raises UserError if they are indivisible."""
    defaults = dict(rows=1024, width=512, hidden=1536) if cpu else {}
    defaults = dict(rows=8192, width=4096, hidden=14336) | defaults
    sizes = {name: getattr(options, name) or n for name, n in defaults.items()}
    options = dataclasses.replace(options, **sizes)
    if options.rows % (4 * options.size) or options.hidden % options.size:
        raise UserError(
            f"--rows {options.rows} must divide by 4 x --size {options.size}, and "
            f"--hidden {options.hidden} by {options.size}"
        )
    return options


def blocked_matmul(x: Any, w: Any, blocks: int) -> Any:
    """Computes x @ w, one block of rows at a time."""
    import jax.numpy as jnp
    from jax import lax

    rows = x.shape[0] // blocks
    y = lax.empty((x.shape[0], w.shape[1]), x.dtype)
    for b in range(blocks):
        part = jnp.matmul(lax.slice_in_dim(x, b * rows, (b + 1) * rows), w)
        y = lax.dynamic_update_slice_in_dim(y, part, b * rows, 0)
        y, w = lax.optimization_barrier((y, w))  # or XLA merges the matmuls
    return y


def measure(k: int, n: int, options: Options) -> dict[int, list[float]]:
    """Returns the timings of [rows, k] @ [k, n], by number of blocks."""
    import functools

    import jax
    import jax.numpy as jnp

    from jaxlab.overlap import compiler_options

    device = jax.devices()[0]
    dtype = jnp.float32 if device.platform == "cpu" else jnp.bfloat16
    x = jnp.ones((options.rows, k), dtype)
    w = jnp.ones((k, n), dtype) / k
    xla_options = compiler_options(
        "cuda" if device.platform == "gpu" else device.platform
    )
    counts = (1, options.size, 2 * options.size, 4 * options.size)
    forms = {
        blocks: jax.jit(
            functools.partial(blocked_matmul, blocks=blocks),
            compiler_options=xla_options or None,
        )
        for blocks in counts
    }
    for form in forms.values():
        jax.block_until_ready(form(x, w))
    seconds: dict[int, list[float]] = {blocks: [] for blocks in counts}
    for _ in range(options.rounds):
        for blocks, form in forms.items():
            start = time.perf_counter()
            for _ in range(options.repeats):
                y = form(x, w)
            jax.block_until_ready(y)
            seconds[blocks].append((time.perf_counter() - start) / options.repeats)
    return seconds


def run(options: Options) -> dict[str, Any]:
    """Returns the report."""
    import jax

    from benchmarks.overlap.support import cost_model
    from benchmarks.overlap.support.hardware import measure_hardware

    device = jax.devices()[0]
    options = resolve(options, device.platform == "cpu")
    data_sheet = cost_model.find_hardware(device.device_kind) or measure_hardware(
        [device]
    )
    local = options.hidden // options.size
    shapes = {"up": (options.width, local), "down": (local, options.width)}
    rows, peaks, launches = [], [], []
    for name, (k, n) in shapes.items():
        seconds = measure(k, n, options)
        unsplit = statistics.median(seconds[1])
        peaks.append(2 * options.rows * k * n / unsplit)
        for blocks, timings in seconds.items():
            median = statistics.median(timings)
            # A ring without communication: two launches per additional matmul.
            rounded = [-(-s // data_sheet.tile) * data_sheet.tile for s in (k, n)]
            one = 2 * -(-options.rows // blocks // data_sheet.tile) * data_sheet.tile
            each = one * rounded[0] * rounded[1] / data_sheet.peak
            expected = blocks * each + 2 * (blocks - 1) * data_sheet.launch
            rows.append(
                {
                    "product": name,
                    "blocks": blocks,
                    "rows_of_a_block": options.rows // blocks,
                    "seconds": [median, min(timings), max(timings)],
                    "efficiency": unsplit / median,
                    "predicted_seconds": expected,
                }
            )
            if blocks > 1:
                launches.append(max(0.0, median - unsplit) / (blocks - 1) / 2)
    measured = dataclasses.replace(
        data_sheet,
        name=f"{data_sheet.name}, matmuls as measured",
        peak=statistics.median(peaks),
        launch=statistics.median(launches),
    )
    choices = []
    for name, (k, n) in shapes.items():
        kind: cost_model.Kind = "gather" if name == "up" else "scatter"
        for backward in (False, True):
            shape: Any = dict(rows=options.rows, k=k, n=n, size=options.size)
            shape |= dict(itemsize=2, backward=backward)
            a, b = (
                cost_model.choose_fastest(kind, hardware=h, **shape)
                for h in (data_sheet, measured)
            )
            choices.append(
                {
                    "product": name,
                    "backward": backward,
                    "predicted": a._asdict(),
                    "with_what_was_measured": b._asdict(),
                    "agree": a[:2] == b[:2],
                }
            )
    return {
        "device": device.device_kind,
        "platform": device.platform,
        "jax": jax.__version__,
        "options": dataclasses.asdict(options),
        "products": rows,
        "predictor": dataclasses.asdict(data_sheet),
        "measured": dataclasses.asdict(measured),
        "choices": choices,
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.overlap.chunks")
    print_report(run(options))


if __name__ == "__main__":
    run_main(main)
