"""A user's recording session: the current problem, and what remains to be recorded."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.dashboard.manual import parse_manual_action, serialize_manual_action
from jaxlab.rl.envs.action_conversion import to_env_action
from jaxlab.rl.envs.api import PAD, copy_observation, is_flagged_success, score_episode
from jaxlab.rl.envs.elements import decode_page, hash_problem
from jaxlab.rl.recording.archive import Archive, Recording
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.seeds import FIRST_EVAL_SEED

MAX_REPEATS = 5
"""Seeds that are passed over because their page was recorded before, at most."""


@dataclass
class Attempt:
    """One try of a problem."""

    task: str
    seed: int
    observations: list[dict[str, Any]] = field(default_factory=list)
    actions: list[dict[str, Any]] = field(default_factory=list)
    total_reward: float = 0.0
    outcome: str = ""
    """solved, failed or crashed; empty while it runs"""
    message: str = ""
    """The outcome, in words."""


class Session:
    """Runs the environment for a user, and saves each finished episode.

    One thread must make all calls. A request that cannot be followed raises ValueError
    with a message for the user, and changes nothing.

    Args:
        run: the config.
        encoder: holds the environment, and checks that the policy has each action.
        archive: the folder of recordings.
        tasks: the tasks to record.
        episodes: the successes that each of them needs.
        log: receives a line for each saved episode.
    """

    def __init__(
        self,
        run: RLRun,
        encoder: Encoder,
        archive: Archive,
        tasks: Sequence[str],
        episodes: int,
        log: Callable[[str], Any],
    ) -> None:
        self.run = run
        self.encoder = encoder
        self.archive = archive
        self.tasks = tasks
        self.episodes = episodes
        self.log = log
        self.attempt: Attempt | None = None
        """None once every task has its episodes."""
        self._seeds = {task: _generate_seeds(run.seed, task) for task in tasks}

    def count_successes(self) -> dict[str, int]:
        """Returns the number of successful recordings of each task."""
        counts = Counter(x.task for x in self.archive.read_all()[0] if x.success)
        return {task: counts[task] for task in self.tasks}

    def start_next(self, task: str | None = None) -> None:
        """Starts a new problem of a task; None: of the one that lacks the most."""
        if task is None:
            counts = self.count_successes()
            task = min(counts, key=counts.__getitem__)
            if counts[task] >= self.episodes:
                self.attempt = None
                return
        if task not in self.tasks:
            raise ValueError(
                f"{task!r} is not one of the tasks {', '.join(self.tasks)}"
            )
        recorded = [x for x in self.archive.read_all()[0] if x.task == task]
        used_seeds = {x.seed for x in recorded}
        solved = {self._hash_recording(x) for x in recorded if x.success}
        fresh_seeds = (seed for seed in self._seeds[task] if seed not in used_seeds)
        for seed in itertools.islice(fresh_seeds, MAX_REPEATS + 1):
            attempt = self._start(task, seed)
            if attempt.outcome:
                return
            first = attempt.observations[0]
            if hash_problem(first["text"], first["image"]) not in solved:
                return

    def _hash_recording(self, recording: Recording) -> str:
        text = recording.texts[0]
        if decode_page(text) is not None:  # its hash does not depend on the pixels
            return hash_problem(text, np.zeros(0))
        return hash_problem(text, self.archive.read_image(recording.name, 0))

    def skip(self) -> None:
        """Drops the current problem for another one of its task."""
        self.start_next(self._require_attempt().task)

    def restart(self) -> None:
        """Starts the current problem again."""
        attempt = self._require_attempt()
        if attempt.outcome == "solved":
            raise ValueError("this problem is solved and saved; go to the next one")
        self._start(attempt.task, attempt.seed)

    def _require_attempt(self) -> Attempt:
        if self.attempt is None:
            raise ValueError("all tasks are recorded; choose one to record more of it")
        return self.attempt

    def _start(self, task: str, seed: int) -> Attempt:
        attempt = self.attempt = Attempt(task, seed)
        try:
            observation, _ = self.encoder.raw_env.reset(
                seed=seed, options={"task": task}
            )
            attempt.observations.append(copy_observation(observation))
        except Exception as error:  # the user's own code may raise anything
            _report_crash(attempt, error)
        return attempt

    def act(self, fields: Mapping[str, Any]) -> None:
        """Takes an action; saves the episode if that ends it."""
        attempt = self._require_attempt()
        if attempt.outcome:
            raise ValueError("this episode is over; restart it or go to the next one")
        env = self.encoder.raw_env
        vocabulary = self.encoder.vocabulary
        text = attempt.observations[-1]["text"]
        action = parse_manual_action(fields, text, vocabulary)
        tokens = self.encoder.encode_action(action, attempt.observations[-1])
        # What is executed is the policy's form of it, such as a click on its grid.
        executed = to_env_action(env, self.encoder.policy.action(tokens), text)
        try:
            observation, reward, terminated, truncated, info = env.step(executed)
            attempt.observations.append(copy_observation(observation))
            attempt.actions.append(serialize_manual_action(action, text, vocabulary))
            attempt.total_reward += float(reward)
            has_ended = bool(terminated or truncated)
            if not has_ended and len(attempt.actions) < self.run.envs.max_steps:
                return
            reward, info = score_episode(env, attempt.total_reward, info, has_ended)
        except Exception as error:
            _report_crash(attempt, error)
            return
        success = reward >= 1 or is_flagged_success(reward, info)
        self._save(attempt, reward, success, at_limit=not terminated)

    def _save(
        self, attempt: Attempt, reward: float, success: bool, at_limit: bool
    ) -> None:
        observations = attempt.observations
        recording = Recording(
            env=self.run.envs.id,
            task=attempt.task,
            seed=attempt.seed,
            reward=reward,
            success=success,
            screenshots="plain",
            texts=[x["text"] for x in observations],
            word_ids=[_strip_padding(x["instruction"].tolist()) for x in observations],
            actions=attempt.actions,
        )
        try:
            self.archive.write(recording, [x["image"] for x in observations])
        except UserError as error:
            attempt.outcome = "crashed"
            attempt.message = f"The episode was not saved: {error}."
            return
        if success:
            verdict = "The success check passed."
        elif getattr(self.encoder.raw_env.unwrapped, "is_feasible", True) is False:
            verdict = (
                "This problem is infeasible, so it will not be cloned; press Decline "
                "before anything has changed."
            )
        elif at_limit:
            verdict = (
                f"The episode reached its limit of {len(attempt.actions)} actions, so "
                "it will not be cloned; raise envs.max_steps if the task needs more."
            )
        else:
            partial = f" (reward {reward:.2f})" if reward else ""
            verdict = f"The success check failed{partial}, so it will not be cloned."
        attempt.outcome = "solved" if success else "failed"
        attempt.message = f"{verdict} Saved as {recording.name}."
        self.log(attempt.message)


def _generate_seeds(run_seed: int, task: str) -> Iterator[int]:
    rng = Random(f"{run_seed}/record/{task}")
    while True:
        yield rng.randrange(FIRST_EVAL_SEED)


def _report_crash(attempt: Attempt, error: Exception) -> None:
    attempt.outcome = "crashed"
    attempt.message = f"The environment raised {type(error).__name__}: {error}"


def _strip_padding(word_ids: list[int]) -> list[int]:
    while word_ids and word_ids[-1] == PAD:
        word_ids.pop()
    return word_ids
