"""Reports the compiler's memory and schedule for `llama3_8b` on 8 and 64 H100s.

    python -m benchmarks.training.h100_step    # 3 minutes; needs the CUDA plugin

The train step is compiled ahead of time with XLA's default options, with MaxText's, and
with those of `jaxlab train`. Nothing is run. A collective is exposed if no matmul is
scheduled between its start and its end. See docs/results/clusters.md.

The step has cuDNN attention and rematerialized blocks. One node takes four
micro-batches, and eight nodes take one. jaxlab's options are three of the twelve that
come from MaxText's GPU scripts. The full set hides more of the reduce-scatters, but
exposes more of the all-gathers, which are larger. The predicted wait depends on small
details of the schedule: on one node, a third of it is one all-gather in each layer's
backward pass.
"""

import dataclasses
import inspect
import json
import sys
from typing import Any

import jax

from benchmarks.common.report import print_report
from jaxlab import config
from jaxlab.cli import run_main
from jaxlab.commands import overlap as command
from jaxlab.errors import UserError
from jaxlab.overlap.analysis.aot import trace_for
from jaxlab.system.flags import parse_options

TARGETS = {8: ("cuda:h100:8", []), 64: ("cuda:h100:8x8", ["--grad-accum-steps", "1"])}
"""The compilation target and the config's flags, by number of GPUs."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Memory and exposed communication of the compiled 8B train step, as JSON."""

    gpus: tuple[int, ...] = (8, 64)
    """numbers of GPUs to compile for: 8, 64 or both"""
    options: tuple[str, ...] = ("default", "maxtext", "jaxlab")
    """sets of XLA options to compare"""


def summarize(compiled: Any) -> dict[str, Any]:
    """Returns one device's memory, and its traffic in a step by kind of collective."""
    from benchmarks.overlap.support.cost_model import H100
    from benchmarks.overlap.support.timeline import predict_time
    from jaxlab.overlap import schedule_report

    predicted = predict_time(compiled, dataclasses.replace(H100, calibration=None))
    report = schedule_report(compiled)
    memory = compiled.memory_analysis()
    overlapped = {window.name for window in report.windows if window.dots}
    traffic = {}
    for kind in sorted({transfer.kind for transfer in report.transfers}):
        sent = [
            (t.times * t.sent_bytes, t.name not in overlapped)
            for t in report.transfers
            if t.kind == kind
        ]
        total = sum(size for size, _ in sent)
        exposed = sum(size for size, is_exposed in sent if is_exposed)
        traffic[kind] = {
            "sent_gb": round(total / 1e9, 2),
            "exposed_fraction": round(exposed / max(total, 1), 3),
        }
    state, temporary = memory.argument_size_in_bytes, memory.temp_size_in_bytes
    return {
        "state_gib": round(state / 2**30, 1),
        "total_gib": round((state + temporary) / 2**30, 1),
        "collectives": traffic,
        "predicted_seconds_on_nvlink": predicted.seconds,
        "predicted_exposed_seconds_on_nvlink": predicted.exposed_seconds,
        "not_analyzed": report.unknown,
    }


def compile_step(gpus: int, options: str) -> dict[str, Any]:
    """Compiles the train step for so many GPUs with a named set of XLA options."""
    from jaxlab.overlap import aot_compile
    from jaxlab.overlap.tuning.xla_options import maxtext_options
    from jaxlab.training.program import build_program

    target, flags = TARGETS[gpus]
    run = config.parse(["llama3_8b", *flags])
    mesh = command.open_mesh(target, run.mesh)
    program = build_program(run, command.vocab_size(run), mesh=mesh)
    step, xla_options = program.step, {}
    if options != "jaxlab":  # the trainer's step carries its own options
        shardings = jax.tree.map(lambda x: x.sharding, program.abstract)
        step = jax.jit(
            inspect.unwrap(step), donate_argnums=0, out_shardings=(shardings, None)
        )
    if options == "maxtext":
        xla_options = maxtext_options("gpu")
    with trace_for(mesh):
        avals = program.abstract, command.abstract_batch(program)
        compiled = aot_compile(step, avals, target, options=xla_options)
    case = {"gpus": gpus, "options": options}
    return case | summarize(compiled)


def main(arguments: list[str]) -> None:
    """Compiles all cases and prints JSON."""
    chosen = parse_options(
        Options, arguments, "python -m benchmarks.training.h100_step"
    )
    if unknown := {*chosen.gpus, *chosen.options} - {*TARGETS, *Options.options}:
        raise UserError(f"there is no case {unknown.pop()}; see --help")
    jax.config.update("jax_platforms", "cpu")  # else the CUDA plugin looks for a GPU
    results = []
    for gpus in chosen.gpus:
        for options in chosen.options:
            results.append(compile_step(gpus, options))
            print(json.dumps(results[-1]), file=sys.stderr, flush=True)
    print_report({"cases": results})


if __name__ == "__main__":
    run_main(main)
