"""Tests `overlap` on randomly generated tensor-parallel programs."""

import collections
import math
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import strategies as st

from jaxlab.overlap import Policy, overlap
from jaxlab.overlap.transform import plan_rewrite
from tests.overlap.support.programs import (
    WRAPPERS,
    Block,
    Dot,
    Op,
    Program,
    arguments,
    as_jax,
    as_numpy,
    compiled,
    on_all,
    to_float32,
)
from tests.support.cases import campaign_except, slow_after

Pick = Callable[[Any], Any]  # chooses one element of a sequence


class Builder:
    """Builds a random block, tracking the shapes of its values."""

    def __init__(self, pick: Pick, program: Program, weights: list[Any]):
        self.pick, self.weights = pick, weights
        self.size, self.dtype, self.vma = program.size, program.dtype, program.vma
        self.zeros = [np.zeros((self.size, *program.shape))]
        self.ops: list[Op] = []

    def add(self, kind: str, *of: int, options: Any = None) -> int:
        """Appends an operation, and returns the index of its value."""
        self.ops.append(Op(kind, of, options))
        zeros = [np.zeros((self.size, *s)) for s, _ in self.weights]
        self.zeros.append(on_all(self.ops[-1], [self.zeros[i] for i in of], zeros))
        return len(self.ops)

    def shape(self, value: int) -> tuple[int, ...]:
        return self.zeros[value].shape[1:]

    def weight(self, shape, varies: bool | None = None) -> int:
        if varies is None:
            varies = self.pick((True, True, False))
        self.weights.append((tuple(shape), varies))
        return self.add("weight", options=len(self.weights) - 1)

    def chance(self, one_in: int) -> bool:
        return self.pick((False,) * (one_in - 1) + (True,))


def permutation(pick: Pick, n: int) -> tuple[int, ...]:
    left, order = list(range(n)), []
    while left:
        order.append(left.pop(pick(range(len(left)))))
    return tuple(order)


def add_moves(b: Builder, v: int, max_ops: int) -> int:
    """Applies up to `max_ops` reshapes, transposes, casts and checkpoint names."""
    for _ in range(b.pick(range(max_ops + 1))):
        shape, rank = b.shape(v), len(b.shape(v))
        kinds = "transpose", "split", "merge", "any", "one", "cast", "name"
        kind = b.pick(kinds) if rank else "one"
        if kind == "transpose":
            v = b.add("transpose", v, options=permutation(b.pick, rank))
        elif kind == "split":
            d = b.pick(range(rank))
            major = b.pick([n for n in range(1, shape[d] + 1) if shape[d] % n == 0])
            parts = major, shape[d] // major
            v = b.add("reshape", v, options=(*shape[:d], *parts, *shape[d + 1 :]))
        elif kind == "merge" and rank > 1:
            d = b.pick(range(rank - 1))
            one = (shape[d] * shape[d + 1],)
            v = b.add("reshape", v, options=(*shape[:d], *one, *shape[d + 2 :]))
        elif kind == "any":
            left, parts = math.prod(shape), []
            for _ in range(b.pick(range(3))):
                parts.append(b.pick([n for n in range(1, left + 1) if left % n == 0]))
                left //= parts[-1]
            v = b.add("reshape", v, options=(*parts, left))
        elif kind == "one":
            d = b.pick(range(rank + 1))
            v = b.add("reshape", v, options=(*shape[:d], 1, *shape[d:]))
        elif kind == "cast":
            mixed = ("float32", "bfloat16")
            to = "float32" if b.dtype == "float32" else b.pick(mixed)
            v = b.add("cast", v, options=to)
        else:
            v = b.add("name", v)
    return v


def add_matmul(b: Builder, v: int, like: Op | None = None) -> int:
    """Multiplies by new weights, over random dimensions or those of `like`."""
    if like is not None:
        left = like.of[0] == v
        shape = b.shape(like.of[1] if left else like.of[0])
        w = b.weight(shape)
        return b.add("dot", *((v, w) if left else (w, v)), options=like.options)
    shape, rank = b.shape(v), len(b.shape(v))
    last = (rank - 1,)
    choices = [last] * 7 + [(0,), (b.pick(range(rank)),)]
    if rank > 2:
        choices += [(rank - 2, rank - 1)] * 3
    lhs_dims = b.pick(choices)
    batch = ()
    if b.chance(12) and len(lhs_dims) < rank:
        batch = (b.pick([d for d in range(rank) if d not in lhs_dims]),)
    columns = b.pick(
        ((2,), (3,), (4,), (6,), (2, 3), () if len(lhs_dims) < rank else (2,))
    )
    sizes = [*(shape[d] for d in batch), *(shape[d] for d in lhs_dims), *columns]
    layout = permutation(b.pick, len(sizes)) if b.chance(2) else range(len(sizes))
    w = b.weight([sizes[p] for p in layout])
    where = [list(layout).index(i) for i in range(len(sizes))]
    n = len(batch)
    rhs_dims = tuple(where[n : n + len(lhs_dims)])
    of: tuple[int, ...] = (v, w)
    contract: Any = (lhs_dims, rhs_dims)
    batches: Any = (batch, tuple(where[:n]))
    if b.chance(3):
        of, contract, batches = of[::-1], contract[::-1], batches[::-1]
    out = rank - len(lhs_dims) + len(columns)
    order = permutation(b.pick, out) if b.chance(3) else None
    # XLA on CPU supports bfloat16 matmuls with float32 output only in this form.
    wide = b.chance(3) and len(lhs_dims) == 1 and len(columns) == 1 and not batch
    return b.add("dot", *of, options=Dot(contract, batches, order, wide))


def add_bias(b: Builder, v: int) -> int:
    shape = b.shape(v)
    dims = [d for d in range(len(shape)) if b.pick((True, False))]
    small = b.weight([b.pick((1, shape[d], shape[d])) for d in dims])
    return b.add("bias", v, small, options=tuple(dims))


def add_activation(b: Builder, v: int) -> int:
    """Applies the operations between two matmuls."""
    if b.chance(3):
        v = add_bias(b, v)
    v = add_moves(b, v, 1)
    return b.add("unary", v, options=b.pick(("tanh", "silu", "sin")))


def add_gather(b: Builder, extra: list[int]) -> list[int]:
    """Adds an all-gather and returns the matmuls that consume it."""
    v = add_moves(b, 0, b.pick((0, 0, 2)))
    if b.chance(4):
        v = b.add("unary", v, options="tanh")
    if not b.chance(8):
        tiled, rank = b.pick((True, True, False)), len(b.shape(v))
        dims = [*range(max(1, rank - 1)), 0, 0, 0, rank - tiled]
        # Without check_vma, JAX cannot differentiate an invarying all-gather.
        to = b.pick(("varying", "varying", "invarying" if b.vma else "varying"))
        v = b.add("gather", v, options=(b.pick(dims), tiled, to))
    if b.chance(4):
        extra.append(v)
    v = add_moves(b, v, b.pick((0, 0, 2)))
    matmuls: list[int] = []
    for _ in range(b.pick((1, 1, 2, 3))):
        other = add_moves(b, v, 1) if b.chance(6) else v
        again = matmuls and other == v and b.pick((True, True, False))
        like = b.ops[matmuls[0] - 1] if again else None
        if like is None or v not in like.of:
            like = None
        matmuls.append(add_matmul(b, other, like))
    if b.chance(12):
        dims = tuple(range(1, len(b.shape(v))))
        square = b.add("dot", v, v, options=Dot((dims, dims), ((), ()), None, False))
        extra.append(square)
    if b.chance(5):
        extra.append(matmuls[0])
    return matmuls


def combine(b: Builder, values: list[int], extra: list[int]) -> int:
    """Combines several values into one hidden value."""
    first, *rest = values
    first = add_activation(b, first)
    for v in rest:
        v = b.add("unary", v, options="tanh") if b.chance(2) else v
        if b.shape(v) == b.shape(first):
            kind = b.pick(("add", "multiply"))
            first = b.add(kind, first, v)
        else:
            extra.append(v)
    return first


def add_sum(b: Builder, v: int, extra: list[int]) -> tuple[int, bool]:
    """Sums matmuls over devices; returns the value and whether it is sharded."""
    y = add_matmul(b, v)
    first = b.ops[y - 1]
    for _ in range(b.pick((0, 0, 0, 1, 2))):
        other = b.add("unary", v, options="sin") if b.chance(2) else v
        of = tuple(other if i == v else i for i in first.of)
        y = b.add("add", y, add_matmul(b, other, first._replace(of=of)))
    if b.chance(6):
        extra.append(y)
    if b.chance(3):
        y = add_bias(b, y)
    y = add_moves(b, y, b.pick((0, 0, 1, 2)))
    if b.chance(4):
        y = add_bias(b, y)
    if b.chance(10):
        y = b.add("unary", y, options="half")
    shape = b.shape(y)
    ways = [(d, True) for d, n in enumerate(shape) if n % b.size == 0]
    ways += [(d, False) for d, n in enumerate(shape) if n == b.size]
    if ways and not b.chance(3):
        return b.add("scatter", y, options=b.pick(ways)), True
    y = b.add("psum", y)
    divisible = [d for d, n in enumerate(shape) if n % b.size == 0]
    if divisible and b.chance(2):
        return b.add("mine", y, options=b.pick(divisible)), True
    return y, False


def draw_block(b: Builder, wrappers: tuple[str, ...]) -> Block:
    extra: list[int] = []
    shape = b.shape(0)
    y = combine(b, add_gather(b, extra), extra)
    varies = False
    if not b.chance(8):
        y, varies = add_sum(b, y, extra)
    y = b.add("fold", add_moves(b, y, 1), options=shape)
    for v in extra:
        y = b.add("add", y, b.add("fold", v, options=shape))
    y = b.add("unary", b.add("cast", y, options=b.dtype), options="sin")
    if not varies or b.chance(2):
        y = b.add("add", y, 0)
    if any(op.kind == "scatter" and not op.options[1] for op in b.ops):
        # jax.vmap of an untiled psum_scatter raises an IndexError in JAX itself.
        wrappers = tuple(name for name in wrappers if name != "vmap")
    return Block(wrappers, tuple(b.ops))


def draw_program(pick: Pick) -> Program:
    size = pick((2, 3, 4))
    rank = pick((2, 2, 3, 4))
    middle = tuple(pick((1, 2, 3, 4)) for _ in range(rank - 2))
    shape = (pick((1, 2, 3, 4, 6, 6, 12)), *middle, pick((3, 4, 6)))
    dtype = pick(("float32", "float32", "float32", "bfloat16"))
    vma, flag = pick((True, False)), pick((True, True, False))
    program = Program(size, shape, dtype, (), (), flag, vma)
    weights: list[Any] = []
    blocks = []
    for _ in range(pick((1, 1, 2))):
        wrappers = [pick(WRAPPERS) for _ in range(pick((0, 0, 1, 2)))]
        builder = Builder(pick, program, weights)
        blocks.append(draw_block(builder, tuple(wrappers)))
    return program._replace(weights=tuple(weights), blocks=tuple(blocks))


def seeded(seed: int) -> Program:
    return draw_program(random.Random(seed).choice)


@st.composite
def programs(draw):
    return draw_program(lambda options: draw(st.sampled_from(list(options))))


# -------------------------------------------------------------------------- checks

COLLECTIVES = ("all_gather", "reduce_scatter", "psum")


def subjaxprs(value):
    """Returns the jaxprs in an equation's parameter."""
    if isinstance(value, tuple | list):
        return [j for v in value for j in subjaxprs(v)]
    value = getattr(value, "jaxpr", value)
    return [value] if hasattr(value, "eqns") else []


def count_collectives(jaxpr) -> collections.Counter[str]:
    """Counts the collectives, including nested ones."""
    counts: collections.Counter[str] = collections.Counter()
    for eqn in jaxpr.eqns:
        name = eqn.primitive.name.removesuffix("_invariant")
        counts[name] += name in COLLECTIVES
        for value in eqn.params.values():
            for body in subjaxprs(value):
                counts += count_collectives(body)
    return +counts


def check_explanation(plain, rewritten, args, policy):
    """Checks that each collective is listed once, and that rewritten ones are gone."""
    before = count_collectives(jax.make_jaxpr(plain)(*args).jaxpr)
    after = count_collectives(jax.make_jaxpr(rewritten)(*args).jaxpr)
    report = plan_rewrite(plain, *args, policy=policy)
    names = {"all-gather": "all_gather", "reduce-scatter": "reduce_scatter"}
    kinds = [names.get(s.what.split()[0], "psum") for s in report.sites]
    assert collections.Counter(kinds) == before
    assert {s.form for s in report.sites} <= {policy.mode, "plain", "skipped", "alone"}
    assert all(s.reason for s in report.sites if s.form in ("skipped", "alone"))
    rings = collections.Counter(
        k for k, s in zip(kinds, report.sites, strict=True) if s in report.rewritten
    )
    # An all-reduce is a ring and an all-gather.
    gathers = before["all_gather"] - rings["all_gather"] + rings["psum"]
    assert after["all_gather"] <= gathers
    assert after["reduce_scatter"] <= before["reduce_scatter"] - rings["reduce_scatter"]
    return report


def assert_accurate(actual, plain, expected, dtype):
    """Checks that the error is at most twice that of the baseline."""
    actual, plain = np.asarray(actual, np.float64), np.asarray(plain, np.float64)
    scale = np.abs(expected).max() + 1e-3
    eps = 2e-5 if dtype == "float32" else 3e-2
    error, baseline_error = (
        np.abs(actual - expected).max() / scale,
        np.abs(plain - expected).max() / scale,
    )
    assert baseline_error < 1e-3 or dtype == "bfloat16", (
        "the baseline differs from NumPy"
    )
    assert error <= 2 * baseline_error + eps, (
        f"error {error}, baseline {baseline_error}"
    )


class Variant(NamedTuple):
    """Options for applying `overlap` to a program."""

    policy: Policy = Policy(mode="ring")
    inside: bool = False
    """Apply it inside the shard_map, not around it."""
    around: bool = False
    """Also apply it to the gradient function."""


def check(program: Program, way: Variant):
    """Checks values, gradients and the explanation, which it returns."""
    exact = arguments(program)
    args = [jnp.asarray(a, program.dtype) for a in exact]
    on = lambda f: overlap(f, policy=way.policy, on_skip="ignore")  # noqa: E731
    plain = as_jax(program)
    ring = as_jax(program, on) if way.inside else on(plain)

    def gradient(f):
        def loss(x, weights):
            y = f(x, *weights, args[-1])
            return jnp.sum(y.astype(jnp.float32) ** 2), y

        return jax.grad(loss, (0, 1), has_aux=True)

    inputs = args[0], args[1:-1]
    (dx, dws), y = jax.block_until_ready(compiled(gradient(plain))(*inputs))
    reference_grads = dx, dws
    if program.dtype != "float32":
        wide = [jnp.asarray(a, jnp.float32) for a in args[:-1]]
        reference_grads, _ = compiled(gradient(as_jax(to_float32(program))))(
            wide[0], wide[1:]
        )
    report = check_explanation(plain, ring, args, way.policy)
    expected = as_numpy(program)(*exact)
    results = [compiled(gradient(ring))(*inputs)]
    if way.around:
        overlapped_grad = on(gradient(plain))
        results.append(compiled(overlapped_grad)(*inputs))
        check_explanation(gradient(plain), overlapped_grad, inputs, way.policy)
    for (dx_ring, dws_ring), y_ring in results:
        assert_accurate(y_ring, y, expected, program.dtype)
        trees = ((dx_ring, dws_ring), (dx, dws), reference_grads)
        for g, p, w in zip(*map(jax.tree.leaves, trees), strict=True):
            assert g.dtype == p.dtype
            assert_accurate(g, p, np.asarray(w, np.float64), program.dtype)
    if program.dtype == "float32":
        check_directional_derivative(program, exact, (dx, dws), results[0][0])
    return report


def check_directional_derivative(program: Program, exact, plain, ring):
    """Checks a directional derivative against a central difference in NumPy."""
    rng = np.random.default_rng(1)
    f = as_numpy(program)
    along = [rng.normal(size=a.shape) for a in exact]
    step = 1e-5
    ends = [
        (f(*(a + s * step * d for a, d in zip(exact, along, strict=True))) ** 2).sum()
        for s in (1, -1)
    ]
    expected = (ends[0] - ends[1]) / (2 * step)

    def slope(gradient):
        parts = zip((gradient[0], *gradient[1]), along[:-1], strict=True)
        terms = [np.asarray(g, np.float64) * d for g, d in parts]
        return sum(t.sum() for t in terms), sum(np.abs(t).sum() for t in terms)

    (a, scale), (b, _) = slope(plain), slope(ring)
    baseline_error, error = (
        abs(a - expected) / (scale + 1e-3),
        abs(b - expected) / (scale + 1e-3),
    )
    assert baseline_error < 1e-4, "the plain gradient is wrong"
    assert error <= 2 * baseline_error + 1e-5


POLICIES = [
    Policy(mode="ring"),
    Policy(mode="ring"),
    Policy(mode="bidirectional"),
    Policy(mode="ring", chunks=2),
    Policy(mode="bidirectional", chunks=2),
]
VARIANTS = st.builds(Variant, st.sampled_from(POLICIES), st.booleans(), st.booleans())


@pytest.mark.campaign
@pytest.mark.slow
@hypothesis.settings(max_examples=20)
@hypothesis.given(programs(), VARIANTS)
def test_random_program_matches(program, way):
    """CI runs `test_seeded_program_matches`."""
    report = check(program, way)
    hypothesis.event(f"rewritten: {len(report.rewritten)}")
    hypothesis.target(float(len(report.rewritten)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", campaign_except(range(4), 2))
def test_seeded_program_matches(seed):
    check(seeded(seed), Variant(POLICIES[seed + 1], inside=seed % 2 == 0, around=True))


@pytest.mark.campaign
@pytest.mark.slow
def test_generated_programs_cover_all_ops_and_are_rewritten():
    """Otherwise the tests above could pass without rewriting anything.

    It tests the generator of campaigns. CI runs `test_seeded_program_matches`.
    """
    forms, rings, seen = (collections.Counter() for _ in range(3))
    for seed in range(60):
        program = seeded(seed)
        seen.update(name for b in program.blocks for name in b.wrappers)
        seen.update(op.kind for b in program.blocks for op in b.ops)
        args = [
            jax.ShapeDtypeStruct(a.shape, program.dtype) for a in arguments(program)
        ]
        policy = Policy(mode="ring")
        report = plan_rewrite(as_jax(program), *args, policy=policy)
        forms.update(site.form for site in report.sites)
        rings.update(site.what.split()[0] for site in report.rewritten)
    kinds = "gather scatter psum mine dot bias add multiply unary reshape transpose"
    assert seen.keys() >= {*WRAPPERS, *kinds.split(), "cast", "name", "fold"}
    assert forms["ring"] >= 50 and forms["ring"] >= 0.35 * forms.total()
    assert min(rings[k] for k in ("all-gather", "reduce-scatter", "all-reduce")) >= 5


def make_program(*ops: Op, weights) -> Program:
    return Program(2, (4, 4), "float32", weights, (Block((), ops),), True, True)


MATMUL_2D = Dot(((1,), (0,)), ((), ()), None, False)
"""[m, k] @ [k, n]"""

# Regressions.
REGRESSIONS = {
    "invariant gather, used as replicated": make_program(
        Op("gather", (0,), (0, True, "invarying")),
        Op("weight", (), 0),
        Op("dot", (1, 2), MATMUL_2D),
        Op("add", (3, 1)),
        Op("fold", (4,), (4, 4)),
        Op("add", (5, 0)),
        weights=(((4, 4), True),),
    ),
    "invariant gather times a replicated weight": make_program(
        Op("gather", (0,), (0, True, "invarying")),
        Op("weight", (), 0),
        Op("dot", (1, 2), MATMUL_2D),
        Op("fold", (3,), (4, 4)),
        Op("add", (4, 0)),
        weights=(((4, 4), False),),
    ),
    "replicated matmul, scattered": make_program(
        Op("gather", (0,), (0, True, "invarying")),
        Op("weight", (), 0),
        Op("dot", (1, 2), MATMUL_2D),
        Op("scatter", (3,), (0, True)),
        Op("add", (4, 0)),
        weights=(((4, 4), False),),
    ),
    # Its gradient was too small by a factor of the number of devices.
    "replicated matmul, summed": make_program(
        Op("gather", (0,), (0, True, "invarying")),
        Op("weight", (), 0),
        Op("dot", (1, 2), MATMUL_2D),
        Op("psum", (3,)),
        Op("fold", (4,), (4, 4)),
        Op("add", (5, 0)),
        weights=(((4, 4), False),),
    ),
}


@pytest.mark.parametrize("name", slow_after(1, REGRESSIONS))
def test_regression(name):
    check(REGRESSIONS[name], Variant(around=True))
