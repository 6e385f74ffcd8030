"""Reports which collectives of a train step overlap with matmuls on a TPU or GPU.

    jaxlab overlap gpt_1b --mesh.tensor 8 --target cuda:h100:8

It takes the config and flags of `jaxlab train`, and compiles the train step ahead of
time twice: with non-overlapped tensor-parallel collectives (`plain`), and with the form
in `--parallel.overlap` (`ring` unless that names one). Nothing is run, so no
accelerator is needed. A loop body, such as the scan over layers, counts once. Needs the
`peers` extra. `jaxlab overlap tune` measures instead; see `_overlap_tune`.
"""

import collections
import dataclasses
import inspect
import json
import math
import os
import re
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from jaxlab import config
from jaxlab.commands import _overlap_tune
from jaxlab.errors import ConfigError, UserError
from jaxlab.parallel import mesh_config
from jaxlab.system.flags import parse_options, program_name

if TYPE_CHECKING:
    import jax

    from jaxlab import overlap
    from jaxlab.data import Batch
    from jaxlab.training.program import Program

STACK_FRAMES = 10  # JAX's default
# Nothing is run, so the plugins need not discover or lock devices.
COMPILE_ONLY_ENV = {
    "JAX_PLATFORMS": "cpu",
    "TF_CPP_MIN_LOG_LEVEL": "2",  # XLA warns of every program that is too large
    "TPU_ACCELERATOR_TYPE": "v5litepod-8",
    "TPU_WORKER_HOSTNAMES": "localhost",
}


@dataclasses.dataclass(frozen=True)
class Options(config.Run):
    """Reports which collectives of a train step are overlapped on a TPU or GPU.

    To measure on your own devices instead, see `jaxlab overlap tune --help`.
    """

    target: str = "tpu:v5e:2x4"
    """accelerators to compile for: a TPU generation and topology (tpu:v5e:2x4,
    tpu:v5p:2x2x2, tpu:v6e:2x4) or GPUs (cuda:h100:8, cuda:a100:4)"""
    json: bool = False
    """print JSON instead of a table"""


class ExposedCollective(NamedTuple):
    """A collective that overlaps no matmul, and the reason."""

    name: str
    """Name of its HLO instruction."""
    kind: str
    synchronous: bool
    where: str
    """Its shape, and the source functions, file and line."""
    beside_product: bool
    """Whether it is adjacent to a matmul that it could overlap."""
    reason: str


def parse(arguments: list[str]) -> Options:
    """Parses a config and flags as `jaxlab train` does, or raises ConfigError."""
    base = config.Run()
    flags = list(arguments)
    prog = program_name("overlap")
    if flags and not flags[0].startswith("-"):
        base = config.load(flags.pop(0))
    elif not set(flags) & {"-h", "--help"}:
        raise ConfigError(
            f"usage: {prog} CONFIG [--target TARGET] [--field value ...], or {prog} "
            "tune CONFIG"
        )
    fields = {f.name: getattr(base, f.name) for f in dataclasses.fields(base)}
    return parse_options(Options, flags, f"{prog} CONFIG", default=Options(**fields))


def avoid_devices() -> None:
    """Keeps JAX off the host's accelerators; call it before JAX is imported."""
    for name, value in COMPILE_ONLY_ENV.items():
        os.environ.setdefault(name, value)


def open_mesh(target: str, shape: config.MeshShape) -> "jax.sharding.Mesh":
    """Returns the mesh over all devices of a target, with an axis of -1 resolved.

    Raises:
        ConfigError: for an unknown target, or a mesh of another size.
        UserError: if the compiler is not installed or rejects the target.
    """
    from jaxlab import overlap

    count = math.prod(int(n) for n in re.findall(r"\d+", target.split(":")[-1]))
    try:
        overlap.target_mesh(target, {"devices": count})
        shape = mesh_config.resolve_mesh(shape, count)
        return overlap.target_mesh(target, shape.axes())
    except ValueError as error:
        raise ConfigError(f"--target: {error}") from error
    except RuntimeError as error:
        raise UserError(str(error)) from error


def vocab_size(run: config.Run) -> int:
    """Returns the vocabulary size, without training a tokenizer."""
    from jaxlab.data import tokenizer

    name = run.data.tokenizer
    if to_train := re.fullmatch(r"bpe:(\d+)", name):
        return int(to_train[1])
    is_bytes = name == "bytes"
    loaded = tokenizer.byte_tokenizer() if is_bytes else tokenizer.load_tokenizer(name)
    return loaded.vocab_size


def abstract_batch(program: "Program") -> "Batch":
    """Returns the shapes and shardings of one step's batch."""
    from jaxlab.training.fit import footprint

    return footprint.abstract_batch(program)


def compile_step(
    run: config.Run, form: str, mesh: "jax.sharding.Mesh", target: str
) -> dict[str, Any]:
    """Compiles the train step with `parallel.overlap = form`; analyzes its schedule.

    Raises:
        ConfigError: if the config does not fit the mesh.
        UserError: if compilation fails, for example by running out of memory.
    """
    import jax

    from jaxlab import overlap
    from jaxlab.overlap.analysis import aot
    from jaxlab.overlap.transform import plan_rewrite
    from jaxlab.training import program

    parallel: Any = config.Parallel(form)  # pyright: ignore[reportArgumentType]
    run = dataclasses.replace(run, parallel=parallel)
    built = program.build_valid_program(run, vocab_size(run), mesh)
    avals = built.abstract, abstract_batch(built)
    start = time.monotonic()
    with aot.trace_for(mesh):
        try:
            # The step already carries the trainer's compiler options.
            compiled = overlap.aot_compile(built.step, avals, target, options={})
        except jax.errors.JaxRuntimeError as error:
            lines = str(error).splitlines()
            remedy = (
                "; raise --grad-accum-steps" if "RESOURCE_EXHAUSTED" in lines[0] else ""
            )
            raise UserError(f"{form} for {target}: {lines[0]}{remedy}") from error
        seconds = time.monotonic() - start
        sites = plan_rewrite(
            inspect.unwrap(built.step),  # a jit with compiler options cannot be nested
            *avals,
            policy=overlap.Policy(mode="plain"),
        ).sites
        forward: Any = built.overlap_report() if built.overlap_report else None
    report = overlap.schedule_report(compiled)
    memory = compiled.memory_analysis()
    exposed = find_exposed(report, compiled.as_text() or "", sites)
    return {
        "asynchronous": report.n_async,
        "covered": report.n_overlapped,
        "synchronous": dict(collections.Counter(k for _, k in report.synchronous)),
        "products": report.n_dots,
        "product_cycles": report.dot_cycles,
        "cycles": report.cycles,
        "temporary_bytes": report.temporary_bytes,
        "argument_bytes": memory and memory.argument_size_in_bytes,
        "compile_seconds": round(seconds, 1),
        "exposed": sum(x.beside_product for x in exposed),
        "left": [x._asdict() for x in exposed],
        "sites": None if forward is None else len(forward.sites),
        "sites_overlapped": None if forward is None else len(forward.rewritten),
        "explain": None if forward is None else str(forward),
    }


def find_exposed(
    report: "overlap.Report", text: str, sites: Sequence["overlap.Site"]
) -> list[ExposedCollective]:
    """Lists the collectives that overlap no matmul, with their sources and reasons.

    `text` is the compiled HLO, and `sites` are from `explain` of the whole step.
    """
    from jaxlab.overlap.analysis import hlo

    stacks = hlo.parse_stacks(text)
    instructions = {}
    for computation in hlo.parse(text).computations.values():
        instructions.update(computation)
    # An asynchronous collective is exposed if no matmul runs between its start and end.
    asynchronous = {w.name: w.kind for w in report.windows if not w.dots}

    exposed = []
    for name, kind in [*asynchronous.items(), *report.synchronous]:
        instruction = instructions[name]
        stack = stacks.get(instruction.stack_frame_id or 0, [])
        if stack:
            _, line = stack[0]
            callers = " <- ".join(function for function, _ in stack[:3])
            origin = f"{callers} ({line})"
        else:
            functions = sorted(set(hlo.source_functions(name, instructions, stacks)))
            origin = "from " + (", ".join(functions) or "the partitioner")
        shape_match = re.match(r"\(*(\w+\[[\d,]*\])", instruction.shape)
        shape = shape_match[1] if shape_match else ""
        next_to_matmul, reasons = _explain_exposed(
            kind, [line for _, line in stack], instruction.attributes, sites
        )
        collective = ExposedCollective(
            name=name,
            kind=kind,
            synchronous=name not in asynchronous,
            where=f"{shape} {origin}",
            beside_product=next_to_matmul,
            reason=" or ".join(dict.fromkeys(reasons)) or "no source line",
        )
        exposed.append(collective)
    return exposed


def _explain_exposed(
    kind: str, lines: Sequence[str], attributes: str, sites: Sequence["overlap.Site"]
) -> tuple[bool, list[str]]:
    """Returns whether an exposed collective is next to a matmul, and possible reasons.

    Args:
        kind: the collective's HLO operation.
        lines: the file and line of each frame of its stack, the innermost first.
        attributes: those of its HLO instruction.
        sites: from `explain` of the whole step.
    """
    if kind == "collective-permute":
        return True, ["a ring step with no matmul scheduled during it"]
    if not lines:
        return False, ["several collectives merged by the compiler"]

    def find_sites(line: str) -> list["overlap.Site"]:
        # The slashes keep a file name from matching the end of a longer one.
        at_line = [site for site in sites if f"/{line}:" in f"/{site.where}"]
        return [site for site in at_line if site.what.startswith(kind)]

    # A site names the innermost line outside Flax. One line can have several, such as a
    # matmul's forward and backward passes.
    next_to_matmul = False
    reasons = []
    for site in next(filter(None, map(find_sites, lines)), []):
        next_to_matmul |= site.form != "alone"
        if site.form == "plain":
            reasons.append("it is next to a matmul, but the policy does not overlap it")
        else:
            reasons.append(site.reason)
    primitive = re.search(r'op_name="[^"]*?(\w+)"', attributes)
    if primitive and not reasons:
        reasons.append(f"there is no ring for {primitive[1]}")
    return next_to_matmul, reasons


ROW_TITLES = {
    "asynchronous": "asynchronous collectives",
    "covered": "  overlapped with a matmul",
    "synchronous": "synchronous collectives",
    "exposed": "exposed next to a matmul",
    "products": "matmuls",
    "product_cycles": "estimated matmul cycles",
    "cycles": "estimated compute cycles",
    "temporary_bytes": "temporary memory, MiB",
    "argument_bytes": "arguments, MiB",
    "compile_seconds": "compile time, s",
}


def format_table(forms: dict[str, dict[str, Any]]) -> list[str]:
    """Returns the lines of a table with one column per form."""

    def show(key: str, value: int | float | None) -> str:
        if value is None:
            return "-"
        if key.endswith("_bytes"):
            return f"{value / 2**20:,.1f}"
        return f"{value:,}"

    lines = [_row("", list(forms))]
    for key, title in ROW_TITLES.items():
        values = [form[key] for form in forms.values()]
        if key == "synchronous":
            lines.append(_row(title, [f"{sum(v.values())}" for v in values]))
            for kind in sorted({kind for v in values for kind in v}):
                counts = [f"{v.get(kind, 0)}" for v in values]
                lines.append(_row(f"  {kind}", counts))
            continue
        lines.append(_row(title, [show(key, value) for value in values]))
    return lines


def _row(title: str, values: list[str]) -> str:
    return f"{title:32}" + "".join(f"{value:>16}" for value in values)


def format_report(report: dict[str, Any]) -> str:
    """Formats the report as text."""
    lines = [
        f"one training step for {report['target']}, mesh {report['mesh']}: "
        f"{report['micro_batches']} x {report['rows']} x {report['length']} tokens",
        *format_table(report["forms"]),
    ]
    for name, form in report["forms"].items():
        if form["explain"]:
            lines += ["", f"{name}, the model's forward pass: {form['explain']}"]
    for name, form in list(report["forms"].items())[1:]:
        heading = f"{name}, not overlapped:"
        lines += ["", heading if form["left"] else f"{heading} none"]
        for fields in form["left"]:
            x = ExposedCollective(**fields)
            status = "synchronous" if x.synchronous else "exposed"
            lines.append(f"  {status} {x.kind} {x.name}: {x.reason}")
            lines.append(f"      {x.where}")
    return "\n".join([*lines, *report["notes"]])


def main(arguments: list[str]) -> None:
    """Compiles the step twice and prints the table, or runs the subcommand `tune`."""
    if arguments[:1] == ["tune"]:
        _overlap_tune.main(arguments[1:])
        return
    options = parse(arguments)
    avoid_devices()
    import jax

    from jaxlab.overlap.analysis import aot
    from jaxlab.training.inputs import resolve_init

    # The report identifies collectives by their stacks, even if a job turns those off.
    jax.config.update("jax_traceback_in_locations_limit", STACK_FRAMES)
    target = options.target
    run = resolve_init(options)
    mesh = open_mesh(target, run.mesh)
    if mesh.shape["tensor"] == 1:
        raise ConfigError(
            "--mesh.tensor is 1, so there is nothing to overlap; set it to 2 or more"
        )
    overlapped = run.parallel.overlap
    if overlapped == "plain" or not run.parallel.is_manual:
        overlapped = "ring"
    forms = {
        form: compile_step(run, form, mesh, target) for form in ("plain", overlapped)
    }
    notes = []
    if not forms[overlapped]["sites_overlapped"]:
        notes.append(f"{overlapped} overlaps nothing here; try --parallel.overlap ring")
    peak = max(f["argument_bytes"] + f["temporary_bytes"] for f in forms.values())
    # The TPU compiler rejects a program that is too large; the GPU one does not.
    if (gpu := aot.find_gpu(target)) and peak > gpu.memory_gib * 2**30:
        notes.append(
            f"{peak / 2**30:.1f} GiB exceed the device's {gpu.memory_gib:g}, so the "
            "scheduler trades overlap for memory: raise --grad-accum-steps"
        )
    report = {
        "target": target,
        "mesh": " x ".join(f"{k} {v}" for k, v in mesh.shape.items() if v > 1),
        "micro_batches": run.grad_accum_steps,
        "rows": run.batch_size // run.grad_accum_steps,
        "length": run.seq_len,
        "forms": forms,
        "notes": notes,
    }
    print(json.dumps(report, indent=1) if options.json else format_report(report))
