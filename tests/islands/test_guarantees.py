"""Tests the guarantees of islands with the real planner and arrays, in simulated time.

Each island trains a row of the weights that no other does, as if it had other data. A
row of the model thus shows how many of that island's steps it holds.
"""

import functools
import itertools
import json
import zlib

import jax.numpy as jnp
import numpy as np
import pytest

from benchmarks.islands.support.streaming import Group
from benchmarks.islands.support.wires import Wires
from jaxlab.islands.clock import Progress
from jaxlab.islands.streaming import identity, replacement, standing
from jaxlab.islands.streaming.arrays import Programs
from jaxlab.islands.streaming.messages import Status
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.phases import reports
from tests.support.cases import campaign, slow_after

HOSTS = 5
RATE = 0.002
_rng = np.random.default_rng(0)
INITIAL = _rng.normal(size=(HOSTS, 500)).astype(np.float32)
"""The size makes the constants share a block of the codec with trained weights."""
DIRECTION = _rng.choice([-RATE, RATE], INITIAL.shape).astype(np.float32)
CONSTANTS = np.r_[1e4 ** -(np.arange(32) / 32), np.tri(6).ravel()].astype(np.float32)
MARGIN = 0.01
"""The loss by which a group may miss its twin; untrained weights have a loss of 1."""
DIVERGENCES = {
    "not finite": lambda w, rng: w * np.nan,
    "huge": lambda w, rng: w + rng.normal(0, 1e6, w.shape),
    "as large as the weights": lambda w, rng: w + rng.normal(0, 1.5, w.shape),
    "collapsed": lambda w, rng: 0 * w,
}


@functools.cache
def get_programs():
    return Programs([jnp.asarray(INITIAL), jnp.asarray(CONSTANTS)], donate=False)


class World:
    """A group whose fastest islands take a step in a second."""

    def __init__(self, speeds, seed=0, rate=3000.0):
        wires = Wires([rate] * HOSTS, round_trip=0.2)
        self.group = Group(get_programs(), wires, 10**6, seed, Tuning())
        self.rng = np.random.default_rng(seed)
        self.steps = np.zeros(HOSTS)
        self.faults = {}
        for host, speed in enumerate(speeds):
            self.start(host, speed)

    def start(self, host, speed=1.0):
        params = [jnp.asarray(INITIAL), jnp.asarray(CONSTANTS)]
        self.group.start(host, params, functools.partial(self.train, host), 1 / speed)

    def train(self, host, params, step):
        self.steps[host] += 1
        weights = np.asarray(params[0]) + self.rng.normal(0, RATE / 4, INITIAL.shape)
        weights[host] += DIRECTION[host]
        if fault := self.faults.pop(host, None):
            weights = DIVERGENCES[fault](weights, self.rng)
        return [jnp.asarray(weights, jnp.float32), params[1]]

    def run(self, seconds):
        self.group.run(self.group.now + seconds)

    def partition(self, hosts):
        pairs = itertools.permutations(range(HOSTS), 2)
        self.group.hidden = {(a, b) for a, b in pairs if (a in hosts) != (b in hosts)}

    def count_kept(self, host):
        """Returns each island's steps in the model of `host`, times their weight."""
        moved = np.asarray(self.group.live[host].params[0]) - INITIAL
        return (moved * DIRECTION).mean(1) / RATE**2

    def is_intact(self, host):
        """Returns whether an island's weights are those that training explains."""
        moved = np.asarray(self.group.live[host].params[0]) - INITIAL
        return np.std(moved - self.count_kept(host)[:, None] * DIRECTION) < 0.2

    def count(self, name):
        return [x.planner.counts[name] for _, x in sorted(self.group.live.items())]

    def assert_constants_unchanged(self):
        for host, island in self.group.live.items():
            np.testing.assert_array_equal(island.params[1], CONSTANTS, f"host {host}")


def assert_shares_follow_the_work(world, hosts):
    work = world.steps[:hosts] / world.steps.sum()
    fastest = int(np.argmax(work))
    kept = world.count_kept(fastest)[:hosts]
    ratios = kept / kept.sum() / work
    assert 1 / 1.5 < ratios.min() and ratios.max() < 1.5, ratios
    # The other side: the shares must not be bought by diluting the fast island's steps.
    assert kept.sum() > 0.9 * world.steps[fastest]


@pytest.mark.slow
def test_work_of_a_slow_island_counts_and_constants_stay():
    world = World([1.0, 0.25])
    world.run(200)
    assert_shares_follow_the_work(world, 2)
    world.assert_constants_unchanged()


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.seeds(0)
def test_shares_follow_unequal_and_wandering_speeds(seed):
    """CI runs `test_work_of_a_slow_island_counts_and_constants_stay`."""
    rng = np.random.default_rng(seed)
    speeds = rng.permutation([1.0, *rng.uniform(0.25, 1, rng.integers(1, HOSTS))])
    world = World(speeds, seed, rate=rng.choice([1000.0, 3000.0, 1e5]))
    for _ in range(30):
        for host, speed in enumerate(speeds):
            wandered = np.clip(speed * rng.lognormal(0, 0.3), 0.25, 1.0)
            world.group.live[host].seconds = 1 / wandered
        world.run(20)
    assert_shares_follow_the_work(world, len(speeds))
    assert not any(world.count("adoptions") + world.count("rejected"))
    world.assert_constants_unchanged()


@pytest.mark.parametrize("kind", slow_after(1, reversed(DIVERGENCES)))
def test_diverged_island_harms_no_other_and_recovers(kind):
    world = World([1.0, 1.0, 1.0])
    world.run(30)
    world.faults[0] = kind
    for _ in range(12):
        world.run(5)
        assert world.is_intact(1) and world.is_intact(2)
    assert world.is_intact(0) and world.count("adoptions") == [1, 0, 0]
    assert world.count_kept(1)[0] > 0.5 * world.count_kept(1)[1]  # it counts again


def test_model_with_most_work_survives_a_partition():
    world = World([1.0] * 3)
    world.run(10)
    world.partition({0})
    world.group.live[0].seconds = 0.6  # so that its clock is far ahead
    world.run(150)
    before = world.count_kept(1)
    majority, alone = (world.group.live[host].planner.standing for host in (1, 0))
    assert standing.is_clearly_better(majority, alone, late=0.0)  # as a final model
    assert not standing.is_clearly_better(alone, majority, late=0.0)
    world.partition(set())
    world.run(40)
    assert world.count("adoptions") == [1, 0, 0]
    assert (world.count_kept(0)[1:3] > 0.9 * before[1:3]).all()
    world.assert_constants_unchanged()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [campaign("not finite"), "huge"])
def test_island_that_diverged_while_cut_off_loses_despite_more_work(kind):
    world = World([1.0, 0.3])
    world.run(20)
    world.group.cut.add(0)
    world.run(300)
    world.faults[0] = kind
    world.run(20)
    world.group.cut.clear()
    world.run(200)
    assert world.count("adoptions") == [1, 0]
    assert world.is_intact(0) and world.is_intact(1)


@pytest.mark.slow
@pytest.mark.seeds(0)
def test_group_is_whole_again_after_random_faults(seed):
    rng = np.random.default_rng(seed)
    world = World(rng.uniform(0.3, 1, 4), seed)
    world.run(40)
    for _ in range(4):
        host = int(rng.integers(4))
        others = [x for x in range(4) if x != host]
        kind = rng.choice(["diverge", "crash", "partition", "cut", "stall"])
        if kind == "diverge":
            world.faults[host] = rng.choice(list(DIVERGENCES))
        elif kind == "crash":
            world.start(host, rng.uniform(0.3, 1))
        elif kind == "partition":
            world.partition({host, int(rng.integers(4))})
        elif kind == "cut":
            world.group.cut.add(host)
        else:
            world.group.live[host].is_frozen = True
        world.run(rng.choice([10, 60, 300]))
        assert all(map(world.is_intact, others)), kind
        world.partition(set())
        world.group.cut.clear()
        world.group.live[host].is_frozen = False
        best = max(world.count_kept(x).sum() for x in others)
        world.run(150)
        assert all(map(world.is_intact, range(4))), kind
        assert min(world.count_kept(x).sum() for x in range(4)) > 0.9 * best, kind
    before = world.count_kept(0)
    world.steps[:] = 0
    world.run(300)
    weights = (world.count_kept(0) - before)[:4] / world.steps[:4]
    assert weights.min() > weights.mean() / 1.5, weights
    world.assert_constants_unchanged()


class FineTuning:
    """Islands that move pretrained weights by far less than 8 bits resolve.

    The twin is a plain loop of the same steps, on one machine.
    """

    MOVE = 1e-3

    def __init__(self, steps, seed=0):
        wires = Wires([3000.0] * HOSTS, round_trip=0.2)
        self.group = Group(get_programs(), wires, steps, seed, Tuning())
        self.rng = np.random.default_rng(seed)
        self.lr = 2.5 / steps
        self.optima = INITIAL + self.rng.normal(0, self.MOVE, (2, *INITIAL.shape))

    def train(self, task, params, step):
        weights = np.asarray(params[0])
        sample = self.rng.normal(self.optima[task], self.MOVE / 2)
        weights = weights + self.lr * (sample - weights)
        return [jnp.asarray(weights, jnp.float32), params[1]]

    def measure_loss(self, params, task=0):
        """Returns 1 for the pretrained weights, and 0 at the optimum."""
        return np.mean((np.asarray(params[0]) - self.optima[task]) ** 2) / self.MOVE**2

    def train_twin(self, steps):
        params = [INITIAL, CONSTANTS]
        for step in range(steps):
            params = self.train(0, params, step)
        return self.measure_loss(params)

    def start(self, host, task=0, weights=INITIAL, step=0, record=None):
        params = [jnp.asarray(weights), jnp.asarray(CONSTANTS)]
        root = identity.name_root(zlib.crc32(np.asarray(weights).tobytes()), step)
        train = functools.partial(self.train, task)
        return self.group.start(
            host, params, train, 1.0, step, root=root, record=record
        )

    def resume(self, host, task=0, has_lineage=True):
        old = self.group.live[host]
        stored = json.dumps(standing.encode_record(*old.planner.history))
        record = json.loads(stored) if has_lineage else None
        return self.start(host, task, old.params[0], old.planner.progress.step, record)

    def run(self, seconds):
        return self.group.run(self.group.now + seconds)

    def finish(self):
        """Returns the island whose model no other declines."""
        while True:
            first = self.group.run()
            del self.group.live[first.host]
            final = first.planner.candidate
            others = [x.planner.candidate for x in self.group.live.values()]
            if not any(replacement.should_decline(x, final) for x in others):
                return first
            for island in self.group.live.values():
                island.is_frozen = False


def list_losses_of_work(island):
    """Returns whether each adoption has called for a warning and a lasting copy."""
    late = island.planner.candidate.late
    return [not replacement.continues(new, old, late) for old, new in island.replaced]


def has_met_a_stranger(island):
    return any("shares no lineage" in text for text in island.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [0, 4])
def test_late_island_adopts_the_fine_tuning_of_a_resumed_one(restarts):
    world = FineTuning(300)
    old = world.start(0)
    for _ in range(restarts):
        world.run(40)
        old = world.resume(0)
    world.group.run(200)
    new = world.start(1)
    while not new.replaced:
        assert not world.run(1)
    assert world.measure_loss(new.params) < world.train_twin(200)
    assert list_losses_of_work(new) == [False] and not (old.warnings or new.warnings)
    assert world.measure_loss(world.finish().params) < world.train_twin(300)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "overlap"), [(70, 3), (70, 6), (70, 10), (300, 6), (300, 14)]
)
def test_newcomer_that_finishes_first_does_not_undo_the_training(steps, overlap):
    world = FineTuning(steps)
    old = world.start(0)
    world.run(steps - 20)
    world.start(1)
    world.run(overlap)
    old.is_frozen = True  # it evaluates
    twin = world.train_twin(old.planner.progress.step)
    assert world.measure_loss(world.finish().params) < twin + MARGIN


@pytest.mark.parametrize(("step", "declines"), [(0, False), (50, False), (790, True)])
def test_debt_does_not_outweigh_the_steps_of_the_final_island(step, declines):
    """A much slower peer makes exchanges rare, and so `late` and `debt` large."""

    def make_candidate(island, step, work, debt):
        progress = Progress(island, step, 800, {"slow/1": 0})
        history = identity.History(progress, standing.Standing(work))
        return replacement.Candidate(history, late=0.9, debt=debt)

    final = make_candidate("fast/2", 800, {"fast/1": 0.4, "fast/2": 0.5}, debt=0.6)
    own = make_candidate("slow/2", step, {"slow/1": step / 800}, debt=0.0)
    assert replacement.should_decline(own, final) == declines


@pytest.mark.slow
@pytest.mark.parametrize("has_lineage", [True, False])
def test_resumed_group_is_no_worse_than_one_island(has_lineage):
    world = FineTuning(150)
    for host in 0, 1:
        world.start(host)
    world.run(110)
    pair = [world.resume(host, has_lineage=has_lineage) for host in (0, 1)]
    twin = world.train_twin(110)
    while not world.run(2):  # a run may end at any time
        assert max(world.measure_loss(x.params) for x in pair) < twin
    assert [has_met_a_stranger(x) for x in pair] == [not has_lineage] * 2
    losses = [loss for x in pair for loss in list_losses_of_work(x)]
    assert losses == ([] if has_lineage else [True])


@pytest.mark.slow
@pytest.mark.parametrize("has_lineage", [True, False])
def test_foreign_experiments_are_announced_and_never_averaged(has_lineage):
    """Both have started from the same weights, and their clocks are level."""
    world = FineTuning(150)
    tasks = [0, 0, 1, 1]
    pairs = itertools.permutations(range(4), 2)
    world.group.hidden = {(a, b) for a, b in pairs if tasks[a] != tasks[b]}
    for host in 0, 1, 2:
        world.start(host, tasks[host])
    world.run(20)
    world.start(3, task=1)  # so that its experiment has less work
    world.run(40)
    world.lr = 0.0  # only the meeting changes the weights from here on
    islands = [world.resume(x, tasks[x], has_lineage) for x in range(4)]
    worst = max(
        map(world.measure_loss, [x.params for x in islands], tasks, strict=True)
    )
    world.run(15)
    # Island 3 meets the other model only through its former partner.
    world.group.hidden = {pair for pair in world.group.hidden if 3 in pair}
    world.run(70)
    assert all(map(has_met_a_stranger, islands))
    winner = min((0, 1), key=lambda x: world.measure_loss(islands[0].params, x))
    for island, task in zip(islands, tasks, strict=True):
        assert world.measure_loss(island.params, winner) <= worst
        assert task == winner or list_losses_of_work(island)[-1]


@pytest.mark.slow
@pytest.mark.seeds(0)
def test_final_model_matches_the_twin_whoever_joins_or_resumes(seed):
    rng = np.random.default_rng(seed)
    steps = int(rng.choice([100, 300]))
    world = FineTuning(steps, seed)
    world.start(0)
    for time in np.sort(rng.uniform(0.2, 0.95, 4)) * steps:
        world.group.run(time)
        host = int(rng.integers(1, 4))
        kind = rng.choice(["late", "foreign", "resumed", "resumed without lineage"])
        if kind == "late":
            world.start(host)
        elif kind == "foreign":
            world.start(host, weights=-INITIAL)
        else:
            host = int(rng.choice(list(world.group.live)))
            world.resume(host, has_lineage=kind == "resumed")
    assert world.measure_loss(world.finish().params) < world.train_twin(steps) + MARGIN


def test_island_of_an_earlier_release_is_adopted_in_8_bits(monkeypatch):
    def make_released_status(record, *fields):
        released = {name: record[name] for name in Progress._fields}
        return Status(released | {"standing": list(record["standing"][:4])}, *fields)

    monkeypatch.setattr(reports, "Status", make_released_status)
    world = World([1.0])
    world.run(100)
    world.start(1)
    world.run(15)
    assert world.count("adoptions") == [0, 1] and world.count_kept(1)[0] > 100
    assert any("in 8 bits" in text for text in world.group.live[1].warnings)
    world.assert_constants_unchanged()
