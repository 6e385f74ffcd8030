"""The differential test: seeded programs with every rule, against the baseline.

A program is an all-gather, two matmuls and a sum over devices, with one operation
before, between and after the matmuls. It has manual, explicit or automatic axes.
"""

import collections
import copy
import functools
import math
import random
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.overlap import Policy, primitives, sharding_rules, transform
from jaxlab.overlap.policy import OVERLAPPED_FORMS
from jaxlab.overlap.rewriting import rowwise
from jaxlab.overlap.spmd import partitioner
from tests.overlap.support.operations import ELEMENTWISE, OPERATIONS, STRUCTURAL
from tests.overlap.support.programs import compiled

STYLES = "manual", "explicit", "automatic"
POLICIES = [Policy(mode="ring")] * 3
POLICIES += [Policy(mode="bidirectional"), Policy(mode="ring", chunks=2)]
POOL = 2048
"""Elements of the array that all weights are taken from."""
MISCOMPILED = {707, 1919}
"""Seeds whose baseline XLA partitions wrongly; their reference is not sharded."""
REGRESSIONS = {
    66: "a padding value that varies over devices",
    246: "scalar bounds of a clamp after a gather's matmul",
    824: "negative padding, which XLA shards wrongly",
    1398: "a cast to varying of a ring's result",
    1839: "an input that is not differentiated, and that JAX 0.12 cannot differentiate",
}
NOT_JITTABLE = 1734
"""A seed with an empty product, which JAX differentiates, but not under `jax.jit`."""


class UnsupportedByJaxError(Exception):
    """JAX cannot differentiate the program, even without `overlap`."""


class Program:
    """A function of an input, weights and zeros that samples itself while traced."""

    def __init__(self, seed: int, names: list[str] | None = None):
        rng = random.Random(seed)
        self.seed, self.style = seed, STYLES[seed % 3]
        self.size, replicas = rng.choice([(2, 1), (2, 1), (2, 2), (4, 1)])
        kind = AxisType.Explicit if self.style == "explicit" else AxisType.Auto
        devices = np.array(jax.devices()[: self.size * replicas]).reshape(replicas, -1)
        self.mesh = Mesh(devices, ("d", "t"), axis_types=(kind, kind))
        self.names = names or [
            rng.choice(list(rng.choice([ELEMENTWISE, STRUCTURAL, STRUCTURAL, [""]])))
            for _ in range(3)
        ]
        middle = rng.choice([(), (), (1,), (2,), (2,), (4,), (2, 1)] * 3 + [(0,)])
        self.shape = self.size * rng.choice([1, 2, 2]), *middle, rng.choice([1, 4, 4])
        self.wrapper = rng.choice(["", "", "", "", "jit", "remat", "scan", "cond"])
        self.argnums = rng.choice([(0, 1, 2), (0, 1, 2), (0,), (1, 2)])
        self.policy, self.around = rng.choice(POLICIES), rng.random() < 0.3
        self.rng = rng

    def __repr__(self):
        fields = self.seed, self.style, self.shape, self.names, self.wrapper
        return f"Program{fields}"

    def arguments(self):
        rng = np.random.default_rng(self.seed)
        pools = self.size if self.style == "manual" else 1
        arrays = rng.normal(size=self.shape), rng.normal(size=pools * POOL), np.zeros(4)
        return [jax.device_put(a, NamedSharding(self.mesh, P())) for a in arrays]

    def spec(self, shape, dim: int | None) -> P:
        """Shards `dim` over "t" if it divides, and sometimes another over "d"."""
        entries: list[Any] = [None] * len(shape)
        if dim is not None and shape[dim] and shape[dim] % self.size == 0:
            entries[dim] = "t"
        d = self.rng.randrange(2 * len(shape))
        if d < len(shape) and entries[d] is None and shape[d] in (2, 4, 8):
            entries[d] = "d"
        return P(*entries)

    def shard(self, x, spec: P):
        if self.style == "automatic":
            return lax.with_sharding_constraint(x, NamedSharding(self.mesh, spec))
        return jax.sharding.reshard(x, spec) if self.style == "explicit" else x

    def apply(self, name: str, x):
        if not name:
            return x
        if self.style == "explicit" and name not in (*ELEMENTWISE, "transpose"):
            x = self.shard(x, P())  # JAX rejects most of them on sharded dimensions
        return jnp.atleast_1d(OPERATIONS[name](self.rng, x))

    def matmul(self, x, pool, sums: bool, unreduced: bool = False):
        """Multiplies by weights whose rows (if `sums`) or columns are sharded."""
        rng, last = self.rng, x.ndim - 1
        batch = (1,) if x.ndim > 2 and rng.random() < 0.15 else ()
        columns = rng.choice([1, 4, 4] if sums or self.style == "manual" else [4])
        shape = *(x.shape[d] for d in batch), x.shape[-1], columns
        start = rng.randrange(POOL - math.prod(shape))
        w = pool[start : start + math.prod(shape)].reshape(shape) / 2
        w_spec = self.spec(shape, len(shape) - 1 - sums)
        options: Any = dict(precision=rng.choice([None, None, "highest"]))
        if rng.random() < 0.1:
            x, w = x.astype(jnp.float32), w.astype(jnp.float32)
            options["preferred_element_type"] = jnp.float64
        swap = rng.random() < 0.2
        free = [n for d, n in enumerate(x.shape[:-1]) if d not in batch]
        out = [*shape[:-2], *([columns, *free] if swap else [*free, columns])]
        if self.style == "explicit":
            if batch or unreduced:
                w_spec = P(*[None] * len(batch), *(("t", None) if unreduced else ()))
                x = self.shard(x, P(*[None] * last, "t" if unreduced else None))
            column = len(batch) if swap else len(out) - 1
            spec = self.spec(out, rng.choice([None, 0]) if sums else column)
            options["out_sharding"] = P(unreduced={"t"}) if unreduced else spec
        operands = x, self.shard(w, w_spec)
        numbers = ((last,), (len(batch),)), (batch, (0,) * len(batch))
        if swap:
            operands, numbers = operands[::-1], tuple(pair[::-1] for pair in numbers)
        return lax.dot_general(*operands, numbers, **options)

    def gather(self, x):
        if self.style == "manual":
            dim, tiled = self.rng.choice(
                [(0, True)] * 4 + [(x.ndim - 1, True), (0, False)]
            )
            return lax.all_gather(x, "t", axis=dim, tiled=tiled)
        x = self.shard(x, self.spec(x.shape, self.rng.choice([0, 0, 0, x.ndim - 1])))
        return x if self.rng.random() < 0.3 else self.shard(x, self.spec(x.shape, None))

    def reduce(self, y):
        dim = self.rng.choice([0, 0, y.ndim - 1, None])
        if self.style != "manual":
            return self.shard(y, self.spec(y.shape, dim))
        if not y.size:  # JAX cannot lower an empty reduce-scatter
            return y
        if dim is None or y.shape[dim] % self.size:
            return lax.psum(y, "t")
        return lax.psum_scatter(y, "t", scatter_dimension=dim, tiled=True)

    def block(self, x, pool):
        self.rng = rng = random.Random(-self.seed)
        before, between, after = self.names
        h = self.apply(before, self.gather(x) if x.size else x)
        h = jnp.tanh(self.apply(between, self.matmul(h, pool, sums=False)))
        divides = h.size and h.shape[-1] % self.size == 0
        unreduced = bool(self.style == "explicit" and divides and rng.random() < 0.3)
        state = rng.getstate()
        y = self.matmul(h, pool, True, unreduced)
        if rng.random() < 0.3:  # a second term of the same form
            rng.setstate(state)
            y += self.matmul(h * h, pool, True, unreduced)
        y = self.apply(after, self.reduce(y) if unreduced else y)
        return jnp.sin(self.reduce(y))

    def wrapped(self, x, pool):
        match self.wrapper:
            case "jit":
                return jax.jit(lambda *args: self.block(*args))(x, pool)
            case "remat":
                return jax.checkpoint(lambda *args: self.block(*args))(x, pool)
            case "scan":
                step = lambda scale, _: (scale / 2, self.block(scale * x, pool))  # noqa: E731
                return lax.scan(step, 1.0, None, length=2)[1]
            case "cond":
                branches = [lambda s=s: self.block(s * x, pool) for s in (1, 2)]
                return lax.cond(pool[0] > 0, *branches)
        return self.block(x, pool)

    def loss(self, x, pool, zeros):
        """Returns a loss, and outputs of which one has no finite derivative."""
        if self.style == "manual":
            local = lambda *args: self.wrapped(*args).reshape(-1)  # noqa: E731
            if self.wrapper == "cond":  # all devices must take the same branch
                pool = pool.at[::POOL].set(1.0)
            specs: Any = dict(in_specs=P("t"), out_specs=P("t"))
            y = jax.shard_map(local, mesh=self.mesh, **specs)(x, pool)
        else:
            y = self.wrapped(x, pool)
        scale = np.cos(np.arange(y.size)).reshape(y.shape)
        return jnp.sum(y * scale), (y, jnp.linalg.norm(zeros), jnp.sum(y > 0.1))


@jax.enable_x64(True)  # so that rounding decides no comparison
def check(program: Program) -> int:
    """Compares values, gradients and their types; returns the number of rings."""
    sites: list[Any] = []
    rewrite = functools.partial(
        transform._transform,
        policy=program.policy,
        record=sites.append,
        report_unchanged=lambda reason: None,
    )
    gradient = functools.partial(
        jax.value_and_grad, argnums=program.argnums, has_aux=True
    )

    reference = copy.copy(program)
    if program.seed in MISCOMPILED:
        reference.shard = lambda x, spec: x

    def both(*args):
        try:
            expected = gradient(reference.loss)(*args)
        except ValueError as error:
            raise UnsupportedByJaxError(program) from error
        first, second = (gradient, rewrite) if program.around else (rewrite, gradient)
        actual = second(first(program.loss))(*args)
        for a, b in zip(*map(jax.tree.leaves, (actual, expected)), strict=True):
            a, b = jax.typeof(a), jax.typeof(b)
            assert (a.dtype, a.sharding.spec) == (b.dtype, b.sharding.spec), program
        return actual, expected

    with jax.set_mesh(program.mesh):
        results = jax.device_get(compiled(both)(*program.arguments()))
    has_failed = any("rewriting failed" in site.reason for site in sites)
    assert not has_failed or program.seed == NOT_JITTABLE, program
    for a, b in zip(*map(jax.tree.leaves, results), strict=True):
        assert np.isfinite(b).all(), program
        # Some operations round to float32.
        tolerance = 2e-5 * (1 + np.abs(b).max(initial=0))
        np.testing.assert_allclose(a, b, atol=tolerance, err_msg=str(program))
    return sum(site.form in OVERLAPPED_FORMS for site in sites)


EXAMPLES = [
    lambda x: lax.argmax(x, 0, jnp.int32),
    lambda x: lax.concatenate([x, x], 0),
    lambda x: lax.cumsum(x, 1),
    lambda x: lax.dot(x, x),
    lambda x: lax.pad(x, np.float32(0), [(1, 1, 0), (0, 0, 0)]),
    lambda x: lax.reduce_max(x, (0,)),
    lambda x: lax.reduce_sum(x, (1,)),
    lambda x: lax.reshape(x, (16,)),
    lambda x: lax.slice(x, (0, 0), (2, 4)),
    lambda x: lax.transpose(x, (1, 0)),
]
"""Functions of one equation, each with another kind of sharding rule."""
COLLECTIVES = {"psum": jnp.add, "pmax": jnp.maximum}


def local_params(eqn, shapes, out):
    """Also adapts slices and gathers, whose rules only propagate shardings."""
    params = sharding_rules.local_params(eqn, out)
    name = eqn.primitive.name
    if name == "dynamic_slice":
        params["slice_sizes"] = out
    elif name in ("slice", "gather"):
        key = "limit_indices" if name == "slice" else "slice_sizes"
        sizes = zip(params[key], eqn.invars[0].aval.shape, shapes[0], strict=True)
        params[key] = tuple(local if n == full else n for n, full, local in sizes)
    return params


def evaluate_on_two_shards(eqn, rule, label, operands):
    """Evaluates an equation as two devices would, with one label sharded."""
    [out_labels] = rule.outs
    sizes = zip(eqn.outvars[0].aval.shape, out_labels, strict=True)
    out_shape = tuple(n // 2 if x == label else n for n, x in sizes)
    results = []
    for device in 0, 1:
        shards = [
            jnp.split(x, 2, labels.index(label))[device] if label in labels else x
            for x, labels in zip(operands, rule.ins, strict=True)
        ]
        params = local_params(eqn, [x.shape for x in shards], out_shape)
        results.append(eqn.primitive.bind(*shards, **params))
    if label in out_labels:
        return jnp.concatenate(results, out_labels.index(label))
    return COLLECTIVES[rule.reduction](*results)


def test_each_labelled_dimension_can_be_sharded():
    def evaluate(x):
        expected = {}
        actual = {}
        for example in EXAMPLES:
            [eqn] = jax.make_jaxpr(example)(x).eqns
            rule = sharding_rules.rule_for(eqn)
            operands = [getattr(atom, "val", x) for atom in eqn.invars]
            for label in sharding_rules.shard_limits(rule, eqn):
                name = f"{eqn.primitive} along {label}"
                expected[name] = example(x)
                actual[name] = evaluate_on_two_shards(eqn, rule, label, operands)
        return expected, actual

    x = np.random.default_rng(0).permutation(16).reshape(4, 4).astype(np.float32)
    expected, actual = compiled(evaluate)(x)
    assert len(expected) >= len(EXAMPLES)
    for name in expected:
        np.testing.assert_array_equal(actual[name], expected[name], name)


@pytest.mark.slow
def test_each_structural_rule_matches():
    names = [*STRUCTURAL, "mul", "select_n"]
    programs = [Program(i, names[i::10]) for i in range(10)]
    assert sum(bool(check(program)) for program in programs) >= 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", REGRESSIONS)
def test_regression(seed):
    assert check(Program(seed)), REGRESSIONS[seed]


@pytest.mark.slow
@pytest.mark.falls_back
def test_program_that_jax_cannot_stage_runs_unchanged():
    assert not check(Program(NOT_JITTABLE))


def count_rewritten(numbers) -> int:
    """Checks the programs with these seeds; returns how many have a ring."""
    rewritten = 0
    for number in numbers:
        try:
            rewritten += bool(check(Program(number)))
        except UnsupportedByJaxError:
            # There is no baseline, so another program takes its place.
            rewritten += bool(check(Program(number + 2000)))
    return rewritten


@pytest.mark.campaign
@pytest.mark.slow
def test_generated_programs_match():
    """CI runs generated programs in `test_each_structural_rule_matches`."""
    assert count_rewritten(range(10, 16)) >= 3


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.seeds(0, stop=40)
@pytest.mark.falls_back  # `check` allows it for one seed
def test_more_generated_programs_match(seed):
    """Each seed stands for 50 programs. CI runs five in `test_regression`."""
    assert count_rewritten(range(50 * seed, 50 * (seed + 1))) >= 25


@pytest.mark.slow
@jax.enable_x64(True)
def test_operations_cover_each_rule_and_parameter():
    values = collections.defaultdict(lambda: collections.defaultdict(set))
    for name, operation in OPERATIONS.items():
        for seed in range(8 if primitives.PARAMETERS[name] else 1):
            x = jax.ShapeDtypeStruct([(4, 2), (2, 1, 4)][seed % 2], jnp.float64)
            fn = functools.partial(operation, random.Random(seed))
            for eqn in partitioner.iter_global_eqns(jax.make_jaxpr(fn)(x).jaxpr):
                for key, value in (eqn.params | {"": None}).items():
                    if eqn.primitive.name in primitives.PARAMETERS:
                        values[eqn.primitive.name][key].add(repr(value))
                if not eqn.params.get("dimensions") and "rule" not in (
                    obstacle := primitives.find_obstacle(eqn)
                ):
                    assert not obstacle or "empty" in obstacle
    rules = {*sharding_rules.RULES, *primitives.ELEMENTWISE}
    rules |= {*rowwise.RULES, *rowwise.RESHAPES, *rowwise.ELEMENTWISE} - {"expand_dims"}
    # Programs and their gradients have the last two anyway.
    assert rules - {*values} <= {"dot_general", "add_any"}
    assert rules <= {*primitives.PARAMETERS}
    constant = {
        (name, key)
        for name, seen in values.items()
        for key, distinct in seen.items()
        if len(distinct) == 1 and key not in ("", "sharding", "out_sharding")
    }
    fixed = {"ragged_dot_dimension_numbers", "preferred_element_type", "group_offset"}
    assert constant <= {("ragged_dot_general", key) for key in fixed} | {
        ("erfc", "accuracy")  # only in later versions of JAX
    }
