"""The state that the planner's phases share, and the values that follow from it."""

import collections

from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import joining, standing
from jaxlab.islands.streaming.edge import Edge
from jaxlab.islands.streaming.fragments import Fragments
from jaxlab.islands.streaming.identity import History
from jaxlab.islands.streaming.neighbors import MAX_NEIGHBORS
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.plan import Plan, Sizes
from jaxlab.islands.streaming.speed import SpeedMeter


class State:
    """One island's side of the protocol, which `Planner` advances."""

    def __init__(
        self, peer: str, progress: Progress, sizes: Sizes, tuning: Tuning
    ) -> None:
        """`peer` is the ID under which the neighbors know this island."""
        # Fixed before the first plan.
        self.peer = peer
        self.sizes = sizes
        self.tuning = tuning
        self.first_step = progress.step
        self.early_checksum = 0

        # Changed by several phases.
        self.progress = progress
        self.standing = standing.start_standing(progress)
        self.edges: dict[str, Edge] = {}
        """The neighbors, by peer ID."""
        self.fragments = Fragments(sizes.fragments, progress.step, tuning)
        self.joiner = joining.Joiner(sizes.fragments, sizes.has_shared)
        self.speed = SpeedMeter(progress.step)
        self.counts = collections.Counter[str]()
        """The totals of "exchanges", "alone", "restarts", "mismatches", "rejected",
        "refused", "skipped" and "adoptions"."""
        self.requests_sent = 0
        self.plan = Plan()
        """The plan so far, whose actions are later run on the arrays in sequence."""

        # Changed only by `neighborhood`.
        self.unused_slots = set(range(MAX_NEIGHBORS))
        """The slots that still hold the initial weights, for a new neighbor."""
        self.spare: tuple[str, ...] = ()
        self.uses_spare_until = -1

        # Changed only by `exchanges`.
        self.prefers_answer = True

        # Changed only by `reports`.
        self.own_steps = 0

    @property
    def step(self) -> int:
        """The island's clock."""
        return self.progress.step

    @property
    def interval(self) -> float:
        """The usual steps between two exchanges of a fragment, with anyone."""
        return self.fragments.interval

    @property
    def far_steps(self) -> float:
        """The lag from which an island adopts a model instead of averaging with it."""
        lateness = min((x.lateness or 0.0 for x in self.edges.values()), default=0.0)
        return joining.count_far_steps(max(self.interval, lateness))

    @property
    def history(self) -> History:
        """The lineage and the work of the weights."""
        return History(self.progress, self.standing)

    @property
    def position(self) -> joining.Position:
        """This island's side of a comparison with a neighbor."""
        return joining.Position(
            self.peer, self.progress, self.standing, self.interval, self.far_steps
        )

    @property
    def is_joining(self) -> bool:
        """Whether this island is fetching a neighbor's model to adopt it."""
        return self.joiner.source is not None

    def is_idle(self, edge: Edge) -> bool:
        """Returns whether a neighbor is a spare that is not in use."""
        return edge.peer in self.spare and self.step > self.uses_spare_until

    def measure_interval(self, edge: Edge | None = None) -> float | None:
        """Returns the steps between a fragment's exchanges, with one neighbor or any.

        Unlike the averages that the planner uses, it grows while no exchange happens.
        """
        edges = self.edges.values() if edge is None else [edge]
        latest = max((x.last_exchange or 0 for x in edges), default=0)
        usual = self.interval if edge is None else edge.interval
        return max(usual, float(self.step - latest)) if usual and latest else None
