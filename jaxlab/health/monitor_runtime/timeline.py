"""Records when a process's steps run, and what its training thread does meanwhile.

The training thread only reads the clock and appends to queues. A second thread waits
for the output of each computation that a step launches, so dispatch stays asynchronous,
and a step need not return an array. A supervisor's recorder gets the same measurements.
"""

import atexit
import collections
import contextlib
import dataclasses
import gc
import math
import re
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.core import Tracer

from jaxlab.health.measurement.recorder import Dispatch, Recorder, StepTimer
from jaxlab.health.monitor_runtime._compat import (
    find_hook_state,
    may_run_inline,
    observe_launches,
    unwrap_key,
)
from jaxlab.health.monitor_runtime.accounting import (
    IN_FLIGHT,
    INLINE,
    MAY_WAIT,
    PAUSES,
    Event,
)
from jaxlab.health.monitor_runtime.host_collectives import sample_waits
from jaxlab.system.replicas import is_boxed

MAX_QUEUED = 500_000  # steps or events, in case their reader is stuck on a file system
MAX_CALLS = 256  # in one step
MAX_HELD_SIZE = 2**18  # elements; larger intermediate results are not kept alive
MAX_UNQUEUED_CALLS = 2  # unfinished ones, behind which a launch does not block
MIN_GC_S = 2e-4  # shorter collections count as whatever they interrupt
EXIT_TIMEOUT_S = 60.0


@dataclasses.dataclass(slots=True)
class Call:
    """A call of a step function."""

    returned: float
    """When it returned; until then, when it began or last launched a computation."""
    ready: float = -math.inf
    """When the latest output was ready; NaN if that was donated unseen."""
    is_done: bool = False


@dataclasses.dataclass(slots=True)
class Step:
    """A step of the training loop."""

    epoch: int
    """The number of times that the step counter has restarted."""
    number: int
    begin: float
    calls: list[Call] = dataclasses.field(default_factory=list)
    loss: Any = None
    compiled: tuple[float, str] = (0.0, "")
    """The seconds and the function of its longest compilation."""
    closed: float = math.nan
    """When the next step began."""


class Timeline(StepTimer):
    """Fills the queues `steps` and `events`, which another thread empties."""

    def __init__(self, recorder: Recorder | None, has_reader: bool = True) -> None:
        self.steps = collections.deque[Step](maxlen=MAX_QUEUED * has_reader)
        self.events = collections.deque[Event](maxlen=MAX_QUEUED * has_reader)
        self.call_count = self.finished_count = 0
        """Calls that have returned, and those whose output has become ready."""
        self.progress = 0
        """Changes whenever the loop is seen to advance."""
        self.training_thread = threading.get_ident()
        self.hook_state = find_hook_state()
        self.uses_jax = False
        self.first_step: int | None = None
        """The number of the first step, if the loop gives none."""
        self.background_tasks = 0
        self.background_at = -math.inf
        """When a block of `Monitor.background_work` last began or ended."""
        self._step: Step | None = None
        self._first_fn: object = None
        self._numbered = False
        self._pauses = 0
        self._compiling: dict[int, list[float]] = {}  # start times, by thread
        self._inline: dict[str, bool] = {}  # by function name
        self._gc_start = math.inf
        self._last_gc = (0.0, 0.0)
        self._last_end = self._usual = 0.0  # of computations
        super().__init__(recorder)
        gc.callbacks.append(self._on_gc)
        self._sections: list[str] = []
        self._closed = threading.Event()
        self._sampler = threading.Thread(
            target=self._watch, name="jaxlab-sampler", daemon=True
        )
        self._sampler.start()

    def close(self, timeout: float, failed: bool = False) -> None:
        """Stops recording, and waits up to `timeout` seconds for running steps."""
        self._closed.set()
        self._sampler.join(timeout)
        self._close_step(time.monotonic())
        with contextlib.suppress(ValueError):  # the program has cleared the list
            gc.callbacks.remove(self._on_gc)
        self.stop(timeout)
        if self._waiter.is_alive() and not failed:
            # A thread that leaves native code while Python shuts down aborts it.
            atexit.register(self._waiter.join, EXIT_TIMEOUT_S)

    @property
    def step_number(self) -> int:
        """The number of the current step; 0 before the first."""
        return self._step.number if self._step else 0

    @property
    def has_step_numbers(self) -> bool:
        """Whether the loop gives its step numbers, or at least the first."""
        return self._numbered or self.first_step is not None

    @property
    def has_hidden_progress(self) -> bool:
        """Whether the loop has made progress that its step numbers cannot show.

        That is so if the numbers have restarted, as in a new epoch, or if the loop
        gives no numbers and is past its first step. In both cases, a loop that resumes
        from a checkpoint may report the same numbers again. The first step does not
        count, since it may be a repeat of the saved step.
        """
        if (step := self._step) is None:
            return False
        return step.epoch > 0 or (not self.has_step_numbers and step.number > 0)

    @property
    def is_paused(self) -> bool:
        """Whether the training thread is in a pause or compiles."""
        return bool(self._pauses or self._compiling.get(self.training_thread))

    def set_first_step(self, number: int) -> None:
        """Counts the steps from `number`, unless the loop gives its own numbers."""
        self.first_step = number
        if self.recorder is not None:
            self.recorder.count_from(number)

    def begin_step(self, number: Any) -> None:
        """Ends the current step and begins one with this number."""
        if self.recorder is not None:
            self.recorder.step(number)
        self._numbered = True
        self.progress += 1
        try:
            # Reading a device array would wait for it, so those steps are counted.
            number = None if isinstance(number, jax.Array) else int(number)
        except TypeError, ValueError, OverflowError:
            number = None
        step = self._step
        if step is None or step.calls or step.number != number:
            self._open_step(number)

    def record_loss(self, loss: Any) -> None:
        """Attaches a loss, unread, to the current step."""
        loss = loss.stacked if is_boxed(loss) else loss
        if self._step is not None and not isinstance(loss, Tracer):
            if isinstance(loss, jax.Array) and not loss.is_fully_replicated:
                # JAX lists an array's shards on first use, without a lock. If the
                # reporter's thread did that, the loop could see half of the list.
                with contextlib.suppress(RuntimeError):  # deleted
                    _ = loss.addressable_shards
            self._step.loss = loss

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """Records a block of the training thread under a name."""
        if threading.get_ident() != self.training_thread:
            yield
            return
        is_pause = name in PAUSES
        self._pauses += is_pause
        start = time.monotonic()
        self.events.append((start, name, True))
        self._sections.append(name)
        if name == "peers":
            self._record_wait(0.0)
        try:
            if name == "input":
                with self._observe_loader():
                    yield
            else:
                yield
        finally:
            end = time.monotonic()
            self.events.append((end, name, False))
            if name == "peers":
                self._record_wait(end - start)
                self._record_wait(None)
            self._sections.remove(name)
            self.progress += 1
            self._pauses -= is_pause

    def _watch(self) -> None:
        """Counts the time in JAX's host collectives as a section "peers"."""
        for seconds in sample_waits(lambda: self.training_thread, self._closed.wait):
            # In a timed block, a collective also waits for the step's own computation.
            if "device" in self._sections or "peers" in self._sections:
                continue
            self._record_wait(seconds)
            if seconds:
                now = time.monotonic()
                self.events.extend(
                    ((now - seconds, "peers", True), (now, "peers", False))
                )

    def _record_wait(self, seconds: float | None) -> None:
        if self.recorder is not None:
            self.recorder.record_wait(seconds)

    @contextlib.contextmanager
    def _observe_loader(self) -> Iterator[None]:
        """Records from when a loader uses the device, where it queues behind steps."""
        start = time.monotonic()
        since = math.inf

        def on_launch(fun: Any, out: Any) -> None:
            nonlocal since
            # If steps have piled up, the launch itself may have waited for a slot.
            has_backlog = self.call_count - self.finished_count > MAX_UNQUEUED_CALLS
            since = min(since, start if has_backlog else time.monotonic())

        try:
            with observe_launches(self.hook_state, on_launch):
                yield
        finally:
            now = time.monotonic()
            if self.recorder is not None and not self._pauses:
                self.recorder.record_loading(min(since, now) - start)
            if since < math.inf:
                self.events.extend(((since, MAY_WAIT, True), (now, MAY_WAIT, False)))

    @contextlib.contextmanager
    def time_block(self) -> Iterator[None]:
        """Records a block that runs a step to its end."""
        with self.dispatch() as dispatch, self.section("device"):
            yield
        self._add_call(call := Call(time.monotonic()))
        self._finish(dispatch, call)

    def time_call(
        self, step_fn: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Calls `step_fn`, and records that; inside a pause, only for the recorder."""
        if self._stopped or threading.get_ident() in self.dispatches:
            return step_fn(*args, **kwargs)
        if self._pauses:
            with self.dispatch() as dispatch:
                out = step_fn(*args, **kwargs)
            self.when_ready(_pick(_find_arrays(out)), lambda _: self._finish(dispatch))
            return out
        self._count_step(step_fn)
        call = Call(time.monotonic())
        launched = set[int]()

        def on_launch(fun: Any, out: Any) -> None:
            if not self.is_paused and (arrays := _find_arrays(out)):
                launched.update(map(id, arrays))
                self._add_launch(call, None if fun is step_fn else fun, _pick(arrays))

        with self.dispatch() as dispatch, self.section("host"):
            with observe_launches(self.hook_state, on_launch):
                out = step_fn(*args, **kwargs)
            # Without an observed launch, the first argument may be updated in place.
            arrays = _find_arrays(out) or _find_arrays(() if launched else args[:1])
            output = _pick(arrays)
            if not launched or (arrays and launched.isdisjoint(map(id, arrays))):
                self._add_launch(call, None, output)
        call.returned = time.monotonic()
        if is_step := output is not None or not arrays:  # else it was only traced
            self._add_call(call)
        self.when_ready(
            output, lambda _: self._finish(dispatch, call if is_step else None)
        )
        return out

    def _add_launch(self, call: Call, fun: Any, output: Any) -> None:
        """Records a computation. `fun` is None if it may have taken the whole call."""
        since = call.returned
        now = time.monotonic()
        call.returned = now
        name = getattr(fun, "__name__", "")
        self.uses_jax |= output is not None
        if not is_ready(output):
            self._inline.setdefault(name, False)
            self.events.append((now, IN_FLIGHT, True))
            is_held = fun is None or output.size <= MAX_HELD_SIZE
            held = output if is_held else weakref.ref(output)
            self.when_ready(held, lambda is_seen: self._on_ready(call, now, is_seen))
            return
        if fun is not None and output.is_fully_addressable:  # else it waits for peers
            if name not in self._inline:
                is_builtin = str(getattr(fun, "__module__", "")).startswith("jax.")
                self._inline[name] = not is_builtin and may_run_inline(name, output)
            if not self._inline[name]:
                return
        self.events.extend(((since, INLINE, True), (now, INLINE, False)))

    def _count_step(self, step_fn: object) -> None:
        """Begins a new step before a call of `step_fn`, if one is due.

        If the loop does not mark its steps, a step begins whenever the function that
        began the current step is called again. In any loop, a step also begins if there
        is none yet, or if the current one has `MAX_CALLS` calls.
        """
        step = self._step
        if step is None or len(step.calls) >= MAX_CALLS:
            self._open_step(None)
        elif not self._numbered and step.calls and step_fn is self._first_fn:
            self._open_step(None)
        if self._step is None or not self._step.calls:
            self._first_fn = step_fn
            self.training_thread = threading.get_ident()

    def _open_step(self, number: int | None) -> None:
        now = time.monotonic()
        last = self._step
        self._close_step(now)
        epoch, previous = (last.epoch, last.number) if last else (0, -1)
        if number is None or abs(number) >= 2**62:
            number = previous + 1 if last else self.first_step or 0
        self.training_thread = threading.get_ident()
        self._step = Step(epoch + (number <= previous), number, now)

    def _close_step(self, now: float) -> None:
        # The time of a step that was skipped goes to the next one.
        if (step := self._step) is not None and (step.calls or not self.call_count):
            step.closed = now
            self.steps.append(step)

    def _add_call(self, call: Call) -> None:
        if self._step is not None:
            self._step.calls.append(call)
        self.call_count += 1

    def _on_ready(self, call: Call, launched: float, is_seen: bool) -> None:
        end = time.monotonic()
        start = max(self._last_end, launched)
        # A collection holds the GIL, so it hides when the output became ready.
        gc_start, gc_end = self._last_gc
        gc_start = gc_start if end - gc_end < 0.01 else self._gc_start
        if gc_start < end:
            end = min(max(gc_start, start + self._usual), end)
        elif is_seen:
            self._usual = end - start
        self._last_end = end
        call.ready = end if is_seen else math.nan
        self.events.append((end, IN_FLIGHT, False))

    def _finish(self, dispatch: Dispatch, call: Call | None = None) -> None:
        self.record_exit(dispatch)
        self.progress += 1
        if call is not None:
            call.is_done = True
            self.finished_count += 1

    def _on_gc(self, phase: str, info: dict[str, int]) -> None:
        if self.recorder is not None:
            self.recorder.on_gc(phase, info)
        now = time.monotonic()
        start = self._gc_start
        if phase == "start":
            self._gc_start = now
            return
        if now - start >= MIN_GC_S:
            self._last_gc = start, now
            self.events.extend(((start, "gc", True), (now, "gc", False)))
        self._gc_start = math.inf

    def on_compilation(self, name: str, begins: bool) -> None:
        """Records the training thread's compilations; nested ones count as one."""
        super().on_compilation(name, begins)
        now = time.monotonic()
        step = self._step
        thread = threading.get_ident()
        if begins and thread == self.training_thread:
            self._compiling.setdefault(thread, []).append(now)
        elif not begins and self._compiling.get(thread):
            start = self._compiling[thread].pop()
            self.progress += 1
            if step is not None and not self.is_paused:
                name = re.sub(r"^jit\((.*)\)$", r"\1", name)
                step.compiled = max(step.compiled, (now - start, name))
                cause = "compilation"
                self.events.extend(((start, cause, True), (now, cause, False)))


def is_ready(x: Any) -> bool:
    """Returns False only for an array that is still being computed."""
    try:
        return not isinstance(x, jax.Array) or x.is_deleted() or x.is_ready()  # pyright: ignore
    except RuntimeError, AttributeError:  # donated just now, or no plain array
        return True


def _find_arrays(out: Any) -> list[Any]:
    """Returns the arrays in a tuple's last element, or else in the whole output."""
    for tree in (*out[-1:], out) if isinstance(out, tuple) else (out,):
        with contextlib.suppress(Exception):  # a container that JAX cannot flatten
            if arrays := [x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array)]:
                return arrays
    return []


def _pick(arrays: list[Any]) -> Any:
    """Returns a small array to wait for; None if there is none, or only a tracer."""
    array = min(arrays[:4] + arrays[-4:], key=lambda x: x.size, default=None)
    return None if isinstance(array, Tracer) else unwrap_key(array)
