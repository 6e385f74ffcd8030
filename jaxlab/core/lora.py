"""LoRA and partial fine-tuning: splits the weights into trainable and frozen ones.

By default all weights are trained. With `trainable` only those whose names match are,
and with `lora.rank` low-rank adapters on the matrices. The state then has two trees
shaped like the model's, `params` and `frozen` (see `merge_params`), so the optimizer,
moving average, norms and checkpoints handle only the first. `trainable_tokens` adds
single rows of a frozen embedding and output head to it.
"""

import math
import re
from collections.abc import Callable
from functools import wraps
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
from jax.tree_util import KeyPath

from jaxlab.core.model import Model, compute_dtype
from jaxlab.core.param_types import (
    NF4,
    NF4_BLOCK,
    Int8,
    LowRank,
    TokenRows,
    materialize,
    quantize_int8,
    quantize_nf4,
)
from jaxlab.errors import ConfigError
from jaxlab.parallel import collectives
from jaxlab.parallel.mesh import get_target_platform

_NO_FROZEN_EMBEDDING = (
    "trainable_tokens needs a frozen matrix with the logical axis vocab, such as the "
    "embedding with --lora.rank; this run has none, so remove --trainable-tokens"
)


class Quantizer(NamedTuple):
    """A storage dtype to which the device converts a frozen matrix."""

    leaf: type[Int8 | NF4]
    quantize: Callable[[jax.Array], Any]
    loading_dtype: str
    block: int
    """A matrix whose inputs are no multiple of this is not quantized."""


QUANTIZERS = {
    "int8": Quantizer(Int8, quantize_int8, "float32", 1),
    "nf4": Quantizer(NF4, quantize_nf4, "bfloat16", NF4_BLOCK),
}


class WeightRole(NamedTuple):
    """Whether one weight is trained, adapted or frozen, and its storage dtype."""

    trained: bool = True
    adapted: bool = False
    """Whether it is frozen and has a trainable adapter."""
    dtype: str = "float32"
    token_axis: int | None = None
    """Its vocabulary axis, if it is frozen except for the plan's `tokens`."""


class TuningPlan(NamedTuple):
    """The role of every weight of a model, and the LoRA settings."""

    roles: dict[str, WeightRole]
    """By weight name, in the order of the model's leaves."""
    tree: Any
    """The `PyTreeDef` of the model's weights."""
    rank: int
    scale: float
    tokens: tuple[int, ...] = ()


def plan_tuning(run: Any, model: Model, shapes: chex.ArrayTree) -> TuningPlan:
    """Decides which weights are trained, adapted or frozen.

    Args:
        run: the config; `trainable`, `trainable_tokens`, `lora`, `frozen_dtype` and
            `model` are read.
        model: the model's functions.
        shapes: shapes of its weights.

    Raises:
        ConfigError: a pattern matches no weight, or fields are incompatible.
    """
    lora = run.lora
    if lora.rank < 0:
        raise ConfigError(f"lora.rank is {lora.rank}, and must be at least 0")
    leaves, tree = jax.tree.flatten(shapes)
    names = [weight_name(path) for path, _ in jax.tree.leaves_with_path(shapes)]
    requested_tokens = getattr(run, "trainable_tokens", None) or ()
    tokens = tuple(sorted(set(requested_tokens)))
    if run.trainable is None and not lora.rank:
        if tokens:
            raise ConfigError(_NO_FROZEN_EMBEDDING)
        return TuningPlan(dict.fromkeys(names, WeightRole()), tree, rank=0, scale=1.0)

    axis_names = [None] * len(leaves)
    if model.logical_axes is not None:
        axis_names = tree.flatten_up_to(model.logical_axes)
    hidden_dtype, matrix_dtype = _choose_frozen_dtypes(run, model)
    matrices = []
    hidden_matrices = set()
    frozen_dtypes = {}
    for name, leaf, axes in zip(names, leaves, axis_names, strict=True):
        if not _is_matrix(name, leaf, axes):
            frozen_dtypes[name] = str(leaf.dtype)
            continue
        matrices.append(name)
        if axes is not None and ("vocab" in axes or "expert" in axes):
            frozen_dtypes[name] = matrix_dtype
        else:
            block = QUANTIZERS[hidden_dtype].block if hidden_dtype in QUANTIZERS else 1
            frozen_dtypes[name] = (
                matrix_dtype if leaf.shape[-2] % block else hidden_dtype
            )
            hidden_matrices.add(name)

    trained = _match_names("trainable", run.trainable, names)
    adapted = set()
    if lora.rank:
        targets = _match_names("lora.target_modules", lora.target_modules, matrices)
        adapted = targets or hidden_matrices

    roles = {}
    for name, dtype in frozen_dtypes.items():
        if name in trained:
            roles[name] = WeightRole()
        else:
            roles[name] = WeightRole(
                trained=False, adapted=name in adapted, dtype=dtype
            )
    if tokens:
        leaf_shapes = [leaf.shape for leaf in leaves]
        roles = _unfreeze_tokens(roles, tokens, leaf_shapes, axis_names)
    # LoRA scales its update by alpha / rank (arXiv 2106.09685).
    scale = lora.alpha / max(lora.rank, 1)
    return TuningPlan(roles, tree, rank=lora.rank, scale=scale, tokens=tokens)


def _choose_frozen_dtypes(run: Any, model: Model) -> tuple[str, str]:
    """Returns the storage dtypes of frozen hidden matrices, and of the other matrices.

    The others have a vocabulary or an expert axis, and are never quantized.
    """
    model_dtype = compute_dtype(run.model)
    dtype = model_dtype if run.frozen_dtype == "auto" else run.frozen_dtype
    if dtype not in QUANTIZERS:
        return dtype, dtype
    if not model.lazy:
        raise ConfigError(
            f"frozen_dtype {dtype} needs a model that dequantizes each weight on use "
            f"(`Model.lazy`), and {type(run.model).__name__} does not; use bfloat16 or "
            "float32"
        )
    return dtype, model_dtype


def _is_matrix(name: str, leaf: Any, axes: Any) -> bool:
    """Returns whether a weight is a floating-point matrix, or a stack of them."""
    if leaf.ndim < 2 or "float" not in str(leaf.dtype):
        return False
    # Stacked over layers, biases and norm scales have two dimensions too. The latter
    # have no named axis.
    if name.endswith("bias"):
        return False
    return axes is None or any(axes)


def _unfreeze_tokens(
    roles: dict[str, WeightRole],
    tokens: tuple[int, ...],
    shapes: list[tuple[int, ...]],
    axis_names: list[Any],
) -> dict[str, WeightRole]:
    """Sets the `token_axis` of each frozen matrix that has a vocabulary axis."""
    changed = {}
    for (name, role), shape, axes in zip(
        roles.items(), shapes, axis_names, strict=True
    ):
        if (
            role.trained
            or role.adapted
            or len(shape) != 2
            or "vocab" not in (axes or ())
        ):
            continue
        axis = axes.index("vocab")
        if invalid := [token for token in tokens if not 0 <= token < shape[axis]]:
            raise ConfigError(
                f"trainable_tokens has {invalid[0]}, but token ids must be from 0 to "
                f"{shape[axis] - 1}"
            )
        changed[name] = role._replace(token_axis=axis)
    if not changed:
        raise ConfigError(_NO_FROZEN_EMBEDDING)
    return roles | changed


def weight_name(path: KeyPath) -> str:
    """Returns a weight's name, such as `layer_0/mlp/up/kernel`."""
    return jax.tree_util.keystr(path, simple=True, separator="/")


def _match_names(field: str, pattern: str | None, names: list[str]) -> set[str]:
    """Returns the names that a regular expression matches anywhere."""
    if pattern is None:
        return set()
    try:
        matches = {name for name in names if re.search(pattern, name)}
    except re.error as error:
        raise ConfigError(
            f"{field} {pattern!r} is not a regular expression: {error}"
        ) from None
    if not matches:
        # Names that differ only in their layer number make one example.
        kinds = {re.sub(r"\d+", "", name): name for name in reversed(names)}
        examples = ", ".join(sorted(kinds.values())[:12])
        raise ConfigError(
            f"{field} {pattern!r} matches no weight; names look like {examples}"
        )
    return matches


def to_storage(plan: TuningPlan, path: KeyPath, x: chex.ArrayTree) -> chex.ArrayTree:
    """Casts a loaded weight to its storage dtype; if frozen on CPU, into a new buffer.

    On CPU a loaded array shares its memory with NumPy, so the array cannot be donated.
    Without the new buffer, the first program to receive the frozen weights would hold a
    second copy of all frozen weights.
    """
    role = plan.roles[weight_name(path)]
    if role.trained:
        return x
    on_cpu = get_target_platform() == "cpu"
    if isinstance(x, jax.Array) and x.dtype == role.dtype and on_cpu:
        return jnp.copy(x)
    return _cast(role, x)


def frozen_to_storage(
    plan: TuningPlan, path: KeyPath, x: chex.ArrayTree
) -> chex.ArrayTree | None:
    """Converts a frozen weight to its storage dtype; None for a trainable one."""
    role = plan.roles[weight_name(path)]
    return None if role.trained else to_storage(plan, path, x)


def loading_dtype(plan: TuningPlan, path: KeyPath) -> str:
    """Returns the dtype to which the host casts a weight; devices quantize it."""
    dtype = plan.roles[weight_name(path)].dtype
    return QUANTIZERS[dtype].loading_dtype if dtype in QUANTIZERS else dtype


def _cast(role: WeightRole, x: chex.ArrayTree) -> chex.ArrayTree:
    if not isinstance(x, jax.Array):
        return x  # already quantized
    if quantizer := QUANTIZERS.get(role.dtype):
        return jax.jit(quantizer.quantize)(x)
    return x.astype(role.dtype)


def split_params(
    plan: TuningPlan, weights: chex.ArrayTree, key: chex.PRNGKey
) -> tuple[chex.ArrayTree, chex.ArrayTree | None]:
    """Splits the weights into `params` and `frozen`; `key` initializes the adapters.

    `weights` are as initialized, or already converted by `to_storage`.
    """
    leaves = dict(zip(plan.roles, plan.tree.flatten_up_to(weights), strict=True))
    adapters = _init_adapters(plan, [x.shape for x in leaves.values()], key)
    params = []
    frozen = []
    for index, (name, role) in enumerate(plan.roles.items()):
        adapter = adapters.get(index)
        if (axis := role.token_axis) is not None:
            width = leaves[name].shape[1 - axis]
            adapter = TokenRows({str(x): jnp.zeros(width) for x in plan.tokens}, axis)
        params.append(leaves[name] if role.trained else adapter)
        frozen.append(None if role.trained else _cast(role, leaves[name]))
    return _unflatten(plan, params, frozen)


def _init_adapters(
    plan: TuningPlan, shapes: list[tuple[int, ...]], key: chex.PRNGKey
) -> dict[int, LowRank]:
    """Initializes the adapters as peft does; returns them by their weight's index.

    A is uniform with variance 1 / (3 fan_in), and B is zero. All share one draw, since
    each draw takes up to a second to compile.
    """
    roles = enumerate(plan.roles.values())
    adapted = {index: shapes[index] for index, role in roles if role.adapted}
    if not adapted:
        return {}
    sizes = [math.prod(shape[:-1]) * plan.rank for shape in adapted.values()]
    # The barrier stops XLA from repeating the draw's last steps in each slice.
    values = jax.random.uniform(key, (sum(sizes),), minval=-1, maxval=1)
    pieces = jax.lax.split(jax.lax.optimization_barrier(values), sizes)
    adapters = {}
    for (index, (*layers, width, out)), a in zip(adapted.items(), pieces, strict=True):
        # B is zero, so training starts from exactly the base model.
        a = a.reshape(*layers, width, plan.rank) * width**-0.5
        adapters[index] = LowRank(a, jnp.zeros((*layers, plan.rank, out)), plan.scale)
    return adapters


def split_axis_names(plan: TuningPlan, names: chex.ArrayTree) -> tuple[Any, Any]:
    """Splits the model's logical axis names as `split_params` splits its weights."""
    if names is None:
        return None, None
    params = []
    frozen = []
    leaves = plan.tree.flatten_up_to(names)
    for axes, role in zip(leaves, plan.roles.values(), strict=True):
        in_axes = (*axes[:-1], None)
        out_axes = (*axes[:-2], None, *axes[-1:])
        trained = LowRank(in_axes, out_axes, plan.scale) if role.adapted else None
        if role.token_axis is not None:
            trained = TokenRows({str(x): (None,) for x in plan.tokens}, role.token_axis)
        params.append(axes if role.trained else trained)
        quantizer = QUANTIZERS.get(role.dtype)
        stored = quantizer.leaf(axes, out_axes) if quantizer else axes
        frozen.append(None if role.trained else stored)
    return _unflatten(plan, params, frozen)


def _unflatten(
    plan: TuningPlan, params: list[Any], frozen: list[Any]
) -> tuple[Any, Any]:
    any_frozen = any(not role.trained for role in plan.roles.values())
    unflatten = plan.tree.unflatten
    return unflatten(params), unflatten(frozen) if any_frozen else None


def adapt_model(plan: TuningPlan, model: Model) -> Model:
    """Wraps a model that is not `lazy`, to accept quantized and LoRA weights."""
    if model.lazy or all(role.trained for role in plan.roles.values()):
        return model

    def with_dense_weights(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(weights: chex.ArrayTree, *args: Any, **options: Any) -> Any:
            return function(materialize(weights), *args, **options)

        return call

    generate = model.generate and with_dense_weights(model.generate)
    features = model.features and with_dense_weights(model.features)
    build_manual = model.apply_manual
    # The product of an adapter's shards is the shard of its product.
    manual = build_manual and (lambda size: with_dense_weights(build_manual(size)))
    return model._replace(
        apply=with_dense_weights(model.apply),
        generate=generate,
        features=features,
        apply_manual=manual,
    )


def add_token_rows_to_shards(weights: chex.ArrayTree, names: chex.ArrayTree) -> Any:
    """Merges each `TokenRows` adapter into this device's shard, under `shard_map`.

    Args:
        weights: local shards of the merged weights; the adapters' rows are replicated.
        names: the model's logical axis names.
    """

    def add(axes: tuple[str | None, ...], weight: Any) -> Any:
        adapter = getattr(weight, "adapter", None)
        if not isinstance(adapter, TokenRows):
            return weight
        deltas = adapter.deltas
        axis = adapter.axis
        deltas_nd = jnp.stack([*deltas.values()])
        deltas_nd = collectives.take_shard(deltas_nd, (None, axes[1 - axis]))
        tokens_n = jnp.array([*map(int, deltas)])
        local_n, in_shard_n = collectives.local_index(tokens_n, weight.base.shape[axis])
        deltas_nd = jnp.where(in_shard_n[:, None], deltas_nd, 0)
        table_vd = jnp.moveaxis(weight.base, axis, 0).astype(deltas_nd.dtype)
        return jnp.moveaxis(table_vd.at[local_n].add(deltas_nd), 0, axis)

    return jax.tree.map(add, names, weights, is_leaf=lambda x: type(x) is tuple)
