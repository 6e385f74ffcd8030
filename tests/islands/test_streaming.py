"""Tests the protocol of streaming gossip in simulated time, under random faults."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding

from benchmarks.islands.support.streaming import Group
from benchmarks.islands.support.wires import Wires
from jaxlab import config
from jaxlab.core.state import device_bytes
from jaxlab.islands.streaming import actions
from jaxlab.islands.streaming.arrays import STATE_BYTES, GossipArrays, Programs
from jaxlab.islands.streaming.neighbors import choose_neighbors
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.system import allocator
from jaxlab.training.program import build_program
from tests.support.cases import campaign

SIZE = 4096
PLAIN = Tuning(gain_exponent=0.0)
"""Without a gain, the islands' common limit is a weighted mean of their updates."""
BASE = np.random.default_rng(1).uniform(-1, 1, SIZE).astype(np.float32)
"""The weights under `Tracers`. Beside zeros, a tracer would be a divergence."""


@functools.cache
def get_programs():
    return Programs([jnp.zeros(SIZE)], donate=False)


def make_group(hosts=4, seed=0, tuning=PLAIN, rate=1000.0):
    """Returns a group whose links carry about a fragment in a step of half a second."""
    wires = Wires([rate * 2] * hosts, round_trip=0.05)
    return Group(get_programs(), wires, steps=10**6, seed=seed, tuning=tuning)


def stand_still(params, step):
    return params


def start_all(group, hosts, make_train=lambda host: stand_still, initial=0.0):
    for host in range(hosts):
        group.start(host, [jnp.zeros(SIZE) + initial], make_train(host), 0.5)


def get_weights(group):
    """Returns what `Tracers` have added to each island's weights."""
    return np.array([island.params[0] - BASE for island in group.live.values()])


def count(group, name):
    return sum(island.planner.counts[name] for island in group.live.values())


class Tracers:
    """Updates that each add 1 to coordinates of their own, and so can be counted."""

    def __init__(self, group, until):
        self.group = group
        self.until = until
        self.blocks = np.random.default_rng(0).permutation(SIZE).reshape(-1, 128)
        self.used = 0

    def train(self, params, step):
        is_due = self.group.now < self.until and self.group.random.random() < 0.04
        if not is_due or self.used == len(self.blocks):
            return params
        update = np.zeros(SIZE, np.float32)
        update[self.blocks[self.used]] = 1
        self.used += 1
        return [params[0] + update]

    def measure(self, weights):
        """Returns how often each update is in the weights."""
        return weights[self.blocks[: self.used]].mean(1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "rate"), [(2, 1e3), campaign(4, 1e3), (3, 1e6), campaign(7, 1e6)]
)
def test_every_update_counts_exactly_once_despite_lost_packets(hosts, rate):
    group = make_group(hosts, hosts, PLAIN._replace(debt_intervals=np.inf), rate)
    tracers = Tracers(group, until=30)
    start_all(group, hosts, lambda host: tracers.train, BASE)
    group.run(5)
    group.loss_rate = 0.1
    group.run(30)
    group.loss_rate = 0.0
    group.run(160 if rate == 1e3 else 90)
    assert tracers.used > 2
    for weights in get_weights(group):
        np.testing.assert_allclose(tracers.measure(weights), 1 / hosts, atol=2e-3)
    assert count(group, "mismatches") == 0


def inject_fault(group, tracers):
    """Starts a random fault; `heal` ends them all."""
    rng = group.random
    host, other = rng.sample(range(5), 2)
    kind = rng.choice(["restart", "resume", "leave", "freeze", "cut", "expire", "lose"])
    island = group.live.get(host)
    if kind == "restart" or island is None:
        group.start(host, [jnp.asarray(BASE)], tracers.train, rng.choice([0.5, 1.5]))
    elif kind == "resume":
        step = island.planner.progress.step
        group.start(host, island.params, tracers.train, 0.5, step)
    elif kind == "leave" and len(group.live) > 2:
        del group.live[host]
    elif kind == "freeze":
        island.is_frozen = True
    elif kind == "cut":
        group.cut.add(host)
    elif kind == "expire":
        group.hidden.add((host, other))
    else:
        group.loss_rate = 0.3


def heal(group):
    group.loss_rate = 0.0
    group.cut.clear()
    group.hidden.clear()
    for island in group.live.values():
        island.is_frozen = False


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.seeds(0)
def test_islands_converge_after_random_faults_and_no_update_counts_twice(seed):
    """CI runs `test_group_is_whole_again_after_random_faults`.

    It counts updates in `test_every_update_counts_exactly_once_despite_lost_packets`.
    """
    group = make_group(5, seed)
    tracers = Tracers(group, until=120)
    start_all(group, 4, lambda host: tracers.train, BASE)
    while group.now < 120:
        group.run(group.now + group.random.expovariate(1 / 6))
        if group.random.random() < 0.3:
            heal(group)
        else:
            inject_fault(group, tracers)
    heal(group)
    group.run(group.now + 200)
    weights = get_weights(group)
    assert np.std(weights, axis=0).mean() < 0.02 * np.std(weights[0])
    assert -0.1 < tracers.measure(weights[0]).min()
    assert 0.1 < tracers.measure(weights[0]).max() < 1.1
    steps = [island.planner.progress.step for island in group.live.values()]
    assert np.ptp(steps) < 100


@pytest.mark.slow
def test_pair_notices_and_repairs_different_estimates():
    group = make_group(2)
    tracers = Tracers(group, until=60)
    start_all(group, 2, lambda host: tracers.train, BASE)
    group.run(20)
    estimates = group.live[0].arrays._estimates[0]
    estimates[1] = [estimates[1][0] + 0.5]
    group.run(200)
    assert count(group, "mismatches") == 2 and count(group, "restarts") == 1
    np.testing.assert_allclose(tracers.measure(get_weights(group)[1]), 0.5, atol=0.01)


def drift(params, step):
    """Adds the same to every island's weights, so that they measure its progress."""
    return [params[0] + DIRECTION]


DIRECTION = np.random.default_rng(0).normal(size=SIZE).astype(np.float32)


def measure_progress(island):
    return float(np.dot(island.params[0], DIRECTION) / np.dot(DIRECTION, DIRECTION))


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", ["slow", campaign("frozen"), campaign("new"), "unrelated", "not finite"]
)
def test_outdated_island_does_not_set_the_others_back(fault):
    group = make_group(4)
    start_all(group, 3, lambda host: drift)
    zeros = [jnp.zeros(SIZE)]
    if fault == "slow":
        group.start(3, zeros, drift, 1.5)
    elif fault == "not finite":
        group.start(3, zeros, lambda params, step: [params[0] * np.nan], 0.5)
    elif fault == "frozen":
        island = group.start(3, zeros, drift, 0.5)
        group.at(30, lambda: setattr(island, "is_frozen", True))
        group.at(50, lambda: heal(group))
    group.run(80)
    if fault in ("new", "unrelated"):
        island = group.start(3, zeros, drift, 0.5, 0 if fault == "new" else 158)
    if fault == "unrelated":
        planner = island.planner
        planner.progress = planner.progress._replace(ancestors={"weights:other": 158})
    group.run(200)
    for host in range(3 if fault == "not finite" else 4):
        island = group.live[host]
        # Without a gain the model is the mean, in which every step counts once.
        expected = (3 * 400 + 400 / 3) / 4 if fault == "slow" else 400
        assert measure_progress(island) == pytest.approx(expected, abs=20)
    adoptions = group.live[3].planner.counts["adoptions"]
    assert adoptions == count(group, "adoptions")
    if fault == "not finite":  # it recovers in vain, and ever more rarely
        assert 1 <= adoptions <= 4
    else:
        assert adoptions == (fault in ("new", "unrelated"))
        assert not count(group, "rejected")


@pytest.mark.slow
def test_group_keeps_its_model_when_a_loop_returns_with_an_unknown_checkpoint():
    group = make_group(3)
    for host in 1, 2:
        group.start(host, [jnp.zeros(SIZE)], drift, 0.5)
    group.run(20)
    returned = group.start(0, [jnp.zeros(SIZE)], drift, 0.5, step=35)  # the lowest ID
    planner = returned.planner
    planner.progress = planner.progress._replace(ancestors={"weights:other": 35})
    group.run(40)
    assert planner.counts["adoptions"] == count(group, "adoptions") == 1


@pytest.mark.slow
def test_slow_islands_do_not_separate_the_fast_ones():
    names = [f"i{host}" for host in range(6)]
    adjacent = itertools.chain(*choose_neighbors("i0", names[1:]))
    other = names.index(min(set(names[1:]) - set(adjacent)))
    group = make_group(6)
    for host in range(6):
        seconds = 0.5 if host in (0, other) else 2.0
        group.start(host, [jnp.zeros(SIZE)], stand_still, seconds)
    group.run(70)
    assert group.live[other].peer in group.live[0].planner.edges
    group.live[0].params = [jnp.asarray(DIRECTION)]
    group.run(150)
    for island in group.live.values():
        assert measure_progress(island) == pytest.approx(1 / 6, abs=0.05)


@pytest.mark.slow
def test_island_alone_trains_as_without_a_group_and_returns_to_that():
    group = make_group(2, tuning=Tuning())
    alone = group.start(0, [jnp.zeros(SIZE)], lambda params, _: [params[0] + 1], 0.5)
    group.run(50)
    assert (alone.params[0] == alone.planner.progress.step).all()
    group.start(1, [jnp.zeros(SIZE)], alone.train, 0.5)
    group.run(150)
    assert alone.params[0].mean() > 1.1 * alone.planner.progress.step  # the gain
    del group.live[1]
    group.run(220)
    before = np.asarray(alone.params[0]), alone.planner.progress.step
    group.run(250)
    steps = alone.planner.progress.step - before[1]
    np.testing.assert_allclose(alone.params[0] - before[0], steps, atol=0.01)


@pytest.mark.slow
def test_islands_use_their_links_and_bypass_a_slow_one():
    def measure(rates):
        group = Group(get_programs(), Wires(rates, 0.05), 10**6, 0, PLAIN)
        start_all(group, 4, lambda host: drift)
        group.run(150)
        return [x.planner.counts["exchanges"] for x in group.live.values()]

    capacity = 150 * 1000 / 900  # a message and an acknowledgement take 900 bytes
    assert min(measure([1000] * 4)) > 0.75 * capacity
    slow, *others = measure([250, 1000, 1000, 1000])
    assert slow > 0.15 * capacity and min(others) > 0.7 * capacity


@pytest.mark.slow
def test_state_stays_within_its_bytes_with_64_islands():
    group = make_group(64)
    start_all(group, 64, lambda host: drift)
    group.run(8)
    assert min(x.planner.counts["exchanges"] for x in group.live.values()) > 3
    sizes = [x.arrays.count_bytes() for x in group.live.values()]
    assert max(sizes) == STATE_BYTES * SIZE == 16 * SIZE


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 4, 7, 64])
def test_neighbors_are_mutual_connected_and_stable(size):
    def build_graph(names):
        chosen = {x: choose_neighbors(x, set(names) - {x}) for x in names}
        return {(a, b) for a in names for b in itertools.chain(*chosen[a])}

    names = [f"host{i}" for i in range(size)]
    edges = build_graph(names)
    assert edges == {(b, a) for a, b in edges}
    assert all(sum(a == name for a, _ in edges) <= 3 for name in names)
    reached = {names[0]}
    for _ in range(9):  # a ring of 64 alone would need 32 exchanges
        reached |= {b for a, b in edges if a in reached}
    assert reached == set(names)
    assert len(build_graph([*names, "new"]) - edges) <= 2 * 6


@pytest.mark.parametrize("slow", [(), ("a", "c")])
def test_four_islands_all_exchange_with_each_other(slow):
    for name in "abcd":
        others = tuple("abcd".replace(name, ""))
        assert choose_neighbors(name, others, slow) == (others, ())


@pytest.mark.parametrize("donate", [True, False])
def test_momentum_is_removed_with_and_without_donation(donate):
    params = [jnp.zeros(SIZE)]
    arrays = GossipArrays(Programs(params, donate), params)
    params, _ = arrays.run(params, [actions.Remember()])
    path = []
    for lookahead in 2.0, 2.0, 0.0:
        stepped = [params[0] + 1]
        plan = [actions.RemoveMomentum(lookahead), actions.Remember()]
        params, _ = arrays.run(stepped, plan)
        assert stepped[0].is_deleted() == donate
        path.append(float(params[0][0]))
    assert path == pytest.approx([1 + 2, 2 + 2.6, 3], abs=0.01)


@pytest.mark.parametrize(("least_bytes", "trims"), [(4 * SIZE, 1), (4 * SIZE + 1, 0)])
def test_heap_is_trimmed_before_a_large_model_is_copied(
    monkeypatch, least_bytes, trims
):
    calls = []
    monkeypatch.setattr("jaxlab.islands.streaming.arrays.TRIM_FROM_BYTES", least_bytes)
    monkeypatch.setattr(allocator, "trim_default_heap", lambda: calls.append(None))
    params = [jnp.zeros(SIZE)]
    GossipArrays(get_programs(), params).run(params, [actions.Remember()])
    assert len(calls) == trims


@pytest.mark.slow
def test_islands_with_different_meshes_exchange_and_shard_their_state():
    def start(shape, spec, axis_type, seed):
        mesh = jax.make_mesh(shape, ("x", "y"), (axis_type,) * 2)
        values = np.random.default_rng(0).normal(size=(3, 256, 512)).astype(np.float32)
        noise = np.random.default_rng(seed).normal(size=values.shape).astype(np.float32)
        shardings = [NamedSharding(mesh, spec), NamedSharding(mesh, jax.P())]
        initial = jax.device_put([values, np.ones(7, jnp.bfloat16)], shardings)
        arrays = GossipArrays(Programs(initial, donate=False), initial)
        params = [jax.device_put(values + noise, shardings[0]), initial[1]]
        plan = [actions.Encode(0, 3, 1.0)]
        return arrays, params, np.asarray(arrays.run(params, plan)[1][0]).tobytes()

    a = start((4, 1), jax.P(None, "x"), AxisType.Auto, 1)
    b = start((2, 2), jax.P(None, "x", "y"), AxisType.Explicit, 2)
    for (arrays, params, _), (_, _, message) in (a, b), (b, a):
        exchange = actions.Exchange(0, 3, 0.5, (1.0, 1.0, 0.0, 1.0), message)
        new, (outcome,) = arrays.run(params, [exchange])
        assert np.asarray(outcome)[:2].all()
        assert [(x.sharding, x.dtype) for x in new] == [
            (x.sharding, x.dtype) for x in params
        ]
        changed = np.asarray(new[0]) != np.asarray(params[0])
        assert changed[:, 3::8].mean() > 0.4 and changed.sum() == changed[:, 3::8].sum()
        piece = arrays._estimates[0][3][0]
        assert piece.addressable_shards[0].data.size == piece.size // 4
    for ours, theirs in zip(a[0]._estimates[0][3], b[0]._estimates[0][3], strict=True):
        np.testing.assert_array_equal(ours, theirs)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags", [campaign("--mesh.fsdp 4"), "--mesh.fsdp 2 --mesh.tensor 2"]
)
def test_no_device_gathers_the_weights_of_a_large_model(flags):
    run = config.parse(f"llama3_8b --island {flags}".split())
    params = jax.tree.leaves(build_program(run, 128_256).abstract.params)
    programs = Programs(params, donate=True)
    index = np.int32(0)
    with jax.set_mesh(programs.mesh):
        pieces = programs.take.eval_shape(params, index)
        message = jax.ShapeDtypeStruct((programs.sizes.difference_bytes,), np.uint8)
        scalar = np.float32(1)
        arguments = pieces, np.ones(4, np.float32), pieces, (message, message), scalar
        lowered = [
            programs.encode.lower(params, index, pieces, scalar, pieces),
            programs.exchange.lower(params, index, *arguments),
            programs.put.lower(params, index, pieces),
        ]
        temporary = [x.compile().memory_analysis().temp_size_in_bytes for x in lowered]
    assert max(temporary) < device_bytes(params) / 2
