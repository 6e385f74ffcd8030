"""Records a training process's heartbeat and step times for its host's agent.

C4 (arXiv:2406.04594) reads each rank's state from its collective library. Here each
process writes a small memory-mapped status file, which stays readable when the writer
is stopped, stuck or dead. It holds:

    heartbeat  written by a background thread, so it continues while the main thread
               blocks in native code; code that holds the GIL makes the rank look frozen
    progress   when the rank last entered or left a collective, or changed phase
    enter_seq  the number of collectives entered; exit_seq: the number left
    phase      a `jaxlab.health.types.Phase`, and the step number
    samples    when recent steps started, entered their collective and ended, and how
               long the process was descheduled inside the collective

Descheduling is measured as lateness of the heartbeat thread, caused by a CPU quota, a
signal, other processes or the GIL. Times are `time.monotonic()` seconds: comparable
within a host, but only as durations across hosts. Put status files in `/dev/shm`, where
no disk can delay a write.
"""

import atexit
import collections
import contextlib
import dataclasses
import functools
import itertools
import math
import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import chex
import jax

from jaxlab.health.measurement.status_file import (
    MAX_RING_SIZE,
    State,
    create_status_file,
    write_sample,
    write_state,
)
from jaxlab.health.types import Phase, RankSample

PAUSE_THRESHOLD_S = 0.05
"""A heartbeat that is late by more seconds than this counts as a pause. At 0.025,
healthy ranks on a busy machine pause so often that a throttled one is found later."""
FAST_HEARTBEAT_DURATION_S = 0.25
"""Seconds of faster heartbeats after a pause, to measure the next ones (a CPU quota
causes one every 0.1 s). They are not always fast, as each costs 0.05 ms of CPU time."""
FAST_HEARTBEAT_PERIOD_S = 0.02
"""Seconds between heartbeats during that time."""


class Recorder:
    """Writes this process's status file; all methods are thread-safe.

    `instrument` and `watch` call `enter` and `exit` around each step; a loop that uses
    neither must call them itself. `close` marks the rank as done and keeps the file.
    """

    def __init__(
        self,
        path: str | Path,
        rank: int,
        *,
        period: float = 0.1,
        ring: int = 1024,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Creates the status file at `path`, replacing that of an earlier process.

        Args:
            path: the file, in an existing folder.
            rank: this process's rank in the job.
            period: seconds between heartbeats.
            ring: number of samples to keep.
            clock: returns seconds; readers compare it with `time.monotonic()`.

        Raises:
            ValueError: period, ring or rank is out of range.
            UserError: the file cannot be written, or exists and is not a status file.
        """
        if period <= 0 or not 0 < ring <= MAX_RING_SIZE or not 0 <= rank < 2**32:
            raise ValueError(f"rank {rank}, period {period}, ring {ring}: out of range")
        self.path = Path(path)
        self.rank = rank
        self.ring = ring
        self._clock = clock
        self._period = period
        self._lock = threading.RLock()
        self._sequence = itertools.count(1)
        # Collectives entered but not yet left: step, entry time, phase, the
        # process's total pause time at entry, and the time spent on loading.
        self._open_collectives: collections.deque[tuple[int, float, int, float, float]]
        self._open_collectives = collections.deque()
        self._timers: set[StepTimer] = set()
        now = self._begin = clock()
        self._paused = self._paused_begin = 0.0
        self._waited = self._loading = 0.0  # since the last entry
        self._is_waiting = False
        self._heartbeat_due = math.inf
        self._fast_until = -math.inf
        # The fields of `State`, which change too often to rebuild a tuple.
        self._heartbeat = self._progress = now
        self._entered = self._exited = 0
        self._step = -1
        self._phase = int(Phase.STARTING)
        self._numbered = self._in_gc = False
        self._map = create_status_file(self.path, rank, ring)
        self._publish()
        beat = threading.Thread(
            target=self._heartbeat_loop, name="jaxlab-heartbeat", daemon=True
        )
        beat.start()
        # Timers must stop at exit; the heartbeat continues until the process is gone.
        atexit.register(self._stop_timers)

    def __enter__(self) -> Recorder:
        return self

    def __exit__(self, exc_type: type | None, *_: object) -> None:
        # A failed rank is not marked as done, since others may still be waiting for it.
        self._stop_timers() if exc_type else self.close()

    def close(self) -> None:
        """Marks the rank as done; nothing is written afterwards.

        Leaving the recorder's `with` block does this too, unless it raised.
        """
        self._stop_timers()
        atexit.unregister(self._stop_timers)
        with self._lock:
            self._phase = int(Phase.DONE)
            self._progress = self._clock()
            self._publish()
            self._map.close()

    def _stop_timers(self) -> None:
        """Stops the timers, since a thread in native code must not outlive Python."""
        while self._timers:
            self._timers.pop().stop()

    @contextlib.contextmanager
    def phase(self, phase: Phase) -> Iterator[None]:
        """Records the block as being in another phase; may be nested."""
        before = self._phase
        self._set_phase(phase)
        try:
            yield
        finally:
            self._set_phase(before)

    def on_gc(self, gc_phase: str, info: dict[str, int]) -> None:
        """Records a full collection as a pause; takes a `gc` callback's arguments."""
        if info["generation"] < 2:
            return
        with self._lock:
            if gc_phase == "start" and self._phase == Phase.STEP:
                self._in_gc = True
                self._set_phase(Phase.OTHER)
            elif gc_phase == "stop" and self._in_gc:
                self._in_gc = False
                if self._phase == Phase.OTHER:
                    self._set_phase(Phase.STEP)

    def step(self, step: int) -> None:
        """Sets the number of the next step; `enter` or the next heartbeat writes it."""
        with self._lock:
            self._numbered = True
            self._step = step
            # With `watch` or `instrument`, STARTING lasts until the step is compiled.
            if self._phase == Phase.STARTING and not self._timers:
                self._set_phase(Phase.STEP)

    def count_from(self, step: int) -> None:
        """Sets the number of the first step, for a loop that does not call `step`."""
        with self._lock:
            self._step = step - 1
            self._publish()

    @property
    def current(self) -> int:
        """The number of the next or running step; -1 before the first."""
        return self._step

    def record_wait(self, seconds: float | None) -> None:
        """Records `seconds` more of a wait for peers outside a step; None ends it.

        A wait begins with 0 seconds. It counts as a part of the next step's collective.
        """
        with self._lock:
            is_between_steps = self._phase == Phase.STEP and not self._open_collectives
            self._is_waiting = is_between_steps and seconds is not None
            if is_between_steps and seconds:
                self._waited += min(seconds, self._clock() - self._begin)
            elif is_between_steps:
                self._progress = self._clock()

    def record_loading(self, seconds: float) -> None:
        """Adds to the time for which the host has loaded the next step's batch."""
        with self._lock:
            self._loading += seconds

    def enter(self, step: int | None = None) -> None:
        """Records that the rank enters the collective of `step` (None: the current)."""
        with self._lock:
            self._account_pause()
            now = self._clock()
            # Dispatching more steps while the device hangs in an earlier one does not
            # count as progress.
            if not self._open_collectives:
                self._progress = now
            number = self._step if step is None else step
            arrived = now - self._waited
            loading = max(self._loading - self._waited, 0.0)
            entry = number, arrived, self._phase, self._paused, loading
            self._open_collectives.append(entry)
            self._waited = self._loading = 0.0
            self._is_waiting = False
            self._entered += 1
            self._publish()

    def exit(self, tag: int | None = None) -> None:
        """Records that the rank leaves its oldest open collective, and adds a sample.

        The sample has the phase `tag`, by default the phase at entry. It starts at the
        end of the previous one, or of a later pause, so host work between steps counts
        as local time. If asynchronous dispatch entered the collective before that, the
        entry time is clamped to the start. Raises ValueError outside a collective.
        """
        with self._lock:
            if not self._open_collectives:
                raise ValueError("exit without enter: call enter() first")
            self._account_pause()
            now = self._clock()
            step, arrived, phase, paused, loading = self._open_collectives.popleft()
            phase = phase if tag is None else tag
            start = min(self._begin, now)
            paused = self._paused - max(paused, self._paused_begin)
            entered = max(arrived, start)
            sample = RankSample(step, start, entered, now, int(phase), paused, loading)
            self._begin = now
            self._paused_begin = self._paused
            if not self._map.closed:
                write_sample(self._map, self._exited, self.ring, sample)
            self._exited = self._exited + 1
            self._progress = now
            self._publish()

    def _next_step(self) -> int:
        """Returns the number of the step being dispatched, counting up if unset."""
        with self._lock:
            if not self._numbered:
                self.step(self._step + 1)
            self._numbered = False
            return self._step

    def _set_phase(self, phase: int) -> None:
        with self._lock:
            now = self._clock()
            if self._phase != Phase.STEP:
                # A pause does not count towards the next step.
                self._waited = 0.0
                self._begin = now
                self._paused_begin = self._paused
            self._phase = int(phase)
            self._progress = now
            self._publish()

    def _publish(self) -> None:
        if not self._map.closed:
            times = self._heartbeat, self._progress
            counts = self._entered + self._is_waiting, self._exited
            state = State(*times, *counts, self._step, self._phase, self._exited)
            write_state(self._map, next(self._sequence), state)

    def _account_pause(self) -> float:
        """Counts an overdue heartbeat as a pause; returns the current time."""
        now = time.monotonic()  # the heartbeat thread's clock; `_clock` may differ
        if now - self._heartbeat_due > PAUSE_THRESHOLD_S:
            self._paused += now - self._heartbeat_due
            self._heartbeat_due = now
            self._fast_until = now + FAST_HEARTBEAT_DURATION_S
        return now

    def _heartbeat_loop(self) -> None:
        interval = self._period
        written = 0.0
        self._heartbeat_due = time.monotonic() + interval
        while not self._map.closed:
            time.sleep(interval)
            with self._lock:
                now = self._account_pause()
                if now - written >= self._period / 2:
                    self._heartbeat = self._clock()
                    written = now
                    self._publish()
                fast = FAST_HEARTBEAT_PERIOD_S if now < self._fast_until else math.inf
                interval = min(fast, self._period)
                self._heartbeat_due = now + interval


@dataclasses.dataclass(slots=True)
class Dispatch:
    """A step that is being dispatched."""

    step: int = 0
    tag: int = Phase.OTHER
    """The phase of its sample, which detectors ignore unless it is STEP."""
    compiles: bool = False


class StepTimer:
    """Timestamps arrays becoming ready, in a thread, so that dispatch never blocks."""

    def __init__(self, recorder: Recorder | None) -> None:
        self.recorder = recorder
        self.dispatches: dict[int, Dispatch] = {}  # by thread
        self._failed = self._stopped = False
        self._queue: queue.SimpleQueue = queue.SimpleQueue()
        self._waiter = threading.Thread(
            target=self._wait_for_arrays, name="jaxlab-outputs", daemon=True
        )
        self._waiter.start()
        _get_listening_timers().add(self)

    def attach(self) -> StepTimer:
        """Keeps the recorder in its first phase until a step is dispatched."""
        if self.recorder is not None:
            self.recorder._timers.add(self)
        return self

    def stop(self, timeout: float = 1.0) -> None:
        """Waits up to `timeout` seconds for the queued arrays, and drops the rest."""
        _get_listening_timers().discard(self)
        self._queue.put(None)
        self._waiter.join(timeout)
        self._stopped = True

    @contextlib.contextmanager
    def dispatch(self, enter: bool = True) -> Iterator[Dispatch]:
        """Encloses the dispatch of a step; `enter`: its collective begins with that."""
        recorder = self.recorder
        thread = threading.get_ident()
        dispatch = Dispatch()
        if recorder is not None:
            tag = recorder._phase
            dispatch = Dispatch(recorder._next_step(), tag, tag == Phase.STARTING)
        if enter:
            self.record_entry(dispatch)
        self.dispatches[thread] = dispatch
        try:
            yield dispatch
        finally:
            self.dispatches.pop(thread, None)
            if recorder is not None and dispatch.compiles:
                recorder._set_phase(Phase.STEP)

    def on_compilation(self, name: str, begins: bool) -> None:
        """Called in a thread that begins or ends tracing, lowering or compiling."""
        dispatch = self.dispatches.get(threading.get_ident())
        if self.recorder is not None and dispatch and dispatch.tag == Phase.STEP:
            dispatch.tag = Phase.OTHER
            dispatch.compiles = True
            self.recorder._set_phase(Phase.STARTING)

    def when_ready(self, array: Any, callback: Callable[[bool], object]) -> None:
        """Queues a callback for when an array, or one weakly referenced, is ready.

        It receives False if the array had been donated or freed, or its step failed.
        """
        if not self._stopped:
            self._queue.put((array, callback))

    def record_entry(self, dispatch: Dispatch) -> None:
        """Records that a step enters its collective, unless one has failed."""
        if self.recorder is not None and not self._failed:
            self.recorder.enter(dispatch.step)

    def record_exit(self, dispatch: Dispatch) -> None:
        """Records a step's end, unless one has failed: later times are meaningless."""
        if self.recorder is not None and not self._failed:
            self.recorder.exit(dispatch.tag)

    def _wait_for_arrays(self) -> None:
        while (item := self._queue.get()) is not None and not self._stopped:
            array, callback = item
            array = array() if isinstance(array, weakref.ref) else array
            is_seen = False
            if array is not None:
                try:
                    array.block_until_ready()
                    is_seen = True
                except Exception as error:  # the program gets a step's error too
                    self._failed |= not (array.is_deleted() or "donated" in str(error))
            callback(is_seen)
            del item, array  # frees device memory before the next step


@functools.cache
def _get_listening_timers() -> set[StepTimer]:
    """Returns the set of timers that JAX's compilation events are sent to."""
    timers = set[StepTimer]()

    def listen(begins: bool, event: str, value: object, **kwargs: object) -> None:
        if event.startswith("/jax/core/compile/"):
            for timer in tuple(timers):
                timer.on_compilation(str(kwargs.get("fun_name", "")), begins)

    on_end: Any = functools.partial(listen, False)
    jax.monitoring.register_scalar_listener(functools.partial(listen, True))
    jax.monitoring.register_event_duration_secs_listener(on_end)
    return timers


def _make_marker_picker(reject_donated: bool = True) -> Callable[[Any], jax.Array]:
    """Returns a picker of a pytree's smallest array."""
    last: jax.Array | None = None

    def pick(tree: chex.ArrayTree) -> jax.Array:
        nonlocal last
        arrays = [x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array)]
        if not arrays:
            raise ValueError("the step returned no array to wait for; add a scalar")
        if reject_donated and last is not None and last.is_deleted():
            raise ValueError(
                "the array whose readiness marks the end of a step was donated: return "
                "a separate scalar along with the state"
            )
        last = min(arrays, key=lambda x: x.nbytes)
        return last

    return pick


def instrument(
    local_fn: Callable[[Any, Any], tuple[Any, Any]],
    sync_fn: Callable[[Any, Any], tuple[Any, Any]],
    recorder: Recorder,
) -> Callable[[Any, Any], tuple[Any, Any]]:
    """Combines the local and synchronizing halves of a step, and times each.

    The result equals `sync_fn(state, local_fn(state, batch)[0])`. Dispatch stays
    asynchronous: a thread records that the rank enters the collective when the marker
    is ready, and leaves it when the smallest metric is. Steps are numbered from
    `recorder.step(n)`, or from 0.

    Args:
        local_fn: jitted `(state, batch) -> (partial, marker)` without cross-rank
            collectives; it must not donate the state. The marker is a small array (or a
            pytree with one) that is not passed to `sync_fn`.
        sync_fn: jitted `(state, partial) -> (state, metrics)` with the collectives; it
            may donate both arguments.
        recorder: this process's recorder.

    Returns:
        A function `(state, batch) -> (state, metrics)`. It raises ValueError if the
        marker or the metrics contain no array, or if the metrics were donated.
    """
    timer = StepTimer(recorder).attach()
    pick_marker = _make_marker_picker(False)
    pick = _make_marker_picker()

    def step_fn(state: chex.ArrayTree, batch: chex.ArrayTree) -> tuple[Any, Any]:
        with timer.dispatch(enter=False) as call:
            partial, marker = local_fn(state, batch)
            timer.when_ready(pick_marker(marker), lambda _: timer.record_entry(call))
            state, metrics = sync_fn(state, partial)
        timer.when_ready(pick(metrics), lambda _: timer.record_exit(call))
        return state, metrics

    return step_fn


def watch(
    step_fn: Callable[..., Any],
    recorder: Recorder,
    result: Callable[[Any], Any] | None = None,
) -> Callable[..., Any]:
    """Wraps an unmodified step function to record when it is dispatched and ends.

    This suffices to detect a hung rank, and a straggler whose process is descheduled.
    It cannot identify a slow device, where compute and waiting are one interval; use
    `sample_profile` for that.

    Args:
        step_fn: a jitted function.
        recorder: this process's recorder.
        result: selects an output that is not donated to the next step. By default, the
            last element of a tuple, or the whole output.

    Returns:
        A function with the same results as `step_fn`, and the errors of `instrument`.

    Examples:
        >>> import jax
        >>> from jaxlab.health import Recorder, watch
        >>> with Recorder("rank0.status", rank=0) as recorder:
        ...     float(watch(jax.jit(lambda x: x + 1), recorder)(1.0))
        2.0
    """
    timer = StepTimer(recorder).attach()
    pick = _make_marker_picker()

    def watched(*args: Any, **kwargs: Any) -> Any:
        with timer.dispatch() as call:
            out = step_fn(*args, **kwargs)
        if result is not None:
            awaited = result(out)
        else:
            awaited = out[-1] if isinstance(out, tuple) and out else out
        timer.when_ready(pick(awaited), lambda _: timer.record_exit(call))
        return out

    return watched
