"""An array of which each replica has its own value.

`jaxlab.optim` creates such arrays. Checkpoints and the monitor receive them, and do not
depend on that package, so the type is defined here.

`Replicas` wraps each array and not the whole state, because an NNX object is updated in
place and must keep its type.
"""

import operator
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.typing import ArrayLike

REMEDY = (
    "call jaxlab.optim.merge_replicas(tree) for the mean model, or "
    "jaxlab.optim.select_replica(tree, 0) for one replica"
)


class Replicas:
    """One array of a replicated step's state or results, with every replica's value.

    It is a pytree, so `jax.device_get`, `jax.block_until_ready` and checkpoint
    libraries handle it. It is not an array: using it as one raises an error. Get a
    model with `merge_replicas` or `select_replica`.

    A scalar, such as a loss, can be read like a number, and gives the replicas' mean.
    An integer can if it is equal on all replicas. If the replicas are in several
    processes, all of these must call `mean()` or `sum()` instead.

    Attributes:
        stacked: the values, along a leading replica axis.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab.optim import Replicas
        >>> loss = Replicas(jnp.array([1.0, 2.0]))
        >>> float(loss), float(loss.sum())
        (1.5, 3.0)
    """

    __slots__ = ("_is_padded", "stacked")

    def __init__(self, stacked: Any, is_padded: bool = False) -> None:
        """`is_padded` marks the result of a batch that had to repeat examples."""
        self.stacked = stacked
        self._is_padded = is_padded

    def mean(self, *args: Any, **kwargs: Any) -> ArrayLike:
        """Returns the mean of a scalar over the replicas."""
        self._check_scalar()
        return self.stacked.mean(*args, **kwargs)

    def sum(self, *args: Any, **kwargs: Any) -> ArrayLike:
        """Returns the sum of a scalar over the replicas, such as a count of tokens."""
        self._check_scalar()
        if self._is_padded:
            raise ValueError(
                f"the batch did not divide among {len(self.stacked)} replicas, so this "
                "sum would count some examples twice: drop an epoch's last batch, or "
                "pad it and mask the padding"
            )
        return self.stacked.sum(*args, **kwargs)

    def item(self) -> Any:
        """Returns a scalar's mean as a Python number."""
        return self._read().item()

    def block_until_ready(self) -> Replicas:
        """Waits until the values have been computed."""
        return jax.block_until_ready(self)

    def unbox(self) -> NoReturn:
        """Rejects the use as a parameter of a Linen module; see `box`."""
        raise TypeError(self._describe_misuse())

    def _describe_misuse(self) -> str:
        return f"{self._describe_type()} is not one model's array: {REMEDY}"

    def _describe_type(self) -> str:
        shape = getattr(self.stacked, "shape", ())
        if not shape:  # a tree function has replaced the array
            return f"Replicas({self.stacked!r})"
        sizes = ",".join(map(str, shape[1:]))
        return f"Replicas({shape[0]} x {self.stacked.dtype}[{sizes}])"

    def _is_scalar(self) -> bool:
        dtype = getattr(self.stacked, "dtype", None)
        if dtype is None or jnp.issubdtype(dtype, jax.dtypes.prng_key):
            return False
        return self.stacked.ndim <= 1

    def _is_in_this_process(self) -> bool:
        x = self.stacked
        return isinstance(x, Tracer) or getattr(x, "is_fully_addressable", True)

    def _check_scalar(self) -> None:
        if not self._is_scalar():
            raise TypeError(self._describe_misuse())

    def _read(self) -> Any:
        """Returns the single number that this scalar has when it is read like a number.

        That is the replicas' mean for a float, and their common value for an integer.
        Raises TypeError if integers differ, or if some replicas are in other processes.
        """
        self._check_scalar()
        # A collective that only the logging process starts would hang the job.
        if not self._is_in_this_process():
            raise TypeError(
                f"{self._describe_type()} has values in other processes: call its "
                "mean() or sum() in every process, and use that result"
            )
        if jnp.issubdtype(self.stacked.dtype, jnp.inexact):
            return self.stacked.mean()
        if isinstance(self.stacked, Tracer):
            raise TypeError(self._describe_misuse())
        values = np.ravel(np.asarray(self.stacked))
        if np.any(values != values[0]):
            raise TypeError(
                f"the replicas have the values {values.tolist()}: call sum() or mean()"
            )
        return values[0]

    def __repr__(self) -> str:
        # JAX's own errors quote an argument that is not an array.
        return f"<{self._describe_type()}; see jaxlab.optim.merge_replicas>"

    def __str__(self) -> str:
        try:
            return str(self._read())
        except TypeError:
            return repr(self)

    def __format__(self, spec: str) -> str:
        return format(self.item(), spec) if spec else str(self)

    def __array__(self, dtype: Any = None, copy: Any = None) -> np.ndarray:
        return np.array(self._read(), dtype)

    def __jax_array__(self) -> jax.Array:
        return jnp.asarray(self._read())

    def __getitem__(self, index: Any) -> Any:
        return self._read()[index]

    def __setitem__(self, index: Any, value: Any) -> None:
        """Sets all replicas to one value, as NNX's metrics do when they are reset."""
        if index is not Ellipsis:
            raise TypeError(self._describe_misuse())
        self.stacked = jnp.asarray(self.stacked).at[...].set(value)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "stacked":  # as while it is unpickled
            raise AttributeError(name)
        raise AttributeError(self._describe_misuse())

    def __iter__(self) -> NoReturn:
        raise TypeError(self._describe_misuse())


def _define_reader(function: Callable[..., Any], swap: bool = False) -> Any:
    """Returns a method of `Replicas` that applies `function` to plain numbers.

    Each operand that is a `Replicas` is first replaced by the result of its `_read`.
    `swap` reverses the operands, for a reflected operator such as `__radd__`.
    """

    def method(*operands: Any) -> Any:
        values = [x._read() if isinstance(x, Replicas) else x for x in operands]
        return function(*(values[::-1] if swap else values))

    return method


_ARITHMETIC = "add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul"
for _name in (*_ARITHMETIC, "lt", "le", "gt", "ge", "eq", "ne", "neg", "abs", "index"):
    setattr(Replicas, f"__{_name}__", _define_reader(getattr(operator, _name)))
for _name in _ARITHMETIC:
    setattr(Replicas, f"__r{_name}__", _define_reader(getattr(operator, _name), True))
for _function in bool, int, float, round:
    setattr(Replicas, f"__{_function.__name__}__", _define_reader(_function))

jax.tree_util.register_dataclass(Replicas, data_fields=["stacked"], meta_fields=[])


def box(stacked: Any) -> Replicas:
    """Returns the `Replicas` of an array with a leading replica axis."""
    # Linen checks a parameter's shape before it uses it, and its error has no remedy.
    # It first calls `unbox` on whatever implements its interface for boxed values.
    if (meta := sys.modules.get("flax.core.meta")) is not None:
        meta.AxisMetadata.register(Replicas)
    return Replicas(stacked)


def is_boxed(x: object) -> bool:
    """Returns whether a node of a tree is `Replicas`."""
    return isinstance(x, Replicas)


def unbox(tree: Any) -> Any:
    """Replaces each `Replicas` in a tree by its stacked array."""
    return jax.tree.map(
        lambda x: x.stacked if is_boxed(x) else x, tree, is_leaf=is_boxed
    )
