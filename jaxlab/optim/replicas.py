"""Utilities for trees stacked along a leading replica axis.

`count` and `key` of a `NoLoCoState`, and `count` of a `GossipState` or `DriftState`,
are shared by all replicas and have no such axis. So are the counters of an
`optax.MultiSteps` around them.
"""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec

from jaxlab.optim.drift import DriftState, Variates
from jaxlab.optim.gossip_state import AnyGossipState, Steering
from jaxlab.optim.keys import derive_key, is_raw_key, is_typed_key
from jaxlab.optim.noloco import NoLoCoState
from jaxlab.optim.pairing import neighbor_table
from jaxlab.system.replicas import unbox

SHARED_FIELDS = "count", "key"
ACCUMULATION_COUNTERS = "mini_step", "gradient_step"
STEP_SKIPPING_STATES = (
    optax.ApplyIfFiniteState,
    optax.transforms.ConditionallyTransformState,
)
"""States of wrappers that skip steps per replica. Nothing inside them can be shared, so
`noloco` rejects being wrapped in one."""


def map_replicas[Tree](
    own: Callable[[Any], object], shared: Callable[[Any], object], tree: Tree
) -> Tree:
    """Maps `own` over per-replica leaves and `shared` over shared leaves.

    The shared leaves are `count` and `key` of every `NoLoCoState` in the tree, even
    one that Flax NNX has converted to a mapping.
    """

    def map_node(x: Any) -> Any:
        if _is_accumulating(x):
            return _map_fields(map_accumulation_field, x)
        if _is_outer_state(x) or _is_drift(x):
            return _map_fields(map_outer_field, x)
        return jax.tree.map(own, x)

    def map_outer_field(name: str, field: Any) -> Any:
        return jax.tree.map(shared if name in SHARED_FIELDS else own, field)

    def map_accumulation_field(name: str, field: Any) -> Any:
        if name in ACCUMULATION_COUNTERS:
            return jax.tree.map(shared, field)
        return map_replicas(own, shared, field)

    def is_leaf(x: object) -> bool:
        return _is_accumulating(x) or _hides_content(x) or _is_drift(x)

    return jax.tree.map(map_node, tree, is_leaf=is_leaf)


def list_outer_states(tree: Any) -> list[Any]:
    """Returns the states of `noloco` and `compressed_gossip` in a tree."""
    return list(filter(_is_outer_state, jax.tree.leaves(tree, is_leaf=_hides_content)))


def may_drift(tree: Any) -> bool:
    """Returns whether a tree has an outer state that nothing corrects for own data."""
    is_unsteered = any(not _has_field(x, "steering") for x in list_outer_states(tree))
    return is_unsteered and not _has_drift_state(tree)


def _has_drift_state(tree: Any) -> bool:
    return any(map(_is_drift, jax.tree.leaves(tree, is_leaf=_is_drift)))


def check_drift_order(tree: Any) -> None:
    """Raises ValueError if `correct_drift` follows gossip or NoLoCo, or is inside."""

    def is_state(x: object) -> bool:
        return _is_drift(x) or _is_outer_state(x)

    states = list(filter(is_state, jax.tree.leaves(tree, is_leaf=is_state)))
    outer = list(filter(_is_outer_state, states))
    is_after = bool(outer) and _is_drift(states[-1])
    if is_after or _has_drift_state(outer):
        raise ValueError(
            "correct_drift must get the gradients first: write "
            "optax.chain(correct_drift(...), noloco(inner, ...))"
        )


def get_exchanged(state: Any) -> optax.Params:
    """Returns a part of an outer state that is shaped like the exchanged parameters."""
    return get_field(state, "lag" if _is_gossip(state) else "slow")


def get_field(state: Any, name: str) -> Any:
    """Returns a field of an optimizer state, which Flax NNX may have made a mapping."""
    return state[name] if isinstance(state, Mapping) else getattr(state, name)


def _map_fields(function: Callable[[str, Any], Any], state: Any) -> Any:
    return jax.tree.map_with_path(
        lambda path, field: function(_field_name(path), field),
        state,
        is_leaf=lambda x: x is not state,
    )


def _hides_content(x: object) -> bool:
    return _is_outer_state(x) or isinstance(x, STEP_SKIPPING_STATES)


def _is_accumulating(x: object) -> bool:
    """Returns whether `x` is the state of `MultiSteps` around an outer optimizer."""
    if isinstance(x, Mapping):
        is_multi_steps = {*ACCUMULATION_COUNTERS, "inner_opt_state"} <= {*x}
    else:
        is_multi_steps = isinstance(x, optax.MultiStepsState)
    return is_multi_steps and bool(list_outer_states(get_field(x, "inner_opt_state")))


def _is_outer_state(x: object) -> bool:
    if isinstance(x, Mapping):
        return {"count", "key", "slow", "momentum"} <= {*x} or _is_gossip(x)
    return isinstance(x, NoLoCoState) or _is_gossip(x)


def _is_gossip(x: object) -> bool:
    if isinstance(x, Mapping):
        return {"count", "lag", "unsent"} <= {*x}
    return isinstance(x, AnyGossipState)


def _is_drift(x: object) -> bool:
    return _is_state_of(DriftState, x)


def _is_state_of(kind: Any, x: object) -> bool:
    return {*x} == {*kind._fields} if isinstance(x, Mapping) else isinstance(x, kind)


def _has_field(state: Any, name: str) -> bool:
    """Returns whether an optimizer state has arrays under this name."""
    fields = state if isinstance(state, Mapping) else state._asdict()
    return bool(jax.tree.leaves(fields.get(name)))


def _field_name(path: tuple[Any, ...]) -> str:
    return jax.tree_util.keystr(path[:1], simple=True)


def replica_specs[Tree](state: Tree, axis_name: str = "replica") -> Tree:
    """Returns `shard_map` specs: `P()` for shared leaves, else `P(axis_name)`."""
    return map_replicas(
        lambda _: PartitionSpec(axis_name), lambda _: PartitionSpec(), state
    )


def replica_axes[Tree](state: Tree) -> Tree:
    """Returns `vmap` axes: None for a `NoLoCoState`'s `count` and `key`, else 0."""
    return map_replicas(lambda _: 0, lambda _: None, state)


def replicate[Tree](state: Tree, axis_size: int) -> Tree:
    """Broadcasts one replica's parameters or state along a new leading axis.

    All replicas get the same PRNG keys; see `replicate_state` for a training loop.
    """
    return _map_arrays(
        lambda x: jnp.broadcast_to(x, (axis_size, *x.shape)), numbers_to_arrays(state)
    )


def resize[Tree](state: Tree, axis_size: int) -> Tree:
    """Changes the number of replicas in stacked parameters or state.

    Shrinking keeps the first replicas. Growing copies existing ones cyclically, and
    gives the copies PRNG keys of their own, unless all replicas had the same one.
    Rebuild the optimizer with the new `axis_size` afterwards.

    With `compressed_gossip`, new neighbors need a common starting point, which is the
    mean of the replicas kept. Parameters in the same tree as the state are set to it.
    Parameters that are resized in a call of their own converge in the next steps.
    The controls of gossip and of `correct_drift` start again from zero.

    Raises:
        ValueError: for a state of `compressed_gossip(track_params=False)` whose
            parameters are not in the same tree.
    """
    if any(map(_is_gossip, jax.tree.leaves(state, is_leaf=_is_gossip))):
        _check_untracked_params(state)
        state = _restart_gossip(state, axis_size)
    state = clear_variates(state)
    return _map_arrays(partial(_resize_array, axis_size=axis_size), state)


def clear_variates[Tree](state: Tree) -> Tree:
    """Sets the controls of gossip and `correct_drift` to zero, for other replicas.

    Only all control variates together sum to zero. Those of some replicas would bias
    the mean gradient for the rest of the run.
    """

    def clear(node: Any) -> Any:
        if _is_state_of(Variates, node):
            return jax.tree.map(jnp.zeros_like, node)
        return _map_fields(clear_control, node) if has_control(node) else node

    def clear_control(name: str, field: Any) -> Any:
        return jax.tree.map(jnp.zeros_like, field) if name == "control" else field

    def has_control(x: object) -> bool:
        return _is_state_of(Variates, x) or _is_state_of(Steering, x)

    return jax.tree.map(clear, state, is_leaf=has_control)


def _resize_array(x: Any, axis_size: int) -> jax.Array:
    replica_n = jnp.arange(axis_size)
    resized = jnp.take(unshard_first_axis(x), replica_n % len(x), axis=0)
    if not (is_typed_key(x) or is_raw_key(x, 1)):
        return resized
    # Equal keys come from `replicate`, which is how a program asks for equal ones.
    is_common = len(x) > 1 and jnp.all(resized == resized[:1])
    # `derive_key` leaves the key of replica 0 as it is.
    new_n = jnp.where((replica_n < len(x)) | is_common, 0, replica_n)
    return jax.vmap(derive_key)(resized, new_n)


def _check_untracked_params(tree: Any) -> None:
    """Raises ValueError if a gossip state neither tracks nor comes with its parameters.

    The parameters are recognized by their shapes, outside all optimizer states.
    """

    def is_optimizer_state(x: object) -> bool:
        kind = type(x)
        is_optax = kind.__module__.startswith("optax.") and "State" in kind.__name__
        return is_optax or _is_outer_state(x) or _is_accumulating(x)

    others = jax.tree.leaves(tree, is_leaf=is_optimizer_state)
    shapes = {x.shape for x in others if is_array(x)}
    for state in filter(_is_gossip, jax.tree.leaves(tree, is_leaf=_is_gossip)):
        if _has_field(state, "expected_params"):
            continue
        if any(x.shape not in shapes for x in jax.tree.leaves(get_exchanged(state))):
            raise ValueError(
                "resize received a state of compressed_gossip(track_params=False) "
                "without its parameters, so the replicas would never converge: pass "
                "both in one tree, as in resize((params, state), axis_size)"
            )


def _restart_gossip[Tree](state: Tree, axis_size: int) -> Tree:
    """Averages the first `axis_size` replicas, and clears what they had to send.

    `expected_params` is averaged too. If the parameters are not in `state`, they stay
    as they were, and so differ from `expected_params`. The next update then treats each
    replica's offset from the mean as an outside change, and sends it.
    """

    def average(x: Any) -> Any:
        is_float = jnp.issubdtype(x.dtype, jnp.inexact)
        return merge_array(unshard_first_axis(x)[:axis_size])[None] if is_float else x

    return clear_unsent(_map_arrays(average, state), axis_size)


def clear_unsent[Tree](state: Tree, axis_size: int) -> Tree:
    """Gives gossip the neighbors of `axis_size` replicas, and nothing to send."""

    def clear(node: Any) -> Any:
        if not _is_gossip(node):
            return node
        lag = get_field(node, "lag")
        unsent = [jax.tree.map(jnp.zeros_like, lag) for _ in neighbor_table(axis_size)]
        if not isinstance(node, Mapping):
            return node._replace(unsent=tuple(unsent))
        fields = {**node, "unsent": dict(enumerate(unsent))}  # as NNX stores a tuple
        return type(node)(fields)  # pyright: ignore[reportCallIssue]

    return jax.tree.map(clear, state, is_leaf=_is_gossip)


def mean_params[Tree](params: Tree) -> Tree:
    """Averages parameters over replicas, giving the model to evaluate and export.

    Of integers, booleans and PRNG keys, it takes replica 0's.
    """
    return _map_arrays(merge_array, unbox(params))


def merge_array(x: Any) -> jax.Array:
    """Returns the mean over the leading axis, or else the first entry."""
    x = x if isinstance(x, jax.Array) else jnp.asarray(x)
    if jnp.issubdtype(x.dtype, jnp.inexact):
        wide = x if x.dtype.itemsize >= 4 else x.astype(jnp.float32)
        return jnp.mean(wide, axis=0).astype(x.dtype)
    return unshard_first_axis(x)[0]


def unshard_first_axis(x: Any) -> Any:
    """Unshards the leading axis if its mesh axis is explicit, and cannot be indexed."""
    sharding = jax.typeof(x).sharding
    if sharding.spec[0] is None:
        return x
    spec = PartitionSpec(None, *sharding.spec[1:])
    return jax.sharding.reshard(x, sharding.update(spec=spec))


def is_array(x: object) -> bool:
    """Returns whether a leaf is a JAX or NumPy array, or a NumPy number."""
    return isinstance(x, jax.Array | np.ndarray | np.number | np.bool_)


def numbers_to_arrays[Tree](
    tree: Tree, is_kept: Callable[[Any, Any], bool] = lambda path, x: False
) -> Tree:
    """Converts Python numbers as `jit` does; those in Equinox modules are settings."""
    module = getattr(sys.modules.get("equinox"), "Module", ())

    def convert(path: jax.tree_util.KeyPath, x: object) -> object:
        is_number = isinstance(x, int | float | complex)
        return jnp.asarray(x) if is_number and not is_kept(path, x) else x

    return jax.tree.map_with_path(
        convert, tree, is_leaf=lambda x: isinstance(x, module)
    )


def _map_arrays[Tree](function: Callable[[Any], object], tree: Tree) -> Tree:
    """Maps over the per-replica arrays, and leaves all other leaves as they are."""
    return map_replicas(lambda x: function(x) if is_array(x) else x, lambda x: x, tree)
