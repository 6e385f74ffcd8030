"""Tests max-min rates against a linear program, and routes against link counts."""

import dataclasses
import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import linprog

from benchmarks.health import clos as bench
from benchmarks.health.support import clos_simulator as net
from benchmarks.health.support.clos_simulator import Clos, Uplink, max_min_rates

SMALL = Clos(nodes=4, nics=2, spines=4, qps=4)
PAIRS = [(0, 1), (2, 3)]


@st.composite
def networks(draw):
    """Draws link capacities, and flows over one to three links each."""
    n = draw(st.integers(1, 8))
    rate = st.sampled_from([0.5, 1.0, 2.0, 3.0, 1e9]) | st.floats(0.1, 100.0)
    capacity = np.array(draw(st.lists(rate, min_size=n, max_size=n)))
    link = st.integers(-1, n - 1)
    route = st.tuples(st.integers(0, n - 1), link, link).map(
        lambda r: [r[0], *(x if x not in r[:i] else -1 for i, x in enumerate(r) if i)]
    )
    return capacity, np.array(draw(st.lists(route, min_size=1, max_size=12)))


def use_matrix(capacity, routes):
    use = np.zeros((len(capacity), len(routes)))
    for flow, route in enumerate(routes):
        use[route[route >= 0], flow] = 1
    return use


def linear_program(capacity, routes):
    """Computes max-min rates by definition: maximize the minimum, fix it, repeat."""
    use = use_matrix(capacity, routes)
    flows, fixed = len(routes), {}
    while len(fixed) < flows:
        free = [f for f in range(flows) if f not in fixed]
        headroom = capacity - sum(use[:, f] * r for f, r in fixed.items())
        # Variables: the free rates, then their minimum, which is maximized.
        a = np.hstack([use[:, free], np.zeros((len(capacity), 1))])
        b = np.hstack([-np.eye(len(free)), np.ones((len(free), 1))])
        objective = np.append(np.zeros(len(free)), -1.0)
        bounds = np.append(headroom, np.zeros(len(free)))
        result = linprog(objective, A_ub=np.vstack([a, b]), b_ub=bounds)
        level = -result.fun
        for k, flow in enumerate(free):
            # Can this flow's rate rise without lowering any other?
            more = np.zeros(len(free) + 1)
            more[k] = -1.0
            floor = [(level * (1 - 1e-9), None)] * len(free) + [(None, None)]
            best = linprog(more, A_ub=a, b_ub=headroom, bounds=floor)
            if -best.fun <= level * (1 + 1e-6):
                fixed[flow] = level
    return np.array([fixed[f] for f in range(flows)])


@pytest.mark.slow
@given(networks())
@settings(max_examples=40)
def test_max_min_matches_linear_program(network):
    capacity, routes = network
    capacity = np.minimum(capacity, 100.0)  # the solver's tolerance is absolute
    result = max_min_rates(capacity, routes)
    assert np.allclose(result, linear_program(capacity, routes), rtol=1e-5)


@pytest.mark.slow
@given(networks())
def test_each_flow_has_a_bottleneck_and_no_link_is_overloaded(network):
    capacity, routes = network
    rate = max_min_rates(capacity, routes)
    use = use_matrix(capacity, routes)
    load = use @ rate
    assert (load <= capacity * (1 + 1e-9)).all()
    for flow, route in enumerate(routes):
        assert any(
            load[x] >= capacity[x] * (1 - 1e-9)
            and rate[flow] >= rate[use[x] > 0].max() * (1 - 1e-9)
            for x in route[route >= 0]
        )


@pytest.mark.slow
@given(networks(), st.randoms())
def test_order_of_flows_and_links_does_not_matter(network, random):
    capacity, routes = network
    flows, names = list(range(len(routes))), list(range(len(capacity)))
    random.shuffle(flows)
    random.shuffle(names)
    renamed = np.empty_like(capacity)
    renamed[names] = capacity
    moved = np.where(routes >= 0, np.array(names)[routes], -1)[flows]
    assert np.allclose(
        max_min_rates(renamed, moved), max_min_rates(capacity, routes)[flows]
    )


@pytest.mark.slow
@given(networks(), st.floats(0.01, 1e9))
def test_rates_scale_with_capacities(network, factor):
    capacity, routes = network
    scaled = max_min_rates(factor * capacity, routes)
    assert np.allclose(scaled, factor * max_min_rates(capacity, routes), rtol=1e-9)


def test_textbook_line():
    # One long flow over three links, one short flow on each.
    routes = np.array([[0, 1, 2], [0, -1, -1], [1, -1, -1], [2, -1, -1]])
    assert max_min_rates(np.array([1.0, 2.0, 4.0]), routes).tolist() == [
        0.5,
        0.5,
        1.5,
        3.5,
    ]


def test_invalid_routes_are_rejected():
    with pytest.raises(ValueError, match="flow 1 has no link"):
        max_min_rates(np.ones(1), np.array([[0], [-1]]))
    with pytest.raises(ValueError, match="routes name link 3 of 2"):
        max_min_rates(np.ones(2), np.array([[3]]))


# --------------------------------------------------------------------------- routes


def test_ring_flows_cover_every_hop():
    flows = net.ring_flows(SMALL, [(2, 0, 1), (0, 3)])
    assert len(flows.job) == (3 + 2) * SMALL.nics * SMALL.qps
    hops = set(zip(*map(np.ndarray.tolist, flows[:1] + flows[2:4]), strict=True))
    assert sorted(hops) == [(0, 0, 1), (0, 1, 2), (0, 2, 0), (1, 0, 3), (1, 3, 0)]
    assert (np.bincount(flows.hop) == SMALL.qps).all()
    with pytest.raises(ValueError, match="job 1 needs two or more of 4"):
        net.ring_flows(SMALL, [(0, 1), (2, 4)])
    with pytest.raises(ValueError, match="job 0 needs two"):
        net.ring_flows(SMALL, [(1, 1)])


def link_names(clos):
    """Returns the endpoints of each link, in the order of `capacities`."""
    ports = [
        (node, nic, port)
        for node in range(clos.nodes)
        for nic in range(clos.nics)
        for port in range(clos.ports)
    ]
    leaves = [(g, p) for g in range(clos.groups) for p in range(clos.ports)]
    spines = [(pod, s) for pod in range(clos.pods) for s in range(clos.spines)]
    up = [("leaf", leaf, s) for leaf in leaves for s in range(clos.spines)]
    core = [("spine", spine, c) for spine in spines for c in range(clos.cores)]
    names = [("out", p) for p in ports] + [("in", p) for p in ports]
    for layer in (up, core):
        names += [("up", *x) for x in layer] + [("down", *x) for x in layer]
    return names


@pytest.mark.parametrize("pods", [1, 2])
def test_links_join_source_to_target(pods):
    clos = dataclasses.replace(SMALL, nodes=8, groups=4, pods=pods)
    names = link_names(clos)
    assert len(names) == len(net.capacities(clos))
    flows = net.ring_flows(clos, [(0, 1, 2, 3, 4), (5, 7)])
    paths = net.route_ecmp(clos, flows, np.random.default_rng(0))
    lengths = set()
    for f, route in enumerate(net.flow_links(clos, flows, paths)):
        a, b, nic = flows.source[f], flows.target[f], flows.nic[f]
        leaf, other = (a % 4, paths.source_port[f]), (b % 4, paths.target_port[f])
        spine, core = paths.spine[f], paths.core[f]
        expected = [("out", (a, nic, leaf[1])), ("in", (b, nic, other[1]))]
        if leaf != other:
            expected += [("up", "leaf", leaf, spine), ("down", "leaf", other, spine)]
        if a % 4 % pods != b % 4 % pods:
            near, far = (a % 4 % pods, spine), (b % 4 % pods, spine)
            expected += [("up", "spine", near, core), ("down", "spine", far, core)]
        assert [names[x] for x in route if x >= 0] == expected
        lengths.add(len(expected))
    assert lengths == ({2, 4} if pods == 1 else {2, 4, 6})


def test_capacities_add_up_over_layers():
    for factor in (1.0, 2.0):
        clos = dataclasses.replace(SMALL, groups=2, pods=2, oversubscription=factor)
        names = link_names(clos)
        totals = dict.fromkeys(("out", "leaf", "spine"), 0.0)
        for name, rate in zip(names, net.capacities(clos), strict=True):
            if name[0] in ("out", "up"):
                totals[name[1] if name[0] == "up" else "out"] += rate
        assert np.isclose(totals["out"], factor * totals["leaf"])
        assert np.isclose(totals["leaf"], totals["spine"])


@pytest.mark.parametrize("spines", [2, 4, 8])
def test_planned_routes_balance_every_layer(spines):
    clos = dataclasses.replace(SMALL, spines=spines, qps=8)
    flows = net.ring_flows(clos, PAIRS)
    paths = net.route_planned(clos, flows)
    assert (paths.source_port == paths.target_port).all()
    routes = net.flow_links(clos, flows, paths)
    load = np.bincount(routes[routes >= 0], minlength=len(net.capacities(clos)))
    for kind in ("out", "in", "up", "down"):
        loads = {
            count
            for count, name in zip(load, link_names(clos), strict=True)
            if name[0] == kind and name[1] != "spine"
        }
        assert len(loads) == 1, (kind, loads)
    assert (
        net.busbw(clos, flows, net.flow_rates(clos, flows, paths)) == clos.cap
    ).all()


@given(st.integers(0, 10_000), st.sampled_from([1, 2, 4, 8]))
@settings(max_examples=30)
def test_ecmp_is_never_better_than_planned(seed, qps):
    clos = dataclasses.replace(SMALL, qps=qps, cap=1e15)
    flows = net.ring_flows(clos, PAIRS)
    ecmp = net.route_ecmp(clos, flows, np.random.default_rng(seed))
    planned = net.route_planned(clos, flows)
    rate = [
        net.busbw(clos, flows, net.flow_rates(clos, flows, p)) for p in (ecmp, planned)
    ]
    assert (rate[0] <= rate[1] * (1 + 1e-9)).all()
    nic_rate = clos.port_rate * clos.ports
    assert (rate[1] <= nic_rate * (1 + 1e-9)).all()


def test_two_qps_on_one_port_have_half_a_nic():
    clos = dataclasses.replace(SMALL, nodes=2, nics=1, spines=1, qps=2)
    flows = net.ring_flows(clos, [(0, 1)])
    paths = net.route_planned(clos, flows)
    one_port = paths._replace(target_port=np.zeros_like(paths.target_port))
    rate = net.flow_rates(clos, flows, one_port)
    assert net.busbw(clos, flows, rate).tolist() == [clos.port_rate]


# --------------------------------------------------------------------------- faults


def flows_using(clos, flows, paths, broken):
    """Returns a mask of the flows that use any of these links."""
    names = link_names(clos)
    return np.array(
        [
            any(names[x] in broken for x in route if x >= 0)
            for route in net.flow_links(clos, flows, paths)
        ]
    )


@pytest.mark.parametrize("failover", ["next", "spread"])
def test_nothing_uses_a_dead_link(failover):
    clos = dataclasses.replace(SMALL, failover=failover)
    flows = net.ring_flows(clos, PAIRS)
    broken = {("up", "leaf", (1, 0), 2), ("down", "leaf", (1, 0), 2)}
    ecmp = net.route_ecmp(clos, flows, np.random.default_rng(1))
    for before in (net.route_planned(clos, flows), ecmp):
        rng = np.random.default_rng(0)
        after = net.fail_over(clos, flows, before, Uplink(1, 0, 2), rng)
        hit = flows_using(clos, flows, before, broken)
        assert hit.any() and not flows_using(clos, flows, after, broken).any()
        assert (after.spine == before.spine)[~hit].all()
        assert len(set(after.spine[hit])) == (1 if failover == "next" else 3)


def test_invalid_failures_are_rejected():
    flows = net.ring_flows(SMALL, PAIRS)
    paths, rng = net.route_planned(SMALL, flows), np.random.default_rng(0)
    with pytest.raises(ValueError, match="spine=9.* is not in a network of"):
        net.fail_over(SMALL, flows, paths, Uplink(0, 0, 9), rng)
    with pytest.raises(ValueError, match="only one spine"):
        lone = dataclasses.replace(SMALL, spines=1)
        net.fail_over(lone, flows, paths, Uplink(0, 0, 0), rng)


@pytest.mark.slow
@pytest.mark.parametrize("reroute", [False, True])
@pytest.mark.parametrize("qps", [2, 4])
def test_adaptive_routing_recovers_bandwidth_after_failure(qps, reroute):
    clos = dataclasses.replace(SMALL, qps=qps)
    flows = net.ring_flows(clos, PAIRS)
    dead = Uplink(0, 1, 0)
    rng = np.random.default_rng(0)
    paths = net.fail_over(clos, flows, net.route_planned(clos, flows), dead, rng)
    states = net.simulate_adaptive(clos, flows, paths, 30, dead=[dead], reroute=reroute)
    first, last = states[0].busbw, states[-1].busbw
    assert len(states) == 31
    assert (first < clos.cap).any() and last.min() > 1.2 * first.min()
    for state in states:
        assert np.allclose(state.share.reshape(-1, qps).sum(1), 1)
        assert (state.share > 0).all()
        used = state.paths.spine[
            (flows.source % 2 == 0) & (state.paths.source_port == 1)
            | (flows.target % 2 == 0) & (state.paths.target_port == 1)
        ]
        assert (used != 0).all()
    # Bounded by the capacity of the remaining links.
    nic_rate = (3 / 4 + 1) * clos.port_rate
    assert last.mean() <= min(clos.cap, nic_rate) * (1 + 1e-6)
    if not reroute:
        assert (states[-1].paths.spine == paths.spine).all()


def test_shares_converge_to_measured_rates():
    # Two QPs share one port, and the third has the other to itself.
    clos = dataclasses.replace(SMALL, nodes=2, nics=1, spines=1, qps=3, cap=1e15)
    flows = net.ring_flows(clos, [(0, 1)])
    states = net.simulate_adaptive(clos, flows, net.route_planned(clos, flows), 40)
    assert np.allclose(states[0].busbw, 1.5 * clos.port_rate)
    assert np.allclose(states[-1].busbw, 2.0 * clos.port_rate)
    assert np.allclose(states[-1].share[:3], [0.25, 0.5, 0.25])


def test_rerouting_finds_the_idle_spine():
    clos = dataclasses.replace(SMALL, nodes=2, nics=2, qps=2, spines=4, cap=1e15)
    flows = net.ring_flows(clos, [(0, 1)])
    paths = net.route_planned(clos, flows)
    crowded = paths._replace(spine=np.where(flows.qp == 1, 0, paths.spine))
    states = net.simulate_adaptive(clos, flows, crowded, 10, reroute=True)
    even = net.busbw(clos, flows, net.flow_rates(clos, flows, paths))
    assert states[0].busbw < even
    assert np.allclose(states[-1].busbw, even, rtol=0.01)


def test_adapting_without_a_fault_changes_nothing():
    flows = net.ring_flows(SMALL, PAIRS)
    paths = net.route_planned(SMALL, flows)
    for state in net.simulate_adaptive(SMALL, flows, paths, 3, reroute=True):
        assert (state.busbw == SMALL.cap).all()
        assert (state.paths.spine == paths.spine).all()


# ------------------------------------------------------------------------ the paper


@pytest.mark.slow
def test_benchmark_labels_fitted_and_predicted_results(capsys):
    bench.main(["--seeds", "3"])
    printed = json.loads(capsys.readouterr().out)
    rows = {row["scenario"]: row for row in printed["table"]}
    assert set(rows) == set(bench.PAPER)
    for row in rows.values():
        assert np.isclose(row["error"], row["ours"] - row["paper"], atol=0.011)
    origins = {name: row["origin"] for name, row in rows.items()}
    assert {n for n, o in origins.items() if o == "used"} == set(bench.FITTED)
    assert len({n for n, o in origins.items() if o == "predicted"}) == 6
    # These hold for any choice of the free parameters.
    ours = {name: row["ours"] for name, row in rows.items()}
    assert ours["one job, ECMP, mean"] < ours["one job, planned, mean"]
    assert ours["8 jobs, gain of planning, %"] > 0
    assert ours["8 jobs at 2:1, gain of planning, %"] > 0
    assert ours["failed uplink, gain of adapting, %"] > 0
    steps = printed["after_a_failed_uplink_by_step"]["shares"]
    assert steps == sorted(steps)
