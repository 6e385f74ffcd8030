"""Trains islands in simulated time.

Matchmaking, the merge plan and the outer step are jaxlab's own functions. The loop
around them follows `islands.rounds.runner.Runner`, whose threads need a real clock.
"""

import collections
import dataclasses
import math
from functools import partial
from typing import Any, NamedTuple

import jax
import optax

from benchmarks.islands.support.simulator import World
from benchmarks.noloco.support.clock import Cluster
from benchmarks.noloco.support.task import (
    ROWS,
    HParams,
    Task,
    learning_rates,
    outer_kwargs,
)
from jaxlab import optim
from jaxlab.islands.clock import Progress, inherit_ancestors, plan_merge
from jaxlab.islands.rounds.runner import MIN_TIMEOUT_S
from jaxlab.islands.transport import matchmaking
from jaxlab.optim import islands

DELAY = 2
"""Steps that overlap with an exchange (`Island.delay`)."""
PACKET_SECONDS = 1e-3
"""Latency of a matchmaking packet."""


@jax.jit
def _start(params: optax.Params, state: Any, momentum: float) -> Any:
    return islands.start_exchange(params, state, **outer_kwargs("islands", momentum))


@jax.jit
def _finish(*arguments: Any, catch_up: tuple[float, float], momentum: float) -> Any:
    outer = outer_kwargs("islands", momentum)
    return islands.finish_exchange(*arguments, late=True, catch_up=catch_up, **outer)


class Message(NamedTuple):
    """What an island has built for its partner."""

    number: int
    """The offer's number."""
    pending: islands.PendingExchange
    progress: Progress
    count: int
    """The sender's own step count."""


@dataclasses.dataclass
class Island:
    """The state of one island's process."""

    params: optax.Params
    state: Any
    progress: Progress
    count: int = 0
    """Own steps, which schedule exchanges; `progress.step` may skip ahead."""
    is_due: bool = False
    is_searching: bool = False
    message: Message | None = None
    outcome: matchmaking.Offer | None = None
    received: Message | None = None


class Group:
    """Islands that train one model on a simulated cluster."""

    def __init__(
        self, task: Task, hparams: HParams, seed: int, cluster: Cluster, steps: int
    ) -> None:
        self.task, self.hparams, self.cluster = task, hparams, cluster
        names = [str(i) for i in range(len(cluster.slowdowns))]
        self.world = World(seed, names, delay=PACKET_SECONDS)
        self.world.transfer = math.inf  # `_build_message` starts the transfers
        self.world.on_finish = lambda name, x: setattr(self.live[name], "outcome", x)
        self.take = task.open_stream(seed, ROWS * steps * len(names))
        self.rates = learning_rates(hparams.lr, steps)
        self.stats: collections.Counter[str] = collections.Counter()
        self.live: dict[str, Island] = {}
        tx = islands.island_optimizer(optim.adamw(1.0), **outer_kwargs("islands"))
        for name in names:
            params = task.init(seed)
            progress = Progress(name, 0, steps, {"init": 0})
            self.live[name] = Island(params, tx.init(params), progress)
            # Islands do not step in phase.
            self._schedule(name, -self.world.random.random() * cluster.step_seconds)
        for worker, start, end in cluster.outages:
            self.world.at(start, partial(self._kill, str(worker)))
            back = end + cluster.restart_seconds
            self.world.at(back, partial(self._restart, str(worker)))

    def find_leader(self) -> Island:
        """Returns the most advanced island, whose weights all adopt at the end."""
        return max(self.live.values(), key=lambda island: island.progress.step)

    def _schedule(self, name: str, wait: float = 0.0) -> None:
        seconds = self.cluster.step_seconds * self.cluster.slowdowns[int(name)]
        self.world.at(wait + seconds, partial(self._step, name, self.live[name]))

    def _kill(self, name: str) -> None:
        del self.live[name]
        self.world.dead.add(name)
        self.world.states[name] = matchmaking.State()

    def _restart(self, name: str) -> None:
        self.world.dead.discard(name)
        self._copy(name, self.find_leader())

    def _copy(self, name: str, donor: Island) -> None:
        """Replaces an island by a copy of `donor`, which blocks it for the transfer."""
        params, state = jax.tree.map(lambda x: x.copy(), (donor.params, donor.state))
        progress = donor.progress._replace(island=name)
        ancestors = inherit_ancestors(progress, donor.progress)
        progress = progress._replace(ancestors=ancestors)
        self.live[name] = Island(params, state, progress, progress.step)
        size = sum(x.nbytes for x in jax.tree.leaves((params, state)))
        self._schedule(name, self.cluster.transfer_seconds(size))
        self.stats["copies"] += 1

    def _step(self, name: str, island: Island) -> None:
        """Takes a training step, and then advances the island's exchange."""
        step, period = island.progress.step, self.task.sizes.inner_steps
        if self.live.get(name) is not island or step == len(self.rates):
            return
        batch, lr = self.take(ROWS), self.rates[step]
        island.params, inner = self.task.step(
            island.params, island.state.inner, batch, lr, self.hparams.b1
        )
        island.state = island.state._replace(inner=inner)
        island.progress = island.progress._replace(step=step + 1)
        island.count += 1
        self.stats["worker_steps"] += 1

        self._build_message(name, island)
        message = island.message
        if island.outcome and (not message or island.count >= message.count + DELAY):
            self._finish_exchange(name, island)
            if self.live[name] is not island:
                return
        if island.count % period == 0:
            if island.is_due and not island.message:  # no partner for a whole round
                self._take_outer_step(island, self._start_exchange(island), None)
            island.is_due = True
        if island.is_due and not island.is_searching:
            island.is_searching = True
            pace = self.cluster.step_seconds * self.cluster.slowdowns[int(name)]
            self.world.open(name, max(period * pace, MIN_TIMEOUT_S))
        self._schedule(name)

    def _start_exchange(self, island: Island) -> islands.PendingExchange:
        return _start(island.params, island.state, self.hparams.momentum)

    def _build_message(self, name: str, island: Island) -> None:
        """Builds the message for a new partner, and sends both once they are built."""
        offer = self.world.states[name].offers.get(0)
        if not offer or offer.phase != "paired":
            return
        if island.message and island.message.number == offer.number:
            return
        pending = self._start_exchange(island)
        island.message = Message(offer.number, pending, island.progress, island.count)
        other = self.live.get(offer.partner)
        theirs = self.world.states[offer.partner].offers.get(0)
        if not (other and theirs and other.message):
            return
        if other.message.number == offer.partner_number:
            island.received, other.received = other.message, island.message
            size = sum(x.nbytes for x in jax.tree.leaves(pending.message))
            for side in (name, offer), (offer.partner, theirs):
                arrive = partial(self.world.arrive, *side)
                self.world.at(self.cluster.transfer_seconds(size), arrive)

    def _finish_exchange(self, name: str, island: Island) -> None:
        outcome, own, theirs = island.outcome, island.message, island.received
        island.outcome = island.message = island.received = None
        island.is_searching = False
        if not (outcome and outcome.phase == "done" and own and theirs):
            return
        plan = plan_merge(own.progress, theirs.progress, self.task.sizes.inner_steps)
        if plan.fetch:
            self._copy(name, self.live.get(outcome.partner) or self.find_leader())
        elif plan.catch_up[1] < 1:  # else the partner adopts; this island stays due
            self._take_outer_step(island, own.pending, theirs.pending, plan.catch_up)
            island.is_due = False
            island.progress = island.progress._replace(
                step=min(island.progress.step + plan.skip, len(self.rates) - 1),
                ancestors=inherit_ancestors(own.progress, theirs.progress),
            )

    def _take_outer_step(
        self,
        island: Island,
        own: islands.PendingExchange,
        theirs: islands.PendingExchange | None,
        catch_up: tuple[float, float] = (0.0, 0.0),
    ) -> None:
        self.stats["exchanges" if theirs else "alone"] += 1
        island.params, island.state = _finish(
            *(island.params, island.state, own),
            jax.tree.leaves((theirs or own).message),
            (1.0, 1.0 if theirs else 0.0),
            catch_up=catch_up,
            momentum=self.hparams.momentum,
        )


def train(
    task: Task,
    hparams: HParams,
    seed: int,
    cluster: Cluster,
    deadline: float,
    marks: tuple[float, ...],
) -> dict[str, Any]:
    """Trains until `deadline`, and evaluates at the fractions `marks` of it.

    `loss` is the leader's. `averaged_loss` is that of the fast islands' final mean,
    which a real group does not compute.
    """
    steps = int(deadline / cluster.step_seconds)
    group = Group(task, hparams, seed, cluster, steps)
    seconds, losses = [round(mark * deadline, 2) for mark in marks], []
    for time in seconds:
        group.world.at(
            time, lambda: losses.append(task.loss([group.find_leader().params]))
        )
    group.world.run(seconds[-1])
    fast = [x for name, x in group.live.items() if cluster.slowdowns[int(name)] == 1]
    result = {"seconds": seconds, "loss": losses, "steps": steps}
    return result | {"averaged_loss": task.loss([x.params for x in fast])} | group.stats
