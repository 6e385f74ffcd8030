"""Reads each step's metrics one step late, checks that they are finite, logs them."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

import jax
from tqdm import tqdm

from jaxlab.core.state import State
from jaxlab.core.step import mean_loss
from jaxlab.errors import UserError
from jaxlab.parallel import cpu_dispatch
from jaxlab.parallel.host_batch import to_host
from jaxlab.system import logs
from jaxlab.training import run_info
from jaxlab.training.inputs.rows import get_usual_length
from jaxlab.training.loop.evaluator import EvalResult
from jaxlab.training.loop.progress import log_progress
from jaxlab.training.metrics import Writer
from jaxlab.training.program import Program
from jaxlab.training.throughput import StepTimer

logger = logs.get_logger(__name__)

MAX_SILENCE_S = 30.0
"""Without a terminal, slow steps are logged this often, whatever `log_every` is."""


@dataclass
class StepMetrics:
    """Holds the latest step's metrics on the device until the next step is queued."""

    program: Program
    start: int
    """The step after which the logging begins."""
    writer: Writer
    timer: StepTimer
    bar: tqdm
    schedules: Callable[[int], dict[str, float]]
    """Returns the metrics that depend only on the step number."""
    save: Callable[[int, State], None]
    """Checkpoints the last good state after a non-finite step."""

    def __post_init__(self) -> None:
        self._synchronous = cpu_dispatch.is_synchronous()
        self._last_line = self.start, time.monotonic()
        self._pending: tuple[int, dict[str, jax.Array]] | None = None
        self._loss_sums: list[tuple[Any, Any]] = []  # since the last point

    def push(self, step: int, state: State, metrics: dict[str, jax.Array]) -> None:
        """Flushes the previous step's metrics, and holds these."""
        self.flush(state)
        self._pending = step, metrics
        if self._synchronous:  # the step has finished, so waiting gains nothing
            self.flush(state)

    def flush(self, state: State) -> None:
        """Waits for the pending metrics, and logs them if that is due.

        Raises:
            UserError: the step was not finite, and `run.on_nonfinite` is "stop".
        """
        if self._pending is None:
            return
        (step, metrics) = self._pending
        self._pending = None
        program = self.program
        run = program.run
        values = to_host(metrics)
        self.bar.update()
        if not values["finite"].all() and run.on_nonfinite == "stop":
            self._stop(step, state, float(values["loss"].mean()))
        if exchange := program.strategy.step_metrics(program.abstract, step, values):
            self.writer.scalars(step, exchange)
        scalars = run_info.step_scalars(values)
        loss = scalars["train/loss"]
        self.bar.set_postfix_str(f"loss {loss:.3f}", refresh=step == self.start + 1)
        count = scalars.get("train/loss_tokens", scalars.get("train/pairs", 1))
        if values["finite"].all() and count:
            self._loss_sums.append((loss * count, count))
        if step % run.log_every == 0 or step in (1, run.steps):
            if self._loss_sums:
                loss = scalars["train/loss"] = mean_loss(self._loss_sums)[0]
                self._loss_sums.clear()
            times = self.timer.lap(step)
            self.writer.scalars(step, scalars | self.schedules(step) | times)
            self._log_line(step, loss, times["time/tokens_per_second"])
        elif (seconds := time.monotonic() - self._last_line[1]) > MAX_SILENCE_S:
            sequences = (step - self._last_line[0]) * run.batch_size
            tokens = sequences * get_usual_length(run)
            self._log_line(step, loss, tokens / seconds)

    def skip(self, steps: int, state: State) -> None:
        """Accounts for steps that other islands took, which are not throughput."""
        self.flush(state)
        self.bar.update(steps)
        self.timer.skip(steps)
        self._last_line = self._last_line[0] + steps, self._last_line[1]

    def _log_line(self, step: int, loss: float, tokens_per_second: float) -> None:
        self._last_line = step, time.monotonic()
        if self.bar.disable:  # no terminal
            log_progress(step, self.program.run.steps, loss, tokens_per_second)

    def write_eval(self, step: int, result: EvalResult) -> None:
        """Writes an evaluation's metrics and sample, and logs its loss."""
        steps = self.program.run.steps
        tag, loss = next(iter(result.scores.items()))
        self.writer.scalars(step, result.scores)
        if result.sample:
            self.writer.text(step, "sample", f"```text\n{result.sample}\n```")
        self.writer.flush()  # a run that resumes from this step does not evaluate it
        with tqdm.external_write_mode():
            further = ""
            if (accuracy := result.scores.get("eval/accuracy")) is not None:
                pairs = result.scores["eval/pairs"]
                further = f", eval/accuracy {accuracy:.3f} on {pairs:,.0f} pair(s)"
            logger.info(f"step {step}/{steps}: {tag} {loss:.4f}{further}")
            if step == steps and result.sample:
                logger.info(f"sample:\n{result.sample}")

    def _stop(self, step: int, state: State, loss: float) -> NoReturn:
        # Independent replicas have trained on, so only a single model can be saved.
        outcome = "the last checkpoint there is intact"
        if self.program.outer is None:
            # With a nonzero `skipped`, the resumed run would reject every update.
            self.save(step - 1, state._replace(skipped=state.skipped * 0))
            outcome = "the state before it is saved there"
        # The research worker recognizes divergence by the words "is not finite".
        raise UserError(
            f"the loss or gradient of step {step} is not finite (loss {loss:.4g}) in "
            f"{self.program.run.out}; {outcome}; try a lower learning rate with "
            "--allow-change, or --on-nonfinite skip"
        )
