"""Checks the H100 model on published timings that it was not fitted to.

    make bench BENCH=benchmarks/overlap/calibrate.py

With the CUDA plugin, which embeds XLA's measurements as text, it also repeats the fits
in `benchmarks.overlap.support.calibration`. Those of the collectives need the plugin of
jax 0.10.2, since later ones embed that table in binary. See docs/results/overlap.md.
"""

import collections
import dataclasses
import math
import mmap
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import mean
from typing import Any

import numpy as np

from benchmarks.common.report import print_report
from benchmarks.overlap.support import calibration, cost_model
from benchmarks.overlap.support.cost_model import H100
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

RATES = calibration.H100
H100_COPY_ENGINES = dataclasses.replace(H100, copy_engines=True)
JAX_DOCS = "docs.jax.dev/en/latest/pallas/gpu/collective_matmul.html"
KRAKEN = "github.com/meta-pytorch/kraken/pull/2"
KRAKEN_US = {
    (128, 4096): (142, 277),
    (128, 8192): (284, 635),
    (128, 16384): (514, 1167),
    (256, 4096): (273, 310),
    (256, 8192): (499, 548),
    (256, 16384): (953, 1333),
    (512, 4096): (514, 456),
    (512, 8192): (912, 838),
    (512, 16384): (1810, 1633),
}
"""Its first nine rows: by rows per device and k, with NCCL and with PyTorch's ring."""

Timing = tuple[str, str, int, float]
"""The source, the operation, its measured microseconds and its predicted seconds."""


@dataclasses.dataclass(frozen=True)
class Options:
    """The H100 model's errors and fits, as JSON."""

    fit: bool = True
    """also repeat the fits, if the CUDA plugin is installed"""


def _gather(source: str, us: int, size: int, *mkn: int, mode: Any = "plain") -> Timing:
    m, k, n = mkn
    shape: Any = dict(rows=m * size, k=k, n=n, size=size, itemsize=2)
    time = cost_model.predict("gather", mode=mode, hardware=H100_COPY_ENGINES, **shape)
    return source, f"all-gather + matmul {mkn} on {size}", us, time


def list_held_out() -> Iterator[Timing]:
    """Yields timings of the libraries that XLA calls: cuBLAS, NCCL and CUDA's copy."""
    for size, us in {1: 43, 2: 147, 4: 290, 8: 565}.items():
        yield _gather(JAX_DOCS, us, size, 1024, 4096, 4096)
    for (m, k), (us, _) in KRAKEN_US.items():
        yield _gather(KRAKEN, us, 8, m, k, 6656)
    source = "github.com/openxla/xla/pull/11182"  # which does not name its GPU
    ideal = 512 * 24576 * 2 / H100.link_rate
    yield source, "permute of 24 MiB by NCCL", 445, RATES.default.seconds(ideal)
    yield source, "the same by a copy engine", 100, RATES.copy_engines.seconds(ideal)
    source = "github.com/NVIDIA/nccl-tests/issues/212"  # about 250 GB/s
    seconds = RATES.collective_seconds("all-reduce", 8, 1.75 * 2**28 / H100.link_rate)
    yield source, "all-reduce of 256 MiB on 8", 1074, seconds


def list_pytorch_rings() -> Iterator[Timing]:
    """Yields timings of whole rings, which are PyTorch's for lack of any by XLA."""
    for (m, k), (_, us) in KRAKEN_US.items():
        yield _gather(KRAKEN, us, 8, m, k, 6656, mode="ring")


def compare(timings: Iterator[Timing]) -> dict[str, Any]:
    """Returns each prediction's relative error, and their mean and maximum."""
    rows: list[Any] = [
        dict(source=source, what=what, us=us, error=round(1e6 * time / us - 1, 3))
        for source, what, us, time in timings
    ]
    errors = [abs(row["error"]) for row in rows]
    return dict(mean_error=round(mean(errors), 3), max_error=max(errors), rows=rows)


def read_tables(plugin: Path) -> dict[str, list[tuple[float, float]]]:
    """Returns, for each line to fit, pairs of data-sheet and measured seconds."""
    with plugin.open("rb") as file:
        data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    tables = re.findall(rb'key: "sm_90"([^\0]*?)(?=key: "sm_|\0)', data)
    text, points = b"".join(tables).decode("latin1"), collections.defaultdict(list)
    shape = r"b: 1\s+m: (\d+)\s+n: (\d+)\s+k: (\d+)\s+"
    for *mnk, rate in re.findall(shape + r'.*"bf16xbf16->bf16" value: (\d+)', text):
        flops = 2 * math.prod(map(int, mnk))
        points["matmul"].append((flops / H100.peak, flops / int(rate)))
    fields = r'(?s)opcode: "(.*?)".*?dimensions: (\d+).*?bytes_per_sec: (\d+)'
    for entry in text.split("instruction {"):
        if "bytes_per_sec" not in entry or not (match := re.search(fields, entry)):
            continue
        kind, size, rate = match[1], 4 * int(match[2]), int(match[3])
        if group := re.search(r"num_devices_per_group: (\d+)", entry):
            n = int(group[1])
            size *= n if kind == "reduce-scatter" else 1
            sent = size * (n - 1) / n * (2 if kind == "all-reduce" else 1)
            if size >= 2**20:  # smaller ones are noisy
                points[f"{kind} on {n}"].append((sent / H100.link_rate, size / rate))
        elif re.search(r"source: 1\s+target: 2", entry) and size != 2**27:  # plateau
            name = "small permute" if size < 2**27 else "large permute"
            points[name].append((size / H100.link_rate, size / rate))
    return points


def fit_line(points: list[tuple[float, float]]) -> dict[str, float]:
    """Fits a `calibration.Line` by least relative squares."""
    ideal, measured = np.transpose(points)
    slope, latency = np.polyfit(ideal, measured, 1, w=1 / measured)
    return {"latency_us": round(latency * 1e6, 1), "efficiency": round(1 / slope, 3)}


def main(arguments: list[str]) -> None:
    """Prints JSON."""
    prog = "python -m benchmarks.overlap.calibrate"
    options = parse_options(Options, arguments, prog)
    pattern, fits = "jax_plugins/*/xla_cuda_plugin.so", None
    plugins = [x for folder in sys.path for x in Path(folder).glob(pattern)]
    if options.fit and plugins:
        fits = {k: fit_line(v) for k, v in sorted(read_tables(plugins[0]).items())}
    held_out, rings = compare(list_held_out()), compare(list_pytorch_rings())
    print_report(dict(held_out=held_out, pytorch_rings=rings, fits=fits))


if __name__ == "__main__":
    run_main(main)
