"""A user's recording session: the current problem, and what remains to be recorded."""

import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random
from typing import Any

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.episode import ActiveEpisode
from jaxlab.rl.envs.elements import decode_page, hash_problem
from jaxlab.rl.recording import views
from jaxlab.rl.recording.archive import Archive, Recording
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.views import Attempt
from jaxlab.rl.seeds import FIRST_EVAL_SEED

MAX_REPEATS = 5
"""Seeds that are passed over because their page was recorded before, at most."""


class Session:
    """The `Player` that runs an environment itself, and saves each finished episode.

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
        self.has_quit = threading.Event()
        self._seeds = {task: _generate_seeds(run.seed, task) for task in tasks}

    def describe(self) -> dict[str, Any]:
        """Returns everything that the page shows, except for the images."""
        attempt = self.attempt
        # Anyone may have deleted its recording, which revokes its outcome.
        if attempt and attempt.saved_as not in ("", *self.archive.list_names()):
            attempt.outcome = "deleted"
            attempt.message = f"The recording {attempt.saved_as} was deleted."
        return {
            "folder": str(self.archive.folder),
            "episodes": self.episodes,
            "counts": list(self.count_successes().items()),
            "recordings": views.list_recordings(self.archive),
            "problem": views.describe_problem(self.attempt, self.encoder),
        }

    def apply(self, command: Mapping[str, Any]) -> None:
        """Follows a command, or raises ValueError with a message for the user."""
        match command:
            case {"do": "quit"}:
                self.has_quit.set()
            case {"do": "delete", "name": str(name)}:
                self.archive.delete(name)
                if self.attempt is None:
                    self.start_next()
            case {"do": "act", "action": dict(action)}:
                self.act(action)
            case {"do": "next", "task": str(task)}:
                self.start_next(task)
            case {"do": "next"}:
                self.start_next()
            case {"do": "skip"}:
                self.start_next(self._require_attempt().task)
            case {"do": "restart"}:
                self.restart()
            case _:
                raise ValueError(
                    "a command needs do: act (with an action), next, skip, restart, "
                    "delete (with a name) or quit"
                )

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
        attempt = self.attempt = Attempt(task, seed, self.run.envs.max_steps)
        try:
            self._episode = ActiveEpisode(self.encoder.raw_env, task, seed)
            attempt.observations.append(self._episode.observation)
        except Exception as error:  # the user's own code may raise anything
            _report_crash(attempt, error)
        return attempt

    def act(self, fields: Mapping[str, Any]) -> None:
        """Takes an action; saves the episode if that ends it."""
        attempt = self._require_attempt()
        if attempt.outcome:
            raise ValueError("this episode is over; restart it or go to the next one")
        episode = self._episode
        tokens, fields = self.encoder.encode_action(fields, episode.observation)
        try:
            # What is executed is the policy's form of it, such as a click on its grid.
            episode.step(self.encoder.policy.action(tokens), tokens)
            attempt.observations.append(episode.observation)
            attempt.actions.append(fields)
            if not episode.has_ended and len(attempt.actions) < attempt.max_steps:
                return
            result = episode.finish()
        except Exception as error:
            _report_crash(attempt, error)
            return
        self._save(attempt, result)

    def _save(self, attempt: Attempt, result: Trajectory) -> None:
        reward = result.reward
        success = result.is_success
        observations = attempt.observations
        padded = [x["instruction"] for x in observations]
        recording = Recording(
            env=self.run.envs.id,
            task=attempt.task,
            seed=attempt.seed,
            reward=reward,
            success=success,
            screenshots="plain",
            texts=[x["text"] for x in observations],
            word_ids=[np.trim_zeros(ids, "b").tolist() for ids in padded],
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
        elif result.truncated:
            verdict = (
                f"The episode reached its limit of {len(attempt.actions)} actions, so "
                "it will not be cloned; raise envs.max_steps if the task needs more."
            )
        else:
            partial = f" (reward {reward:.2f})" if reward else ""
            verdict = f"The success check failed{partial}, so it will not be cloned."
        attempt.outcome = "solved" if success else "failed"
        attempt.saved_as = recording.name
        attempt.message = f"{verdict} Saved as {recording.name}."
        self.log(attempt.message)


def _generate_seeds(run_seed: int, task: str) -> Iterator[int]:
    rng = Random(f"{run_seed}/record/{task}")
    while True:
        yield rng.randrange(FIRST_EVAL_SEED)


def _report_crash(attempt: Attempt, error: Exception) -> None:
    attempt.outcome = "crashed"
    attempt.message = f"The environment raised {type(error).__name__}: {error}"
