"""Decides whether an island is much slower than its group."""

WINDOW_STEPS = 100
SLOW_BELOW = 0.6
FAST_ABOVE = 0.8
"""An island's speed is the fraction of the clock's steps that it takes itself. The
island becomes slow below `SLOW_BELOW`, and stays slow until it reaches `FAST_ABOVE`."""


class SpeedMeter:
    """Compares an island's own steps with those of the group's clock."""

    def __init__(self, step: int) -> None:
        self.is_slow = False
        self.restart(step)

    def restart(self, step: int) -> None:
        """Starts a new window at a step of the clock."""
        self._start = step
        self._own_steps = 0

    def count_step(self, step: int) -> None:
        """Records an own step, after which the clock is at `step`."""
        self._own_steps += 1
        if step - self._start >= WINDOW_STEPS:
            speed = self._own_steps / (step - self._start)
            self.is_slow = speed < (FAST_ABOVE if self.is_slow else SLOW_BELOW)
            self.restart(step)
