"""Checks candidates against a baseline, times them interleaved, and chooses one."""

import contextlib
import datetime
import gc
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.errors import UserError
from jaxlab.overlap.tuning import comparison, result, store, trial
from jaxlab.overlap.tuning._compat import get_compiler_options
from jaxlab.overlap.tuning.consensus import (
    BlockedError,
    RejectedError,
    all_gather,
    run_on_hosts,
)
from jaxlab.overlap.tuning.result import Row, Tuning
from jaxlab.overlap.tuning.trial import Trial, Workload
from jaxlab.system import logs

logger = logs.get_logger(__name__)

MAX_ROUNDS = 100
DROP_BELOW_SPEEDUP = 0.9
"""A candidate whose speedup is certainly below this is not timed further."""
PROGRESS_INTERVAL_S = 15.0

Builder = Callable[[], Any]
"""Returns a candidate's jitted step, or raises RejectedError with a reason."""


class _Reference(NamedTuple):
    """The baseline or its VJP, and the outputs that a candidate's must have."""

    trial: Trial
    workload: Workload
    expected: dict[tuple[Any, ...], comparison.Expectation]


def search(
    candidates: Mapping[str, Builder],
    workload: Workload,
    setup: dict[str, str],
    *,
    seconds: float,
    check_vjp: bool = False,
) -> Tuning:
    """Measures the candidates, and returns the same result on all processes.

    Args:
        candidates: by name; the first is the baseline.
        workload: their arguments.
        setup: from `store.describe_setup`.
        seconds: the time after which no round starts, beyond `result.MIN_ROUNDS`.
        check_vjp: also differentiate each candidate, and compare the gradients.

    Raises:
        UserError: the baseline fails, the processes disagree on what to tune, or a
            candidate has blocked the devices.
    """
    deadline = time.monotonic() + seconds
    tasks = all_gather([setup["program"], *candidates])
    if other := next((i for i, task in enumerate(tasks) if task != tasks[0]), 0):
        raise UserError(
            f"processes 0 and {other} tune different programs or candidates; start all "
            "with the same config and flags"
        )
    state = _Search(next(iter(candidates)), workload, setup)
    state.prepare(candidates, check_vjp)
    state.time_rounds(deadline)
    rows = tuple(map(state.summarize, candidates))
    now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    notes = dict.fromkeys(note for x in all_gather(state.notes) for note in x)
    tuning = Tuning(result.choose_winner(rows), rows, setup, now, tuple(notes))
    return store.from_json(all_gather(store.to_json(tuning))[0])._replace(setup=setup)


class _Search:
    """The candidates that are still in the search, and the reasons of the others."""

    def __init__(self, baseline: str, workload: Workload, setup: dict[str, str]):
        self._baseline = baseline
        self._workload = workload
        self._setup = setup
        self._blocking = store.load_blocking(setup)
        self._rejected = dict(self._blocking)
        self._trials: dict[str, Trial] = {}
        self._times: dict[str, list[float]] = {}
        self._has_garbage = False
        self.notes: list[str] = []

    def prepare(self, candidates: Mapping[str, Builder], check_vjp: bool) -> None:
        """Compiles each candidate, and checks it against the baseline."""
        references: dict[str, _Reference] = {}
        start = time.monotonic()
        for i, (name, build) in enumerate(candidates.items(), 1):
            if name in self._rejected:
                continue
            logger.info(
                f"[{i}/{len(candidates)}] {name}: compiling and checking "
                f"({time.monotonic() - start:.0f} s so far)"
            )
            with self._reject_on_failure(name):
                step = run_on_hosts(build)
                if name == self._baseline:
                    references = self._record_baseline(step, check_vjp)
                    self._trials[name] = references["output"].trial
                    continue
                trials = [_check(name, step, *x) for x in references.items()]
                self._trials[name] = trials[0]

    def _record_baseline(self, step: Any, check_vjp: bool) -> dict[str, _Reference]:
        references = {"output": _record(self._baseline, step, self._workload)}
        if check_vjp:
            workload = Workload(self._workload.abstract, self._workload.make_args)
            try:
                vjp = _vjp(step, workload)
                references["gradient"] = _record(self._baseline, vjp, workload)
            except RejectedError as error:
                self.notes.append(f"Gradients are not checked: {error}")
        for what, reference in references.items():
            for path, expectation in reference.expected.items():
                if np.any(expectation.values != expectation.values):
                    name = what + jax.tree_util.keystr(path)
                    self.notes.append(f"The baseline's {name} has NaNs")
                    break
        return references

    def time_rounds(self, deadline: float) -> None:
        """Calls each candidate once a round, in an order that changes every round."""
        running = list(self._trials)
        next_report = 0.0
        self._times = {name: [] for name in running}
        for index in range(MAX_ROUNDS):
            if index >= result.MIN_ROUNDS:
                running = [name for name in running if self._may_win(name)]
                if len(running) == 1 or any(all_gather(time.monotonic() > deadline)):
                    return
            if (now := time.monotonic()) >= next_report:
                next_report = now + PROGRESS_INTERVAL_S
                left = max(deadline - now, 0)
                names = ", ".join(running)
                logger.info(f"timing {names}: round {index + 1}, {left:.0f} s left")
            for name in np.random.default_rng(index).permutation(running).tolist():
                with self._reject_on_failure(name):
                    seconds = trial.time_call(self._trials[name], self._workload)
                    self._times[name].append(max(all_gather(seconds)))
            running = [name for name in running if name not in self._rejected]

    def _may_win(self, name: str) -> bool:
        return self._estimate_speedup(name).high >= DROP_BELOW_SPEEDUP

    def _estimate_speedup(self, name: str) -> result.Speedup:
        return result.estimate_speedup(self._times[self._baseline], self._times[name])

    def summarize(self, name: str) -> Row:
        """Returns a candidate's row of the table."""
        if name in self._rejected:
            return Row(name, self._rejected[name])
        return Row(
            name,
            seconds=statistics.median(self._times[name]),
            speedup=self._estimate_speedup(name),
            rounds=len(self._times[name]),
            memory_bytes=trial.count_bytes(self._trials[name], arguments=True),
            compile_seconds=self._trials[name].compile_seconds,
        )

    @contextlib.contextmanager
    def _reject_on_failure(self, name: str) -> Iterator[None]:
        if self._has_garbage:
            gc.collect()  # a failure's traceback holds arguments, in a reference cycle
            self._has_garbage = False
        try:
            yield
        except (RejectedError, BlockedError) as error:
            if name == self._baseline:
                raise UserError(
                    f"the baseline ({name}) must run before anything can be compared "
                    f"with it, and it fails: {error}"
                ) from error
            if isinstance(error, BlockedError):
                reason = f"it blocked the devices in the previous attempt: {error}"
                store.save_blocking(self._setup, self._blocking | {name: reason})
                all_gather(None)  # a launcher ends all processes when the first exits
                raise UserError(
                    f"candidate {name} failed and left other processes waiting in a "
                    f"collective: {error}; tune again, which will skip it"
                ) from error
            self._rejected[name] = str(error)
            self._has_garbage = True
            logger.info(f"{name} is not timed: {error}")


def _vjp(step: Any, workload: Workload) -> Any:
    options = get_compiler_options(step.lower(*workload.abstract))
    # A jit with compiler options cannot be nested.
    return jax.jit(comparison.differentiate(step.__wrapped__), compiler_options=options)


def _record(name: str, step: Any, workload: Workload) -> _Reference:
    """Runs the baseline twice, to learn its outputs and their sensitivity."""
    lowered = run_on_hosts(lambda: step.lower(*workload.abstract))
    baseline = trial.compile_trial(name, lowered)
    precision = comparison.estimate_precision(lowered.as_text(), jax.default_backend())
    exact = trial.record_call(baseline, workload)
    perturbed = trial.record_call(baseline, workload, noise=precision)
    expected = comparison.calibrate(exact, perturbed, precision)
    return _Reference(baseline, workload, expected)


def _check(name: str, step: Any, what: str, reference: _Reference) -> Trial:
    """Compiles a candidate or its VJP; RejectedError unless it matches `reference`."""

    def describe_outputs(stage: Any) -> Any:
        leaves, tree = jax.tree.flatten(stage.out_info)
        return tree, [(x.shape, x.dtype) for x in leaves]

    def lower() -> Any:
        fn = _vjp(step, reference.workload) if what == "gradient" else step
        lowered = fn.lower(*reference.workload.abstract)
        if describe_outputs(lowered) != describe_outputs(reference.trial.compiled):
            raise RejectedError(f"wrong result: the {what} has other shapes or dtypes")
        return lowered

    candidate = trial.compile_trial(name, run_on_hosts(lower))
    call = trial.record_call(candidate, reference.workload, like=reference.trial)
    run_on_hosts(partial(comparison.compare, call.outputs, reference.expected, what))
    return candidate
