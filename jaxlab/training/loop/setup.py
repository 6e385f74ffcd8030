"""Opens everything that the training loop uses, and closes it in reverse order."""

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax

from jaxlab import checkpoint, config, data, storage
from jaxlab._compat import use_compilation_cache
from jaxlab.checkpoint.layout import list_committed
from jaxlab.checkpoint.manager import check_free_space
from jaxlab.checkpoint.snapshot import Snapshots, open_snapshots
from jaxlab.config_json import check_secrets
from jaxlab.core.state import State
from jaxlab.errors import UserError, explain_out_of_memory
from jaxlab.health.protocol import STATUS_FILE_ENV
from jaxlab.health.worker import Monitor, monitor, report_to_supervisor
from jaxlab.parallel import cpu_dispatch
from jaxlab.parallel.distributed import (
    find_unused_accelerator,
    resolve_distributed,
    share_gpu_memory,
    start_processes,
)
from jaxlab.parallel.multihost import broadcast_from_process_0
from jaxlab.strategies.base import ObservesStart, PeerSync, SharesClock, StepFn
from jaxlab.system import logs
from jaxlab.training import loggers, precompile, restore, resume, run_info, saved_run
from jaxlab.training.fit.job import build_fitted_program
from jaxlab.training.fit.search import suggest_remedies
from jaxlab.training.inputs import checks, provenance, resolve_init, rows
from jaxlab.training.inputs.held_out import (
    Schedule,
    describe_few_rows,
    plan_evaluations,
)
from jaxlab.training.inputs.omissions import check_omissions
from jaxlab.training.inputs.resolve import load_with_open_split
from jaxlab.training.inputs.step_size import resolve_step
from jaxlab.training.inputs.trainable_tokens import choose_trainable_tokens
from jaxlab.training.loop import evaluator, hosts, snapshot_schedule
from jaxlab.training.loop.checkpointer import Checkpointer
from jaxlab.training.loop.early_compile import EarlyCompiler
from jaxlab.training.loop.input_pipeline import ReadHeldOut, open_input_pipelines
from jaxlab.training.loop.planned_pairs import resolve_pairs
from jaxlab.training.loop.profiler import StepProfiler
from jaxlab.training.loop.progress import log_while_busy, progress_bar
from jaxlab.training.loop.reference import Reference
from jaxlab.training.loop.silent_corruption import ReplicaConsistencyCheck
from jaxlab.training.loop.step_metrics import StepMetrics
from jaxlab.training.metrics import Writer, open_writer
from jaxlab.training.program import Program, make_job_mesh
from jaxlab.training.signals import catch_stop_signals, read_exit_code
from jaxlab.training.throughput import StepTimer
from jaxlab.training.unused_settings import find_unused_settings

logger = logs.get_logger(__name__)

QUICK_LOSS = "eval/quick_loss"
"""The tag of the held-out curve, if its points read fewer rows than `eval/loss`."""
_NEVER_S = 1e9
"""The interval of snapshots that only evaluations write."""


class Job(NamedTuple):
    """A run with its processes connected, data prepared and run folder open."""

    program: Program
    tokens: data.Tokens
    health: Monitor
    checkpoints: checkpoint.Checkpoints
    snapshots: Snapshots
    description: dict[str, Any]
    peers: PeerSync
    inputs: provenance.Provenance
    inputs_before: provenance.Provenance | None
    """The inputs that the run folder had recorded before this start."""
    total_sequences: int | None
    """The sequences of `run.epochs`; None if the run counts steps."""
    compiler: EarlyCompiler


@dataclasses.dataclass
class Loop:
    """The components of the training loop, and the phases of a step.

    Each phase is reported to the timer or the health monitor.
    """

    job: Job
    batches: Iterator
    held_out: ReadHeldOut
    timer: StepTimer
    profiler: StepProfiler | None
    writer: Writer
    metrics: StepMetrics
    sdc: ReplicaConsistencyCheck
    checkpointer: Checkpointer
    schedule: Schedule
    stop_signals: list[str]
    has_evaluated: bool = False

    def __post_init__(self) -> None:
        # Checking against a protocol is too slow for every step.
        peers = self.job.peers
        self._clock = peers if isinstance(peers, SharesClock) else None
        self._step_fns: dict[tuple[int, ...], StepFn] = {}  # by the batch's shape

    def next_batch(self, step: int) -> data.Batch:
        """Begins a step, and returns its batch."""
        self.job.health.step(step)
        with self.timer("data"), self.job.health.section("input"):
            return next(self.batches)

    def train_step(
        self, step: int, state: State, batch: data.Batch
    ) -> tuple[State, dict[str, jax.Array]]:
        """Dispatches a step; donates `state`."""
        step_fn = self._step_fns.get(batch.inputs_abt.shape, self._compile_and_step)
        call = partial(step_fn, state, batch)
        state, metrics = self.profiler.run_step(step, call) if self.profiler else call()
        self.job.health.record_loss(metrics["loss"])
        return state, metrics

    def _compile_and_step(
        self, state: State, batch: data.Batch
    ) -> tuple[State, dict[str, jax.Array]]:
        """Accounts for the time that compiling takes, and sets up the later steps."""
        shape = batch.inputs_abt.shape
        # The monitor expects a compilation only in the first step.
        pause = self.job.health.pause if self._step_fns else contextlib.nullcontext
        name = "a step of another shape" if self._step_fns else "the first step"
        step_fn = self._step_fns[shape] = self.job.program.step
        with (
            pause("compilation"),
            self.timer("compile"),
            log_while_busy("compiling the train step"),
        ):
            self.job.compiler.wait()
            if not cpu_dispatch.is_synchronous():
                return step_fn(state, batch)
            # A synchronous first call would count the step itself as compile time.
            step_fn = cpu_dispatch.compile_with_reused_memory(step_fn, state, batch)
            self._step_fns[shape] = step_fn
        with log_while_busy(f"running {name}"):
            return step_fn(state, batch)

    def sync_peers(self, step: int, state: State, final: bool) -> tuple[int, State]:
        """Returns the state after any exchange, and its step: peers may be ahead."""
        with self.job.health.section("peers"):
            state = self.job.peers.sync(step, state, self.writer.scalars, final)
        if self._clock is None:
            return step, state
        skipped = self._clock.current_step() - step
        if skipped:
            self.metrics.skip(skipped, state)
        return step + skipped, state

    def evaluate(self, state: State, with_sample: bool = True) -> evaluator.EvalResult:
        """Scores the held-out data and, `with_sample`, generates a sample."""
        notice: contextlib.AbstractContextManager = contextlib.nullcontext()
        if not self.has_evaluated:
            notice = log_while_busy("compiling and running the first evaluation")
            self.has_evaluated = True
        program = self.job.program
        if not with_sample:
            run = dataclasses.replace(program.run, sample=config.Sample(tokens=0))
            program = program._replace(run=run)
        with self.timer("evaluation"), notice:
            return evaluator.evaluate(program, self.job.tokens, self.held_out(), state)

    def write_evaluation(self, step: int, result: evaluator.EvalResult) -> None:
        """Logs an evaluation; that of the last step also ends a curve on fewer rows."""
        if self.schedule.curve_batches and step >= self.job.program.run.steps:
            self.writer.scalars(step, {QUICK_LOSS: result.scores["eval/loss"]})
        self.metrics.write_eval(step, result)

    def extend_curve(self, step: int, state: State) -> None:
        """Logs a point of the held-out curve; the next evaluation reports a failure."""
        self.metrics.flush(state)
        if not self.has_evaluated:
            self.checkpointer.secure(step, state)
            self.has_evaluated = True
        program = self.job.program._replace(evaluate_each=None)
        batches = self.held_out(self.schedule.curve_batches)
        # Fewer rows get another tag, so that a set of weights has one `eval/loss`.
        tag = QUICK_LOSS if self.schedule.curve_batches else "eval/loss"
        with self.timer("evaluation"):
            result = evaluator.evaluate(program, self.job.tokens, batches, state, tag)
        if result.scores:
            self.metrics.write_eval(step, result)


@contextlib.contextmanager
def open_job(run: config.Run) -> Iterator[Job]:
    """Connects the processes, locks the run folder and builds the program."""
    loggers.check_loggers(run.loggers)
    if not storage.is_url(run.out):  # config.json must name the same folder anywhere
        run = dataclasses.replace(run, out=str(storage.as_path(run.out)))
    check_secrets(config.to_json(run, stored=False))
    checks.check_epochs(run)
    checks.check_strategy(run)
    read_exit_code()  # rejects a bad value now
    if run.island:  # another one may start on this host at any time
        share_gpu_memory()
    with contextlib.ExitStack() as stack:
        logdir = storage.as_path(run.out) / "monitor"
        health = stack.enter_context(
            monitor(logdir) if run.health.monitor else report_to_supervisor()
        )
        with log_while_busy("waiting for the job's processes and devices"):
            start_processes(resolve_distributed(run.distributed), run.mesh)
            logs.set_rank(jax.process_index() if jax.process_count() > 1 else None)
        if message := find_unused_accelerator():
            logger.warning(f"warning: {message}")
        use_compilation_cache()
        # A supervisor does this itself, and must see which process failed first.
        is_supervised = STATUS_FILE_ENV in os.environ
        with contextlib.nullcontext() if is_supervised else hosts.fail_together():
            hosts.check_same_config(run)
            if jax.process_index() == 0:
                stack.enter_context(storage.locked_folder(run.out))
            hosts.check_run_folder(run.out)
            job = _build_job(run, health, stack)
            with explain_out_of_memory(suggest_remedies(job.program.run)):
                yield job


def _build_job(run: config.Run, health: Monitor, stack: contextlib.ExitStack) -> Job:
    """Resolves the config, builds the program from it, and opens its stores."""
    enter = stack.enter_context
    before = provenance.read_provenance(run.out)
    compiler = EarlyCompiler()
    with log_while_busy("preparing the base model and the data"):
        run = resume.pin_release(run)
        run, tokens, inputs = _load_inputs(run, before, compiler)
        run = resume.pin_optimizer(run)
        run, total = _derive_steps(run, tokens)
    outdated = *resume.describe_old_recipe(run), *resume.describe_old_order(run, tokens)
    for line in *find_unused_settings(run, rows.has_pairs(tokens)), *outdated:
        logger.warning(f"warning: {line}")
    with log_while_busy("building the program"):
        mesh = make_job_mesh(run)
        pairs = resolve_pairs(run.optimizer, mesh, run.seed, run.out)
        program = compiler.take_program(run, tokens.tokenizer.vocab_size)
        if program is None or pairs is not None:
            program = build_fitted_program(run, tokens, mesh, pairs)
        compiler.compile_step(program, tokens)
        enter(jax.set_mesh(program.mesh))
        step_fn = enter(precompile.precompile_fallbacks(program, health))
        program = program._replace(
            step=health.wrap(step_fn), eval_sequences=inputs.eval_sequences or 0
        )

        description = restore.describe_checkpoint(program, tokens.tokenizer.fingerprint)
        checkpoints, snapshots = _open_stores(run, stack)
    select = partial(restore.to_checkpoint, program)
    peers = enter(
        program.strategy.open_peers(program, select, description, logger.info)
    )
    return Job(
        program=program,
        tokens=tokens,
        health=health,
        checkpoints=checkpoints,
        snapshots=snapshots,
        description=description,
        peers=peers,
        inputs=inputs,
        inputs_before=before,
        total_sequences=total,
        compiler=compiler,
    )


def _open_stores(
    run: config.Run, stack: contextlib.ExitStack
) -> tuple[checkpoint.Checkpoints, Snapshots]:
    options = run.checkpoint
    folder = storage.as_path(run.out) / "checkpoints"
    local = options.snapshot_folder
    seconds = options.snapshot_seconds or snapshot_schedule.read_mtbf()
    if run.evaluate.every is None or 0 < run.evaluate.every < run.steps:
        seconds = seconds or _NEVER_S
    snapshots = stack.enter_context(
        open_snapshots(folder / "snapshots", seconds, logger.info, local=local)
    )
    checkpoints = checkpoint.open_checkpoints(
        folder,
        keep_last=options.keep_last,
        keep_best=options.keep_best,
        keep_every=options.keep_every,
    )
    stack.callback(checkpoints.close)
    return checkpoints, snapshots


def _load_inputs(
    run: config.Run, before: provenance.Provenance | None, compiler: EarlyCompiler
) -> tuple[config.Run, data.Tokens, provenance.Provenance]:
    """Resolves the base model and the tokens, and checks that all hosts agree."""
    names = provenance.name_base(run.init), provenance.name_corpus(run.data)
    run = resolve_init(provenance.pin_inputs(run, before))
    before_bpe = partial(compiler.guess_program, run)
    run, tokens = load_with_open_split(run, before_bpe)
    if before is None:
        check_omissions(run.data, tokens)
    run = rows.adapt_to_rows(run, tokens, resumes=before is not None)
    run = resolve_step(run, tokens, jax.devices()[0], resumes=before is not None)
    run = choose_trainable_tokens(run, tokens, resumes=before is not None)
    base_hash = saved_run.fingerprint_init(run.init)
    hashes = {
        "the weights of init.path": base_hash[:12],
        "the config of init.path": run.init.path and config.to_json(run.model),
        "the tokens of data.corpus": tokens.content_hash[:12],
    }
    hosts.check_agreement(hashes, "give every host the same files")
    base = provenance.Input(names[0], base_hash, run.init.revision)
    corpus = provenance.Input(names[1], tokens.content_hash)
    sequences = provenance.pin_eval_sequences(run, before)
    split = provenance.identify_split(tokens)
    inputs = provenance.Provenance(base, corpus, eval_sequences=sequences, split=split)
    return run, tokens, inputs


def _derive_steps(
    run: config.Run, tokens: data.Tokens
) -> tuple[config.Run, int | None]:
    """Returns the run with `steps` derived from `epochs`, and the epochs' sequences.

    The second result is the total number of sequences in all epochs. If `epochs` is not
    set, the run is unchanged and the total is None.
    """
    if run.epochs is None:
        return run, None
    total = rows.count_sequences(run, tokens, run.epochs)
    folder = storage.as_path(run.out) / "checkpoints"

    def count() -> int:
        start = max(list_committed(folder), default=0)
        return resume.count_steps(run, start, total)

    return dataclasses.replace(run, steps=broadcast_from_process_0(count)), total


def restore_or_init(job: Job) -> tuple[Job, State, int | None]:
    """Returns the state to start from, and its step if it was restored.

    The returned job has the inputs to record.

    Raises:
        UserError: the restored run has another base model, corpus or settings.
    """
    program = job.program
    tokenizer = job.tokens.tokenizer
    arguments = job.checkpoints, program, tokenizer, logger.info, job.snapshots
    restore_local = partial(restore.restore_state, *arguments)
    with log_while_busy("loading or initializing the weights"):
        restored = job.peers.initial_state(restore_local, job.snapshots.folder)
        state, step = restored or (restore.initial_state(program), None)
    if step is not None and (before := job.inputs_before) is not None:
        inputs = provenance.check_resume(program.run, before, job.inputs, step)
        job = job._replace(inputs=inputs)
    if restored and (message := resume.describe_new_order(program.run, job.tokens)):
        logger.warning(f"warning: {message}")
    for line in run_info.format_banner(program, job.tokens, step):
        logger.info(line)
    for line in run_info.find_ineffective_settings(program):
        logger.warning(f"warning: {line}")
    if message := describe_few_rows(program.run, job.tokens):
        logger.warning(f"warning: {message}")
    if isinstance(job.peers, ObservesStart):
        job.peers.observe_start(state, step, partial(job.health.pause, "islands"))
    return job, state, step


def _schedule_snapshots(
    options: config.Checkpoint, saved: State
) -> snapshot_schedule.SnapshotSchedule | None:
    """Returns the schedule of snapshots; None if `Snapshots.due` can decide."""
    mtbf = snapshot_schedule.read_mtbf()
    seconds = float(options.snapshot_seconds)
    if seconds > 0 and jax.process_count() > 1 and not options.snapshot_folder:
        # Each process would decide alone, but the check before a save is a collective.
        return snapshot_schedule.SnapshotSchedule(mtbf, 0.0, interval=seconds)
    if seconds or not mtbf:
        return None
    return snapshot_schedule.SnapshotSchedule(
        mtbf, snapshot_schedule.estimate_cost(saved)
    )


@contextlib.contextmanager
def open_loop(job: Job, state: State, resume_step: int | None) -> Iterator[Loop]:
    """Opens the metric writers, input pipelines and signal handlers."""
    program = job.program
    run = program.run
    start = resume_step or 0
    folder = storage.as_path(run.out) if jax.process_index() == 0 else None
    saved = restore.to_checkpoint(program, program.abstract)
    check_free_space(job.checkpoints, saved)
    with contextlib.ExitStack() as stack:
        sdc = ReplicaConsistencyCheck(program, state, start, job.health, logger.info)
        writer = stack.enter_context(open_writer(folder, resume_step, run.loggers))
        # These two read the previous config, which `_record_start` replaces.
        if message := resume.describe_lr_jump(run, start):
            logger.info(message)
        # An island's stream starts at an offset, so its last batch is not masked.
        total = None if run.island else job.total_sequences
        find_offset = partial(resume.stream_offset, run, start, total)
        offset = broadcast_from_process_0(find_offset)
        epoch_metric = run_info.make_epoch_metric(run, job.tokens, offset)
        _record_start(job, start, writer, folder)

        batches, held_out = _open_inputs(job, state, start, offset, stack)
        stop_signals = stack.enter_context(catch_stop_signals())
        bar = stack.enter_context(progress_bar(start, run.steps))
        schedules = _make_schedule_metrics(program, start, epoch_metric)
        timer = StepTimer(program, start, job.health.pause)
        checkpointer = Checkpointer(
            checkpoints=job.checkpoints,
            snapshots=job.snapshots,
            description=job.description,
            sdc=sdc,
            timer=timer,
            # A resumed run must find the metrics of all steps up to its checkpoint.
            before_commit=writer.flush,
            schedule=_schedule_snapshots(run.checkpoint, saved),
        )
        profiler = None
        if run.profile:
            pause = partial(job.health.pause, "profile")
            profiler = StepProfiler(run.out, run.steps - start, pause)
            stack.callback(profiler.close)
        metrics = StepMetrics(
            program, start, writer, timer, bar, schedules, save=checkpointer.save
        )
        yield Loop(
            job=job,
            batches=batches,
            held_out=held_out,
            timer=timer,
            profiler=profiler,
            writer=writer,
            metrics=metrics,
            sdc=sdc,
            checkpointer=checkpointer,
            schedule=plan_evaluations(run, job.tokens, program.eval_sequences),
            stop_signals=stop_signals,
        )


def _record_start(
    job: Job, start: int, writer: Writer, folder: storage.AnyPath | None
) -> None:
    """Writes the run's files and opens its loggers; only process 0 has a `folder`."""
    run = job.program.run
    try:
        if folder is not None:
            restore.keep_base(job.program)
            provenance.write_provenance(run.out, job.inputs)
        run_info.write_run_files(job.program, job.tokens, writer, start)
    except OSError as error:
        raise UserError(
            f"cannot write the files of the run folder {run.out}: {error}; fix that, "
            "or choose another --out"
        ) from error
    writer.add(loggers.open_loggers(run.loggers, folder))


def _open_inputs(
    job: Job, state: State, start: int, offset: int, stack: contextlib.ExitStack
) -> tuple[Iterator, ReadHeldOut]:
    """Opens the input pipelines, at this job's own offset among its peers."""
    peer_tokens = int(job.peers.data_offset * len(job.tokens.train))
    offset += peer_tokens // job.program.run.seq_len
    arguments = job.program, job.tokens, start, offset, stack
    if not rows.has_pairs(job.tokens):
        return open_input_pipelines(*arguments)

    def get_base() -> State:
        return restore.initial_state(job.program) if start else state

    with job.health.pause("reference"):
        return open_input_pipelines(
            *arguments, Reference(job.program, job.inputs, get_base)
        )


def _make_schedule_metrics(
    program: Program, start: int, epoch_metric: Callable[[int], dict[str, float]]
) -> Callable[[int], dict[str, float]]:
    """Returns a function from a step to the metrics that depend only on its number."""
    lr_metric = run_info.make_lr_metric(program.run)
    lr_metric(start + 1)  # compiles the schedule now, not between two steps
    overlap_metrics = run_info.make_overlap_metrics(program)

    return lambda step: lr_metric(step) | epoch_metric(step) | overlap_metrics
