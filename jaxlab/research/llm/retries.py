"""Decides whether and when a turn's failed request is sent again."""

import dataclasses

from jaxlab.research.llm.client import MAX_RETRY_DELAY_S, ModelFailure
from jaxlab.research.types import NeedsHuman

MAX_BACKOFF_S = 60.0
"""Most rate limits are counted by the minute."""
MIN_RATE_LIMIT_DELAY_S = 0.01


@dataclasses.dataclass
class Retries:
    """The failures of one turn so far."""

    model: str
    max_attempts: int
    backoff: float
    attempts: int = 0
    """Failed requests, without those that met a rate limit."""
    waited: float = 0.0
    window_fraction: float = 1.0
    """Part of the window to fill; halved whenever a request was too long."""

    def schedule(self, failure: ModelFailure, seconds_left: float | None) -> float:
        """Returns the seconds until the next request, or raises `NeedsHuman`.

        `seconds_left` is the rest of the study's time budget, if it has one.
        """
        self.attempts += not failure.rate_limited
        can_recover = failure.retryable or failure.too_long
        if self.attempts >= self.max_attempts or not can_recover:
            raise self._give_up(str(failure))
        if failure.too_long:
            self.window_fraction /= 2
            return 0.0
        if failure.rate_limited:
            self.backoff = max(self.backoff, MIN_RATE_LIMIT_DELAY_S)
        delay = max(self.backoff, failure.retry_after)
        if seconds_left is None:
            seconds_left = MAX_RETRY_DELAY_S - self.waited
        if delay > seconds_left:
            remedy = "a longer --budget wall would wait for"
            raise self._give_up(f"{failure}; retry in {delay:.0f} s, which {remedy}")
        self.waited += delay
        self.backoff = min(2 * self.backoff, MAX_BACKOFF_S)
        return delay

    def _give_up(self, cause: str) -> NeedsHuman:
        return NeedsHuman(
            f"the model {self.model} returned no usable response ({cause}); resume "
            "when it is available"
        )
