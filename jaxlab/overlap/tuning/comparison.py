"""Compares a candidate's outputs with the baseline's, allowing only for rounding.

No fixed tolerance suits all outputs: a gradient that is zero in exact arithmetic is all
noise, and a wrong gradient moves a weight by less than any usual tolerance. So the
baseline runs a second time, with its inputs perturbed by about one rounding error, and
each output may differ by a few times what that changes. An output that updates an
input, as a weight does, is judged by the update.

Each process compares the shards that it holds, replicas included.
"""

import contextlib
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxlab.overlap.tuning.consensus import RejectedError

MAX_VALUES = 262_139
"""Larger shards are summed into this many buckets. It is a prime, so that blocks in the
wrong order change the sums."""
NOISE_FACTOR = 4.0
MAX_SIGN_FLIPS = 8
"""Elements of an update that may have the other sign. Adam turns a gradient near zero
into a full step, too rarely in a small array for the perturbed run to show it."""

Digest = dict[tuple[Any, ...], np.ndarray]
"""This process's values of each array in a pytree, by key path."""


class Call(NamedTuple):
    """The digests of one call's arguments and outputs."""

    inputs: Digest
    outputs: Digest


class Expectation(NamedTuple):
    """One output of the baseline, and how far a candidate's may be from it."""

    values: np.ndarray
    before: np.ndarray | None
    """The input that it updates, if any."""
    norm: float
    """Norm of the update, or else of the values."""
    limit: float
    """Largest accepted norm of the difference."""


def estimate_precision(stablehlo: str, platform: str) -> float:
    """Returns the relative rounding error of a program's least precise arithmetic."""
    if platform == "tpu" or re.search(r"[x<](bf16|f8\w+)>", stablehlo):
        return 2.0**-7  # TPUs multiply float32 in bfloat16 by default
    if platform == "gpu" or re.search(r"[x<]f16>", stablehlo):
        return 2.0**-10  # and GPUs in TF32
    return 2.0**-15  # float32, after long sums


def perturb(x: jax.Array, precision: float) -> jax.Array:
    """Changes each element of a floating-point array by about one rounding error."""
    if not jnp.issubdtype(x.dtype, jnp.floating):
        return x
    with _enter_mesh(x):
        return jax.device_put(_add_noise(x, precision), x.sharding)


@jax.jit
def _add_noise(x: jax.Array, precision: Any) -> jax.Array:
    # A function of the value alone, so that replicas stay equal.
    wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))
    noise = jnp.nan_to_num(jnp.sin(1e5 * jnp.frexp(wide)[0]))
    return (wide * (1 + precision / 2 * noise)).astype(x.dtype)


def _enter_mesh(x: jax.Array) -> Any:
    mesh = getattr(x.sharding, "mesh", None)
    if isinstance(mesh, jax.sharding.Mesh):
        return jax.set_mesh(mesh)
    return contextlib.nullcontext()


def digest(tree: Any) -> Digest:
    """Copies this process's shards to the host, large ones folded to `MAX_VALUES`."""
    digests = {}
    for path, x in jax.tree.leaves_with_path(tree):
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            x = jax.random.key_data(x)
        shards = sorted(x.addressable_shards, key=lambda shard: shard.device.id)
        values = [_fold(s.data) if s.data.size > MAX_VALUES else s.data for s in shards]
        # On CPU, a view would keep the buffer from being donated.
        digests[path] = np.concatenate([np.array(v).ravel() for v in values] or [[]])
    return digests


@jax.jit
def _fold(x: jax.Array) -> jax.Array:
    flat = x.ravel().astype(jnp.promote_types(x.dtype, jnp.float32))
    rows = jnp.pad(flat, (0, -flat.size % MAX_VALUES)).reshape(-1, MAX_VALUES)
    return rows.sum(0)


def calibrate(
    baseline: Call, perturbed: Call, precision: float
) -> dict[tuple[Any, ...], Expectation]:
    """Returns what a candidate must compute, from the baseline's two calls."""
    expected = {}
    for path, values in baseline.outputs.items():
        norm = _norm(values)
        source = None
        # `args[0]["w"]` may be the source of `outputs[1]["w"]`, and of `outputs["w"]`.
        for name, before in baseline.inputs.items():
            matches = path[len(path) - len(name) + 1 :] == name[1:]
            if matches and (before.shape, before.dtype) == (values.shape, values.dtype):
                update = _norm(_subtract(values, before))
                if update < 0.75 * norm or (source is None and not before.any()):
                    norm = update
                    source = name
        noise = _subtract(perturbed.outputs[path], values)
        if source is not None:
            noise -= _subtract(perturbed.inputs[source], baseline.inputs[source])
        limit = NOISE_FACTOR * _norm(noise)
        if jnp.issubdtype(values.dtype, jnp.inexact):
            storage = float(jnp.finfo(values.dtype).eps) * _norm(values)
            limit += 2 * precision * norm + storage
        before = None if source is None else baseline.inputs[source]
        expected[path] = Expectation(values, before, norm, limit)
    return expected


def compare(
    outputs: Digest, expected: dict[tuple[Any, ...], Expectation], what: str
) -> None:
    """Raises RejectedError if an array of `outputs`, called `what`, is wrong."""
    for path, (values, before, norm, limit) in expected.items():
        name = what + jax.tree_util.keystr(path)
        actual = outputs[path]
        finite = np.isfinite(_widen(values)) & np.isfinite(_widen(actual))
        rest = _widen(values[~finite]), _widen(actual[~finite])
        if not np.array_equal(*rest, equal_nan=True):
            raise RejectedError(f"wrong result: {name} differs in NaNs or infinities")
        difference = _subtract(actual, values)
        if before is not None:
            updates = _subtract(actual, before), _subtract(values, before)
            difference[_find_sign_flips(*updates)] = 0
        error = _norm(difference)
        if error > limit:
            name = name if before is None else f"the update of {name}"
            raise RejectedError(
                f"wrong result: {name} is off by {error / (norm or 1):.1e}; rounding "
                f"explains {limit / (norm or 1):.1e}"
            )


def _find_sign_flips(actual: np.ndarray, expected: np.ndarray) -> np.ndarray:
    """Returns the indices at which an update has the other sign, if they are few."""
    is_usual = np.abs(actual) <= 2 * np.abs(expected).max(initial=0)
    (flips,) = np.nonzero((np.real(actual * expected) < 0) & is_usual)
    replicas = jax.local_device_count()  # at most; each repeats the flip
    limit = min(MAX_SIGN_FLIPS * replicas, np.count_nonzero(expected) // 16)
    return flips if len(flips) <= limit else flips[:0]


def differentiate(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function for the VJP of `fn` in all its floating-point arguments."""

    def is_float(x: Any) -> bool:
        return jnp.issubdtype(x.dtype, jnp.floating)

    def project(*args: Any) -> jax.Array:
        total = jnp.zeros(())
        for y in filter(is_float, jax.tree.leaves(fn(*args))):
            # Not y itself, for which the gradient of a normalized output vanishes.
            cotangent = jax.lax.stop_gradient(y + jnp.abs(y) / 2)
            total += jnp.sum(y * cotangent, dtype=total.dtype)
        return total

    def gradient(*args: Any) -> Any:
        gradients = jax.grad(project, tuple(range(len(args))), allow_int=True)(*args)
        return jax.tree.map(lambda x, g: g if is_float(x) else None, args, gradients)

    return gradient


def _widen(values: np.ndarray) -> np.ndarray:
    return values.astype(np.complex128 if np.iscomplexobj(values) else np.float64)


def _subtract(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Returns `a - b` in double precision, with 0 where that is not finite."""
    with np.errstate(invalid="ignore"):
        return np.nan_to_num(_widen(a) - _widen(b), posinf=0, neginf=0)


def _norm(values: np.ndarray) -> float:
    """Returns the norm of the finite elements."""
    return float(np.linalg.norm(np.nan_to_num(_widen(values), posinf=0, neginf=0)))
