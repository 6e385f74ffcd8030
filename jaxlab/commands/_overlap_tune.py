"""Measures which `--parallel.overlap` is fastest on these devices, for `jaxlab train`.

    jaxlab overlap tune gpt_1b --mesh.tensor 8

It takes the config and flags of `jaxlab train`, and is launched in the same way. Each
candidate's train step is compiled, checked against `off` and timed, on random weights
and tokens. Later runs with this model, batch, mesh, devices and versions use the
winner. The run folder is not touched.
"""

import argparse
import dataclasses
import json
import logging
import math
import sys
from collections.abc import Collection
from functools import partial
from typing import TYPE_CHECKING, Any

from jaxlab import config
from jaxlab.errors import ConfigError, UserError, suggest_name
from jaxlab.system import logs
from jaxlab.system.flags import ArgumentParser, program_name

if TYPE_CHECKING:
    from jaxlab.data import Batch
    from jaxlab.overlap import Tuning
    from jaxlab.training.program import Program

logger = logs.get_logger(__name__)


def parse(arguments: list[str]) -> tuple[config.Run, argparse.Namespace]:
    """Returns the run as `jaxlab train` would parse it, and this command's options."""
    prog = f"{program_name('overlap')} tune"
    parser = ArgumentParser(
        usage=f"{prog} CONFIG [options] [flags of `jaxlab train`]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=300.0,
        help="time budget; compilation and seven rounds of timing always finish "
        "(default: 300)",
    )
    parser.add_argument(
        "--candidates",
        nargs="+",
        metavar="MODE",
        help="values of --parallel.overlap to compare with off (default: all)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON, not a table")
    options, rest = parser.parse_known_args(arguments)
    if not 0 <= options.seconds < math.inf:
        raise ConfigError(f"--seconds is {options.seconds}, and must be 0 or more")
    run = config.parse(rest, prog)
    if not isinstance(run, config.Run):
        raise ConfigError(
            f"{prog} needs the config of a language model, not {type(run).__name__}"
        )
    return run, options


def select_modes(
    available: list[str], requested: list[str] | None, aliases: Collection[str] = ()
) -> list[str]:
    """Returns the baseline and the candidates, or raises ConfigError.

    `aliases` are candidates only on request.
    """
    if len(available) == 1:
        raise ConfigError(
            "--mesh.tensor is 1, so there is nothing to tune on these devices; set it "
            "to 2 or more"
        )
    for name in requested or ():
        if name not in available and name not in aliases:
            hint = suggest_name(name, available) or f": {', '.join(available)}"
            raise ConfigError(
                f"--candidates {name} is not among those of this mesh and devices{hint}"
            )
    return list(dict.fromkeys([available[0], *(requested or available)]))


def make_random_batch(program: "Program") -> "Batch":
    """Returns a step's batch of random tokens, the same on every call."""
    import numpy as np

    from jaxlab.data import Batch
    from jaxlab.parallel.host_batch import local_rows, put_batch
    from jaxlab.training.inputs.rows import get_usual_length

    run = program.run
    mesh = program.mesh
    rows = run.batch_size // run.grad_accum_steps
    local = local_rows(mesh, rows)
    shape = (run.grad_accum_steps, rows, get_usual_length(run) + 1)
    tokens = np.random.default_rng(0).integers(program.vocab, size=shape, dtype="int32")
    inputs = tokens[:, local, :-1]
    targets = tokens[:, local, 1:]
    documents = 1 + np.cumsum(inputs % 64 == 0, axis=-1, dtype=np.int32)
    segments = documents if run.data.isolate_documents else None
    batch = Batch(inputs, targets, np.ones(inputs.shape, np.float32), segments)
    return put_batch(mesh, batch, rows, local)


def build_step(baseline: "Program", mode: Any) -> Any:
    """Returns the jitted train step of a mode, or raises RejectedError."""
    from jaxlab.overlap.tuning.consensus import RejectedError
    from jaxlab.training.inputs import checks
    from jaxlab.training.program import build_program

    if mode == baseline.overlap_mode:
        return baseline.step
    parallel = dataclasses.replace(baseline.run.parallel, overlap=mode)
    run = dataclasses.replace(baseline.run, parallel=parallel)
    mesh = baseline.mesh
    try:
        checks.validate(run, config.MeshShape(**mesh.shape))
        program = build_program(run, baseline.vocab, mesh=mesh)
    except ConfigError as error:
        raise RejectedError(str(error).partition(";")[0]) from error
    report: Any = program.overlap_report and program.overlap_report()
    if report is not None and not report.rewritten:
        raise RejectedError("it overlaps nothing here")
    return program.step


def tune_program(program: "Program", modes: list[str], seconds: float) -> "Tuning":
    """Measures the modes of a program whose own is "off"."""
    import jax

    from jaxlab.overlap.tuning.search import search
    from jaxlab.overlap.tuning.trial import Workload
    from jaxlab.strategies.overlap_choice import describe_setup

    batch = make_random_batch(program)

    def make_args(donated: Any) -> tuple[Any, ...]:
        # A state may fill most of the memory, so none is kept to copy from.
        with jax.set_mesh(program.mesh):
            return program.init(), batch

    def select(outputs: Any) -> Any:
        # The optimizer's moments hold the gradient. Rounding changes an argmax.
        state, metrics = outputs
        return state, {k: v for k, v in metrics.items() if k != "correct"}

    with jax.set_mesh(program.mesh):
        return search(
            {mode: partial(build_step, program, mode) for mode in modes},
            Workload((program.abstract, batch), make_args, select),
            describe_setup(program, program.mesh),
            seconds=seconds,
        )


def build_baseline(run: config.Run) -> "Program":
    """Builds the program that `jaxlab train` runs if nothing has been tuned."""
    import jax

    from jaxlab.training.fit.job import build_fitted_program
    from jaxlab.training.inputs import load_tokens, resolve_init
    from jaxlab.training.inputs.step_size import resolve_step
    from jaxlab.training.program import make_job_mesh

    parallel = dataclasses.replace(run.parallel, overlap="off")
    run = resolve_init(dataclasses.replace(run, parallel=parallel))
    # The corpus may determine the vocabulary.
    tokens = load_tokens(run.data, run.data.corpus)
    run = resolve_step(run, tokens, jax.devices()[0], resumes=False)
    return build_fitted_program(run, tokens, make_job_mesh(run))


def main(arguments: list[str]) -> None:
    """Tunes a config, stores the result and prints it; progress goes to stderr."""
    run, options = parse(arguments)
    import jax

    from jaxlab._compat import use_compilation_cache
    from jaxlab.overlap.tuning import store
    from jaxlab.parallel.distributed import resolve_distributed, start_processes
    from jaxlab.strategies.overlap_choice import list_aliases, list_modes
    from jaxlab.training.loop import hosts
    from jaxlab.training.loop.progress import log_while_busy

    with logs.forward_to(print, stderr_level=logging.INFO):
        with log_while_busy("waiting for the job's processes and devices"):
            start_processes(resolve_distributed(run.distributed), run.mesh)
            logs.set_rank(jax.process_index() if jax.process_count() > 1 else None)
        use_compilation_cache()
        with hosts.fail_together():
            hosts.check_same_config(run)
            with log_while_busy("preparing the tokenizer and the model"):
                program = build_baseline(run)
            modes = select_modes(
                list_modes(program.mesh), options.candidates, list_aliases(program.mesh)
            )
            tuning = tune_program(program, modes, options.seconds)
            is_stored = store.save(tuning)
        if jax.process_index() == 0:
            as_json = json.dumps(store.to_json(tuning), indent=1)
            print(as_json if options.json else tuning)
            sys.stdout.flush()
        if not is_stored:
            raise UserError(
                "the result could not be stored; train with --parallel.overlap "
                f"{tuning.winner}"
            )
        use = "uses it"
        if not run.parallel.is_tuned:
            use = f"uses it with --parallel.overlap best, not {run.parallel.overlap}"
        logger.info(f"stored in {store.locate(tuning.setup)}; `jaxlab train` {use}")
