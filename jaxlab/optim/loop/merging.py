"""Returns one model from the state of all replicas: their mean, or one of them."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import NamedSharding, PartitionSpec

from jaxlab.optim.keys import is_raw_key, is_typed_key
from jaxlab.optim.loop import diagnosis, trees
from jaxlab.optim.loop.layout import get_spec, to_device_memory
from jaxlab.optim.replicas import (
    clear_variates,
    get_field,
    list_outer_states,
    merge_array,
    unshard_first_axis,
)
from jaxlab.system.logs import get_logger
from jaxlab.system.replicas import unbox

logger = get_logger(__name__)
_UNCHECKED = frozenset({"replica_std", "expected_params", "recent", "estimates"})
"""Fields of the optimizers' states whose size says nothing about a replica's health."""
_EQUAL_STEPS = 10
"""Steps for which an equal start and a warmup from zero may keep the replicas equal."""
_AXIS_REMEDY = (
    "merge the state from replicate_state or a replicated step, once; under pmap, "
    "leave in_axes and out_axes at 0"
)


def merge_replicas[Tree](state: Tree) -> Tree:
    """Returns one model from the replicas' state, to evaluate, export or serve.

    Floating-point and complex arrays are averaged, BatchNorm statistics included. Of
    integers, booleans and PRNG keys, replica 0's are taken. Arrays keep their sharding
    over the other mesh axes. `state` is not modified, so training can continue. In a
    multi-process job, all processes must call this.

    Outside `jit`, it checks that no replica ruins the mean, and logs a warning if
    integers such as counters differ between the replicas.

    Args:
        state: results of a replicated step, or a part of them; bare arrays with a
            leading replica axis, as under `jax.pmap`; or one model's state before the
            first step, which is copied. Bare arrays with one leading size could be
            either, so the optimizer's state or their sharding must decide.

    Raises:
        ValueError: if a replica is not finite or has diverged, or if it is unclear
            which arrays have a replica axis.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import Replicas, merge_replicas
        >>> merge_replicas(Replicas(jnp.array([[1.0, 2.0], [3.0, 6.0]]))).tolist()
        [2.0, 4.0]
    """
    return trees.merge_modules(merge_state(trees.split_modules(state)))


def merge_state[Tree](tree: Tree) -> Tree:
    """Does the work of `merge_replicas`, for a state whose NNX objects are split."""
    stacked = _find_stacked(tree)
    is_traced = any(isinstance(leaf.value, Tracer) for leaf in stacked.values())
    if stacked and not is_traced:
        _report_problems(list(stacked.values()))
        _report_equal_replicas(tree)
    return _reduce(tree, stacked, _merge_arrays)


def select_replica[Tree](state: Tree, index: int | np.integer) -> Tree:
    """Returns the model of one replica; see `merge_replicas` for `state`.

    In a multi-process job, all processes must call this with the same index. The
    gradients' controls are zero in the result, so all replicas can continue from it.

    Raises:
        ValueError: if there is no replica with that index.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import Replicas, select_replica
        >>> select_replica(Replicas(jnp.array([[1.0, 2.0], [3.0, 6.0]])), 1).tolist()
        [3.0, 6.0]
    """
    tree = trees.split_modules(state)
    stacked = _find_stacked(tree)
    for count in {len(leaf.value) for leaf in stacked.values()}:
        if not 0 <= index < count:
            raise ValueError(f"index is {index}; the replicas are 0 to {count - 1}")
    selected = _reduce(tree, stacked, _select_arrays, index)
    return trees.merge_modules(clear_variates(selected))


def _find_stacked(tree: Any) -> dict[int, trees.ArrayLeaf]:
    """Returns the arrays that have a replica axis, by their index among all arrays."""
    leaves = trees.list_arrays(unbox(tree))
    is_stacked = trees.find_boxed(tree)
    if not any(is_stacked) and _has_replica_axis(tree):
        is_stacked = [leaf.value.ndim > _count_own_dims(leaf) for leaf in leaves]
    stacked = {i: leaf for i, leaf in enumerate(leaves) if is_stacked[i]}
    sizes = {len(leaf.value) for leaf in stacked.values()}
    if len(sizes) > 1:
        raise ValueError(
            f"the arrays' leading axes have sizes {sorted(sizes)}, so they are not "
            f"replicas: {_AXIS_REMEDY}"
        )
    return stacked


def _has_replica_axis(tree: Any) -> bool:
    """Returns whether a tree without `Replicas` holds all replicas, or one model."""
    if states := list_outer_states(tree):
        return any([_is_stacked_state(state) for state in states])
    arrays = [leaf.value for leaf in trees.list_arrays(tree) if leaf.value.ndim]
    if any(map(_has_one_entry_per_device, arrays)):
        return True
    sizes = {len(x) for x in arrays}
    if len(sizes) != 1:
        return False
    raise ValueError(
        f"the arrays' leading axis could be {sizes.pop()} replicas, or belong to one "
        "model: pass the parameters together with the optimizer's state, which shows "
        "whether they are replicated"
    )


def _is_stacked_state(state: Any) -> bool:
    """Returns whether an outer state has a replica axis; raises if it has lost one."""
    (replica_std,) = jax.tree.leaves(get_field(state, "replica_std"))
    if np.ndim(replica_std):
        return True
    (count,) = jax.tree.leaves(get_field(state, "count"))
    if not isinstance(count, Tracer) and np.any(_fetch(jnp.asarray(count))):
        raise ValueError(
            "the optimizer has taken steps, but its state has no replica axis: "
            f"{_AXIS_REMEDY}"
        )
    return False


def _has_one_entry_per_device(x: Any) -> bool:
    """Returns whether the leading axis is sharded as `pmap` and a mesh shard it."""
    if isinstance(x, Tracer) or not isinstance(x, jax.Array) or len(x) < 2:
        return False
    shard = x.addressable_data(0)
    return shard.ndim < x.ndim or len(shard) == 1  # an older `pmap` drops the axis


def _count_own_dims(leaf: trees.ArrayLeaf) -> int:
    """Returns the number of dimensions that a leaf may have without a replica axis.

    That is 1 for the shared `key`, which is uint32[2], and 0 for any other leaf. The
    shared `count` and `key` have a replica axis only under `pmap`.
    """
    return 1 if leaf.shared and leaf.value.dtype == jnp.uint32 else 0


def _reduce(
    tree: Any,
    stacked: dict[int, trees.ArrayLeaf],
    reduce: Callable[..., Any],
    *args: Any,
) -> Any:
    """Replaces the stacked arrays by the results of `reduce`, and copies the others."""
    arrays, skeleton = trees.partition(unbox(tree))
    values = {i: leaf.value for i, leaf in stacked.items()}
    shardings = {i: _drop_leading_axis(x) for i, x in values.items()}
    reduced = jax.jit(reduce, out_shardings=shardings)(values, *args)
    # Copy: the next step may donate the state.
    arrays = [reduced[i] if i in reduced else jnp.copy(x) for i, x in enumerate(arrays)]
    return skeleton.fill(arrays)


def _drop_leading_axis(x: Any) -> NamedSharding | None:
    sharding = getattr(x, "sharding", None)
    if not isinstance(sharding, NamedSharding):
        return None
    return NamedSharding(sharding.mesh, PartitionSpec(*get_spec(x)[1:]))


def _merge_arrays(arrays: dict[int, jax.Array]) -> dict[int, jax.Array]:
    return {i: merge_array(to_device_memory(x)) for i, x in arrays.items()}


def _select_arrays(arrays: dict[int, jax.Array], index: Any) -> dict[int, jax.Array]:
    return {
        i: unshard_first_axis(to_device_memory(x))[index] for i, x in arrays.items()
    }


def _report_problems(leaves: Sequence[trees.ArrayLeaf]) -> None:
    """Raises ValueError for a ruined replica, and logs integers that differ."""
    floats = []
    integers = {}
    for path, x, _ in leaves:
        if jnp.issubdtype(x.dtype, jnp.inexact):
            if _UNCHECKED.isdisjoint(path.split("/")):
                floats.append(x)
        elif not (is_typed_key(x) or is_raw_key(x, 1)):
            integers[path] = x
    sq_norms, differs = jax.tree.map(_fetch, _measure(floats, integers))
    if floats and (ruin := diagnosis.describe_ruin(dict(enumerate(sq_norms.tolist())))):
        raise ValueError(f"{ruin}, which ruins the mean: {diagnosis.RUIN_REMEDY}")
    if names := [path or "the value" for path, flag in differs.items() if flag]:
        logger.warning(
            f"counters or other integers differ between the replicas, and the merged "
            f"state has those of replica 0: {', '.join(names[:5])}"
        )


@jax.jit
def _measure(floats: list[jax.Array], integers: dict[str, jax.Array]) -> Any:
    """Returns each replica's squared norm, and which integers are not all equal."""

    def sum_squares(x: jax.Array) -> jax.Array:
        size = jnp.abs(to_device_memory(x)).astype(jnp.float32)
        # An infinity that all replicas have is meant, as in a mask or a best loss.
        squares = jnp.where(jnp.isinf(size).all(0, keepdims=True), 0, jnp.square(size))
        return unshard_first_axis(squares.sum(tuple(range(1, x.ndim))))

    def differs(x: jax.Array) -> jax.Array:
        x = unshard_first_axis(to_device_memory(x))
        return jnp.any(x != x[:1])

    sq_norms = sum(map(sum_squares, floats))
    return sq_norms, {path: differs(x) for path, x in integers.items()}


def _fetch(x: jax.Array) -> np.ndarray:
    """Returns a small array on the host, also if other processes hold parts of it."""
    if not x.is_fully_addressable:
        replicated = NamedSharding(x.sharding.mesh, PartitionSpec())  # pyright: ignore
        x = jax.device_put(x, replicated)
    return np.asarray(x)


def _report_equal_replicas(tree: Any) -> None:
    """Logs if the replicas have never differed, as under `pmap` with its `pmean`."""
    for state in list_outer_states(tree):
        (count,) = jax.tree.leaves(get_field(state, "count"))
        (replica_std,) = jax.tree.leaves(get_field(state, "replica_std"))
        if np.size(replica_std) < 2 or _fetch(jnp.max(jnp.abs(replica_std))) != 0:
            continue
        if _fetch(jnp.max(count)) > _EQUAL_STEPS:
            logger.warning(
                "the replicas are exactly equal, so gossip only adds traffic: remove "
                "the pmean or psum of the gradient, and give each its own examples"
            )
