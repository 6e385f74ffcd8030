"""`overlap(step)` traces a call again exactly if `step`, its oracle, may do so."""

import contextlib
import functools
import gc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import interpreter, overlap

X = np.arange(4, dtype=np.float32)


@pytest.fixture
def traces(monkeypatch):
    """A list that grows whenever `overlap` traces a call."""
    calls = []
    trace_function = interpreter.trace_function

    def count(*args, **kwargs):
        calls.append(1)
        return trace_function(*args, **kwargs)

    monkeypatch.setattr(interpreter, "trace_function", count)
    return calls


@functools.partial(jax.jit, static_argnames="power")
def step(tree, power, rate=2):
    return jax.tree.map(lambda x: rate * x**power + X, tree), jnp.array(power)


def make_mesh(start):
    return Mesh(np.array(jax.devices()[start : start + 2]), ("tensor",))


def describe(result):
    def describe_array(x):
        return x.tolist(), x.dtype, x.weak_type, x.sharding.devices_indices_map(x.shape)

    leaves, tree = jax.tree.flatten(result)
    return tree, list(map(describe_array, leaves))


def test_each_kind_of_call_is_traced_once_and_equals_the_jit(traces):
    def put(spec, start=0):
        return jax.device_put(X, NamedSharding(make_mesh(start), spec))

    default = contextlib.nullcontext
    calls = [
        (default, lambda f, i: f(X + i, 1, 0.5 + i)),
        (default, lambda f, i: f(X, 1, i)),
        (default, lambda f, i: f(X, 2, i)),
        (default, lambda f, i: f(X, 2.0, i)),
        (default, lambda f, i: f(X, rate=i, power=3)),
        (default, lambda f, i: f(X[:1], 1, i)),
        (default, lambda f, i: f({"a": X}, 1, i)),
        (default, lambda f, i: f({"b": X}, 1, i)),
        (default, lambda f, i: f(jnp.asarray(X, "int32"), 1, i)),
        (default, lambda f, i: f(put(P()), 1, i)),
        (default, lambda f, i: f(put(P("tensor")), 1, i)),
        (default, lambda f, i: f(put(P("tensor"), start=2), 1, i)),
        (lambda: jax.enable_x64(True), lambda f, i: f(X, 1, i)),
        (lambda: jax.default_device(jax.devices()[1]), lambda f, i: f(X, 1, i)),
        (lambda: jax.set_mesh(make_mesh(0)), lambda f, i: f(X, 1, i)),
        (lambda: jax.set_mesh(make_mesh(2)), lambda f, i: f(X, 1, i)),
    ]
    overlapped = overlap(step)
    for i in range(2):
        for context, call in calls:
            with context():
                assert describe(call(overlapped, i)) == describe(call(step, i))
        assert len(traces) == len(calls)


def test_nnx_step_is_traced_again_only_if_its_module_changes(traces):
    class Counter(nnx.Module):
        def __init__(self):
            self.total = nnx.Variable(jnp.zeros(()))
            self.sign = 1

    @nnx.jit
    def add(counter, amount):
        counter.total[...] += counter.sign * amount

    overlapped = overlap(add)
    first, second = Counter(), Counter()
    for counter, amount in (first, 1.0), (first, 2.0), (second, 4.0):
        overlapped(counter, amount)
    assert len(traces) == 1
    first.sign = -1
    overlapped(first, 8.0)
    assert (first.total[...], second.total[...]) == (-5, 4)


def test_cache_keeps_no_argument_alive():
    overlapped = overlap(step)
    x = jnp.array(X)
    reference = weakref.ref(x)
    overlapped(x, 1)
    del x
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize("args", [(X, [1]), ("text", 1)])
def test_invalid_arguments_raise_the_error_of_the_jit(args):
    with pytest.raises((TypeError, ValueError)) as expected:
        step(*args)
    with pytest.raises(expected.type):
        overlap(step)(*args)
