"""Pallas TPU kernels for collective matmuls, and their tile sizes.

Only tiles are in VMEM; arrays stay where XLA placed them, usually HBM. The grid is
(ring step, rows, columns, inner), the last fastest. The reduce-scatter starts with the
block that has the most hops to go. Dimensions that are not a multiple of the tile are
zero-padded outside the kernel, which copies that array.

The kernels avoid races by three rules:

- No device sends before its neighbors have entered the kernel (`_barrier`).
- A copy's source is not overwritten before it has been sent (`_wait_sent`).
- No copy overwrites unread data. The gather has a slot for every block. The scatter has
  two per tile, and a semaphore that counts the consumed tiles (`_wait_free_slot`).
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.experimental import pallas as pl
from jax.experimental.pallas import tpu as pltpu

LANES = 128
"""TPU lane count: the granularity of a tile's inner dimension and columns."""

ANY = pl.BlockSpec(memory_space=pl.ANY)
"""Leaves an operand in its memory space; the kernel copies it explicitly."""

MAX_SEMAPHORES = 256
"""Limit on arrival semaphores (TPU v5e has 512 in all). More tiles share them."""

SCOPED_VMEM = 16 * 2**20
"""The compiler's default VMEM limit for a kernel, in bytes."""


class Plan(NamedTuple):
    """The static configuration of a kernel."""

    axes: tuple[str, ...]  # all mesh axes
    axis_index: int  # of the ring's axis in `axes`
    size: int
    tiles: Any  # (rows, inner, columns); None until `fit_tiles`
    out_dtype: jnp.dtype
    precision: lax.PrecisionLike
    collective_id: int
    interpret: bool | pltpu.InterpretParams

    @property
    def axis_name(self) -> str:
        """The mesh axis of the ring."""
        return self.axes[self.axis_index]

    @property
    def dual(self) -> Plan:
        """The plan for the gradient of x, with the inner and column tiles swapped."""
        tiles = self.tiles and (self.tiles[0], self.tiles[2], self.tiles[1])
        return self._replace(tiles=tiles)

    def fit_tiles(self, rows: int, k: int, n: int, dtype: jnp.dtype):
        """Returns the plan with concrete tiles, and its grid, for one block."""
        sizes = dtype.itemsize, self.out_dtype.itemsize
        tm, tk, tn = tiles = self.tiles or _choose_tiles(rows, k, n, *sizes)
        grid = self.size, pl.cdiv(rows, tm), pl.cdiv(n, tn), pl.cdiv(k, tk)
        return self._replace(tiles=tiles), grid

    def neighbor(self, coords_ref, shift: int) -> dict[str, Any]:
        """Returns the mesh coordinates of the device `shift` steps along the ring."""
        coordinates = {axis: coords_ref[i] for i, axis in enumerate(self.axes)}
        index = lax.rem(coords_ref[self.axis_index] + shift + self.size, self.size)
        return coordinates | {self.axis_name: index}

    def dot(self, x: jax.Array, w: jax.Array) -> jax.Array:
        """Multiplies two tiles, accumulating in float32."""
        return jnp.dot(
            x, w, precision=self.precision, preferred_element_type=jnp.float32
        )


def _barrier(plan: Plan, coords_ref) -> None:
    """Waits for both neighbors to enter the kernel, so their buffers are writable."""
    barrier = pltpu.get_barrier_semaphore()
    for shift in (-1, 1):
        pl.semaphore_signal(barrier, 1, device_id=plan.neighbor(coords_ref, shift))
    pl.semaphore_wait(barrier, 2)


def _wait_arrival(ref, semaphore) -> None:
    """Waits until all bytes of `ref` are written. This is T3's tracker."""
    pltpu.make_async_copy(ref, ref, semaphore).wait()


def _wait_sent(ref, semaphore) -> None:
    """Waits until the outgoing copy has finished reading `ref`."""
    pltpu.make_async_copy(ref, ref, semaphore).wait()


def _wait_free_slot(semaphore) -> None:
    """Waits until the neighbor has consumed the slot that the next tile goes to."""
    pl.semaphore_wait(semaphore, 1)


def _accumulate(plan: Plan, grid, k: jax.Array, acc_ref, x: jax.Array, w: jax.Array):
    """Accumulates one tile's matmul over the inner dimension."""
    if grid[-1] == 1:
        acc_ref[...] = plan.dot(x, w)
        return

    @pl.when(k == 0)
    def _():
        acc_ref[...] = jnp.zeros_like(acc_ref)

    acc_ref[...] += plan.dot(x, w)


def _scatter_kernel(plan, grid, coords_ref, x_ref, w_ref, y_ref, inbox_ref, *scratch):
    """Multiplies one tile; after the last inner step, sends its sum to device i + 1.

    At step s, device i adds to the partial sum bound for device i - s - 1. Waiting for
    its arrival before the last matmul, not after, hides the copy from HBM to VMEM.
    """
    acc_ref, incoming_ref, stage_ref, load_sem, send_sems, recv_sems, free_sem = scratch
    s, i, j, k = (pl.program_id(d) for d in range(4))
    (_, rows, columns, inner) = grid
    last = plan.size - 1
    per_sem = pl.cdiv(2 * rows * columns, MAX_SEMAPHORES)
    tile = i * columns + j
    step = s * rows * columns + tile
    recv_slot = lax.rem(s, 2)
    send_slot = lax.rem(s + 1, 2)
    slot = lax.rem(step, 2)
    load = pltpu.make_async_copy(inbox_ref.at[recv_slot, tile], incoming_ref, load_sem)
    pl.when(step + k == 0)(lambda: _barrier(plan, coords_ref))

    @pl.when((k == inner - 1) & (s > 0))
    def _():
        @pl.when(lax.rem(tile, per_sem) == 0)
        def _():
            @pl.loop(tile, jnp.minimum(tile + per_sem, rows * columns))
            def _(index):
                recv = recv_sems.at[recv_slot, lax.div(tile, per_sem)]
                _wait_arrival(inbox_ref.at[recv_slot, index], recv)

        load.start()

    _accumulate(plan, grid, k, acc_ref, x_ref[...], w_ref[...])

    @pl.when(k == inner - 1)
    def _():
        stage = stage_ref.at[slot]
        send = send_sems.at[slot]
        pl.when(step >= 2)(lambda: _wait_sent(stage, send))

        @pl.when(s == 0)
        def _():
            stage[...] = acc_ref[...].astype(stage.dtype)

        @pl.when(s > 0)
        def _():
            load.wait()
            total = acc_ref[...] + incoming_ref[...].astype(jnp.float32)
            stage[...] = total.astype(stage.dtype)

        @pl.when((s > 0) & (s + 2 <= last))  # the slot will be reused
        def _():
            pl.semaphore_signal(free_sem, 1, device_id=plan.neighbor(coords_ref, -1))

        pl.when((s >= 2) & (s < last))(lambda: _wait_free_slot(free_sem))

        @pl.when(s < last)
        def _():
            target = inbox_ref.at[send_slot, tile]
            right = plan.neighbor(coords_ref, 1)
            recv = recv_sems.at[send_slot, lax.div(tile, per_sem)]
            pltpu.make_async_remote_copy(stage, target, send, recv, right).start()

        @pl.when(s == last)
        def _():
            tm, _, tn = plan.tiles
            output = y_ref.at[pl.ds(i * tm, tm), pl.ds(j * tn, tn)]
            pltpu.make_async_copy(stage, output, send).start()

        @pl.when(step == plan.size * rows * columns - 1)
        def _():
            for index in range(2):
                _wait_sent(stage_ref.at[index], send_sems.at[index])


def scatter(plan: Plan, x: jax.Array, w: jax.Array) -> jax.Array:
    """Reduce-scatters [m, k] @ [k, n] to [m / N, n]."""
    block_rows = x.shape[0] // plan.size
    (k, n) = w.shape
    plan, grid = plan.fit_tiles(block_rows, k, n, x.dtype)
    (_, rows, columns, inner) = grid
    (tm, tk, tn) = plan.tiles
    x = _pad(x.reshape(plan.size, block_rows, k), (plan.size, rows * tm, inner * tk))

    def block_of_x(s, i, j, k, me):
        device = lax.rem(me[plan.axis_index] - s - 1 + 2 * plan.size, plan.size)
        return device * rows + i, k

    outs = [((rows * tm, columns * tn), plan.out_dtype)]
    outs += [((2, rows * columns, tm, tn), plan.out_dtype)]
    per_sem = pl.cdiv(2 * rows * columns, MAX_SEMAPHORES)
    scratch = [
        pltpu.VMEM((tm, tn), plan.out_dtype),
        pltpu.VMEM((2, tm, tn), plan.out_dtype),
        pltpu.SemaphoreType.DMA,
        pltpu.SemaphoreType.DMA((2,)),
        pltpu.SemaphoreType.DMA((2, pl.cdiv(rows * columns, per_sem))),
        pltpu.SemaphoreType.REGULAR,
    ]
    specs = [pl.BlockSpec((tm, tk), block_of_x), ANY, ANY]
    x = x.reshape(-1, inner * tk)
    y, _ = _call(plan, grid, _scatter_kernel, x, w, outs, specs, scratch)
    return y[:block_rows, :n]


def _gather_kernel(plan, grid, coords_ref, x_ref, w_ref, y_ref, gathered_ref, *scratch):
    """Multiplies one tile while prefetching the next tile of x from HBM.

    At step s, device i multiplies the block of device i + s. Received rows are
    forwarded to device i - 1 before they are multiplied.
    """
    acc_ref, tile_ref, load_sems, send_sem, recv_sems = scratch
    me = coords_ref[plan.axis_index]
    last = plan.size - 1
    s, i, j, k = (pl.program_id(d) for d in range(4))
    _, rows, columns, inner = grid
    per_sem = pl.cdiv(plan.size * rows, MAX_SEMAPHORES)
    tm, tk, _ = plan.tiles
    step = ((s * rows + i) * columns + j) * inner + k
    slot = lax.rem(step, 2)

    def rows_of(s, i):
        return gathered_ref.at[lax.rem(me + s, plan.size), pl.ds(i * tm, tm)]

    def load(s, i, k, slot):
        tile = rows_of(s, i).at[:, pl.ds(k * tk, tk)]
        return pltpu.make_async_copy(tile, tile_ref.at[slot], load_sems.at[slot])

    def receive(s, i):
        """Waits for all row tiles that share a semaphore, and forwards them."""
        recv = lax.div(i, per_sem)
        group = (i, jnp.minimum(i + per_sem, rows))

        @pl.loop(*group)
        def _(index):
            _wait_arrival(rows_of(s, index), recv_sems.at[s, recv])

        @pl.when(s < last)
        def _():
            remote_sem = recv_sems.at[s + 1, recv]
            left = plan.neighbor(coords_ref, -1)

            @pl.loop(*group)
            def _(index):
                rows_ref = rows_of(s, index)
                pltpu.make_async_remote_copy(
                    rows_ref, rows_ref, send_sem, remote_sem, left
                ).start()

    @pl.when(step == 0)
    def _():
        @pl.loop(0, rows)
        def _(i):  # the local block arrives by a local copy
            local = x_ref.at[pl.ds(i * tm, tm)]
            recv = recv_sems.at[0, lax.div(i, per_sem)]
            pltpu.make_async_copy(local, rows_of(0, i), recv).start()

        _barrier(plan, coords_ref)
        receive(0, 0)
        load(0, 0, 0, 0).start()

    same_rows = (k + 1 < inner) | (j + 1 < columns)
    next_i = jnp.where(same_rows, i, lax.rem(i + 1, rows))
    next_s = jnp.where(same_rows | (i + 1 < rows), s, s + 1)

    @pl.when(next_s <= last)
    def _():
        @pl.when(jnp.logical_not(same_rows) & (lax.rem(next_i, per_sem) == 0))
        def _():
            receive(next_s, next_i)

        load(next_s, next_i, lax.rem(k + 1, inner), 1 - slot).start()

    load(s, i, k, slot).wait()
    _accumulate(plan, grid, k, acc_ref, tile_ref[slot], w_ref[...])

    @pl.when(k == inner - 1)
    def _():
        y_ref[...] = acc_ref[...].astype(y_ref.dtype)

    @pl.when(next_s > last)
    def _():
        @pl.loop(0, last * rows)
        def _(_):
            _wait_sent(rows_of(0, 0), send_sem)


def gather(plan: Plan, x: jax.Array, w: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns all_gather([m, k]) @ [k, n], which is [N m, n], and the gathered x."""
    block_rows = x.shape[0]
    (k, n) = w.shape
    plan, grid = plan.fit_tiles(block_rows, k, n, x.dtype)
    (_, rows, columns, inner) = grid
    (tm, tk, tn) = plan.tiles

    def block_of_y(s, i, j, k, me):
        return lax.rem(me[plan.axis_index] + s, plan.size) * rows + i, j

    outs = [((plan.size * rows * tm, columns * tn), plan.out_dtype)]
    outs += [((plan.size, rows * tm, inner * tk), x.dtype)]
    per_sem = pl.cdiv(plan.size * rows, MAX_SEMAPHORES)
    scratch = [
        pltpu.VMEM((2, tm, tk), x.dtype),
        pltpu.SemaphoreType.DMA((2,)),
        pltpu.SemaphoreType.DMA,
        pltpu.SemaphoreType.DMA((plan.size, pl.cdiv(rows, per_sem))),
    ]
    specs = [ANY, pl.BlockSpec((tm, tn), block_of_y), ANY]
    x = _pad(x, (rows * tm, inner * tk))
    y, gathered = _call(plan, grid, _gather_kernel, x, w, outs, specs, scratch)
    y = y.reshape(plan.size, rows * tm, -1)[:, :block_rows, :n]
    return y.reshape(-1, n), gathered[:, :block_rows, :k].reshape(-1, k)


def _call(plan: Plan, grid, kernel, x, w, outs, specs, scratch):
    """Pads w and calls the kernel. `specs` are for the padded x and the outputs."""
    (tm, tk, tn) = plan.tiles
    (_, _, columns, inner) = grid
    w = _pad(w, (inner * tk, columns * tn))
    w_spec = pl.BlockSpec((tk, tn), lambda s, i, j, k, me: (k, j))
    # Pass all mesh coordinates: under check_vma, Pallas cannot fill in missing ones
    # (JAX 0.10.2: "Unimplemented primitive ... pvary").
    me = jnp.stack([lax.axis_index(axis) for axis in plan.axes])
    vary = jax.typeof(x).manual_axis_type
    itemsize = x.dtype.itemsize
    num_matmuls = math.prod(grid)
    # Two buffers per input, three outputs, the accumulator, and compiler headroom.
    vmem = 3 * itemsize * tk * (tm + tn) + tm * tn * (16 + 3 * plan.out_dtype.itemsize)
    return pl.pallas_call(
        functools.partial(kernel, plan, grid),
        [jax.ShapeDtypeStruct(*out, manual_axis_type=vary) for out in outs],
        grid_spec=pltpu.PrefetchScalarGridSpec(
            num_scalar_prefetch=1,
            grid=grid,
            in_specs=[specs[0], w_spec],
            out_specs=specs[1:],
            scratch_shapes=[pltpu.VMEM((tm, tn), jnp.float32), *scratch],
        ),
        compiler_params=pltpu.CompilerParams(
            collective_id=plan.collective_id,
            vmem_limit_bytes=max(SCOPED_VMEM, vmem * 9 // 8),
        ),
        cost_estimate=pl.CostEstimate(
            2 * num_matmuls * tm * tk * tn, 0, num_matmuls * tk * (tm + tn) * itemsize
        ),
        interpret=plan.interpret,
        name=kernel.__name__.strip("_"),
    )(me, x, w)


def _pad(x: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Zero-pads `x` at the end of each dimension to `shape`."""
    if x.shape == shape:
        return x
    return jnp.pad(x, [(0, to - size) for size, to in zip(x.shape, shape, strict=True)])


def _choose_tiles(
    rows: int, k: int, n: int, input_itemsize: int, result_itemsize: int
) -> tuple[int, int, int]:
    """Chooses tiles large enough to be compute-bound.

    A 512 x 1024 output tile does 340 FLOPs per byte from HBM in bfloat16; TPUs up to
    v5p need at most 250. Avoiding accumulation saves 10 to 20 % of the cycles (libtpu's
    estimate for v5e), so the inner tile is as large as VMEM allows: 16 MiB before v5,
    and at least 64 MiB since.
    """
    device: Any = jax.sharding.get_abstract_mesh().abstract_device
    small = device is not None and device.device_kind in ("TPU v2", "TPU v3", "TPU v4")
    tk = _tile_size(k, (2048 if small else 8192) // input_itemsize, LANES)
    unit = 32 // min(input_itemsize, result_itemsize)
    return (
        _tile_size(rows, 256 if small else 512, unit),
        tk,
        _tile_size(n, 1024, LANES),
    )


def _tile_size(size: int, max_size: int, unit: int) -> int:
    """Trades tile count against padding; a tile costs its size plus half a unit."""

    def cost(units: int) -> float:
        tiles = pl.cdiv(size, units * unit)
        padded = tiles * units * unit > size  # padding copies the whole array
        return tiles * (units + 0.5) * (1.15 if padded else 1.0)

    return unit * min(range(1, max_size // unit + 1), key=cost)
