"""The training loop of a language model.

A batch is a function of the step number and the state holds everything else, so an
interrupted run ends with the same weights as an uninterrupted one. The loop keeps four
rules:

1. Metrics are read one step late, so the device never waits for the host.
2. They are flushed before each evaluation and save, so a non-finite step is not saved.
3. All processes stop after the same step.
4. A step is on disk before it is evaluated, so no evaluation can cost any work. If one
   fails, training continues; if it kills the process, the resumed run repeats it. A
   point of the held-out curve needs this only until one evaluation has passed.
"""

import logging
from collections.abc import Callable

import jax

from jaxlab import config
from jaxlab.core.state import State
from jaxlab.system import logs
from jaxlab.training.loop.pending_evaluation import record_pending, take_pending
from jaxlab.training.loop.progress import ignore_write_errors
from jaxlab.training.loop.setup import Loop, open_job, open_loop, restore_or_init
from jaxlab.training.signals import Stopped, should_stop

__all__ = ["Callback", "train"]

logger = logs.get_logger(__name__)

Callback = Callable[[int, State, dict[str, jax.Array]], object]
"""Called as `callback(step, state, metrics)` after each step, on every process.

The next step donates the state, so copy whatever you keep. Reading a value waits for
the device.
"""


def train(
    run: config.Run, log_fn: logs.Sink | None = print, callback: Callback | None = None
) -> State:
    """Trains a language model for `run.steps` or `run.epochs`, resuming if it can.

    SIGTERM or SIGINT stops it after the current step, with a checkpoint. It returns
    only if the run is finished.

    Args:
        run: the config.
        log_fn: receives process 0's log messages, while warnings go to stderr. None
            leaves both to the handlers of the `logging` logger "jaxlab".
        callback: called after each step; see `Callback`.

    Returns:
        The last train state, sharded on the mesh.

    Raises:
        UserError: an invalid config, corpus, run folder or checkpoint, or a non-finite
            loss; or a signal has stopped the run, and `exit_code` is 128 plus its
            number. Nothing that was saved is lost.

    Examples:
        >>> from pathlib import Path
        >>> from jaxlab.config import GPT, Data, Run, Sample
        >>> from jaxlab.train import train
        >>> _ = Path("text.txt").write_text("to be or not to be " * 2000)
        >>> run = Run(
        ...     steps=2,
        ...     seq_len=16,
        ...     model=GPT(layers=1, width=16, heads=2),
        ...     data=Data("text.txt"),
        ...     sample=Sample(tokens=0),
        ... )
        >>> state = train(run, None, lambda step, state, metrics: print("step", step))
        step 1
        step 2
    """
    sink = None if log_fn is None else ignore_write_errors(log_fn)
    with logs.forward_to(sink, stderr_level=logging.WARNING), open_job(run) as job:
        job, state, resume_step = restore_or_init(job)
        run = job.program.run
        start = resume_step or 0
        owes_evaluation = take_pending(run.out, start)
        if start >= run.steps and not owes_evaluation:
            flag = "--steps" if run.epochs is None else "--epochs"
            logger.info(
                f"{run.out} is already at step {start} of {run.steps}; raise {flag} "
                "to continue"
            )
            return state
        with open_loop(job, state, resume_step) as loop:
            if _lacks_checkpoint(loop, run, start):
                # This comes first, as the evaluation may be what killed the run.
                loop.checkpointer.save(start, state, wait=True)
                _evaluate(loop, start, state)
            elif start and owes_evaluation:
                _evaluate(loop, start, state)
            # If this evaluation has killed the last attempt, the run does without it.
            elif not start and not owes_evaluation and _evaluates_base(run):
                _evaluate_base(loop, run, state)
            step, state = _run_steps(loop, run, state, start, callback)
    # This comes last, so that the job closes as after its last step, and not as failed.
    if step < run.steps:
        raise Stopped(loop.stop_signals, f"step {step}")
    return state


def _run_steps(
    loop: Loop, run: config.Run, state: State, start: int, callback: Callback | None
) -> tuple[int, State]:
    """Trains until the last step or a stop signal; returns that step and its state."""
    step = start
    while step < run.steps:
        previous = step
        step = step + 1
        state, metrics = loop.train_step(step, state, loop.next_batch(step))
        loop.metrics.push(step, state, metrics)  # raises if a step was not finite
        loop.sdc.check(step, state)  # silent data corruption

        preempted = should_stop(loop.stop_signals, step)
        # An island may skip ahead to its group's step.
        step, state = loop.sync_peers(step, state, preempted or step == run.steps)
        done = step >= run.steps
        final = done or preempted
        if callback is not None:
            callback(step, state, metrics)

        saves = final or _is_due(previous, step, run.checkpoint.every)
        evaluates = done or _is_due(previous, step, loop.schedule.every)
        is_covered = done or (evaluates and not loop.schedule.curve_batches)
        if _is_due(previous, step, loop.schedule.curve_every) and not is_covered:
            loop.extend_curve(step, state)
        if evaluates:
            loop.metrics.flush(state)
            with record_pending(run.out, step):
                if final:
                    loop.checkpointer.save(step, state, wait=True)
                else:
                    loop.checkpointer.secure(step, state)
                _evaluate(loop, step, state, saves)
        elif saves:
            loop.metrics.flush(state)
            loop.checkpointer.save(step, state, wait=final)
        elif loop.checkpointer.may_snapshot(step):
            loop.metrics.flush(state)
            loop.checkpointer.snapshot(step, state)

        if preempted:
            break
    return step, state


def _evaluate(loop: Loop, step: int, state: State, saves: bool = False) -> None:
    """Evaluates a step that is on disk; with `saves`, then starts its checkpoint."""
    result = loop.evaluate(state)
    if result.failure:  # unlike a snapshot, `jaxlab eval` can load a checkpoint
        loop.checkpointer.save(step, state, wait=True)
    if result.scores:
        loop.write_evaluation(step, result)
    if not loop.checkpointer.has_checkpoint(step):
        if saves:
            loop.checkpointer.save(step, state, scores=result.scores)
    elif result.scores:
        loop.checkpointer.record_scores(step, result.scores)
    if result.failure:
        logger.warning(f"warning: step {step} is saved, but {result.failure}")


def _lacks_checkpoint(loop: Loop, run: config.Run, start: int) -> bool:
    """Returns whether a checkpoint was due at the resumed step, but is missing.

    If an evaluation and a checkpoint are due at the same step, the loop writes a
    snapshot, evaluates, and only then starts the checkpoint. A run that died in between
    resumes from the snapshot, and still has to write the checkpoint.
    """
    intervals = loop.schedule.every, run.checkpoint.every
    are_both_due = start > 0 and all(_is_due(start - 1, start, x) for x in intervals)
    return are_both_due and not loop.checkpointer.has_checkpoint(start)


def _evaluates_base(run: config.Run) -> bool:
    """Returns whether the run is a fine-tune whose curve begins at step 0."""
    is_wanted = run.evaluate.every != 0 and run.evaluate.version > 1
    return is_wanted and run.init.path is not None


def _evaluate_base(loop: Loop, run: config.Run, state: State) -> None:
    with record_pending(run.out, 0):
        result = loop.evaluate(state, with_sample=False)
        if loop.schedule.curve_batches:
            loop.extend_curve(0, state)
    if result.scores:
        loop.write_evaluation(0, result)
    if result.failure:
        logger.warning(f"warning: at step 0, {result.failure}")


def _is_due(previous: int, step: int, every: int) -> bool:
    return every > 0 and step // every > previous // every
