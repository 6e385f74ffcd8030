"""Tests the pairing protocol in simulated time, with delays, losses and crashes."""

import collections

import pytest

from benchmarks.islands.support.simulator import World
from jaxlab.islands.transport import matchmaking


def names(count: int) -> list[str]:
    return [f"i{k}" for k in range(count)]


def outcomes(world: World) -> collections.Counter:
    return collections.Counter(offer.phase for _, _, offer in world.finished)


def committed_pairs(world: World) -> tuple[set, set]:
    """Returns the offer pairs committed by their higher and by their lower side."""
    done = [offer for _, _, offer in world.finished if offer.phase == "done"]
    higher = {(x.number, x.partner_number) for x in done if x.number > x.partner_number}
    lower = {(x.partner_number, x.number) for x in done if x.number < x.partner_number}
    return higher, lower


@pytest.mark.parametrize("count", [2, 5, 16])
def test_simultaneous_offers_are_all_paired(count):
    world = World(count, names(count))
    for name in world.states:
        world.open(name)
    world.run(21)
    assert outcomes(world) == {
        "done": count // 2 * 2,
        **({"failed": 1} if count % 2 else {}),
    }
    assert len(set.union(*committed_pairs(world))) == count // 2
    assert not any(state.offers for state in world.states.values())


@pytest.mark.parametrize("seed", range(8))
def test_exchange_commits_on_both_sides_or_neither(seed):
    """Islands offer and crash; packets are delayed, and up to 10 % are lost."""
    world = World(seed, names(6), delay=0.4)
    world.loss_rate = 0.1 * (seed % 2)
    for name in [*world.states] * 6:
        world.at(world.random.uniform(0, 100), lambda name=name: offer(name))

    def offer(name):
        if not world.states[name].offers and name not in world.dead:
            world.open(name, seconds=world.random.uniform(2, 20))

    world.at(60, lambda: world.dead.add("i0"))
    world.run(130)
    left = {name for name, state in world.states.items() if state.offers}
    assert left <= {"i0"}
    higher, lower = committed_pairs(world)
    dead = {offer.number for offer in world.states["i0"].offers.values()}
    assert len(higher) > 5 and lower <= higher | {
        pair for pair in lower if dead & {*pair}
    }
    missed_commit = {
        x.number for _, _, x in world.finished if x.phase == "failed" and x.downloaded
    }
    for pair in higher - lower:  # the unavoidable case in the module's docstring
        assert {*pair} & (missed_commit | dead)
    assert len(higher - lower) <= (2 if world.loss_rate else 1)


def test_transfer_may_outlast_the_partner_timeout():
    world = World(0, names(2))
    world.transfer = 2 * matchmaking.PARTNER_TIMEOUT_S
    for name in world.states:
        world.open(name)
    world.run(21)
    assert outcomes(world) == {"done": 2}


def test_silent_partner_is_replaced():
    world = World(0, names(3))
    for name in world.states:
        world.open(name)
    world.run(0.01)
    world.dead.add("i1")
    world.run(20)
    higher, lower = committed_pairs(world)
    assert higher == lower and len(higher) == 1


def test_partners_rotate_among_staggered_islands():
    """Staggered islands of equal speed are paired with every other one."""
    world = World(1, names(4))
    world.tick_every = 1.0

    def offer_periodically(name):
        world.open(name, seconds=9.5)
        world.at(10, lambda: offer_periodically(name))

    for at, name in enumerate(world.states):
        world.at(2.5 * at, lambda name=name: offer_periodically(name))
    world.run(200)
    assert len(world.pairs) == 6
    assert outcomes(world)["failed"] < 5


def test_slow_island_does_not_delay_the_others():
    world = World(2, names(5))
    world.tick_every = 1.0

    def offer_periodically(name):
        every = 100 if name == "i0" else 10
        world.open(name, seconds=0.95 * every)
        world.at(every, lambda: offer_periodically(name))

    for name in world.states:
        world.at(
            world.random.uniform(0, 10), lambda name=name: offer_periodically(name)
        )
    world.run(250)
    ended = collections.Counter(
        (name == "i0", x.phase) for _, name, x in world.finished
    )
    assert 2 <= ended[True, "done"] <= 3
    assert ended[False, "done"] > 80 and ended[False, "failed"] < 8


def test_offer_fails_if_the_partner_leaves_after_the_vote():
    state, _ = matchmaking.open_offer(matchmaking.State(), 0, 1, 0.0, 10.0)
    state, _ = matchmaking.handle_packet(state, "b", matchmaking.Ask(2, 1), 0.0)
    state, outbox = matchmaking.finish_download(state, 0, 1.0)
    assert outbox == [("b", matchmaking.Whole(1, 2, 9.0))]
    assert matchmaking.withdraw_offer(state, 0) == (state, [])
    state, _ = matchmaking.remove_peer(state, "b", 2.0)
    assert state.offers[0].phase == "failed"


def test_commit_is_sent_only_before_the_deadline():
    state, _ = matchmaking.open_offer(matchmaking.State(), 0, 2, 0.0, 10.0)
    state, _ = matchmaking.handle_packet(state, "b", matchmaking.Open(0, 1), 0.0)
    state, _ = matchmaking.handle_packet(state, "b", matchmaking.Yes(1, 2), 0.0)
    state, _ = matchmaking.handle_packet(state, "b", matchmaking.Whole(1, 2, 0.5), 1.0)
    state, outbox = matchmaking.finish_download(state, 0, 1.0)
    assert state.offers[0].phase == "paired" and not outbox
    state, outbox = matchmaking.handle_packet(
        state, "b", matchmaking.Whole(1, 2, 5.0), 1.0
    )
    assert state.offers[0].phase == "done"
    assert outbox == [("b", matchmaking.Done(2, 1))]
    again, outbox = matchmaking.handle_packet(
        matchmaking.remove_offer(state, 0), "b", matchmaking.Whole(1, 2, 4.0), 2.0
    )
    assert outbox == [("b", matchmaking.Done(2, 1))]
