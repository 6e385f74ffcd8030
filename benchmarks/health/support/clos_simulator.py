"""A flow-level simulator of training traffic on a Clos network.

It estimates the gain from C4's traffic planning (C4P in arXiv 2406.04594). Each NIC
bonds two ports, each on its own leaf switch (a plane). Spine switches connect the
leaves, and core switches connect groups of leaves (pods). A job is a ring all-reduce
over nodes, with one ring per NIC. Each hop of a ring splits its data over several queue
pairs (QPs), which are the flows. There are three routing policies:

    ecmp      source port, spine, core and destination port are hashed (here: random)
    planned   a hop's QPs use the ports round-robin, the same at both ends, and the QPs
              that leave a leaf use its spines round-robin
    adaptive  starts as planned; then each hop gradually shifts data to its faster QPs
              and optionally moves its slowest QP to an idle spine

Rates are in bit/s. Each flow gets its max-min fair rate instantly: there are no
packets, queues, losses or latencies.
"""

import dataclasses
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np

Failover = Literal["next", "spread"]
"""Rerouting of a dead link's flows. "next": all go to the next spine; "spread": each
goes to a random remaining spine."""


@dataclasses.dataclass(frozen=True)
class Clos:
    """Parameters of the network and of how jobs use it."""

    nodes: int = 16
    nics: int = 8
    """NICs per node; each job has one ring per NIC."""
    ports: int = 2
    """Bonded ports per NIC; port p is on plane p, which has its own leaf switch."""
    port_rate: float = 200e9
    groups: int = 2
    """Groups of nodes that share leaves; node i is in group i % groups."""
    spines: int = 8
    """Spine switches per pod; each has one link to every leaf of the pod."""
    oversubscription: float = 1.0
    """Ratio of a leaf's downlink bandwidth to its uplink bandwidth."""
    pods: int = 1
    """Group g is in pod g % pods."""
    cores: int = 4
    """Core switches above each spine, for flows between pods; not oversubscribed."""
    qps: int = 8
    """Queue pairs per hop."""
    cap: float = 362e9
    """Maximum bus bandwidth per NIC, set by the links within a node."""
    failover: Failover = "next"

    @property
    def uplink_rate(self) -> float:
        """Rate of a link between a leaf and a spine."""
        leaf = self.nodes / self.groups * self.nics * self.port_rate
        return leaf / self.spines / self.oversubscription

    @property
    def core_rate(self) -> float:
        """Rate of a link between a spine and a core."""
        leaves = self.groups / self.pods * self.ports
        return self.uplink_rate * leaves / self.cores


class Flows(NamedTuple):
    """The QPs of all jobs; each field is int[flows]."""

    job: np.ndarray
    hop: np.ndarray
    """Hop index over all jobs; the QPs of a hop share its data."""
    source: np.ndarray
    target: np.ndarray
    nic: np.ndarray
    qp: np.ndarray


class Paths(NamedTuple):
    """The route of each flow; each field is int[flows]."""

    source_port: np.ndarray
    """Also the plane."""
    target_port: np.ndarray
    spine: np.ndarray
    core: np.ndarray


class Uplink(NamedTuple):
    """A link between a leaf and a spine."""

    group: int
    plane: int
    spine: int


class AdaptiveState(NamedTuple):
    """The state after one step of `simulate_adaptive`."""

    paths: Paths
    share: np.ndarray
    """float[flows]: each flow's fraction of its hop's data."""
    busbw: np.ndarray
    """float[jobs]: see `busbw`."""


def max_min_rates(capacity: np.ndarray, routes: np.ndarray) -> np.ndarray:
    """Computes each flow's max-min fair rate by progressive filling.

    All rates rise together, and a flow stops rising when one of its links is saturated
    (Bertsekas and Gallager, 1992, 6.5.2). `capacity` is finite, float[links]; `routes`
    is int[flows, hops]: each flow's distinct links, padded with -1.

    Raises:
        ValueError: a flow has no links to bound its rate, or a link is unknown.
    """
    capacity = np.asarray(capacity, float)
    routes = np.asarray(routes, int)
    used = routes >= 0
    if (~used.any(1)).any():
        raise ValueError(f"flow {int((~used.any(1)).argmax())} has no link")
    if routes.max(initial=-1) >= len(capacity):
        raise ValueError(f"routes name link {routes.max()} of {len(capacity)}")
    # Padding maps to an extra link of infinite capacity.
    route = np.where(used, routes, len(capacity))
    spare = np.append(capacity, np.inf)
    rate = np.zeros(len(route))
    unsaturated = np.ones(len(route), bool)
    level = 0.0
    while unsaturated.any():
        count = np.bincount(route[unsaturated].ravel(), minlength=len(spare))
        count[-1] = 0
        rise = np.divide(spare, count, out=np.full(len(spare), np.inf), where=count > 0)
        step = float(rise.min())
        level += step
        saturated = rise <= step + 1e-12 * level
        spare = np.where(count > 0, np.maximum(spare - step * count, 0.0), spare)
        stopped = unsaturated & saturated[route].any(1)
        rate[stopped] = level
        unsaturated &= ~stopped
    return rate


def ring_flows(clos: Clos, jobs: Sequence[Sequence[int]]) -> Flows:
    """Returns the flows of jobs that are each a ring over their nodes, in order.

    Raises ValueError if a job has fewer than two nodes, or one that does not exist.
    """
    hops = []
    for job, nodes in enumerate(jobs):
        if len(set(nodes)) < 2 or not set(nodes) <= set(range(clos.nodes)):
            raise ValueError(f"job {job} needs two or more of {clos.nodes}: {nodes}")
        ring = zip(nodes, [*nodes[1:], nodes[0]], strict=True)
        hops += [(job, a, b, nic) for a, b in ring for nic in range(clos.nics)]
    job, source, target, nic = np.repeat(np.array(hops), clos.qps, axis=0).T
    hop, qp = np.divmod(np.arange(len(job)), clos.qps)
    return Flows(job, hop, source, target, nic, qp)


def capacities(clos: Clos) -> np.ndarray:
    """Returns the capacity of every link, float[links].

    The order is port to leaf and back, leaf to spine and back, spine to core and back.
    """
    port = clos.nodes * clos.nics * clos.ports
    up = clos.groups * clos.ports * clos.spines
    core = clos.pods * clos.spines * clos.cores
    rates = (clos.port_rate, clos.uplink_rate, clos.core_rate)
    return np.repeat(rates, [2 * port, 2 * up, 2 * core])


def flow_links(clos: Clos, flows: Flows, paths: Paths) -> np.ndarray:
    """Returns each flow's links, int[flows, 6], padded with -1."""
    port = clos.nodes * clos.nics * clos.ports
    up = clos.groups * clos.ports * clos.spines
    core = clos.pods * clos.spines * clos.cores
    egress = (flows.source * clos.nics + flows.nic) * clos.ports + paths.source_port
    ingress = (flows.target * clos.nics + flows.nic) * clos.ports + paths.target_port
    src = flows.source % clos.groups
    dst = flows.target % clos.groups
    uses_spine = _uses_spine(clos, flows, paths)
    uplink = (src * clos.ports + paths.source_port) * clos.spines + paths.spine
    downlink = (dst * clos.ports + paths.target_port) * clos.spines + paths.spine
    uses_core = src % clos.pods != dst % clos.pods
    to_core = (src % clos.pods * clos.spines + paths.spine) * clos.cores + paths.core
    from_core = (dst % clos.pods * clos.spines + paths.spine) * clos.cores + paths.core
    start = 2 * port
    columns = [
        egress,
        port + ingress,
        np.where(uses_spine, start + uplink, -1),
        np.where(uses_spine, start + up + downlink, -1),
        np.where(uses_core, start + 2 * up + to_core, -1),
        np.where(uses_core, start + 2 * up + core + from_core, -1),
    ]
    return np.stack(columns, axis=1)


def _uses_spine(clos: Clos, flows: Flows, paths: Paths) -> np.ndarray:
    same = flows.source % clos.groups == flows.target % clos.groups
    return ~(same & (paths.source_port == paths.target_port))


def route_ecmp(clos: Clos, flows: Flows, rng: np.random.Generator) -> Paths:
    """Routes each flow at random, as ECMP hashing would."""
    n = len(flows.job)
    choices = (clos.ports, clos.ports, clos.spines, clos.cores)
    return Paths(*(rng.integers(k, size=n) for k in choices))


def route_planned(clos: Clos, flows: Flows) -> Paths:
    """Assigns ports, spines and cores to the QPs round-robin.

    The rotation restarts for each pair of leaves. The spines are thus evenly loaded if
    the number of QPs between any two leaves is a multiple of the number of spines.
    """
    port = flows.qp % clos.ports
    pair = flows.source % clos.groups * clos.groups + flows.target % clos.groups
    position = np.empty(len(port), int)
    for stream in np.unique(key := pair * clos.ports + port):
        members = np.flatnonzero(key == stream)
        position[members] = np.arange(len(members))
    spine = position % clos.spines
    round_ = position // clos.spines
    return Paths(port, port, spine, round_ % clos.cores)


def fail_over(
    clos: Clos, flows: Flows, paths: Paths, dead: Uplink, rng: np.random.Generator
) -> Paths:
    """Reroutes a dead link's flows, in both directions, to other spines.

    This models the switches' own failover: the routing protocol reports the dead link,
    but not the load on the other spines. Raises ValueError if the link does not exist,
    or there is no other spine.
    """
    limits = Uplink(clos.groups, clos.ports, clos.spines)
    if not all(0 <= x < k for x, k in zip(dead, limits, strict=True)):
        raise ValueError(f"{dead} is not in a network of {limits}")
    if clos.spines < 2:
        raise ValueError("there is only one spine, so there is no failover")
    leaf = (dead.group, dead.plane)
    from_leaf = (flows.source % clos.groups == leaf[0]) & (paths.source_port == leaf[1])
    to_leaf = (flows.target % clos.groups == leaf[0]) & (paths.target_port == leaf[1])
    hit = _uses_spine(clos, flows, paths) & (paths.spine == dead.spine)
    hit &= from_leaf | to_leaf
    if clos.failover == "next":
        offset = np.ones(len(hit), int)
    else:
        offset = rng.integers(1, clos.spines, size=len(hit))
    spine = np.where(hit, (paths.spine + offset) % clos.spines, paths.spine)
    return paths._replace(spine=spine)


def flow_rates(clos: Clos, flows: Flows, paths: Paths) -> np.ndarray:
    """Returns the rate of each QP when all are saturated, float[flows]."""
    return max_min_rates(capacities(clos), flow_links(clos, flows, paths))


def busbw(
    clos: Clos, flows: Flows, rate: np.ndarray, share: np.ndarray | None = None
) -> np.ndarray:
    """Returns each job's bus bandwidth per NIC, float[jobs], up to `clos.cap`.

    `rate` and `share` are each flow's rate and fraction of its hop's data (by default
    equal). A hop is limited by its slowest QP, a ring by its slowest hop, and a job by
    its slowest ring, since all rings carry equal parts of the data.
    """
    part = 1 / clos.qps if share is None else share
    slowest = np.full(flows.job.max() + 1, clos.cap)
    np.minimum.at(slowest, flows.job, rate / part)
    return slowest


def simulate_adaptive(
    clos: Clos,
    flows: Flows,
    paths: Paths,
    steps: int,
    *,
    dead: Sequence[Uplink] = (),
    gain: float = 0.5,
    drop: float = 0.1,
    reroute: bool = False,
) -> list[AdaptiveState]:
    """Simulates senders that balance their load by the measured rate of each QP.

    The flows start on `paths`, for example from `fail_over`. In each step all QPs send,
    and every hop then moves its shares by `gain`, in (0, 1], towards the measured
    rates. With `reroute`, each hop in turn also reroutes its slowest QP if that trails
    the fastest by more than the fraction `drop`. It moves to the spine with the highest
    fair rate, avoiding `dead` links, if that gains more than `drop`. This needs a
    planner that sees all paths. Returns `steps + 1` states; the first has equal shares.
    """
    share = np.full(len(flows.job), 1 / clos.qps)
    rate = flow_rates(clos, flows, paths)
    states = [AdaptiveState(paths, share, busbw(clos, flows, rate, share))]
    for _ in range(steps):
        by_hop = rate.reshape(-1, clos.qps)
        measured = by_hop / by_hop.sum(1, keepdims=True)
        share = share + gain * (measured.ravel() - share)
        if reroute:
            uneven = by_hop.min(1) < (1 - drop) * by_hop.max(1)
            slowest = by_hop.argmin(1) + clos.qps * np.arange(len(by_hop))
            paths = _reroute(clos, flows, paths, slowest[uneven], dead, drop)
        rate = flow_rates(clos, flows, paths)
        states.append(AdaptiveState(paths, share, busbw(clos, flows, rate, share)))
    return states


def _reroute(
    clos: Clos,
    flows: Flows,
    paths: Paths,
    moving: np.ndarray,
    dead: Sequence[Uplink],
    drop: float,
) -> Paths:
    capacity = capacities(clos)
    spine = paths.spine.copy()
    uses_spine = _uses_spine(clos, flows, paths)
    for flow in moving[uses_spine[moving]]:
        route = flow_links(clos, flows, paths._replace(spine=spine))
        load = np.bincount(route[route >= 0], minlength=len(capacity))
        candidates = Flows(*(np.repeat(x[flow], clos.spines) for x in flows))
        path = Paths(*(np.repeat(x[flow], clos.spines) for x in paths))
        path = path._replace(spine=np.arange(clos.spines))
        options = flow_links(clos, candidates, path)[:, 2:4]
        is_current = np.arange(clos.spines) == spine[flow]
        fair = (capacity[options] / (load[options] + ~is_current[:, None])).min(1)
        for link in dead:
            ends = (
                (flows.source[flow] % clos.groups, paths.source_port[flow]),
                (flows.target[flow] % clos.groups, paths.target_port[flow]),
            )
            if (link.group, link.plane) in ends:
                fair[link.spine] = 0.0
        best = int(fair.argmax())
        if fair[best] * (1 - drop) > fair[spine[flow]]:
            spine[flow] = best
    return paths._replace(spine=spine)
