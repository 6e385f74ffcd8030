"""Reports which collectives the TPU and GPU compilers overlap with matmuls.

    python -m benchmarks.overlap.schedule > schedule.json    # 40 minutes; needs `peers`

The program is an MLP with its rows and hidden dimension sharded over 8 devices:

- `plain`: an all-gather before and a reduce-scatter after, under shard_map.
- `ring`, `both`: the one-way and bidirectional rings; a suffix gives the chunks.
- `textbook`: the ring of many tutorials, which has no barriers.
- `automatic`: XLA inserts the collectives, with its defaults or MaxText's options.
- `wrapped`: `automatic`, transformed by `overlap`.

Modifiers: `gradient` differentiates all three arrays, `saved` saves the gathered input,
`float32` accumulates in float32 instead of bfloat16, and `large` doubles both widths.
Each case compiles ahead of time in its own process; nothing is run. See
docs/design/overlap.md.
"""

import dataclasses
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options

TPU, GPU = "tpu:v5e:2x4", "cuda:h100:8"
TPUS = (TPU, "tpu:v5p:2x2x2", "tpu:v6e:2x4")
RING = {"tpu": "ring-2", "cuda": "ring"}
"""The recommended form for each platform."""
FORMS = ("plain", "ring", "ring-2", "both", "both-2")
CASES = [
    *(
        (t, f"{f}{g}", "recommended")
        for t in TPUS
        for g in ("", "-gradient")
        for f in FORMS
    ),
    *(
        (t, f"{f}{g}-large", "recommended")
        for t in TPUS
        for g in ("", "-gradient")
        for f in ("plain", "ring", "ring-2")
    ),
    *(
        (TPU, f"{f}-gradient", "recommended")
        for f in ("ring-2-saved", "plain-float32", "ring-float32", "ring-2-float32")
    ),
    *(
        (GPU, f"{f}{g}", o)
        for f in ("plain", "ring", "ring-2")
        for g in ("", "-gradient")
        for o in ("recommended", "default")
    ),
    (GPU, "textbook", "default"),
    *(
        (t, f"{f}{g}", o)
        for t in (*TPUS, GPU)
        for g in ("", "-gradient")
        for f, o in (
            ("automatic", "default"),
            ("automatic", "maxtext"),
            ("wrapped-2" if t != GPU else "wrapped", "recommended"),
        )
    ),
]


@dataclasses.dataclass(frozen=True)
class Options:
    """Asynchronous collectives and the matmuls that overlap them, as JSON."""

    rows: int = 8192
    """rows of the input"""
    width: int = 4096
    """width of the input"""
    hidden: int = 14336
    """width of the hidden layer"""
    only: str = ""
    """run only the cases with this prefix, such as `tpu:v5e:2x4 ring-2`"""


def compile_case(target: str, form: str, flags: str, sizes: list[int]) -> dict:
    """Compiles one form for 8 devices; runs in a process of its own."""
    import jax
    import jax.numpy as jnp
    from jax import lax
    from jax.sharding import NamedSharding
    from jax.sharding import PartitionSpec as P

    from benchmarks.overlap.support import timeline
    from jaxlab import overlap
    from jaxlab.overlap.tuning.xla_options import maxtext_options

    rows, width, hidden = sizes
    form, *rest = form.split("-")
    if "large" in rest:
        width, hidden = 2 * width, 2 * hidden
    dtype = jnp.float32 if "float32" in rest else None
    mesh = overlap.target_mesh(target, {"t": 8})

    def activate(y):
        return jax.nn.gelu(y).astype(jnp.bfloat16)

    def plain(x, up, down):
        x = lax.all_gather(x, "t", axis=0, tiled=True)
        h = activate(jnp.matmul(x, up, preferred_element_type=dtype))
        y = jnp.matmul(h, down, preferred_element_type=dtype)
        return lax.psum_scatter(y, "t", scatter_dimension=0, tiled=True)

    def ring(x, up, down):
        ring_options: Any = {
            "chunks": 2 if "2" in rest else 1,
            "preferred_element_type": dtype,
        }
        ring_options |= {"bidirectional": form == "both"}
        keep = {"save_gathered": "saved" in rest}
        h = overlap.all_gather_matmul(
            x, up, "t", epilogue=activate, **ring_options, **keep
        )
        return overlap.matmul_reduce_scatter(h, down, "t", **ring_options)

    def textbook(x, up, down):
        index, block_rows = lax.axis_index("t"), x.shape[0]
        h = jnp.zeros((8 * block_rows, up.shape[1]), x.dtype)
        h = lax.pcast(h, "t", to="varying")
        for s in range(8):
            block = (index + s) % 8 * block_rows
            h = lax.dynamic_update_slice_in_dim(h, x @ up, block, 0)
            if s < 7:
                x = lax.ppermute(x, "t", [((i + 1) % 8, i) for i in range(8)])
        y = jax.nn.gelu(h) @ down
        return lax.psum_scatter(y, "t", scatter_dimension=0, tiled=True)

    def automatic(x, up, down):
        replicated, rows = NamedSharding(mesh, P()), NamedSharding(mesh, P("t"))
        x = lax.with_sharding_constraint(x, replicated)
        h = activate(jnp.matmul(x, up, preferred_element_type=dtype))
        y = jnp.matmul(h, down, preferred_element_type=dtype)
        return lax.with_sharding_constraint(y, rows)

    specs = (P("t"), P(None, "t"), P("t"))
    f: Any
    if form in ("automatic", "wrapped"):
        f = jax.jit(automatic, in_shardings=[NamedSharding(mesh, p) for p in specs])
        if form == "wrapped":
            policy = overlap.Policy(mode="ring", chunks=2 if "2" in rest else 1)
            f = overlap.overlap(f, policy=policy)
    else:
        body = {"plain": plain, "ring": ring, "both": ring, "textbook": textbook}[form]
        f = jax.shard_map(body, mesh=mesh, in_specs=specs, out_specs=P("t"))
    if "gradient" in rest:
        forward = f

        def total(*arrays):
            return jnp.sum(forward(*arrays).astype(jnp.float32) ** 2)

        f = jax.grad(total, argnums=(0, 1, 2))
    shapes = ((rows, width), (width, hidden), (hidden, width))
    avals = tuple(
        jax.ShapeDtypeStruct(s, jnp.bfloat16, sharding=NamedSharding(mesh, p))
        for s, p in zip(shapes, specs, strict=True)
    )
    options: Any = {} if flags == "default" else None
    if flags == "maxtext":
        device = mesh.devices.flat[0]
        options = maxtext_options(device.platform, device.device_kind)
    compiled = overlap.aot_compile(f, avals, target, options=options)
    report = overlap.schedule_report(compiled)
    hardware = timeline.find_target(compiled)
    return {
        "asynchronous": report.n_async,
        "covered": report.n_overlapped,
        "uncovered": report.exposed,
        "synchronous": [kind for _, kind in report.synchronous],
        "products": report.n_dots,
        "product_cycles": report.dot_cycles,
        "cycles": report.cycles,
        "seconds": hardware and timeline.predict_time(compiled, hardware).seconds,
        "temporary_bytes": report.temporary_bytes,
        "jax": jax.__version__,
    }


def run_case(target: str, form: str, flags: str, options: Options) -> dict[str, Any]:
    """Compiles one case in a new process.

    Raises:
        UserError: if the compiler is missing or fails.
    """
    sizes = json.dumps([options.rows, options.width, options.hidden])
    worker = subprocess.run(
        [sys.executable, "-m", "benchmarks.overlap.schedule", "--worker", target]
        + [form, flags, sizes],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        env=os.environ | {"JAX_PLATFORMS": "cpu"},
    )
    if worker.returncode:
        last = (worker.stderr.strip().splitlines() or ["no message"])[-1]
        raise UserError(f"{form} for {target} was not compiled: {last}")
    case = {"target": target, "form": form, "options": flags}
    return case | json.loads(worker.stdout.splitlines()[-1])


def main(arguments: list[str]) -> None:
    """Compiles all cases and prints JSON."""
    if arguments[:1] == ["--worker"]:
        target, form, flags, sizes = arguments[1:]
        print(json.dumps(compile_case(target, form, flags, json.loads(sizes))))
        return
    options = parse_options(Options, arguments, "python -m benchmarks.overlap.schedule")
    results = []
    for case in CASES:
        if not " ".join(case).startswith(options.only):
            continue
        results.append(run_case(*case, options))
        print(json.dumps(results[-1]), file=sys.stderr, flush=True)
    report = {"sizes": dataclasses.asdict(options), "cases": results}
    print_report(report)


if __name__ == "__main__":
    run_main(main)
