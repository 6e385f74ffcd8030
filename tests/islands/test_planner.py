"""Tests the decisions of streaming gossip and their formulas, without arrays."""

import math

import pytest

from jaxlab.islands.clock import ROOT, Progress
from jaxlab.islands.streaming import actions, outer_rates
from jaxlab.islands.streaming.messages import (
    Refusal,
    Reply,
    Request,
    SharedBlock,
    SharedRequest,
    Status,
)
from jaxlab.islands.streaming.neighbors import Neighbors
from jaxlab.islands.streaming.plan import Outcome, Sizes
from jaxlab.islands.streaming.planner import Planner

SIZES = Sizes(fragments=2, difference_bytes=1, target_bytes=8)
TUNING = outer_rates.Tuning()
REQUEST = Request(number=1, fragment=0, step=1, debt=0.0, payload=b"x")


def make_progress(name, step):
    return Progress(name, step, steps=1000, ancestors={ROOT: 0})


def make_status(step):
    return Status(make_progress("b", step)._asdict(), False, False, 0)


def deliver(planner, step, *messages, room=0):
    """Returns the plan for messages from the neighbor b."""
    inbox = [("b", message) for message in messages]
    return planner.make_plan(step, Neighbors(("b",), ()), inbox, {"b": room}, budget=1)


def select(plan, kind):
    """Returns a plan's actions or messages of one type."""
    entries = [*plan.actions, *(send.message for send in plan.sends)]
    return [entry for entry in entries if isinstance(entry, kind)]


@pytest.fixture
def planner():
    planner = Planner("a", make_progress("a", 0), SIZES, TUNING)
    deliver(planner, 1, make_status(1))
    return planner


def test_both_partners_move_to_one_average(planner):
    plan = deliver(planner, 2, REQUEST._replace(debt=2.0))
    [exchange] = select(plan, actions.Exchange)
    [reply] = select(plan, Reply)
    assert exchange.fraction + reply.fraction == 1
    assert 0 < exchange.fraction < reply.fraction


@pytest.mark.parametrize(
    "change", [{"step": 2}, {"fragment": 2}, {"payload": b"xx"}, {"debt": math.nan}]
)
def test_stale_or_malformed_request_changes_nothing(planner, change):
    assert select(deliver(planner, 2, REQUEST), actions.Exchange)
    fresh = REQUEST._replace(step=19)
    plan = deliver(planner, 20, fresh._replace(**change))
    assert select(plan, Refusal) and not select(plan, actions.Exchange)
    assert select(deliver(planner, 21, fresh), actions.Exchange)


@pytest.mark.parametrize(
    ("change", "fractions"),
    [
        ({}, [0.25]),
        ({"number": 99}, []),
        ({"fraction": 1.5}, []),
        ({"debt": math.inf}, []),
        ({"payload": b""}, []),
    ],
)
def test_only_a_valid_reply_is_applied_and_only_once(planner, change, fractions):
    [request] = select(deliver(planner, 2, room=10), Request)
    reply = Reply(request.number, 2, 0.0, 0.25, b"x")._replace(**change)
    plan = deliver(planner, 3, reply, reply)
    assert [x.fraction for x in select(plan, actions.Exchange)] == fractions


@pytest.mark.parametrize("is_plausible", [True, False])
def test_model_that_is_far_ahead_is_adopted_unless_implausible(planner, is_plausible):
    outcome = Outcome(True, is_plausible, has_moved_further=False, distance=1.0)
    planner.record_outcome(planner.edges["b"].slot, 0, outcome)
    plan = deliver(planner, 400, make_status(900))  # after the pause of a rejection
    assert planner.is_joining == is_plausible
    assert bool(plan.warnings) != is_plausible


@pytest.mark.parametrize(("lag", "debt"), [(4, 0), (9, 0), (30, 21)])
def test_only_a_stall_causes_debt(planner, lag, debt):
    [request] = select(deliver(planner, 2, make_status(2 + lag), room=10), Request)
    assert (request.step, request.debt) == (1 + lag, debt)


def test_only_momentum_beyond_the_tuned_one_is_removed():
    assert outer_rates.choose_lookahead(0.9) == pytest.approx(6)
    assert outer_rates.choose_lookahead(0.3) == outer_rates.choose_lookahead(0.0) == 0


def test_gain_grows_with_the_islands_and_fades_with_the_interval():
    tuning = TUNING._replace(gain_exponent=2.0, gain_steps=10.0)
    assert outer_rates.choose_gain(tuning, 1.0, 5.0) == 1
    assert outer_rates.choose_gain(tuning, 2.0, 0.0) == 4
    assert outer_rates.choose_gain(tuning, 2.0, 30.0) == 1 + 3 / 4
    assert outer_rates.choose_gain(tuning, 8.0, 0.0) == 9  # only two neighbors count


def test_parameters_follow_the_target_exponentially():
    tuning = TUNING._replace(follow_steps=3 / math.log(2))  # a half-life of 3 steps
    rates = outer_rates.choose_rates(tuning, 2.0, 1.5, elapsed=6)
    assert rates == pytest.approx((2.0, 1.5, 3 / 4, 7 / 8))


def test_weight_in_the_average_falls_exponentially_with_the_debt():
    debt = math.log(3) * TUNING.debt_intervals * 5  # for a third of the weight
    assert outer_rates.choose_fraction(TUNING, debt + 1, 1.0, 5.0) == 3 / 4
    assert outer_rates.choose_fraction(TUNING, 1.0, debt + 1, 5.0) == 1 / 4


def test_exchange_reduces_only_the_larger_debt():
    assert outer_rates.reduce_debt(10.0, 20.0, 0.5) == 9
    assert outer_rates.reduce_debt(10.0, 10 - math.pi, 0.5) == pytest.approx(0.9 * 9)


def start_joining():
    """Returns a new island with shared arrays, and its plan on meeting an old one."""
    sizes = SIZES._replace(has_shared=True)
    planner = Planner("a", make_progress("a", 0), sizes, TUNING)
    return planner, deliver(planner, 1, make_status(500))


def test_shared_arrays_are_fetched_before_the_weights_and_despite_a_refusal():
    planner, plan = start_joining()
    [first] = select(plan, SharedRequest)
    plan = deliver(planner, 2, SharedBlock(first.number, 501, False, b"abc"))
    [second] = select(plan, SharedRequest)
    assert plan.shared_blocks == [(0, b"abc")] and second.offset == 3
    plan = deliver(planner, 3, Refusal(second.number, 502, True))
    [third] = select(plan, SharedRequest)
    assert third.offset == 3 and not select(plan, Request)
    plan = deliver(planner, 4, SharedBlock(third.number, 503, True, b"d"))
    assert plan.shared_blocks == [(3, b"d")] and select(plan, Request)
