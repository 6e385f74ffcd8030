"""Profiles a running program or probes its links, at the supervisor's request.

Step times show that a job has slowed down, but not why. So the supervisor asks all
ranks to profile a few steps (`profile`) or to measure link latencies (`probe`). All
ranks must start at the same step, so a request names a future one. If a rank gets the
request too late, the others wait for it, which the supervisor treats as a hang.

While the job is healthy, a `learn` request records a reference profile and compiles the
probe. All ranks keep the same reference, so they agree on whether communication has
slowed down, and then probe the links immediately. If the program itself profiles on any
rank, it takes precedence, and the reply is `busy`.
"""

import contextlib
import json
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import chex
import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import AxisType, Mesh

from jaxlab.health._compat import capture_profile_if_free
from jaxlab.health.measurement.link_probe import ppermute_probe
from jaxlab.health.measurement.profiler import collective_times
from jaxlab.health.measurement.recorder import Recorder
from jaxlab.health.messages import ProfileReply
from jaxlab.health.protocol import MAX_PROFILE_STEPS, encode_delays
from jaxlab.health.types import Diagnosis, Kind, Phase, format_list, format_ms
from jaxlab.system.files import write_text

REQUEST_KINDS = ("learn", "profile", "probe")
MIN_SLOWDOWN = 0.1
"""Slowdown that is ignored, as a fraction of the healthy step time."""
MIN_EXPLAINED_FRACTION = 0.5
"""Fraction of the slowdown that a cause must explain to be reported."""
TICK_S = 0.005
"""Seconds between wake-ups of the thread that measures pauses."""


class OnDemandProfiler:
    """Polls for profile and probe requests before each step, and serves them."""

    def __init__(self, request: str | Path, result: str | Path, recorder: Recorder):
        """Requests are read from the file `request`; rank 0 writes to `result`."""
        self._request = str(request)
        self._result = Path(result)
        self._recorder = recorder
        self._request_mtime = 0
        self._pending: dict[str, Any] | None = None
        self._profile: contextlib.ExitStack | None = None
        self._profiles: list[Any] = []
        self._active: dict[str, Any] = {}
        self._reference: ProfileTimes | None = None
        self._steps_left = 0

    def wrap(self, step_fn: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps `step_fn` so that requests are served around its calls."""

        def wrapped(*args: Any, **kwargs: Any) -> Any:
            self._before_step(args)
            out = step_fn(*args, **kwargs)
            self._after_step(out)
            return out

        return wrapped

    @contextlib.contextmanager
    def around_step(self) -> Iterator[None]:
        """Serves requests around a block that runs one step to completion."""
        self._before_step(())
        yield
        self._after_step(())

    def _before_step(self, args: chex.ArrayTree) -> None:
        try:
            mtime = os.stat(self._request).st_mtime_ns
            if mtime != self._request_mtime:
                self._request_mtime = mtime
                self._pending = _parse_request(Path(self._request).read_text())
        except OSError, KeyError, TypeError, ValueError, OverflowError:
            pass  # no request, or a malformed one
        request = self._pending
        if request is None or self._recorder.current < request["step"]:
            return
        self._pending = None
        if self._recorder.current > request["step"]:
            return  # a stale request, from before a restart
        jax.block_until_ready(args)
        if request["kind"] == "probe":
            with self._recorder.phase(Phase.OTHER):
                delay = ppermute_probe(make_process_mesh())
            self._reply(ProfileReply(id=request["id"], delay=encode_delays(delay)))
            return
        self._profile = contextlib.ExitStack()
        self._active = request
        self._steps_left = request["steps"]
        self._profiles = self._profile.enter_context(capture_profile_if_free())
        self._paused = self._profile.enter_context(measure_pauses())

    def _after_step(self, out: chex.ArrayTree) -> None:
        if self._profile is None:
            return
        self._steps_left -= 1
        if self._steps_left:
            return
        jax.block_until_ready(out)
        paused = np.float32(sum(self._paused) / self._active["steps"])
        with self._recorder.phase(Phase.OTHER):
            self._profile.close()
            self._profile = None
            if not np.all(multihost_utils.process_allgather(len(self._profiles))):
                self._reply(ProfileReply(id=self._active["id"], busy=True))
                return
            try:
                measured = collective_times(self._profiles[0]).per_process()
            except ValueError as error:  # for example, a program without collectives
                self._reply(ProfileReply(id=self._active["id"], failed=str(error)))
                return
            all_paused = np.atleast_1d(multihost_utils.process_allgather(paused))
            times = ProfileTimes(
                measured.step,
                measured.wait,
                measured.local,
                measured.pure_comm,
                paused=all_paused[None].astype(float),
            )
            lists: Any = {name: x.tolist() for name, x in times._asdict().items()}
            reply = ProfileReply(id=self._active["id"], **lists)
            if self._active["kind"] == "learn":
                self._reference = times
                ppermute_probe(make_process_mesh(), reps=1, retries=0)  # compiles
            elif self._reference is not None:
                if compare_profiles(self._reference, times).kind == Kind.COMM_SLOW:
                    delay = ppermute_probe(make_process_mesh())
                    reply["delay"] = encode_delays(delay)
        self._reply(reply)

    def _reply(self, reply: ProfileReply) -> None:
        if jax.process_index() == 0:
            write_text(self._result, json.dumps(reply))


def _parse_request(text: str) -> dict[str, Any] | None:
    request = json.loads(text)
    if not isinstance(request, Mapping) or request.get("kind") not in REQUEST_KINDS:
        return None
    steps = min(max(int(request["steps"]), 2), MAX_PROFILE_STEPS)
    integers = {name: int(request[name]) for name in ("step", "id")}
    return {**request, **integers, "steps": steps}


def make_process_mesh() -> Mesh:
    """Returns a mesh with one device per process, in process order."""
    first = {d.process_index: d for d in reversed(jax.devices())}
    devices = np.array([first[i] for i in sorted(first)])
    return Mesh(devices, ("rank",), axis_types=(AxisType.Auto,))


@contextlib.contextmanager
def measure_pauses() -> Iterator[list[float]]:
    """Measures how long this process is descheduled while the block runs.

    A thread wakes every `TICK_S` seconds and appends its lateness to the yielded list.
    It is late if the process is stopped by a signal, throttled by a quota or starved of
    CPU, or if other code holds the GIL. (/proc/PID/schedstat misses the first case.)
    """
    late: list[float] = []
    done = threading.Event()

    def tick() -> None:
        before = time.monotonic()
        while not done.wait(TICK_S):
            now = time.monotonic()
            if now - before > 2 * TICK_S:
                late.append(now - before - TICK_S)
            before = now

    thread = threading.Thread(target=tick, name="jaxlab-pauses", daemon=True)
    thread.start()
    try:
        yield late
    finally:
        done.set()
        thread.join()


class ProfileTimes(NamedTuple):
    """The result of a profile: durations in seconds of T steps on n ranks."""

    step: np.ndarray
    """[T, n]: step time."""
    wait: np.ndarray
    """[T, n]: time spent waiting for other ranks in collectives."""
    local: np.ndarray
    """[T, n]: time outside collectives."""
    pure_comm: np.ndarray
    """[T]: communication time, excluding waits."""
    paused: np.ndarray
    """[1, n]: time per step for which the process was descheduled."""


def parse_profile(body: Mapping[str, Any]) -> ProfileTimes:
    """Parses a `ProfileReply`; raises KeyError, TypeError or ValueError if invalid."""
    times = ProfileTimes(
        *(np.array(body[name], float) for name in ProfileTimes._fields)
    )
    if times.step.ndim != 2 or not times.step.size:
        raise ValueError("the profile has no steps")
    if not times.step.shape == times.wait.shape == times.local.shape:
        raise ValueError("the profile's arrays differ in shape")
    if times.paused.shape != (1, times.step.shape[1]):
        raise ValueError("the profile's arrays differ in the number of ranks")
    if times.pure_comm.shape != times.step.shape[:1]:
        raise ValueError("the profile's pure_comm does not have one entry per step")
    if not all(np.isfinite(table).all() for table in times):
        raise ValueError("the profile has times that are not finite")
    return times


def compare_profiles(before: ProfileTimes, now: ProfileTimes) -> Diagnosis:
    """Attributes a slowdown to a cause by comparing `now` with the healthy `before`.

    Three causes are tried in order. To be reported, its median over steps must have
    grown by at least half as much as the step time:

    1. A rank's process is descheduled more than the others. This comes first because it
       delays collectives, which resembles slow communication, and makes the ranks that
       wait for it seem slow too.
    2. Communication is slow. This precedes local work because a rank that waits for a
       late message starts its work late, which resembles more work.
    3. A rank's local work has grown more than that of the others.
    """

    def median(x):
        return np.median(np.asarray(x, float), axis=0)

    step = float(np.median(median(before.step)))
    slowdown = float(np.median(median(now.step))) - step
    needed = MIN_EXPLAINED_FRACTION * slowdown
    text = f"steps have become {format_ms(slowdown)} longer"

    def attribute(cause, before, now):
        """Returns the ranks for which this time grew more than for the others."""
        growth = median(now) - median(before)
        if (n := len(growth)) > 1:
            growth = growth - [np.median(np.delete(growth, i)) for i in range(n)]
        ranks = tuple(int(i) for i in np.flatnonzero(growth > needed))
        if not ranks:
            return None
        largest = float(growth[list(ranks)].max())
        detail = f", the {cause} of rank {format_list(ranks)} by {format_ms(largest)}"
        confidence = 1 - needed / (2 * largest)
        return Diagnosis(
            Kind.NONCOMM_SLOW, ranks, (), "rank", text + detail, confidence
        )

    if slowdown <= MIN_SLOWDOWN * step:
        evidence = f"the step time is unchanged ({slowdown * 1e3:+.3g} ms)"
        return Diagnosis(Kind.HEALTHY, evidence=evidence, confidence=0.5)
    if diagnosis := attribute("pauses", before.paused, now.paused):
        return diagnosis
    comm = float(median(now.pure_comm) - median(before.pure_comm))
    if comm > needed:
        text += f", the communication by {format_ms(comm)}"
        confidence = 1 - needed / (2 * comm)
        return Diagnosis(Kind.COMM_SLOW, (), (), "none", text, confidence)
    if diagnosis := attribute("local work", before.local, now.local):
        return diagnosis
    local = float(np.median(median(now.local) - median(before.local)))
    text += f", the local work of all ranks by {format_ms(local)}"
    return Diagnosis(Kind.NONCOMM_SLOW, (), (), "all", text, 0.5)
