"""The `ppermute` schedules of ring all-gather and ring reduce-scatter.

All-gather: at step s, device i works on the block of device i + s while it receives the
next from device i + 1. A bidirectional ring splits each block into two chunks that go
in opposite directions, to use both directions of each link.

Reduce-scatter: at step s, device i adds its term to the partial sum that is bound for
device i - s - 1. An even number of chunks per direction forms two phases, half a step
apart: one is in flight while the other's additions fuse into its matmuls. With an odd
number, each addition is a separate pass over memory, because a matmul that consumed the
incoming sum would have to wait for it.

An optimization barrier ends each step. Without it, XLA merges the matmuls of all steps,
which share their weights, into one after the last permute.

Blocks circulate as matrices. With more dimensions, XLA on GPU may give them the layout
of a neighboring collective, and then transposes each one for its matmul.
"""

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import DTypeLike

from jaxlab.overlap.collective_matmul.concurrency import transfer_during

MAX_UNROLLED = 16
"""Larger rings use a `fori_loop` instead of unrolled steps, to bound compile time."""
RING_NAME = "overlap_ring"
"""The name of the jit around each ring of `overlap`, and the scope of all rings'
permutes. It identifies them in a compiled program."""

Index = int | jax.Array
Axis = str | tuple[str, ...]
"""A mesh axis, or several treated as one."""
Groups = tuple[tuple[int, ...], ...]


class Ring(NamedTuple):
    """The static configuration of a ring, and operations on its blocks."""

    axis_name: Axis
    size: int
    dim: int
    num_chunks: int
    bidirectional: bool
    precision: lax.PrecisionLike
    accum_dtype: DTypeLike | None
    groups: Groups | None = None
    """Groups of devices that form separate rings; None: one ring."""
    transposes: bool = False
    """Whether `dot` transposes its weights. A transpose before the ring would be
    stored in memory, since nothing fuses across a barrier."""

    @property
    def num_directions(self) -> int:
        """1, or 2 for a bidirectional ring."""
        return 2 if self.bidirectional else 1

    @property
    def phases(self) -> int:
        """2 if a reduce-scatter's chunks form two phases, half a step apart; else 1."""
        return 1 if self.num_chunks // self.num_directions % 2 else 2

    def direction(self, chunk: int) -> int:
        """Returns a chunk's direction around the ring, 1 or -1."""
        return -1 if self.bidirectional and chunk % 2 else 1

    def receive(self, x: jax.Array, shift: int) -> jax.Array:
        """Returns, on device i, the value of `x` on device i + shift."""
        count = range(self.size)
        groups = self.groups or (tuple(count),)
        pairs = [(g[(i + shift) % self.size], g[i]) for g in groups for i in count]
        with jax.named_scope(RING_NAME):
            return _permute(x, axis_names(self.axis_name), pairs)

    def permute_chunks(self, blocks: list[jax.Array], sign: int) -> list[jax.Array]:
        """Permutes each chunk one step in its direction, multiplied by `sign`."""
        shifts = (sign * self.direction(i) for i in range(len(blocks)))
        return [self.receive(b, shift) for b, shift in zip(blocks, shifts, strict=True)]

    def locate_peers(self) -> Callable[[Index], jax.Array]:
        """Returns a function that gives the ring index of the device n steps ahead."""
        index = lax.axis_index(self.axis_name)
        if self.groups is not None:
            indices = {device: i for g in self.groups for i, device in enumerate(g)}
            index = jnp.array([indices[device] for device in sorted(indices)])[index]
        # XLA copies cheap arithmetic into each slice that uses the result, and then
        # compiles other kernels for every step. It leaves a division by a variable
        # outside, so all steps share their kernels. The added quotient is zero.
        size = self.size + lax.div(index, jnp.asarray(self.size, index.dtype))
        return lambda shift: lax.rem(index + shift % self.size, size)

    def dot(self, x: jax.Array, w: jax.Array) -> jax.Array:
        """Computes [..., k] @ [k, n]."""
        w = w.T if self.transposes else w
        return jnp.matmul(
            x, w, precision=self.precision, preferred_element_type=self.accum_dtype
        )

    def weight_grad(
        self, x: jax.Array, y: jax.Array, dtype: DTypeLike | None = None
    ) -> jax.Array:
        """Computes x^T y, contracting all leading dimensions."""
        rows = tuple(range(x.ndim - 1))
        dtype = dtype or self.accum_dtype
        options: Any = dict(precision=self.precision, preferred_element_type=dtype)
        return lax.dot_general(x, y, ((rows, rows), ((), ())), **options)

    def get_chunk(
        self, full: jax.Array, device: Index, chunk: Index, num_chunks: int
    ) -> jax.Array:
        """Slices one chunk of one device's block out of the full array."""
        rows = full.shape[self.dim] // self.size // num_chunks
        start = _locate_chunk(device, chunk, rows * num_chunks, rows)
        return lax.dynamic_slice_in_dim(
            full, start, rows, self.dim, allow_negative_indices=False
        )

    def put_chunk(self, full: jax.Array, x: jax.Array, device: Index, chunk: Index):
        """Writes one chunk of one device's block into the full array."""
        rows = x.shape[self.dim]
        start = _locate_chunk(device, chunk, full.shape[self.dim] // self.size, rows)
        return lax.dynamic_update_slice_in_dim(
            full, x.astype(full.dtype), start, self.dim, allow_negative_indices=False
        )

    def empty(
        self, like: jax.Array, num_blocks: int, width: int | None, dtype: DTypeLike
    ) -> jax.Array:
        """Allocates `num_blocks` blocks like `like`; `width` sets the last axis."""
        shape = list(like.shape)
        shape[self.dim] *= num_blocks
        if width is not None:
            shape[-1] = width
        return self.allocate(like, tuple(shape), dtype)

    def allocate(
        self, like: jax.Array, shape: tuple[int, ...], dtype: DTypeLike
    ) -> jax.Array:
        """Allocates an uninitialized array that varies over the same axes as `like`."""
        vary = jax.typeof(like).manual_axis_type.varying
        buffer = lax.empty(shape, dtype)
        manual = jax.sharding.get_abstract_mesh().manual_axes
        if not vary or not set(axis_names(self.axis_name)) <= set(manual):
            return buffer
        return lax.pcast(buffer, tuple(vary), to="varying")

    def gather(self, shard: jax.Array) -> jax.Array:
        """All-gathers the shards, so that the result is replicated over the ring."""
        options: dict[str, Any] = dict(axis_index_groups=self.groups)
        options |= dict(to="invarying") if self.groups is None else {}
        return lax.all_gather(
            shard, self.axis_name, axis=self.dim, tiled=True, **options
        )


def _locate_chunk(device: Index, chunk: Index, block_rows: int, rows: int) -> Index:
    """Returns the first row of a chunk."""
    start = device * block_rows
    return start if isinstance(chunk, int) and chunk == 0 else start + chunk * rows


def axis_names(axis_name: Axis) -> tuple[str, ...]:
    """Normalizes an axis name to a tuple."""
    return axis_name if isinstance(axis_name, tuple) else (axis_name,)


def _permute(
    x: jax.Array, axes: tuple[str, ...], pairs: list[tuple[int, int]]
) -> jax.Array:
    """Calls `lax.ppermute` with devices numbered as by `lax.axis_index(axes)`.

    `ppermute` itself numbers them in mesh order, ignoring the order of `axes` (jax
    0.10) or rejecting any other (0.12).
    """
    mesh = jax.sharding.get_abstract_mesh()
    ordered = tuple(name for name in mesh.axis_names if name in axes)
    if len(ordered) < len(axes):  # a vmap axis
        return lax.ppermute(x, axes, pairs)
    indices = np.arange(lax.axis_size(axes)).reshape([mesh.shape[a] for a in ordered])
    indices = indices.transpose([ordered.index(a) for a in axes]).ravel().tolist()
    return lax.ppermute(x, ordered, [(indices[i], indices[j]) for i, j in pairs])


def _run_steps(size: int, step: Callable[..., Any], state: chex.ArrayTree) -> Any:
    """Runs all steps of a ring; the middle ones are a loop if the ring is large."""
    # The first and last steps may change the structure of the state, which the body of
    # a `fori_loop` must not.
    state = step(0, state)
    if size <= MAX_UNROLLED:
        for s in range(1, size - 1):
            state = step(s, state)
    else:
        state = lax.fori_loop(1, size - 1, step, state)
    return step(size - 1, state, last=True)


def _as_matrix(block: jax.Array) -> jax.Array:
    """Merges all dimensions but the last, except on TPU, whose matmuls take any."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    on_tpu = device is not None and device.device_kind.startswith("TPU")
    return block if on_tpu or block.ndim < 3 else lax.collapse(block, 0, block.ndim - 1)


def _split_directions(ring: Ring, x: jax.Array) -> tuple[list[jax.Array], tuple]:
    """Returns one chunk of `x` per direction as a matrix, and a chunk's true shape."""
    chunks = jnp.split(x, ring.num_directions, axis=ring.dim)
    return list(map(_as_matrix, chunks)), chunks[0].shape


def circulate_blocks(ring: Ring, x, stationary, visit, results):
    """Circulates the blocks of `x`, folding `visit` over their chunks.

    It is called as `results = visit(results, block, stationary, device, chunk)`.
    Operands that all steps share, such as weights, must be passed in `stationary`.
    """
    peer = ring.locate_peers()

    def visit_chunks(s, chunks, stationary, results):
        for chunk, block in enumerate(chunks):
            device = peer(ring.direction(chunk) * s)
            results = visit(results, block.reshape(shape), stationary, device, chunk)
        return results

    def step(s, state, last=False):
        if last:
            return visit_chunks(s, *state)
        chunks, stationary, _ = state
        incoming, results = transfer_during(
            lambda: visit_chunks(s, *state), lambda x: ring.permute_chunks(x, 1), chunks
        )
        return lax.optimization_barrier((incoming, stationary, results))

    chunks, shape = _split_directions(ring, x)
    return _run_steps(ring.size, step, (chunks, stationary, results))


def circulate_sums(ring: Ring, compute, ws, side_gather=(None, None, None)):
    """Ring reduce-scatter: returns this device's shard of the sum, and `results`.

    `compute((device, chunk), ws)` returns this device's term for one chunk of
    `device`'s shard. Operands that all steps share must be passed in `ws`.
    `side_gather` is `(x, visit, results)`: the blocks of `x` circulate at the same
    time, with `results = visit(results, block, device, chunk)`. If `x` is None,
    `results = visit(results, index)` runs in each of the `size - 1` steps that send.
    """
    x, visit, results = side_gather
    peer = ring.locate_peers()
    two_phase = ring.phases == 2
    sum_shape = ()

    def run_phase(s, phase, ws, received, chunks, results):
        nonlocal sum_shape
        per_phase = ring.num_chunks // ring.phases
        terms = []
        for i in range(per_phase):
            # The sum with the farthest to go starts first, and the device's own shard
            # comes last. T3 staggers the devices' chunks in the same way.
            position = peer(-ring.direction(i) * (s + 1)), phase * per_phase + i
            terms.append(compute(position, ws))
        sums = list(map(_as_matrix, terms))
        sum_shape = terms[0].shape
        sums = _add_received(sums, received)
        for chunk, block in enumerate(chunks):
            device = peer(ring.direction(chunk) * s)
            results = visit(results, block.reshape(shape), device, chunk)
        if visit and x is None and phase == 0 and not (isinstance(s, int) and s == 0):
            results = visit(results, s - 1)
        return sums, results

    def transfer(blocks):
        return ring.permute_chunks(blocks[0], 1), ring.permute_chunks(blocks[1], -1)

    def step(s, state, last=False):
        sums, received, ws, chunks, results = state
        incoming = []
        output = None
        for phase in range(ring.phases):
            outgoing_chunks = [] if last else chunks
            outgoing_sums = [] if last and phase else sums
            (arrived, sent), (sums, results) = transfer_during(
                functools.partial(run_phase, s, phase, ws, received, chunks, results),
                transfer,
                (outgoing_chunks, outgoing_sums),
            )
            incoming = incoming + arrived
            chunks = []  # they are all gathered in the first phase
            if last and two_phase:  # these sums are final
                output = _store_chunks(ring, sums, sum_shape, output, phase)
                received, output, ws = lax.optimization_barrier((sent, output, ws))
                continue
            received, sums, ws = lax.optimization_barrier((sent, sums, ws))
            if not two_phase:
                sums = _add_received(sums, received)
                received = []
        if last:
            output = output if two_phase else _store_chunks(ring, sums, sum_shape)
            return output, results
        # With a separate barrier, XLA on GPU overlaps more of the side gather.
        incoming, ws, results = lax.optimization_barrier((incoming, ws, results))
        return sums, received, ws, incoming, results

    chunks, shape = ([], ()) if x is None else _split_directions(ring, x)
    return _run_steps(ring.size, step, ([], [], ws, chunks, results))


def _add_received(terms, received):
    if not received:
        return terms
    # XLA on TPU fuses the addition into the matmul only in this operand order.
    return [t + r for t, r in zip(terms, received, strict=True)]


def _store_chunks(ring: Ring, sums, shape, output=None, phase=0):
    # In place, unlike jnp.concatenate. Call it before the last barrier, or the last
    # permute has no matmul to overlap with.
    sums = [rows.reshape(shape) for rows in sums]
    if ring.num_chunks == 1:
        return sums[0]
    if output is None:
        output = ring.empty(sums[0], ring.num_chunks, None, sums[0].dtype)
    for chunk, rows in enumerate(sums, phase * len(sums)):
        output = ring.put_chunk(output, rows, 0, chunk)
    return output


def tracks_variance(axis_name: Axis) -> bool:
    """Returns whether `shard_map` tracks variance over the axis (`check_vma`)."""
    return bool(jax.typeof(lax.axis_index(axis_name)).manual_axis_type.varying)


def cast_varying(arrays: Iterable[Any], axis_name: Axis) -> tuple[jax.Array, ...]:
    """Casts arrays to varying over the axis, so that their cotangents are summed."""

    def cast(x):
        known = jax.typeof(x).manual_axis_type.varying
        missing = tuple(name for name in axis_names(axis_name) if name not in known)
        return lax.pcast(x, missing, to="varying") if missing else x

    return tuple(map(cast, arrays) if tracks_variance(axis_name) else arrays)


def unify_variance(arrays: Sequence[Any], axis_name: Axis) -> tuple[jax.Array, ...]:
    """Casts arrays to varying over the axis, and over each other's varying axes."""
    varying = [jax.typeof(x).manual_axis_type.varying for x in arrays]
    return cast_varying(arrays, tuple(sorted({*axis_names(axis_name)}.union(*varying))))


def read_axis_size(axis_name: Axis) -> int:
    """Returns the size of a manual mesh axis; raises ValueError for any other."""
    try:
        return lax.axis_size(axis_name)
    except NameError:
        raise ValueError(
            f"axis {axis_name!r} is not bound: collective matmuls run inside "
            "jax.shard_map"
        ) from None


def psum_cotangent(
    dy: jax.Array, axis_name: Axis, groups: Groups | None = None
) -> jax.Array:
    """Returns the full cotangent of a psum; without `check_vma` JAX passes a part."""
    if tracks_variance(axis_name):
        return dy
    return lax.psum(dy, axis_name, axis_index_groups=groups)


def sum_arrays(arrays: Iterable[jax.Array]) -> jax.Array:
    """Sums arrays of one shape."""
    return functools.reduce(jnp.add, arrays)
