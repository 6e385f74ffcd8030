"""A roofline model of collective matmuls, which no accelerator has checked.

The formulas are ours, not those of the T3 paper.

Rates come from data sheets, and matmuls and transfers do not contend, unless the
hardware has a `calibration`: then measured times replace those of each matmul, wire and
plain collective below. All `size` devices run in lockstep, so one is modeled. With
m = rows / size:

    matmul(m)   2 up(m) up(k) up(n) / peak, where up() rounds up to multiples of `tile`,
                or (m k + k n + m n) itemsize / memory_rate if that is longer
    step        one matmul per chunk, plus a launch for each matmul and each transfer
    wire        a block's bytes / link_rate + one latency per transfer; a bidirectional
                ring halves the bytes per link if the hardware has `both_ways`
    add         adding the received block: two reads and a write at the memory rate
    plain       matmul(rows) + (size - 1) wires of full blocks + 2 launches
    gather      step + (size - 1) max(step, wire), with one chunk per direction
    scatter     2 half + (2 size - 2) max(half, wire / 2) for even `chunks`, where half
                of the chunks are in flight while the others' additions are fused;
                step + (size - 1) (max(step, wire) + add) for odd `chunks`
    reduce      scatter, then a plain all-gather of the result

A bidirectional gather also pays for splitting its block. Small weight gradients
(`ring.MAX_BLOCKWISE_GRAD_BYTES`) are accumulated in each step; larger ones cost a copy
per block and a final matmul. As in libtpu's schedules for v5e, matmuls access their
slices without copies, and all blocks of a step arrive before the next step begins.
"""

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, TypedDict, Unpack

from benchmarks.overlap.support import calibration
from benchmarks.overlap.support.calibration import Calibration, Transport
from jaxlab.overlap.collective_matmul.ring import (
    FLOAT32_BYTES,
    MAX_BLOCKWISE_GRAD_BYTES,
)
from jaxlab.system.device_specs import data_sheet_flops

Kind = Literal["gather", "scatter", "reduce"]
Mode = Literal["plain", "ring", "bidirectional"]

Form = tuple[Mode, int]
"""A mode and its number of chunks."""

FORMS: tuple[Form, ...] = (
    ("ring", 1),
    ("ring", 2),
    ("bidirectional", 1),
    ("bidirectional", 2),
)
"""The rings that `choose_fastest` tries. The model predicts no gain beyond 2 chunks."""

MARGIN = 0.05
"""The fraction of the baseline's time that a ring must save. The model is no more
accurate than that, and the baseline is simpler."""

_COPIES_PER_ADDITION = 1.5
"""An addition reads two blocks and writes one, where a copy reads only one."""


@dataclass(frozen=True)
class Hardware:
    """The cost model's description of one accelerator and its ring links."""

    name: str
    peak: float
    """Dense bfloat16 FLOP/s."""
    memory_rate: float
    """HBM bandwidth in bytes/s, reads and writes combined."""
    link_rate: float
    """Bandwidth to one ring neighbor, in bytes/s."""
    latency: float
    """Latency of a transfer, in seconds."""
    both_ways: bool
    """Whether it can send to both neighbors at once, at `link_rate` each."""
    launch: float
    """Launch overhead of a matmul or collective, in seconds."""
    tile: int
    """Matmul dimensions are padded to multiples of this."""
    overlaps: bool = True
    """Whether transfers can run concurrently with matmuls."""
    copy_rate: float | None = None
    """Bandwidth of an addition or a copy; None: `memory_rate`."""
    forms: tuple[Form, ...] = FORMS
    """The rings that its compiler schedules well; no others are chosen."""
    clock: float | None = None
    """Clock rate in Hz for the compiler's cycle estimates; None if it gives none."""
    calibration: Calibration | None = None
    """Measured latencies, which replace `latency`, and the measured fractions of `peak`
    and `link_rate`; None: those rates are reached."""
    copy_engines: bool = False
    """Whether `calibration` times permutes as sent by the copy engines."""

    @property
    def error(self) -> float | None:
        """The model's mean relative error on published timings; None if unknown."""
        return self.calibration.error if self.calibration else None

    @property
    def transport(self) -> Transport | None:
        """The measured behavior of its permutes, if any."""
        if (rates := self.calibration) is None:
            return None
        return rates.copy_engines if self.copy_engines else rates.default


def _spec(name: str, kind: str, *fields: Any, **options: Any) -> Hardware:
    """Builds a `Hardware` whose `peak` is the data-sheet FLOP/s of device `kind`."""
    peak = data_sheet_flops(kind, "bfloat16")
    assert peak is not None
    return Hardware(name, peak, *fields, **options)


# Rates: Google Cloud's pages on TPU v5e, v5p and v6e, which give the one-way Gbit/s of
# all links of a chip: 1600 over 4, 4800 over 6 and 3200 over 4 links (older versions of
# the v6e page say 3584, and 1640 GB/s of HBM). A ring has one link to each neighbor.
# Tiles: the size of the matrix units. Latencies: assumed, to within a factor of two.
# Launches: half of libtpu's estimated per-block matmul overhead in
# benchmarks/overlap/schedule.py (2.5 to 2.9 us on v5e, 3.7 to 6.8 on v5p, 0 to 1.5 on
# v6e). Clocks: peak FLOP/s over FLOPs per cycle. Forms: in the same benchmark,
# bidirectional matmuls take too many cycles on v5p and v6e.
_NEW_TPU = dict(forms=FORMS[:2], clock=1.75e9)
V5E = _spec("TPU v5e", "TPU v5e", 819e9, 50e9, 1e-6, True, 1.4e-6, 128, clock=1.5e9)
V5P = _spec("TPU v5p", "TPU v5p", 2765e9, 100e9, 1e-6, True, 2.6e-6, 128, **_NEW_TPU)
V6E = _spec("TPU v6e", "TPU v6e", 1600e9, 100e9, 1e-6, True, 0.7e-6, 256, **_NEW_TPU)
# Rates: NVIDIA's H100 SXM data sheet. NVLink's 900 GB/s count both directions. All
# links go to the switch, so both neighbors share 450 GB/s and a bidirectional ring
# gains nothing. The latency is that of an NCCL send. A single chunk is fully overlapped
# even with XLA's default options.
GPU_FORMS = FORMS[:1]
_GPU = dict(forms=GPU_FORMS, calibration=calibration.H100)
H100 = _spec("H100 SXM", "NVIDIA H100", 3350e9, 450e9, 5e-6, False, 3e-6, 128, **_GPU)

HARDWARE = {"v5e": V5E, "v5p": V5P, "v6e": V6E, "h100": H100}
"""The known accelerators, by short name."""

_KINDS = {
    "tpu v5 lite": V5E,
    "tpu v5e": V5E,
    "tpu v5": V5P,
    "tpu v5p": V5P,
    "tpu v6 lite": V6E,
    "tpu v6e": V6E,
    "nvidia h100 80gb hbm3": H100,  # other H100s have other memory and links
}


def find_hardware(device_kind: str) -> Hardware | None:
    """Returns the hardware for a `jax.Device.device_kind`, or None if unknown."""
    return _KINDS.get(device_kind.strip().lower())


class Choice(NamedTuple):
    """The form that is predicted to be fastest, its time, and the baseline's."""

    mode: Mode
    chunks: int
    seconds: float
    plain_seconds: float


class Shape(TypedDict):
    """The keyword arguments that describe a collective matmul and its hardware."""

    rows: int
    """Rows of the unsharded operand."""
    k: int
    """Contracted size per device."""
    n: int
    """Columns per device, summed over all weights that share the operand."""
    size: int
    """Devices in the ring."""
    itemsize: int
    """Bytes per element, of both the communicated array and the operands."""
    hardware: Hardware


def predict(
    kind: Kind,
    *,
    mode: Mode,
    chunks: int = 1,
    save_gathered: bool = False,
    **shape: Unpack[Shape],
) -> float:
    """Predicts the seconds of a collective matmul's forward pass.

    Args:
        kind: "gather" for `all_gather_matmul`, "scatter" for `matmul_reduce_scatter`,
            "reduce" for `matmul_all_reduce`.
        mode: the form.
        chunks: chunks per direction; 1 for "plain".
        save_gathered: whether an all-gather ring saves the gathered array.
        shape: see `Shape`.

    Raises:
        ValueError: if the rows do not divide into devices x chunks, or `chunks` is
            invalid for the mode.
    """
    side = _SideWork()
    if save_gathered and kind == "gather":
        side = _SideWork(work=_copy_time(shape["k"], shape))
    return _seconds(kind, mode, chunks, side, shape)


def predict_backward(
    kind: Kind,
    *,
    mode: Mode,
    chunks: int = 1,
    save_gathered: bool = False,
    **shape: Unpack[Shape],
) -> float:
    """Predicts the seconds of the backward pass. The arguments are those of `predict`.

    A gather's is a scatter ring, which also regathers x unless it was saved. A
    scatter's is a gather ring. A reduce's does not communicate.
    """
    rows, k, n, size = (shape[name] for name in ("rows", "k", "n", "size"))
    itemsize = shape["itemsize"]
    hardware = shape["hardware"]
    # dx = dy @ w^T exchanges k and n, and dw = x^T @ dy contracts the rows.
    transposed: Shape = {**shape, "k": n, "n": k}
    weights = _matmul_time(k, rows, n, itemsize, hardware) + hardware.launch
    if kind == "reduce":
        return _matmul_time(rows, n, k, itemsize, hardware) + hardware.launch + weights
    dual: Kind = "scatter" if kind == "gather" else "gather"
    side = _SideWork()
    if mode != "plain" and size > 1 and not (kind == "gather" and save_gathered):
        # As on v5e. Elsewhere both directions share a matmul, so this favors plain.
        directions = 2 if mode == "bidirectional" else 1
        work = _copy_time(k if kind == "gather" else n, shape)
        if FLOAT32_BYTES * k * n <= MAX_BLOCKWISE_GRAD_BYTES:
            chunk_rows = -(-rows // size // directions)
            matmul = _matmul_time(k, chunk_rows, n, itemsize, hardware)
            work = directions * (matmul + hardware.launch)
            weights = 0.0
        side = _SideWork(work, k if kind == "gather" else 0)
    return _seconds(dual, mode, chunks, side, transposed) + weights


def choose_fastest(
    kind: Kind,
    *,
    margin: float = MARGIN,
    backward: bool = False,
    save_gathered: bool = False,
    **shape: Unpack[Shape],
) -> Choice:
    """Returns the fastest ring, or "plain" if none wins by `margin`.

    With `backward`, the times include the backward pass. A ring that wins forward can
    lose there, because regathering sends twice the bytes of the baseline. The
    baseline's collective counts as fully exposed. `predict` has the other arguments.
    """
    saved = save_gathered and backward

    def seconds(mode: Mode, chunks: int) -> float:
        form: dict[str, Any] = dict(mode=mode, chunks=chunks, save_gathered=saved)
        total = predict(kind, **form, **shape)
        return total + (predict_backward(kind, **form, **shape) if backward else 0.0)

    rows = shape["rows"]
    size = shape["size"]
    plain = seconds("plain", 1)
    best = Choice("plain", 1, plain, plain)
    if size == 1 or not shape["hardware"].overlaps:
        return best
    limit = (1 - margin) * plain
    for mode, chunks in shape["hardware"].forms:
        if rows % (size * chunks * (2 if mode == "bidirectional" else 1)):
            continue
        candidate = seconds(mode, chunks)
        if candidate < min(limit, best.seconds):
            best = Choice(mode, chunks, candidate, plain)
    return best


class _SideWork(NamedTuple):
    """Extra work in each ring step."""

    work: float = 0.0
    """Compute time, in seconds."""
    columns: int = 0
    """Width of an array that is gathered alongside a scatter, in reverse direction."""


def _copy_time(columns: int, shape: Shape) -> float:
    """Returns the seconds to read and write a block with this many columns."""
    hardware = shape["hardware"]
    rate = hardware.copy_rate or hardware.memory_rate
    return 2 * columns * shape["rows"] / shape["size"] * shape["itemsize"] / rate


def _seconds(kind: Kind, mode: Mode, chunks: int, side: _SideWork, shape: Shape):
    if chunks < 1 or (mode == "plain" and chunks != 1):
        raise ValueError(
            f"chunks is {chunks} for mode {mode!r}; use at least 1, and 1 for plain"
        )
    rows, k, n, size = (shape[name] for name in ("rows", "k", "n", "size"))
    itemsize = shape["itemsize"]
    hardware = shape["hardware"]
    columns = k if kind == "gather" else n
    block = rows / size * columns * itemsize
    gather = _plain_seconds("gather", block, size, hardware) + hardware.launch
    if mode == "plain" or size == 1:
        matmul = _matmul_time(rows, k, n, itemsize, hardware) + hardware.launch
        launches = (2 if kind == "reduce" else 1) * hardware.launch
        collective = _plain_seconds(kind, block, size, hardware) + launches
        return matmul + (collective if size > 1 else 0.0)
    directions = 2 if mode == "bidirectional" else 1
    num_chunks = chunks * directions
    if rows % (size * num_chunks):
        raise ValueError(
            f"{rows} rows do not divide among {size} devices x {num_chunks} chunks"
        )
    num_chunks = directions if kind == "gather" else num_chunks
    chunk_rows = rows // size // num_chunks
    step = num_chunks * _matmul_time(chunk_rows, k, n, itemsize, hardware)
    # Each chunk launches a matmul and a transfer, and a side gather one more transfer
    # per direction.
    step += (2 * num_chunks + (directions if side.columns else 0)) * hardware.launch
    step += side.work
    extra = rows / size * side.columns * itemsize
    wire = _ring_step_seconds(block, extra, num_chunks, directions, hardware)
    fixed = gather if kind == "reduce" else 0.0
    if kind == "gather":
        fixed += _copy_time(k, shape) if directions == 2 else 0.0  # splitting the block
    two_phase = kind != "gather" and chunks % 2 == 0
    addition = 0.0
    if kind != "gather" and not two_phase:
        addition = _COPIES_PER_ADDITION * _copy_time(n, shape)
    if not hardware.overlaps:
        return fixed + size * step + (size - 1) * (wire + addition)
    if hardware.transport:
        # A matmul and a transfer slow each other only while both run.
        fixed += (size - 1) * hardware.transport.contention * min(step, wire)
    if two_phase:
        return fixed + step + (size - 1) * max(step, wire)
    return fixed + step + (size - 1) * (max(step, wire) + addition)


def _matmul_time(m: int, k: int, n: int, itemsize: int, hardware: Hardware) -> float:
    """Returns the time of [m, k] @ [k, n], without its launch."""

    def up(size: int) -> int:
        return -(-size // hardware.tile) * hardware.tile

    moved = (m * k + k * n + m * n) * itemsize
    flops = 2.0 * up(m) * up(k) * up(n)
    return max(flops_time(flops, itemsize, hardware), moved / hardware.memory_rate)


def flops_time(flops: float, itemsize: int, hardware: Hardware) -> float:
    """Returns the seconds of a compute-bound matmul, without its launch."""
    if hardware.calibration is None:
        return flops / hardware.peak
    ideal = flops / hardware.peak * itemsize / 2  # TF32 has half the rate, FP8 twice
    return hardware.calibration.matmul.seconds(ideal) - hardware.launch


_HLO_NAMES = dict(gather="all-gather", scatter="reduce-scatter", reduce="all-reduce")


def _plain_seconds(kind: Kind, block: float, size: int, hardware: Hardware) -> float:
    """Returns the seconds of XLA's own collective on all links, without launches."""
    # An all-reduce is a reduce-scatter and then an all-gather, and in each of those a
    # device sends size - 1 blocks.
    passes = 1 + (kind == "reduce")
    directions = 2 if hardware.both_ways else 1
    ideal = passes * (size - 1) * block / (directions * hardware.link_rate)
    if hardware.calibration is None:
        return ideal + passes * (size - 1) * hardware.latency
    seconds = hardware.calibration.collective_seconds(_HLO_NAMES[kind], size, ideal)
    return seconds - passes * hardware.launch


def _ring_step_seconds(
    block: float, side: float, num_chunks: int, directions: int, hardware: Hardware
) -> float:
    """Returns the seconds of one ring step, which sends `block` bytes in chunks.

    `side` bytes, if any, add one transfer per direction, opposite to the block's.
    """
    if directions == 2:
        each_way = ((block + side) / 2, num_chunks // 2 + bool(side))
        other = each_way
    else:
        each_way = (block, num_chunks)
        other = (side, int(bool(side)))
    seconds = [
        transfers * permute_time(carried / transfers, hardware)
        for carried, transfers in (each_way, other)
        if transfers
    ]
    return max(seconds) if hardware.both_ways else sum(seconds)


def permute_time(nbytes: float, hardware: Hardware) -> float:
    """Returns the seconds of one permute."""
    ideal = nbytes / hardware.link_rate
    transport = hardware.transport
    return transport.seconds(ideal) if transport else ideal + hardware.latency
