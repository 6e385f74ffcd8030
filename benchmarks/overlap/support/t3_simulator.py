"""A discrete-event simulator of T3's hardware (arXiv 2401.16677).

It models a tensor-parallel GEMM whose result is all-reduced over a ring. The baseline
runs the GEMM, a reduce-scatter and an all-gather in sequence; T3 sends each piece of
the result as soon as it is computed. There are five policies:

    sequential  the baseline; compute units do the reduction
    t3          fused GEMM and reduce-scatter: a tracker in the memory controller counts
                the stores to each piece and triggers a DMA when it is complete, and the
                reduction happens near memory. GEMM and DMA share the bandwidth evenly
    t3_mca      the same, with memory controller arbitration that favors the GEMM
    ideal       the baseline's GEMM and reduce-scatter, concurrent, without contention
    ideal_nmc   the same, with T3's GEMM and near-memory reduction

Devices are symmetric and staggered, so only one is simulated: when its piece has been
sent, its neighbor's has arrived. Events are the starts and ends of GEMM stages (one
workgroup per compute unit), of transfers and of their memory traffic. Rates are
constant between events.

`Hardware`'s defaults are the paper's machine as far as public summaries describe it;
the rest are marked as assumptions. One result of the paper was used to choose between
two readings of the link bandwidth; nothing was fitted to the others.
"""

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

Policy = Literal["sequential", "t3", "t3_mca", "ideal", "ideal_nmc"]


@dataclass(frozen=True)
class Hardware:
    """A device and its link to the next one in the ring."""

    compute_units: int = 80
    clock: float = 1.4e9
    """In Hz."""
    flops_per_cycle: float = 1024.0
    """Per compute unit, in float16. Assumption: that of AMD's MI210."""
    efficiency: float = 0.62
    """Utilization of the compute units in a GEMM. Assumption."""
    cache: float = 16 * 2.0**20
    """Size of the last-level cache, in bytes."""
    memory_rate: float = 1e12
    """In bytes/s, reads and writes combined."""
    link_rate: float = 150e9
    """In bytes/s. The paper's "150 GB/s, bidirectional" is read as 150 each way:
    near-memory reduction then speeds up a reduce-scatter by 6 % on 8 devices and 3 % on
    16, against the paper's 7 and 3. With 75 it would be 3 and 2."""
    latency: float = 500e-9
    """Latency of a transfer, in seconds."""
    tile: int = 128
    """Rows and columns of a workgroup's output tile. Assumption."""
    slab: int = 64
    """Contracted elements that a workgroup reads before it starts. Assumption."""
    update_cost: float = 2.0
    """Cost of a near-memory addition, relative to a write. Assumption."""
    floor: float = 0.1
    """Minimum fraction of memory bandwidth for transfers under t3_mca. Assumption."""

    @property
    def flop_rate(self) -> float:
        """FLOP/s of a compute-bound GEMM."""
        return self.compute_units * self.clock * self.flops_per_cycle * self.efficiency


@dataclass(frozen=True)
class Sublayer:
    """A per-device GEMM [m, k] @ [k, n] whose result is all-reduced."""

    name: str
    m: int
    n: int
    k: int
    """Contracted size per device."""
    devices: int
    itemsize: int = 2

    @property
    def flops(self) -> float:
        """Floating-point operations of one device."""
        return 2.0 * self.m * self.n * self.k

    @property
    def result(self) -> float:
        """Bytes of the result."""
        return float(self.m) * self.n * self.itemsize

    @property
    def chunk(self) -> float:
        """Bytes of the result that one device owns."""
        return self.result / self.devices


class Traffic(NamedTuple):
    """Bytes that one device reads from and writes to its memory."""

    gemm_reads: float
    gemm_writes: float
    scatter_reads: float
    scatter_writes: float
    gather_reads: float
    gather_writes: float

    @property
    def total(self) -> float:
        """All bytes."""
        return sum(self)

    @property
    def fused(self) -> float:
        """Bytes excluding the all-gather."""
        return sum(self[:4])


class Result(NamedTuple):
    """Simulated times and traffic of one device."""

    seconds: float
    """Total of GEMM, reduce-scatter and all-gather."""
    gemm_seconds: float
    """End time of the GEMM."""
    scatter_seconds: float
    """Duration of the reduce-scatter; for t3 and t3_mca, its end time."""
    gather_seconds: float
    """Duration of the all-gather, which is always exposed."""
    traffic: Traffic
    sent: float
    """Bytes sent over the link."""
    received: float
    events: int


Tag = tuple[int, int]
"""(chunk, piece), in the order in which a device computes them."""


class _Stage(NamedTuple):
    """A GEMM stage: it reads `fill` bytes, then computes while moving `memory`."""

    tag: Tag
    seconds: float
    fill: float
    memory: float
    result: float
    """Output bytes."""


class _Transfer(NamedTuple):
    """An outgoing piece, and the symmetric one that arrives meanwhile."""

    tag: Tag
    link: float
    memory: float
    """Local memory traffic of both, with updates weighted by their cost."""
    latency: float


class _Outcome(NamedTuple):
    """The outcome of one simulation."""

    seconds: float
    computed: float
    """End time of the last stage."""
    sent: float
    received: float
    memory: float
    """Memory traffic in bytes, with updates weighted by their cost."""
    events: int


class _Rates(NamedTuple):
    """The bytes per second between two events."""

    stage_memory: float
    transfer_memory: float
    link: float


@dataclass
class _Remaining:
    """The bytes and seconds left of the current stage and the current transfer."""

    fill: float = 0.0
    compute_seconds: float = 0.0
    stage_memory: float = 0.0
    link: float = 0.0
    transfer_memory: float = 0.0

    @property
    def is_stage_done(self) -> bool:
        return not (self.fill or self.compute_seconds or self.stage_memory)

    @property
    def is_transfer_done(self) -> bool:
        return not (self.link or self.transfer_memory)

    @property
    def is_computing(self) -> bool:
        """Whether the stage has read its fill, and has yet to finish its compute."""
        return bool(self.compute_seconds) and not self.fill

    @property
    def stage_demand(self) -> float:
        """The memory traffic left in the stage's current phase."""
        return self.fill or self.stage_memory

    def start_stage(self, stage: _Stage) -> None:
        self.fill = stage.fill
        self.compute_seconds = stage.seconds
        self.stage_memory = stage.memory

    def start_transfer(self, transfer: _Transfer) -> None:
        self.link = transfer.link
        self.transfer_memory = transfer.memory

    def choose_rates(self, hardware: Hardware, transfer_fraction: float) -> _Rates:
        """Divides the memory bandwidth between the stage and the transfer."""
        # A transfer's memory traffic is limited by the link, a stage's by its compute.
        transfer_limit = hardware.memory_rate if self.transfer_memory else 0.0
        if self.link:
            paced_rate = self.transfer_memory / self.link * hardware.link_rate
            transfer_limit = min(transfer_limit, paced_rate)
        stage_limit = hardware.memory_rate if self.stage_demand else 0.0
        if self.is_computing:
            stage_limit = min(stage_limit, self.stage_memory / self.compute_seconds)
        transfer_rate, stage_rate = _arbitrate(
            transfer_limit, stage_limit, hardware.memory_rate, transfer_fraction
        )
        return _Rates(stage_rate, transfer_rate, hardware.link_rate)

    def list_delays(self, rates: _Rates) -> list[float]:
        """Returns the seconds until each activity in progress ends."""
        delays = []
        if self.stage_demand and rates.stage_memory:
            delays.append(self.stage_demand / rates.stage_memory)
        if self.is_computing:
            delays.append(self.compute_seconds)
        if self.link:
            delays.append(self.link / rates.link)
        if self.transfer_memory and rates.transfer_memory:
            delays.append(self.transfer_memory / rates.transfer_memory)
        return delays

    def advance(self, dt: float, rates: _Rates) -> None:
        """Subtracts the progress of `dt` seconds."""
        self.link = _consume(self.link, dt * rates.link)
        self.transfer_memory = _consume(
            self.transfer_memory, dt * rates.transfer_memory
        )
        if self.fill:
            self.fill = _consume(self.fill, dt * rates.stage_memory)
        else:
            self.compute_seconds = _consume(self.compute_seconds, dt)
            self.stage_memory = _consume(self.stage_memory, dt * rates.stage_memory)


Sends = Iterable[_Transfer]
Callback = Callable[[Tag], Sends]


def _run_events(
    hardware: Hardware,
    *,
    compute_first: bool = False,
    stages: Iterable[_Stage] = (),
    sends: Sends = (),
    finished: Callback = lambda tag: (),
    arrived: Callback = lambda tag: (),
) -> _Outcome:
    """Runs the event loop to completion.

    Stages run in sequence, and so do transfers. The callbacks `finished` (a stage
    ended) and `arrived` (a piece arrived) return the transfers that become ready.
    """
    waiting = deque(stages)
    queue = deque(sends)
    in_flight: list[tuple[float, Tag, float]] = []  # a heap of (arrival, tag, bytes)
    stage = None
    transfer = None
    remaining = _Remaining()
    transfer_fraction = hardware.floor if compute_first else 0.5
    now = computed = sent = received = memory = 0.0
    events = 0
    while waiting or queue or in_flight or stage or transfer:
        if stage is None and waiting:
            stage = waiting.popleft()
            remaining.start_stage(stage)
        if transfer is None and queue:
            transfer = queue.popleft()
            remaining.start_transfer(transfer)

        # The rates are constant until the next event.
        rates = remaining.choose_rates(hardware, transfer_fraction)
        delays = remaining.list_delays(rates)
        if in_flight:
            next_arrival, _, _ = in_flight[0]
            delays.append(next_arrival - now)
        dt = max(0.0, min(delays, default=0.0))
        now += dt
        events += 1
        memory += dt * (rates.transfer_memory + rates.stage_memory)
        remaining.advance(dt, rates)

        if stage is not None and remaining.is_stage_done:
            computed = now
            queue.extend(finished(stage.tag))
            stage = None
        if transfer is not None and remaining.is_transfer_done:
            sent += transfer.link
            arrival = now + transfer.latency
            heapq.heappush(in_flight, (arrival, transfer.tag, transfer.link))
            transfer = None
        while in_flight and in_flight[0][0] <= now:
            _, tag, size = heapq.heappop(in_flight)
            received += size
            queue.extend(arrived(tag))
    return _Outcome(now, computed, sent, received, memory, events)


def _arbitrate(
    transfers: float, gemm: float, rate: float, fraction: float
) -> tuple[float, float]:
    """Splits the memory bandwidth between the demands of transfers and GEMM.

    Transfers are guaranteed `fraction` and the GEMM the rest; each may use the other's
    slack.
    """
    if gemm <= (1 - fraction) * rate:
        return min(transfers, rate - gemm), gemm
    granted = min(transfers, fraction * rate)
    return granted, min(gemm, rate - granted)


def _consume(amount: float, by: float) -> float:
    """Subtracts, and rounds a negligible remainder to zero."""
    return amount - by if amount - by > 1e-9 * amount else 0.0


def _stages(sublayer: Sublayer, hardware: Hardware, *, fused: bool) -> list[_Stage]:
    """Returns the GEMM's stages in chunk order, with their memory traffic.

    Workgroups traverse the result row by row. Each stage streams its rows of the left
    operand and rereads the right operand, of which the cache keeps what fits. T3's
    results bypass the cache, and those of the first chunk are sent instead of stored.
    """
    stages: list[_Stage] = []
    seen = 0.0  # bytes of the right operand that have been read at least once
    size = sublayer.itemsize
    tile = hardware.tile
    stage_area = float(
        hardware.compute_units * tile * tile
    )  # output elements per stage
    chunk = sublayer.m * sublayer.n / sublayer.devices
    left_bytes = float(sublayer.m * sublayer.k * size)
    right_bytes = float(sublayer.k * sublayer.n * size)
    for i in range(sublayer.devices):
        remaining = chunk
        piece = 0
        while remaining > 1e-6 * chunk:
            area = min(stage_area, remaining)
            fraction = area / (sublayer.m * sublayer.n)
            rows = left_bytes * fraction
            columns = min(1.0, area / (tile * sublayer.n)) * right_bytes
            other_bytes = rows + (0.0 if fused else area * size)
            hit_rate = min(1.0, max(0.0, hardware.cache - other_bytes) / right_bytes)
            new = min(columns, right_bytes - seen)
            seen += new
            reads = rows + new + (columns - new) * (1.0 - hit_rate)
            fill = reads * min(1.0, hardware.slab / sublayer.k)
            stored = area * size
            if fused:
                stored *= hardware.update_cost if i else 0.0
            seconds = sublayer.flops * fraction / hardware.flop_rate
            rest = reads - fill + stored
            stages.append(_Stage((i, piece), seconds, fill, rest, area * size))
            remaining -= area
            piece += 1
    return stages


def _gemm_traffic(
    sublayer: Sublayer, hardware: Hardware, *, fused: bool
) -> tuple[float, float]:
    """Returns the bytes that a GEMM reads and writes."""
    stages = _stages(sublayer, hardware, fused=fused)
    moved = sum(s.fill + s.memory for s in stages)
    writes = sublayer.result - (sublayer.chunk if fused else 0.0)
    return moved - writes * (hardware.update_cost if fused else 1.0), writes


def _ring(sublayer: Sublayer, hardware: Hardware, costs: list[float]) -> _Outcome:
    """Simulates a ring; `costs` is each step's memory traffic, in chunks."""

    def step(s: int) -> list[_Transfer]:
        if s == len(costs):
            return []
        memory = costs[s] * sublayer.chunk
        return [_Transfer((s, 0), sublayer.chunk, memory, hardware.latency)]

    return _run_events(hardware, sends=step(0), arrived=lambda tag: step(tag[0] + 1))


def _reduce_scatter(sublayer: Sublayer, hardware: Hardware) -> _Outcome:
    """Simulates the baseline: each step reads two chunks, and sends their sum.

    The last addition happens after the final arrival.
    """
    steps = sublayer.devices - 1
    ring = _ring(sublayer, hardware, [2.0] * min(1, steps) + [3.0] * (steps - 1))
    if not steps:
        return ring
    last = _run_events(
        hardware, sends=[_Transfer((0, 0), 0.0, 3 * sublayer.chunk, 0.0)]
    )
    return ring._replace(
        seconds=ring.seconds + last.seconds,
        memory=ring.memory + last.memory,
        events=ring.events + last.events,
    )


def _reduce_scatter_near_memory(sublayer: Sublayer, hardware: Hardware) -> _Outcome:
    costs = [1.0 + hardware.update_cost] * (sublayer.devices - 1)
    return _ring(sublayer, hardware, costs)


def _all_gather(sublayer: Sublayer, hardware: Hardware) -> _Outcome:
    return _ring(sublayer, hardware, [2.0] * (sublayer.devices - 1))


def _fused(sublayer: Sublayer, hardware: Hardware, *, compute_first: bool) -> _Outcome:
    """Simulates T3, whose tracker triggers a piece's DMA once it is complete.

    Pieces of the first chunk are sent straight from the GEMM. Later ones need both the
    local stage and the previous device's piece. The last chunk is not sent.
    """
    stages = _stages(sublayer, hardware, fused=True)
    sizes = {s.tag: s.result for s in stages}
    last = sublayer.devices - 1
    tracker: Counter[Tag] = Counter()

    def send(tag: Tag) -> list[_Transfer]:
        size = sizes[tag]
        read = size if tag[0] else 0.0
        memory = read + size * hardware.update_cost
        return [_Transfer(tag, size, memory, hardware.latency)]

    def stored(tag: Tag) -> list[_Transfer]:
        tracker[tag] += 1
        complete = tracker[tag] == (2 if tag[0] else 1)
        return send(tag) if complete and tag[0] < last else []

    return _run_events(
        hardware,
        compute_first=compute_first,
        stages=stages,
        finished=stored,
        arrived=lambda tag: stored((tag[0] + 1, tag[1])),
    )


def simulate(sublayer: Sublayer, hardware: Hardware, policy: Policy) -> Result:
    """Simulates one sublayer on one device of the ring.

    Raises:
        ValueError: for an unknown policy, or fewer than two devices.
    """
    if sublayer.devices < 2:
        raise ValueError(f"devices is {sublayer.devices}; a ring needs at least 2")
    if policy not in ("sequential", "t3", "t3_mca", "ideal", "ideal_nmc"):
        raise ValueError(f"unknown policy {policy!r}")
    near_memory = policy in ("t3", "t3_mca", "ideal_nmc")
    gather = _all_gather(sublayer, hardware)
    traffic = _traffic(sublayer, hardware, policy)
    if policy in ("t3", "t3_mca"):
        fused = _fused(sublayer, hardware, compute_first=policy == "t3_mca")
        return Result(
            fused.seconds + gather.seconds,
            fused.computed,
            fused.seconds,
            gather.seconds,
            traffic,
            fused.sent + gather.sent,
            fused.received + gather.received,
            fused.events + gather.events,
        )
    gemm = _run_events(hardware, stages=_stages(sublayer, hardware, fused=near_memory))
    ring = _reduce_scatter_near_memory if near_memory else _reduce_scatter
    scatter = ring(sublayer, hardware)
    combine = max if policy != "sequential" else lambda a, b: a + b
    return Result(
        combine(gemm.seconds, scatter.seconds) + gather.seconds,
        gemm.seconds,
        scatter.seconds,
        gather.seconds,
        traffic,
        scatter.sent + gather.sent,
        scatter.received + gather.received,
        gemm.events + scatter.events + gather.events,
    )


def _traffic(sublayer: Sublayer, hardware: Hardware, policy: Policy) -> Traffic:
    """Computes the memory traffic analytically.

    The baseline ring reads 2 N - 1 chunks and writes N. With near-memory reduction N -
    1 chunks arrive, and T3 reads only N - 2, since the first comes straight from the
    GEMM.
    """
    count = sublayer.devices
    chunk = sublayer.chunk
    fused = policy in ("t3", "t3_mca")
    near_memory = fused or policy == "ideal_nmc"
    reads, writes = _gemm_traffic(sublayer, hardware, fused=near_memory)
    if policy == "ideal_nmc":
        writes = sublayer.result
    steps = (count - 1) * chunk
    scatter = (2 * count - 1) * chunk if not near_memory else steps
    scatter -= chunk if fused else 0.0
    arriving = steps if near_memory else count * chunk
    return Traffic(reads, writes, scatter, arriving, steps, steps)
