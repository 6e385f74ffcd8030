"""Tests the three calls on plain pytrees: results, collectives, arguments, misuse."""

import contextlib
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.optim import (
    diloco,
    exchange_bytes,
    mean_params,
    merge_replicas,
    noloco,
    replica_axes,
    replica_specs,
    replicate,
    replicate_state,
    replicate_step,
    resize,
)
from jaxlab.overlap.analysis.hlo_collectives import collectives
from tests.optim.support.regression import (
    INITIAL,
    make_batches,
    make_optimizer,
    make_step,
    squared_error,
    train_reference,
)
from tests.optim.support.replicas import (
    X,
    Y,
    check_collectives,
    count_distinct,
    make_mesh,
)
from tests.support.cases import campaign


def start(tx, replicas, w=INITIAL):
    w = jnp.asarray(w)
    return replicate_state((w, tx.init(w)), replicas)


@pytest.mark.slow
def test_matches_the_reference_in_float64():
    """Four replicas on eight devices: each also splits its batch in two."""
    with jax.enable_x64(True):
        tx = make_optimizer(4)
        (w, opt_state), step = start(tx, 4), replicate_step(make_step(tx), 4)
        for x, y in make_batches():
            w, opt_state, loss = step(w, opt_state, x, y)
        expected, losses = train_reference(4, make_batches())
        np.testing.assert_allclose(w, expected, atol=1e-13)
        np.testing.assert_allclose(loss, losses, atol=1e-13)
        np.testing.assert_allclose(merge_replicas(w), expected.mean(0), atol=1e-13)
        check_collectives(step.lower(w, opt_state, X, Y), 2)
        assert len(w.devices()) == 8


@pytest.mark.slow
def test_more_replicas_than_devices_share_one():
    tx, batches = make_optimizer(9), make_batches(size=18)
    with pytest.warns(UserWarning, match="9 replicas use 1 of 8 devices"):
        (w, opt_state), step = start(tx, 9), replicate_step(make_step(tx), 9)
    for x, y in batches:
        w, opt_state, _ = step(w, opt_state, x, y)
    np.testing.assert_allclose(w, train_reference(9, batches)[0], atol=1e-5)
    assert len(w.devices()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "in_context"),
    [(AxisType.Auto, False), campaign(AxisType.Auto, True), (AxisType.Explicit, True)],
)
def test_other_mesh_axes_shard_each_replica(kind, in_context):
    mesh, tx = make_mesh(kind, replica=4, model=2), make_optimizer(4)
    columns = NamedSharding(mesh, P(None, "model"))
    step = make_step(tx)
    if kind == AxisType.Auto and not in_context:  # a step that names the whole mesh
        step = jax.jit(step, out_shardings=(columns, None, None))
    with jax.set_mesh(mesh) if in_context else contextlib.nullcontext():
        w, opt_state = start(tx, mesh, jax.device_put(INITIAL, columns))
        step = replicate_step(step, mesh)
        for x, y in make_batches():
            w, opt_state, _ = step(w, opt_state, x, y)
        permutes = check_collectives(step.lower(w, opt_state, X, Y), 2)
        model, steps = merge_replicas((w, replicate_state(7, mesh)))
    expected, _ = train_reference(4, make_batches())
    np.testing.assert_allclose(w, expected, atol=1e-5)
    np.testing.assert_allclose(model, expected.mean(0), atol=1e-5)
    assert model.sharding.is_equivalent_to(columns, 2) and steps == 7
    assert {op.bytes for op in permutes} == {INITIAL.size * 4 // 2}  # only its shard


@pytest.mark.slow
def test_runs_inside_jit_and_scan_on_the_default_mesh():
    mesh = jax.make_mesh((8,), ("replica",))
    tx = make_optimizer(8)
    step = replicate_step(make_step(tx), mesh)

    @jax.jit
    def train(state, batches):
        return jax.lax.scan(lambda s, b: (step(*s, *b)[:2], None), state, batches)[0]

    batches = tuple(map(np.stack, zip(*make_batches(), strict=True)))
    with jax.set_mesh(mesh):
        w, _ = train(start(tx, mesh), batches)
    np.testing.assert_allclose(w, train_reference(8, make_batches())[0], atol=1e-5)


@pytest.mark.slow
def test_diloco_all_reduces_only_in_the_exchange():
    tx = diloco(optax.sgd(0.1), axis_size=8, inner_steps=2)
    lowered = replicate_step(make_step(tx), 8).lower(*start(tx, 8), X, Y)
    ops = collectives(lowered.compile().as_text())
    assert {(op.kind, op.conditional) for op in ops} == {("all-reduce", True)}


@pytest.mark.slow
def test_donates_as_the_step_does_and_resumes_from_host_arrays():
    tx, mesh = make_optimizer(2), make_mesh(replica=2)
    original = jnp.asarray(INITIAL), tx.init(jnp.asarray(INITIAL))
    step = replicate_step(jax.jit(make_step(tx), donate_argnums=(0, 1)), mesh)
    state = replicate_state(original, mesh)
    for number, (x, y) in enumerate(make_batches()):
        before, merged = state, merge_replicas(state)
        if number == 3:
            state = jax.tree.map(np.array, state)  # as from a checkpoint
        *state, _ = step(*state, x, y)
        assert number == 3 or all(x.is_deleted() for x in jax.tree.leaves(before))
    assert not any(x.is_deleted() for x in jax.tree.leaves((original, merged)))
    expected, _ = train_reference(2, make_batches())
    np.testing.assert_allclose(state[0], expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", [4, campaign(1)])
def test_each_kind_of_argument(num_devices, monkeypatch):
    """The step has control flow that `shard_map`'s own type check would reject."""
    monkeypatch.setattr(jax, "devices", lambda: jax.local_devices()[:num_devices])
    tx = noloco(optax.apply_if_finite(optax.sgd(0.1), 3), axis_size=4, inner_steps=2)
    traces = []

    @partial(jax.jit, static_argnames="parts")
    def step(batch, w, opt_state, seen, frozen, carried, *, key, raw, scale, parts):
        traces.append(parts)

        def accumulate(total, part):
            loss = lambda w: squared_error(part["x"] @ (w + frozen), part["y"])  # noqa: E731
            return total + scale * jax.grad(loss)(w), None

        split = jax.tree.map(lambda x: x.reshape(parts, -1, x.shape[-1]), batch)
        grads, _ = jax.lax.scan(accumulate, jnp.zeros(w.shape), split)
        updates, opt_state = tx.update(grads, opt_state, w)
        carried, fresh = jax.random.split(carried)
        noise = [jax.random.uniform(k) for k in (fresh, key, raw)]
        metrics = {"noise": noise, "scale": scale, "frozen": frozen}
        return w + updates, opt_state, seen + len(batch["x"]), carried, metrics

    step = replicate_step(step, 4, state_args=("w", 3), shared_args=("frozen",))
    (w, opt_state), seen, carried = start(tx, 4), 0, jax.random.key(0)
    keys = dict(key=jax.random.key(1), raw=jax.random.PRNGKey(2))
    for i in range(3):
        w, opt_state, seen, carried, metrics = step(
            {"x": X, "y": Y},
            w,
            opt_state,
            seen,
            INITIAL,
            carried,
            **keys,
            scale=i / 2,
            parts=2,
        )
        assert [count_distinct(x) for x in metrics["noise"]] == [4, 4, 4]
    assert metrics["noise"][1][0] == jax.random.uniform(keys["key"])
    assert seen.tolist() == [12] * 4 and metrics["scale"].tolist() == [1] * 4
    np.testing.assert_allclose(metrics["frozen"], [INITIAL] * 4, rtol=1e-6)
    assert traces == [2]


def make_leaves():
    return {
        "complex": jnp.full(3, 1 + 2j),
        "bfloat16": jnp.full(3, 1.0078125, jnp.bfloat16),
        "float64": jnp.full(3, 1 + 1e-12),
        "large": jnp.array([2**40 + 1]),
        "bool": np.array([True, False]),
        "key": jax.random.key(3),
        "keys": jax.random.split(jax.random.key(4), 3),
        "raw": jax.random.PRNGKey(5),
        "number": 3,
        "static": ("name", jnp.tanh, None),
        "optimizer": make_optimizer(4).init(jnp.ones(2)),
    }


def key_data(tree):
    def convert(x):
        is_key = isinstance(x, jax.Array) and x.dtype == jax.random.key(0).dtype
        return jax.random.key_data(x) if is_key else x

    return jax.tree.map(convert, tree)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stack", "merge"),
    [
        (replicate_state, merge_replicas),
        (lambda tree, n: resize(replicate(tree, 2), n), mean_params),
    ],
)
def test_every_kind_of_leaf_comes_back(stack, merge):
    with jax.enable_x64(True):
        leaves = make_leaves()
        merged = merge(stack(leaves, 4))
        assert merged.pop("static") == leaves.pop("static")
        check = partial(np.testing.assert_array_equal, strict=True)
        jax.tree.map(check, key_data(merged), key_data(leaves))


@pytest.mark.slow
def test_keys_in_the_state_differ_from_each_other_and_from_derived_ones():
    key = jax.random.key(0)
    state = {"one": key, "raw": jax.random.PRNGKey(1), "many": jax.random.split(key)}
    stacked = key_data(replicate_state(state, 8))
    rows = [x.reshape(-1, 2) for x in jax.device_get(stacked).values()]
    rows.append(key_data(jax.random.split(key, 8))[2:])
    assert count_distinct(np.concatenate(rows)) == 8 + 8 + 16 + 6


@pytest.mark.slow
def test_resize_gives_new_replicas_their_own_keys():
    keys = {"typed": jax.random.key(0), "raw": jax.random.PRNGKey(1)}
    before = replicate_state(keys | {"many": jax.random.split(keys["typed"])}, 2)
    after = resize(resize(resize(before, 5), 3), 8)
    for old, new in zip(*map(jax.tree.leaves, key_data([before, after])), strict=True):
        np.testing.assert_array_equal(new[:2], old)
        assert count_distinct(np.reshape(new, (-1, 2))) == new.size // 2
    for x in key_data(resize(replicate(keys, 2), 4)).values():
        assert count_distinct(x) == 1


def skip_if_not_finite(w, opt_state, x, y):
    *new, loss = make_step(make_optimizer(8))(w, opt_state, x, y)
    return jax.tree.map(partial(jnp.where, jnp.isfinite(loss)), new, [w, opt_state])


@pytest.mark.slow
def test_state_that_passes_for_a_batch_is_detected():
    tx, mesh = make_optimizer(2), make_mesh(replica=2)
    state = (*start(tx, mesh), replicate_state(INITIAL, mesh))
    step = replicate_step(lambda w, opt_state, ema: (w, opt_state, ema + 1), mesh)
    state = step(*state)
    with pytest.raises(ValueError, match="list it in state_args"):
        step(*state)


def test_misuse_gives_one_line_with_the_remedy():
    tx, single = make_optimizer(8), jnp.asarray(INITIAL)
    state, plain = start(tx, 8), make_step(tx)
    step = replicate_step(plain, 8)
    outside = optax.apply_if_finite(tx, 3)
    columns = NamedSharding(make_mesh(model=2), P(None, "model"))
    labels = np.zeros(2, np.uint32)
    cases = {
        "wrap the step in jaxlab.optim.replicate_step": lambda: plain(
            single, tx.init(single), X, Y
        ),
        "argument w has shape .* replicate_state": lambda: step(single, state[1], X, Y),
        "use noloco": lambda: step(*start(optax.adam(0.1), 8), X, Y),
        "apply_if_finite inside it": lambda: step(*start(outside, 8), X, Y),
        "12 examples, .* pad or drop": lambda: step(*state, X[:12], Y[:12]),
        "16 in argument x, 8 in argument y.* state_args": lambda: step(
            *state, X, Y[:8]
        ),
        "neither an array nor hashable": lambda: step(*state, X, {1}),
        "could be a batch or a PRNG key": lambda: replicate_step(plain, 2)(
            *start(tx, 2), X[:2], labels
        ),
        "shared_args has 'z'": lambda: replicate_step(plain, 8, shared_args=["z"])(
            *state, X, Y
        ),
        "pass axis_size=8": lambda: replicate_step(make_step(make_optimizer(4)), 8)(
            *state, X, Y
        ),
        "would deadlock": lambda: replicate_step(skip_if_not_finite, 8)(*state, X, Y),
        "call replicate_state once": lambda: replicate_state(state[1], 8),
        "replicate a state once": lambda: replicate_state(state[0], 8),
        "pass a Mesh with all": lambda: replicate_state(
            jax.device_put(single, columns), 4
        ),
        "no 'replica'": lambda: replicate_step(plain, columns.mesh),
        "at least 1": lambda: replicate_state(single, 0),
        "merge the state from replicate_state": lambda: merge_replicas([state[0], X]),
    }
    for message, misuse in cases.items():
        with pytest.raises(ValueError, match=message) as error:
            misuse()
        assert "\n" not in str(error.value)
    with jax.set_mesh(make_mesh(data=8)), pytest.raises(ValueError, match="that mesh"):
        replicate_step(plain, 8)
    with pytest.raises(ValueError, match="axis_size is 1, but .* pass axis_size=8"):
        replicate_step(make_step(make_optimizer(1)), 8).lower(*state, X, Y)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["replica", "data"])
def test_vmap_over_sharded_replicas_warns_of_the_gather(name):
    tx, mesh = make_optimizer(8), make_mesh(**{name: 8})
    state = replicate((INITIAL, tx.init(INITIAL)), 8)
    specs, axes = replica_specs(state, name), replica_axes(state)
    state = jax.device_put(state, jax.tree.map(partial(NamedSharding, mesh), specs))
    step = jax.vmap(make_step(tx), (*axes, None, None), (*axes, 0), "replica")
    with pytest.warns(UserWarning, match="replicate_step or jax.shard_map"):
        jax.jit(step).lower(*state, X, Y)


@pytest.mark.parametrize(
    ("inner", "fields", "bytes_per_weight"),
    [
        (optax.adam(0.1), ("mu", "nu"), 12),
        (optax.sgd(0.1, momentum=0.9), ("trace",), 8),
        (optax.contrib.schedule_free_sgd(0.1), (), 8),
    ],
)
def test_exchange_bytes_count_the_inner_state(inner, fields, bytes_per_weight):
    w, settings = jnp.zeros((6, 4)), dict(axis_size=2, exchange_inner=fields)
    state = jax.eval_shape(noloco(inner, **settings).init, w)
    sources = [dict(state=state), dict(inner=inner), *([{}] if fields else [])]
    for source in sources:
        assert exchange_bytes(w, **source, **settings) == bytes_per_weight * w.size
