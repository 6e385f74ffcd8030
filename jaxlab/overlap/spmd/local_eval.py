"""Evaluates consecutive jaxpr equations per device, with explicit collectives."""

import collections
import itertools
import math
import os
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.sharding import NamedSharding

from jaxlab.overlap import _compat, sharding_rules
from jaxlab.overlap._compat import Atom, JaxprEqn, Literal, Var
from jaxlab.overlap.spmd import propagation
from jaxlab.overlap.spmd.propagation import DimAxes, MeshInfo, Shardings

ANNOTATIONS = ("reshard", "sharding_constraint")


class LocalShard(NamedTuple):
    """One device's shard of a jaxpr variable."""

    value: jax.Array
    sharding: DimAxes
    unreduced: tuple[str, ...] = ()
    """Mesh axes over which `value` is a partial sum that still needs a psum."""
    producer: JaxprEqn | None = None
    """The equation that produced the partial sum, if any."""


class Region:
    """A run of equations that is evaluated in one `jax.shard_map`."""

    def __init__(
        self,
        eqns: list[JaxprEqn],
        inputs: list[Var],
        outputs: list[Var],
        shardings: Shardings,
        mesh: MeshInfo,
    ):
        uses = [a for e in eqns for a in e.invars if not isinstance(a, Literal)]
        self.eqns = eqns
        self.outputs = outputs
        self.mesh = mesh
        self.sizes = mesh.sizes
        self.inputs = inputs
        self.use_counts = collections.Counter([*uses, *outputs])
        self.fsdp_weights = _find_fsdp_weights(eqns, set(inputs), shardings, mesh.sizes)
        self.input_shardings = shardings
        self.shardings = shardings | self.fsdp_weights
        self.env: dict[Atom, LocalShard] = {}
        self.resharded: dict[tuple[Atom, DimAxes], jax.Array] = {}

    def run(self, *arrays) -> tuple[jax.Array, ...]:
        """Maps global inputs to global outputs."""
        ins, outs = (
            tuple(propagation.to_spec(self.shardings[v]) for v in side)
            for side in (self.inputs, self.outputs)
        )
        args = [
            _gather_weights(x, self.input_shardings[v], self.shardings[v], self.mesh)
            if v in self.fsdp_weights
            else x
            for x, v in zip(arrays, self.inputs, strict=True)
        ]
        # This is never differentiated (see `vjp`), so variance need not be tracked.
        mapped = jax.shard_map(
            self.run_local,
            mesh=self.mesh.mesh,
            in_specs=ins,
            out_specs=outs,
            axis_names=self.mesh.free_axes,
            check_vma=False,
        )
        return mapped(*args)

    def run_local(self, *shards: jax.Array) -> tuple[Any, ...]:
        """Maps one device's input shards to its output shards."""
        pairs = zip(self.inputs, shards, strict=True)
        self.env = {v: LocalShard(x, self.shardings[v]) for v, x in pairs}
        self.resharded = {}
        for eqn in self.eqns:
            with _compat.source_context(eqn):
                self.env.update(zip(eqn.outvars, self._eval_eqn(eqn), strict=True))
        producer = {v: eqn for eqn in self.eqns for v in eqn.outvars}
        results = []
        for v in self.outputs:
            with _compat.source_context(producer[v]):
                results.append(self._read(v, self.shardings[v]))
        return tuple(results)

    def _read(self, atom: Atom, dim_axes: DimAxes) -> Any:
        """Returns an operand's local shard under `dim_axes`, resharding as needed."""
        if isinstance(atom, Literal):
            # A literal from an enclosing `shard_map` has that one's mesh in its type.
            has_mesh = not jax.typeof(atom.val).sharding.mesh.empty
            return np.array(atom.val, atom.aval.dtype) if has_mesh else atom.val
        if (atom, dim_axes) not in self.resharded:
            shard = self.env[atom]
            if shard.unreduced:  # a scatter and a later gather cost as much as a psum
                self.env[atom] = shard = self._reduce(shard, dim_axes)
            self.resharded[atom, dim_axes] = reshard(
                shard.value, shard.sharding, dim_axes, self.sizes
            )
        return self.resharded[atom, dim_axes]

    def _reduce(self, shard: LocalShard, target: DimAxes) -> LocalShard:
        assert shard.producer is not None
        dim_axes = propagation.scatter_sharding(shard.sharding, shard.unreduced, target)
        with _compat.source_context(shard.producer):
            x = reduce_partial(shard.value, shard.unreduced, shard.sharding, dim_axes)
        return LocalShard(x, dim_axes)

    def _eval_eqn(self, eqn: JaxprEqn) -> list[LocalShard]:
        """Computes the local shards of an equation's results."""
        target = self.shardings[eqn.outvars[0]]
        rule = sharding_rules.rule_for(eqn)
        if rule is None:
            (x,) = eqn.invars
            single_use = not isinstance(x, Literal) and self.use_counts[x] == 1
            if single_use and self.env[x].unreduced:
                return [self.env[x]]  # the consumer decides how the sum is scattered
            return [LocalShard(self._read(x, target), target)]
        unreduced = self._deferred_axes(eqn)
        if unreduced:
            shards = [self.env[a] for a in eqn.invars]
            ins = tuple(s.sharding for s in shards)
            plan = propagation.partition_eqn(eqn, rule, ins, None, self.sizes)
            if not plan.unreduced and plan.ins == ins:
                (y,) = self._bind(eqn, [s.value for s in shards], plan)
                return [LocalShard(y, plan.outs[0], unreduced, shards[0].producer)]
        current = [propagation.lookup(a, self.shardings) for a in eqn.invars]
        plan = propagation.partition_eqn(eqn, rule, current, target, self.sizes)
        results = self._bind(
            eqn, list(map(self._read, eqn.invars, plan.ins, strict=False)), plan
        )
        if plan.unreduced:  # a region reduces only by sums
            return [LocalShard(results[0], plan.outs[0], plan.unreduced, eqn)]
        return list(map(LocalShard, results, plan.outs, strict=False))

    def _deferred_axes(self, eqn: JaxprEqn) -> tuple[str, ...]:
        """Returns the mesh axes over which a psum can be postponed until after `eqn`.

        That needs a linear equation whose operands are all partial sums over the same
        axes, and are used nowhere else. Otherwise the result is ().
        """
        if eqn.primitive.name not in propagation.LINEAR:
            return ()
        if any(isinstance(a, Literal) or self.use_counts[a] > 1 for a in eqn.invars):
            return ()
        sums = {self.env[a].unreduced for a in eqn.invars}
        return sums.pop() if len(sums) == 1 else ()

    def _bind(
        self, eqn: JaxprEqn, args: list[Any], plan: propagation.Partitioning
    ) -> list[Any]:
        out = tuple(
            n // math.prod(self.sizes[a] for a in axes)
            for n, axes in zip(eqn.outvars[0].aval.shape, plan.outs[0], strict=True)
        )
        return _compat.bind(eqn, args, sharding_rules.local_params(eqn, out))


def _gather_weights(x, current: DimAxes, target: DimAxes, mesh: MeshInfo) -> jax.Array:
    """Makes XLA all-gather FSDP weights, flattened to a matrix where possible.

    The TPU compiler does not overlap the gather if there are more dimensions, such as
    heads.
    """

    def constrain(
        x, shape: Sequence[int], dim_axes: Sequence[tuple[str, ...]]
    ) -> jax.Array:
        sharding = NamedSharding(mesh.mesh, propagation.to_spec(tuple(dim_axes)))
        if mesh.explicit:
            x = lax.reshape(x, shape, out_sharding=sharding)
            return jax.sharding.reshard(x, sharding)
        return lax.with_sharding_constraint(x.reshape(shape), sharding)

    # Merge each unsharded dimension into the preceding one.
    starts = [d for d in range(x.ndim) if not d or current[d] or target[d]]
    shape = [math.prod(x.shape[a:b]) for a, b in itertools.pairwise([*starts, x.ndim])]
    flat = constrain(x, shape, [current[d] for d in starts])
    flat = constrain(flat, shape, [target[d] for d in starts])
    return constrain(flat, x.shape, target) if mesh.explicit else flat.reshape(x.shape)


def _find_fsdp_weights(
    eqns: list[JaxprEqn], inputs: set[Var], shardings: Shardings, sizes: dict[str, int]
) -> Shardings:
    """Finds FSDP-sharded weights, and returns the shardings that their matmuls need.

    They are gathered outside the `shard_map`. The gather depends on no computation, so
    XLA can overlap it with any matmul.
    """
    gathered: Shardings = {}
    for eqn in eqns:
        rule = sharding_rules.rule_for(eqn)
        if eqn.primitive.name != "dot_general" or rule is None:
            continue
        current = [shardings[a] for a in eqn.invars]
        target = shardings[eqn.outvars[0]]
        plan = propagation.partition_eqn(eqn, rule, current, target, sizes)
        axes = [set().union(*dim_axes) for dim_axes in (*current, *plan.ins)]
        side = weight_side(eqn)
        fsdp_axes = axes[side] - axes[2 + side]
        if eqn.invars[side] in inputs and fsdp_axes and fsdp_axes <= axes[1 - side]:
            gathered[eqn.invars[side]] = plan.ins[side]
    return gathered


def weight_side(matmul: JaxprEqn) -> int:
    """Guesses which operand of a matmul is the weights: 0 or 1."""
    left, right = (a.aval.ndim for a in matmul.invars)
    return int(left >= right)


def reduce_partial(
    y: jax.Array, unreduced: Sequence[str], current: DimAxes, target: DimAxes
) -> jax.Array:
    """Reduces a partial sum, by `psum_scatter` where `target` shards it."""
    remaining = list(unreduced)
    for d, (before, after) in enumerate(zip(current, target, strict=True)):
        axes = after[len(before) :]
        if axes:
            y = lax.psum_scatter(y, axes, scatter_dimension=d, tiled=True)
        remaining = [a for a in remaining if a not in axes]
    return lax.psum(y, tuple(remaining)) if remaining else y


def reshard(x: Any, current: DimAxes, target: DimAxes, sizes: dict[str, int]) -> Any:
    """Reshards a local shard, by all-to-all, all-gather and slicing."""
    src = list(current)
    for d, (before, after) in enumerate(zip(src, target, strict=True)):
        kept = tuple(os.path.commonprefix([before, after]))
        gathered = before[len(kept) :]
        if not gathered:
            continue
        src[d] = kept
        to_dims = [
            e for e, a in enumerate(src) if e != d and target[e] == (*a, *gathered)
        ]
        if to_dims:
            src[to_dims[0]] = target[to_dims[0]]
            x = lax.all_to_all(x, gathered, to_dims[0], d, tiled=True)
        else:
            x = lax.all_gather(x, gathered, axis=d, tiled=True)
    for d, (before, after) in enumerate(zip(src, target, strict=True)):
        new = after[len(before) :]
        if new:
            size = x.shape[d] // math.prod(sizes[a] for a in new)
            start = lax.axis_index(new) * size
            x = lax.dynamic_slice_in_dim(x, start, size, d)
    return x
