"""Maps the leaves of any state to stored arrays and strings, and back.

A stored leaf has a type: "dtype[shape]", or "str". A Python number is stored as a
64-bit scalar. On restore the target's leaf decides whether a value becomes a
`jax.Array`, a NumPy value or a Python number.
"""

import enum
import functools
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.core.primitives import convert_element_type_p

from jaxlab.checkpoint import nnx_objects
from jaxlab.checkpoint.shards import STRING, parse_leaf_type, place_array
from jaxlab.errors import UserError
from jaxlab.system import allocator

_LARGE_BYTES = 2**21


class Leaf(NamedTuple):
    """A leaf of a state or of a target, unless it is static."""

    name: str
    """Such as "params/embedding"; used in descriptions and messages."""
    path: str
    """Such as "params.embedding"; used in orbax's database."""
    value: Any


class FlatState(NamedTuple):
    """A state's stored leaves, and what puts them together again."""

    leaves: list[Leaf]
    structure: Any
    static: dict[int, Any]
    """The leaves that are code or configuration, by position among all leaves."""

    def unflatten(self, values: Collection[Any], keep_static: bool = True) -> Any:
        """Rebuilds the tree from `values`, which has one value for each stored leaf.

        The static leaves are put back in their positions. If `keep_static` is false,
        None takes their place.
        """
        merged = list(values)
        for position, value in self.static.items():
            merged.insert(position, value if keep_static else None)
        return jax.tree.unflatten(self.structure, merged)


Read = Callable[[list[Leaf]], list[Any]]
"""Reads leaves whose values are `str` or a `jax.ShapeDtypeStruct`.

One with a sharding is read into a `jax.Array`, and one without into a NumPy array.
"""


def flatten(state: Any) -> FlatState:
    """Lists the leaves of a state; raises UserError if one cannot be stored."""
    tree = nnx_objects.to_pytree(state)
    pairs, structure = jax.tree.flatten_with_path(tree)
    leaves: dict[str, Leaf] = {}
    static = {}
    for position, (keys, value) in enumerate(pairs):
        name = join_keys(keys)
        if _is_code(value):
            static[position] = value
        elif _is_storable(value):
            name = choose_name(name, leaves)
            leaves[name] = Leaf(name, join_keys(keys, "."), value)
        elif _is_in_equinox_module(tree, keys):
            static[position] = value
        else:
            raise UserError(
                f"state.{name} is {repr(value).splitlines()[0]:.60}, but a checkpoint "
                "holds only numeric arrays, numbers of up to 64 bits and strings; "
                "convert it to one of those, or leave it out"
            )
    return FlatState(list(leaves.values()), structure, static)


def choose_name(name: str, taken: Collection[str]) -> str:
    """Returns a unique name, for a state such as {"a/b": x, "a": {"b": y}}."""
    while name in taken:
        name += "'"
    return name


def join_keys(keys: Any, separator: str = "/") -> str:
    """Returns the name of the node at a key path."""
    return jax.tree_util.keystr(keys, simple=True, separator=separator)


def is_stored(x: Any) -> bool:
    """Returns whether a value is a leaf that a checkpoint stores."""
    return jax.tree_util.all_leaves([x]) and not _is_code(x) and _is_storable(x)


def _is_code(x: Any) -> bool:
    if isinstance(x, functools.partial | np.dtype | enum.Enum):
        return True
    # Functions and classes have names. A callable object has none, and may hold arrays.
    return callable(x) and hasattr(x, "__name__")


def _is_storable(x: Any) -> bool:
    if isinstance(x, str):
        return True
    x = np.asarray(x) if _is_python_number(x) else x
    if not (hasattr(x, "shape") and hasattr(x, "dtype")):
        return False
    return _is_key(x) or x.dtype == bool or jnp.issubdtype(x.dtype, jnp.number)


def _is_in_equinox_module(tree: Any, keys: tuple[Any, ...]) -> bool:
    """Returns whether a leaf is in a module, where any non-array counts as static."""
    if (equinox := sys.modules.get("equinox")) is None:
        return False
    nodes = jax.tree.leaves_with_path(tree, lambda x: isinstance(x, equinox.Module))
    modules = [path for path, x in nodes if isinstance(x, equinox.Module)]
    return any(keys[: len(path)] == path for path in modules)


def _is_python_number(x: Any) -> bool:
    return isinstance(x, int | float | complex) and not isinstance(x, np.generic)


def _is_key(x: Any) -> bool:
    return hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def leaf_types(state: Any) -> dict[str, str]:
    """Maps each stored leaf's name to "dtype[shape]" or "str"."""
    return describe_types(flatten(state))


def describe_types(state: FlatState) -> dict[str, str]:
    """Returns the `leaf_types` of a flattened state."""
    return {leaf.name: describe_type(leaf.value) for leaf in state.leaves}


def describe_type(x: Any) -> str:
    """Returns the type with which a leaf is stored."""
    if isinstance(x, str):
        return STRING
    x = np.asarray(x) if _is_python_number(x) else x
    return format_type(x.dtype if _is_key(x) else np.dtype(x.dtype).name, x.shape)


def format_type(dtype: object, shape: Sequence[int]) -> str:
    """Returns the type of a stored array."""
    return f"{dtype}[{','.join(map(str, shape))}]"


def describe_key(x: Any) -> tuple[str, tuple[int, ...]] | None:
    """Returns a PRNG key's implementation and the shape of its data; else None."""
    if not _is_key(x):
        return None
    implementation, shape = _inspect_key(x.shape, x.dtype)
    return str(implementation), shape


def wrap_key_types(target: FlatState, stored: Mapping[str, str]) -> dict[str, str]:
    """Returns the stored types, with a key type wherever the target has a PRNG key.

    A checkpoint may list a key under the type of its raw data, such as "uint32[2]". If
    the target's leaf of that name is a key with such data, the result has the type of
    the key instead, so that the two types compare equal.
    """
    types = dict(stored)
    for name, _, x in target.leaves:
        key = describe_key(x)
        if key and stored.get(name) == format_type("uint32", key[1]):
            types[name] = describe_type(x)
    return types


def list_weak(state: FlatState) -> list[str]:
    """Returns the names of the weakly typed leaves, which include Python numbers."""
    return [
        leaf.name
        for leaf in state.leaves
        if _is_python_number(leaf.value) or getattr(leaf.value, "weak_type", False)
    ]


def to_stored(leaf: Leaf) -> jax.Array | np.ndarray | str:
    """Returns a leaf as it is written; a value on the host is copied."""
    x = leaf.value
    if isinstance(x, jax.ShapeDtypeStruct | Tracer):
        raise UserError(
            f"state.{leaf.name} is abstract, so it has no values to save; pass the "
            "state itself, outside of jax.jit"
        )
    if isinstance(x, jax.Array):
        return jax.random.key_data(x) if _is_key(x) else x
    if isinstance(x, str):
        return x
    values = np.array(x)
    return values if values.dtype.isnative else values.astype(values.dtype.name)


def to_abstract(x: Any) -> Any:
    """Returns a leaf that is the same target, but holds no array's memory."""
    if isinstance(x, np.ndarray):
        return np.broadcast_to(np.zeros((), x.dtype), x.shape)
    if not isinstance(x, jax.Array):
        return x
    is_placed = x.committed or isinstance(x.sharding, jax.NamedSharding)
    sharding = x.sharding if is_placed else None
    weak_type = getattr(x, "weak_type", False)  # a PRNG key has none
    return jax.ShapeDtypeStruct(
        x.shape, x.dtype, sharding=sharding, weak_type=weak_type
    )


def can_hold(target: Any, value: Any) -> bool:
    """Returns whether a value is unchanged if it is restored into the leaf `target`."""
    stored_type = describe_type(value)
    if stored_type == describe_type(target):
        return True
    if not _converts(stored_type, target):
        return False
    if _is_python_number(target):
        return True
    if isinstance(value, jax.Array | jax.ShapeDtypeStruct):
        return np.can_cast(value.dtype, target.dtype)
    values = np.asarray(value)
    with np.errstate(over="ignore"):
        return np.array_equal(values.astype(target.dtype), values, equal_nan=True)


def expect_types(target: FlatState, stored: Mapping[str, str]) -> dict[str, str]:
    """Returns the type that a checkpoint must have for each leaf of the target.

    That is usually the leaf's own type, as in `leaf_types`. If the stored type differs
    but can be converted to the leaf's type, as a Python float can to a float32 scalar,
    the result has the stored type.
    """
    expected = describe_types(target)
    for name, _, value in target.leaves:
        stored_type = stored.get(name, expected[name])
        if stored_type != expected[name] and _converts(stored_type, value):
            expected[name] = stored_type
    return expected


def _converts(stored_type: str, target: Any) -> bool:
    """Returns whether a value of `stored_type` may be loaded into the leaf `target`.

    The shapes must be equal, and neither side may be a string or a PRNG key. The dtypes
    may differ in these cases:

    - The target is a Python number.
    - The stored value is an int64 or float64 scalar, so it may have been a Python
      number, and the target is an integer or a float, respectively.
    - JAX maps both dtypes to the same one, as it maps float64 to float32 by default.
    """
    types = (stored_type, describe_type(target))
    if any(x == STRING or x.startswith("key<") for x in types):
        return False
    dtype, shape = parse_leaf_type(types[0])
    target_dtype, target_shape = parse_leaf_type(types[1])
    if shape != target_shape:
        return False
    if _is_python_number(target):
        return True
    if not shape and dtype in (np.int64, np.float64):  # may be a Python number
        kind = jnp.integer if dtype == np.int64 else jnp.floating
        return jnp.issubdtype(target_dtype, kind)
    canonicalize = jax.dtypes.canonicalize_dtype
    return canonicalize(dtype) == canonicalize(target_dtype)


def load(
    target: FlatState, stored: Mapping[str, str], weak: Collection[str], read: Read
) -> Any:
    """Reads the target's leaves, and returns them in its tree.

    Args:
        target: its `expect_types` must be among `stored`.
        stored: the type of each stored leaf.
        weak: the names of the leaves that were weakly typed when they were saved.
        read: reads the stored values.
    """
    requests = [x._replace(value=_plan_read(x, stored[x.name])) for x in target.leaves]
    values = read(requests) if requests else []
    for i, leaf in enumerate(target.leaves):
        is_large = isinstance(values[i], np.ndarray) and values[i].nbytes > _LARGE_BYTES
        values[i] = _convert(leaf, values[i], leaf.name in weak)
        if is_large:  # the host's copy is freed before the next array is transferred
            jax.block_until_ready(values[i])
            allocator.trim_default_heap()
    return target.unflatten(values)


def delete_arrays(state: FlatState) -> None:
    """Frees the memory of a state's JAX arrays; they still serve as a target."""
    for _, _, x in state.leaves:
        if isinstance(x, jax.Array) and not _is_key(x):
            x.delete()
    allocator.trim_default_heap()


def _plan_read(leaf: Leaf, stored_type: str) -> Any:
    x = leaf.value
    if isinstance(x, str):
        return x
    sharding = _find_sharding(leaf)
    if _is_key(x):
        _, shape = _inspect_key(x.shape, x.dtype)
        return jax.ShapeDtypeStruct(shape, np.uint32, sharding=sharding)
    dtype, shape = parse_leaf_type(stored_type)
    if sharding is not None and dtype != x.dtype:
        sharding = None  # it is converted on the host
    return jax.ShapeDtypeStruct(shape, dtype, sharding=sharding)


def _find_sharding(leaf: Leaf) -> Any:
    """Returns a target's sharding; None for a host value or an uncommitted array."""
    x = leaf.value
    sharding = getattr(x, "sharding", None)
    if not isinstance(sharding, jax.NamedSharding):
        return None if isinstance(x, jax.Array) and not x.committed else sharding
    if isinstance(sharding.mesh, jax.sharding.Mesh):
        return sharding
    if sharding.mesh.empty:
        return None
    mesh = jax.sharding.get_mesh()  # `jax.eval_shape` gives only an abstract one
    if mesh.shape_tuple != sharding.mesh.shape_tuple:
        raise UserError(
            f"state.{leaf.name} is sharded over an abstract mesh, which has no "
            "devices; restore within `jax.set_mesh` of that mesh"
        )
    return sharding.update(mesh=mesh)


def _convert(leaf: Leaf, value: Any, was_weak: bool) -> Any:
    """Returns a stored value as the kind of leaf that the target has."""
    x = leaf.value
    if isinstance(x, str):
        return value
    if _is_python_number(x):
        return _to_python_number(value.item(), type(x))
    if isinstance(value, np.ndarray):
        value = value if _is_key(x) else _cast(leaf, value)
        if isinstance(x, np.generic):
            return value[()]
        if isinstance(x, np.ndarray) or _needs_x64(value):
            return np.require(value, requirements="W")
    sharding = _find_sharding(leaf)
    # An operation under a mesh would move an array that is not on that mesh.
    with jax.set_mesh(getattr(sharding, "mesh", None)):
        if isinstance(value, np.ndarray) and sharding is None:
            value = jax.device_put(value)
        elif isinstance(value, np.ndarray):
            value = place_array(value, sharding)
        if _is_key(x):
            implementation, _ = _inspect_key(x.shape, x.dtype)
            value = jax.random.wrap_key_data(value, impl=implementation)
        elif was_weak and getattr(x, "weak_type", False):
            options = {"new_dtype": value.dtype, "weak_type": True, "sharding": None}
            value = convert_element_type_p.bind(value, **options)
        # The result of an operation is in the device's memory.
        if sharding is not None and value.sharding.memory_kind != sharding.memory_kind:
            value = jax.device_put(value, sharding)
    return value


def _needs_x64(value: np.ndarray) -> bool:
    return jax.dtypes.canonicalize_dtype(value.dtype) != value.dtype


def _to_python_number(number: Any, kind: type) -> Any:
    """Converts a number to the Python type `kind`, unless that changes its value.

    For example, a running sum may start as the int 0 and be saved as 2.5. The target
    then has an int, but the restored value stays 2.5.
    """
    try:
        return kind(number) if kind(number) == number else number
    except TypeError, ValueError, OverflowError:  # complex, NaN or infinite
        return number


def _cast(leaf: Leaf, value: np.ndarray) -> np.ndarray:
    converted = value.astype(leaf.value.dtype, copy=False)
    is_narrowed = converted is not value and value.dtype.kind in "iu"
    if is_narrowed and not np.array_equal(converted, value):
        raise UserError(
            f"state.{leaf.name} is {converted.dtype} here, which cannot hold its "
            f"stored {value.dtype} values; restore into a Python int or a NumPy array"
        )
    return converted


@functools.lru_cache(maxsize=64)
def _inspect_key(shape: tuple[int, ...], dtype: Any) -> tuple[Any, tuple[int, ...]]:
    """Returns a PRNG key's implementation, and the shape of its data."""
    kinds = []  # JAX offers it only for arrays and tracers

    def unwrap(key: jax.Array) -> jax.Array:
        kinds.append(jax.random.key_impl(key))
        return jax.random.key_data(key)

    data = jax.eval_shape(unwrap, jax.ShapeDtypeStruct(shape, dtype))
    return kinds[0], data.shape
