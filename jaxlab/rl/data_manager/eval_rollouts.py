"""Monitoring rollouts, which measure the success rate during behavior cloning.

The env cluster is idle during cloning, so it runs rounds of episodes with the latest
weights. They are displayed and counted, but never stored or trained on. A round starts
when the trainer offers weights and the idle period after the last round is over. Their
rollout ids and weight versions are negative.
"""

import time
from collections import deque
from collections.abc import Callable
from random import Random

from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.schema import RolloutRequest
from jaxlab.rl.seeds import FIRST_EVAL_SEED

EPISODES_PER_ROUND = 12
"""Raised if necessary, so that every task gets an episode."""
IDLE_RATIO = 9.0
"""Idle time after a round, as a multiple of the round's duration."""
SUCCESS_WINDOW = 16
"""Recent episodes per task that its success rate averages."""


def is_monitoring_rollout(rollout: int) -> bool:
    """Returns whether a rollout id belongs to a monitoring rollout."""
    return rollout < -1


class MonitoringRollouts:
    """Schedules monitoring rollouts and tracks their rewards."""

    def __init__(self, run: RLRun, clock: Callable[[], float] = time.monotonic) -> None:
        self.run = run
        self._clock = clock
        self.rewards = {task: deque(maxlen=SUCCESS_WINDOW) for task in run.envs.tasks}
        self.finished = 0
        """The number of monitoring rollouts that ran to their end."""
        self.cloning_steps = 0
        """The optimizer steps that the weights of the latest round had taken."""
        self._count = 0
        self._unfinished: set[int] = set()
        self._first_end: float | None = None
        """End of the round's first episode; earlier time may include compilation."""
        self._idle_until = 0.0

    def start_round(self) -> list[RolloutRequest]:
        """Returns a new round's requests; none during a round or its idle period."""
        now = self._clock()
        if self._unfinished or now < self._idle_until:
            return []
        tasks = self.run.envs.tasks
        envs = self.run.envs
        requests = []
        for _ in range(max(EPISODES_PER_ROUND, len(tasks))):
            self._count += 1
            task = tasks[self._count % len(tasks)]
            rng = Random(f"{self.run.seed}/trial/{self._count}")
            seed = rng.randrange(FIRST_EVAL_SEED)
            rollout = -1 - self._count
            requests.append(
                RolloutRequest(rollout, -1, task, seed, envs.max_steps, False)
            )
        self._unfinished = {request.rollout for request in requests}
        self._first_end = None
        return requests

    def record_result(
        self, rollout: int, task: str = "", reward: float | None = None
    ) -> None:
        """Records the end of a rollout; a reward of None means that it was lost."""
        if reward is not None:
            self.finished += 1
            self.rewards.setdefault(task, deque(maxlen=SUCCESS_WINDOW)).append(reward)
        if rollout in self._unfinished:
            self._unfinished.discard(rollout)
            now = self._clock()
            self._first_end = now if self._first_end is None else self._first_end
            self._idle_until = now + IDLE_RATIO * (now - self._first_end)

    def success_rates(self) -> dict[str, float]:
        """Returns each task's mean reward over its recent episodes."""
        return {t: sum(r) / len(r) for t, r in self.rewards.items() if r}
