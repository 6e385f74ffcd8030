"""Collective matmuls (T3): overlaps tensor-parallel communication with compute.

`overlap` rewrites an existing function, and `explain` reports what it does. `tune`
measures whether that is faster. `all_gather_matmul` and its siblings are for use under
`jax.shard_map`. `aot_compile` and `schedule_report` inspect a TPU or GPU schedule
without the device.
"""

from jaxlab.overlap.analysis.aot import aot_compile, compiler_options, target_mesh
from jaxlab.overlap.analysis.hlo_collectives import collectives
from jaxlab.overlap.analysis.schedule import Report, Window, schedule_report
from jaxlab.overlap.autotune import tune
from jaxlab.overlap.collective_matmul.matmul import (
    OverlapSkipped,
    all_gather_matmul,
    matmul_all_reduce,
    matmul_reduce_scatter,
)
from jaxlab.overlap.policy import Explanation, Policy, Site
from jaxlab.overlap.transform import explain, overlap
from jaxlab.overlap.tuning.result import Tuning

__all__ = [
    "Explanation",
    "OverlapSkipped",
    "Policy",
    "Report",
    "Site",
    "Tuning",
    "Window",
    "all_gather_matmul",
    "aot_compile",
    "collectives",
    "compiler_options",
    "explain",
    "matmul_all_reduce",
    "matmul_reduce_scatter",
    "overlap",
    "schedule_report",
    "target_mesh",
    "tune",
]
