"""The training loop's interface to the step-time monitor and to the supervisor."""

import atexit
import contextlib
import functools
import json
import operator
import os
import sys
import time
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.times import Finding
from jaxlab.health.measurement.pause_file import PauseWriter
from jaxlab.health.protocol import REQUEST_FILE, RESPONSE_FILE, STATUS_FILE_ENV
from jaxlab.health.types import Phase
from jaxlab.storage import BucketPath, as_path, is_url
from jaxlab.system import pauses

if TYPE_CHECKING:
    from jaxlab.health.measurement.on_demand import OnDemandProfiler

FALLBACK_SIZES_ENV = "JAXLAB_HEALTH_SMALLER"
"""Environment variable that holds the result of `Monitor.fallback_sizes` as JSON."""
PAUSE_PHASES = {"checkpoint": Phase.CHECKPOINT, "evaluation": Phase.EVALUATION}
"""Pauses with their own time limit in `DetectConfig`; all others share one."""
TERMINATION_TIMEOUT_S = 300.0
"""Seconds to wait for the supervisor to terminate this process before giving up."""
LAST_STEP_TIMEOUT_S = 2.0
"""Seconds that the end of a monitor waits for running steps, to include them."""


class Monitor:
    """Receives a loop's progress. `monitor` yields one; this base is a no-op."""

    findings: Sequence[Finding] = ()
    """The anomalies that have been reported so far; empty except on rank 0."""

    def step(self, step: int) -> None:
        """Begins a step. The numbers may restart, as with each epoch.

        Without this, calls of the wrapped function are counted from `first_step`.
        """

    def section(self, name: str) -> contextlib.AbstractContextManager[Any]:
        """Returns a context whose duration is attributed to the cause `name`.

        `name` is "input" for waiting for data, "peers" for waiting for other ranks on
        the host, or a label of your own. Only time in which the training thread keeps
        the devices waiting counts. Of nested sections, the innermost one counts.
        """
        return contextlib.nullcontext()

    def iterate(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yields the batches, and attributes the wait for each to the cause "input"."""
        with self.section("input"):
            iterator = iter(batches)
        while True:
            with self.section("input"):
                try:
                    batch = next(iterator)
                except StopIteration:
                    return
            yield batch

    def record_loss(self, loss: Any) -> None:
        """Records the current step's loss, to detect spikes and NaN.

        It is a number or an array, which is averaged. An array is read in the
        background, so this does not wait for the device.
        """

    def pause(self, name: str) -> contextlib.AbstractContextManager[Any]:
        """Returns a context whose duration counts as a pause, not as a slow step.

        `name` is "checkpoint", "evaluation" or any other label. A supervisor compares
        a pause with the earlier ones of its name.
        """
        return contextlib.nullcontext()

    def background_work(self) -> contextlib.AbstractContextManager[Any]:
        """Returns a context for one-time work that a thread does beside the steps.

        Such work slows this rank down, so no step that overlaps it counts towards a
        straggler or a slowdown. Hangs are detected as usual.
        """
        return contextlib.nullcontext()

    def wrap(self, step_fn: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps `step_fn` so that each call is timed.

        Attributes of a jitted function, such as `lower` and `trace`, are forwarded. The
        step ends when the computations that it launches do, so it may update its state
        in place and return nothing.
        """
        return step_fn

    def timed(self, step: int) -> contextlib.AbstractContextManager[Any]:
        """Returns a context that is timed as step `step`; replaces `step` and `wrap`.

        The block should contain only the work that all ranks do together, and must wait
        for its result, as `float(loss)` does.
        """
        return contextlib.nullcontext()

    def should_save(self) -> bool:
        """Returns whether to save a checkpoint and exit, because SIGTERM has arrived.

        All ranks call this once a step, in the main thread. It turns true on all at the
        same step, and stays so. Before its first call, SIGTERM has its usual effect.
        """
        return False

    def fallback_sizes(self) -> dict[int, list[str]]:
        """Returns the smaller process counts that the job may restart with.

        Each count maps to the arguments that are then added to the command line.
        """
        return {}

    def report_corruption(self, ranks: Sequence[int], reason: str) -> None:
        """Asks the supervisor to restart from the last saved state without `ranks`.

        All ranks call this after `find_replica_mismatch` reports a mismatch, naming the
        corrupt ranks (all, if unknown); `reason` goes to stderr. Under a supervisor it
        does not return, because the processes are terminated.
        """


class _TimingMonitor(Monitor):
    """Records on a timeline, which has a recorder if the job is supervised."""

    def __init__(self, timeline: Any) -> None:
        from jaxlab.health.monitor_runtime.preemption import poll_sigterm

        self._timeline = timeline
        self._recorder = timeline.recorder
        self._pause_writer = self._recorder and PauseWriter(self._recorder.path)
        self._block_profiler = self._make_profiler()
        self._save_requests = poll_sigterm(lambda: timeline.step_number)

    def step(self, step: int) -> None:
        self._timeline.begin_step(step)
        self._report_numbering()

    def section(self, name: str) -> contextlib.AbstractContextManager[Any]:
        return self._timeline.section(str(name))

    def record_loss(self, loss: Any) -> None:
        self._timeline.record_loss(loss)

    @contextlib.contextmanager
    def pause(self, name: str) -> Iterator[None]:
        from jaxlab.health.monitor_runtime._compat import observe_launches

        with contextlib.ExitStack() as stack:
            enter = stack.enter_context
            enter(self.section(name if name in PAUSE_PHASES else "pause"))
            if (writer := self._pause_writer) is not None:
                enter(writer.record(str(name)))
                enter(self._recorder.phase(PAUSE_PHASES.get(name, Phase.OTHER)))
                # On an accelerator, nothing else shows that an evaluation advances.
                hook_state = self._timeline.hook_state
                enter(observe_launches(hook_state, lambda *_: writer.count_launch()))
            yield
            if writer and name == "checkpoint" and self._timeline.has_hidden_progress:
                writer.set("has_saved", True)

    @contextlib.contextmanager
    def background_work(self) -> Iterator[None]:
        def count(change: int) -> None:
            self._timeline.background_tasks += change
            self._timeline.background_at = time.monotonic()
            if self._pause_writer is not None:
                self._pause_writer.set("is_busy", self._timeline.background_tasks > 0)

        count(1)
        try:
            yield
        finally:
            count(-1)

    def wrap(self, step_fn: Callable[..., Any]) -> Callable[..., Any]:
        timed = functools.partial(self._timeline.attach().time_call, step_fn)
        profiler = self._make_profiler()
        return _FunctionProxy(profiler.wrap(timed) if profiler else timed, step_fn)

    @contextlib.contextmanager
    def timed(self, step: int) -> Iterator[None]:
        self._timeline.attach().begin_step(step)
        self._report_numbering()
        profiler = self._block_profiler
        with profiler.around_step() if profiler else contextlib.nullcontext():
            with self._timeline.time_block():
                yield

    def should_save(self) -> bool:
        return next(self._save_requests, False)

    def fallback_sizes(self) -> dict[int, list[str]]:
        text = self._recorder and os.environ.get(FALLBACK_SIZES_ENV)
        return {int(n): list(argv) for n, argv in json.loads(text or "{}").items()}

    def report_corruption(self, ranks: Sequence[int], reason: str) -> None:
        if self._recorder is not None:
            print(reason, file=sys.stderr, flush=True)
            # The phase in the status file is the report, so it must last until the
            # supervisor has acted.
            is_corrupt = self._recorder.rank in ranks
            with self._recorder.phase(Phase.CORRUPT if is_corrupt else Phase.OTHER):
                time.sleep(TERMINATION_TIMEOUT_S)

    def _report_numbering(self) -> None:
        """Tells the supervisor whether the step numbers show the job's progress."""
        if self._pause_writer is not None:
            is_counted = not self._timeline.has_step_numbers
            self._pause_writer.set("counts_from_zero", is_counted)

    def _make_profiler(self) -> "OnDemandProfiler | None":
        if (recorder := self._recorder) is None:
            return None
        from jaxlab.health.measurement.on_demand import OnDemandProfiler

        folder = recorder.path.parent
        return OnDemandProfiler(folder / REQUEST_FILE, folder / RESPONSE_FILE, recorder)


class _FunctionProxy:
    """Calls `call`, and forwards attribute lookups to `like`."""

    def __init__(self, call: Callable[..., Any], like: Callable[..., Any]) -> None:
        functools.update_wrapper(self, like, updated=())
        self._call = call

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._call(*args, **kwargs)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Binds like a function, if the wrapped one would."""
        if instance is None or not hasattr(type(self.__wrapped__), "__get__"):
            return self
        return types.MethodType(self, instance)

    def __copy__(self) -> "_FunctionProxy":
        return self

    def __deepcopy__(self, memo: object) -> "_FunctionProxy":
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as the function alone."""
        return operator.getitem, ([self.__wrapped__], 0)

    def __getattr__(self, name: str) -> Any:
        if name == "__wrapped__":  # not set yet, for example during copy.copy
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)


@contextlib.contextmanager
def monitor(
    logdir: str | os.PathLike | BucketPath | None = None,
    *,
    profile: Literal["slowdown", "start", "never"] = "slowdown",
    first_step: int | None = None,
) -> Iterator[Monitor]:
    """Yields a `Monitor` that times a training loop and warns of lost time.

    Every process of a job opens one, before or after `jax.distributed.initialize`. Each
    splits its step time by cause, and rank 0 logs a warning for each straggler, stall,
    slowdown or loss spike, and a summary at exit. A rank that hangs logs where. All of
    this happens in background threads, whose failures are logged and never raised.
    Under `jaxlab supervise` it also reports to that.

    Args:
        logdir: a folder or bucket URL, where rank 0 writes TensorBoard events and the
            step log for `jaxlab analyze`. None: write no files.
        profile: when to profile a few steps to find a slow device, which the hosts'
            clocks cannot: after a "slowdown" on the devices, also at the "start", or
            "never". The program's own profiles take precedence.
        first_step: the number of the first step, such as the one at which the loop has
            resumed. `Monitor.step` overrides it. None: every start counts from 0, so
            the numbers do not show a supervisor how far the job is.

    Raises:
        UserError: `profile` is invalid, or the supervisor's status file cannot be
            written.

    Examples:
        >>> import jax
        >>> from jaxlab.health import monitor
        >>> with monitor("logs") as health:
        ...     train_step = health.wrap(jax.jit(lambda w, x: (w - x, w * x)))
        ...     w = 1.0
        ...     for batch in health.iterate([0.1, 0.2, 0.3]):
        ...         w, loss = train_step(w, batch)
        ...         health.record_loss(loss)
        >>> health.findings
        []
    """
    if profile not in ("slowdown", "start", "never"):
        raise UserError(f"profile is {profile!r}; use 'slowdown', 'start' or 'never'")
    from jaxlab.health.monitor_runtime.log_folder import LogFolder
    from jaxlab.health.monitor_runtime.reporter import Reporter

    if logdir is not None and not is_url(logdir):
        logdir = as_path(logdir)
    folder = None if logdir is None else LogFolder(logdir)
    reporter = None
    error = None
    try:
        with _open_monitor(has_reporter=True) as health:
            if first_step is not None:
                health._timeline.set_first_step(operator.index(first_step))
            health._report_numbering()
            health.findings = findings = list[Finding]()
            reporter = Reporter(health._timeline, folder, profile, findings)
            with pauses.listen(health.pause):
                yield health
    except BaseException as raised:
        error = type(raised)
        raise
    finally:
        if reporter is not None:
            reporter.close(error)
            if error in (None, KeyboardInterrupt, SystemExit):
                reporter.log_summary()


def start_monitor(
    logdir: str | os.PathLike | BucketPath | None = None,
    *,
    profile: Literal["slowdown", "start", "never"] = "slowdown",
    first_step: int | None = None,
) -> Monitor:
    """Returns a `Monitor` that runs until the program exits, with no `with` block.

    See `monitor` for the arguments. Use that if the program continues long after its
    loop, or has several loops.

    Examples:
        >>> from jaxlab.health import start_monitor
        >>> train_step = start_monitor("logs").wrap(train_step)  # doctest: +SKIP
    """
    context = monitor(logdir, profile=profile, first_step=first_step)
    health = context.__enter__()

    def close() -> None:
        error = getattr(sys, "last_value", None)  # the uncaught exception, if any
        context.__exit__(None if error is None else type(error), error, None)

    atexit.register(close)
    return health


def report_to_supervisor() -> contextlib.AbstractContextManager[Monitor]:
    """Returns a context whose `Monitor` only reports to the supervisor, if any."""
    if STATUS_FILE_ENV in os.environ:
        return _open_monitor(has_reporter=False)
    return contextlib.nullcontext(Monitor())


@contextlib.contextmanager
def _open_monitor(has_reporter: bool) -> Iterator[_TimingMonitor]:
    from jaxlab.health.measurement.ownership import find_own_status_file
    from jaxlab.health.measurement.recorder import Recorder
    from jaxlab.health.monitor_runtime.timeline import Timeline

    with contextlib.ExitStack() as stack:
        recorder = None
        if (path := find_own_status_file()) is not None:
            rank = int(os.environ.get("JAX_PROCESS_ID", 0))
            recorder = stack.enter_context(Recorder(path, rank))
        timeline = Timeline(recorder, has_reporter)
        stack.push(lambda error, *_: timeline.close(LAST_STEP_TIMEOUT_S, bool(error)))
        health = _TimingMonitor(timeline)
        with contextlib.closing(health._save_requests):
            yield health
