"""A simulated cluster, and the time that synchronous training takes on it."""

import dataclasses
from typing import NamedTuple


class Outage(NamedTuple):
    """A preemption: `worker` is gone from `start` to `end`, in seconds."""

    worker: int
    start: float
    end: float


@dataclasses.dataclass(frozen=True)
class Cluster:
    """Workers with full-duplex links that have no latency and no protocol overhead."""

    slowdowns: tuple[float, ...] = (1.0, 1.0, 1.0, 1.0)
    """Each worker's step time, in units of `step_seconds`."""
    outages: tuple[Outage, ...] = ()
    """In order of time, and not overlapping."""
    step_seconds: float = 0.2
    """Time to compute one worker's batch."""
    mbit: float = 100.0
    restart_seconds: float = 3.3
    """Assumed time from a fault to the next step."""
    lost_seconds: float = 0.5
    """Assumed work since the last snapshot."""

    def transfer_seconds(self, num_bytes: float) -> float:
        """Returns the time that a worker needs to send this many bytes."""
        return 8 * num_bytes / (1e6 * self.mbit)


class Step(NamedTuple):
    """A step of a synchronous job."""

    end: float
    """Seconds since the start of training."""
    workers: int


def time_steps(
    cluster: Cluster, steps: int, period: int, sent: dict[int, int], shares: int = 4
) -> list[Step]:
    """Returns when each step of a synchronous job ends, and on how many workers.

    As under `jaxlab supervise`, the job restarts without a preempted worker and again
    when it is back, and keeps its global batch. Only the first restart loses work.

    Args:
        cluster: the workers.
        steps: number of steps.
        period: steps between exchanges, which block.
        sent: bytes that a worker sends in an exchange, by number of workers.
        shares: the global batch, in batches of `cluster.step_seconds`.
    """
    changes = [
        change
        for worker, start, end in cluster.outages
        for change in ((start, worker), (end, None))
    ]
    done: list[Step] = []
    now, absent = 0.0, None
    while len(done) < steps:
        live = [x for i, x in enumerate(cluster.slowdowns) if i != absent]
        end = now + cluster.step_seconds * max(live) * shares / len(live)
        if (len(done) + 1) % period == 0:
            end += cluster.transfer_seconds(sent[len(live)])
        if changes and changes[0][0] < end:
            time, absent = changes.pop(0)
            if absent is None:  # a planned stop: the step finishes and is saved
                done.append(Step(end, len(live)))
                time = end
            else:
                done = [x for x in done if x.end <= time - cluster.lost_seconds]
            now = time + cluster.restart_seconds
        else:
            done.append(Step(end, len(live)))
            now = end
    return done
