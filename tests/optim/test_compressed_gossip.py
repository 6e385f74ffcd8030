"""Compressed gossip against its float64 reference, and its guarantees."""

import doctest
import importlib
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import optim
from jaxlab.optim import low_bit, sketch
from jaxlab.optim.compressed_exchange import message_bytes
from jaxlab.optim.pairing import check_table, neighbor_table
from jaxlab.overlap.analysis.hlo_collectives import collectives
from tests.optim.support import gossip_reference
from tests.optim.support.gossip_steps import apply_all, noise_then_rest, normal
from tests.support.cases import campaign, each_value_once, slow_after


@pytest.mark.parametrize(
    "bits, replicas, overlap, inner_steps",
    slow_after(
        1,
        [
            (1, 4, True, 1),
            (2, 5, False, 1),
            (4, 1, True, 1),
            (8, 18, True, 1),
            (1, 4, False, 2),
            (2, 5, False, 3),
        ],
    ),
)
def test_matches_the_reference(bits, replicas, overlap, inner_steps):
    settings = dict(bits=bits, momentum=0.8, direct=0.3, overlap=overlap)
    settings["inner_steps"] = inner_steps
    start, updates = normal(300), normal(13, replicas, 300)
    expected = gossip_reference.train(
        np.tile(start, (replicas, 1)), updates, neighbor_table(replicas), **settings
    )
    with jax.enable_x64(True):
        params, _ = apply_all(start, updates, state_dtype=jnp.float64, **settings)
    np.testing.assert_allclose(params, expected, atol=1e-5)


@pytest.mark.slow
def test_matches_the_plain_code_of_its_docstring():
    text = importlib.import_module("jaxlab.optim.compressed_gossip").__doc__
    example = doctest.DocTestParser().get_doctest(text, {}, "gossip", None, 0)
    assert not doctest.DocTestRunner().run(example, clear_globs=False).failed
    plain = example.globs
    start, updates = normal(256), normal(13, 4, 256)
    expected = plain["gossip"](np.tile(start, (4, 1)), updates, neighbor_table(4))
    settings = dict(bits=2, momentum=0.8, direct=0.25, state_dtype=jnp.float64)
    with jax.enable_x64(True):
        params, _ = apply_all(start, updates, **settings)
    np.testing.assert_allclose(params, expected, atol=1e-5)


@pytest.mark.parametrize("shape", [(), (2, 3, 256)])
def test_encoding_matches_the_reference_for_any_shape(shape):
    def round_trip(x):
        message = low_bit.pack(*low_bit.encode(x, 2))
        return low_bit.decode(*low_bit.unpack(message), 2, shape)

    x = np.float32(normal(*shape))
    expected = gossip_reference.quantize(x.ravel(), 2).reshape(shape)
    np.testing.assert_allclose(jax.jit(round_trip)(x), expected, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("fan_out", [False, True])
def test_tiny_updates_of_large_weights_reach_their_mean(fan_out):
    start, updates = np.float32(0.04 * normal(800)), noise_then_rest(7, 1e-5)
    params, _ = apply_all(start, updates, bits=1, fan_out=fan_out)
    assert np.abs(np.float32(params) - (start + updates.sum(0).mean(0))).max() < 1e-6


@pytest.mark.slow
def test_updates_below_the_resolution_of_bfloat16_weights_add_up():
    updates = np.full((100, 2, 4), 1e-3, "float32")
    params, state = apply_all(jnp.ones(4, jnp.bfloat16), updates)
    target = np.float32(params) + np.float32(state.lag)
    np.testing.assert_allclose(target, 1.1, atol=5e-3)


@pytest.mark.parametrize("value", [np.nan, 1e12])
def test_diverged_replica_stays_isolated(value):
    updates = noise_then_rest(4)
    updates[5, 0, 7] = value
    params, _ = apply_all(jnp.zeros(800), updates)
    assert np.abs(params[1:]).max() < 30
    assert np.ptp(params[1:], axis=0).max() < 0.3  # alone, they would be 20 apart


@pytest.mark.slow
@pytest.mark.parametrize("value", [np.inf, 1e12])
def test_refused_exchange_is_reported(value):
    updates = noise_then_rest(4)[:3]
    updates[2, 0, 7] = value  # the parameters are still finite when they are sketched
    _, state = apply_all(jnp.zeros(800), updates, overlap=False)
    np.testing.assert_array_equal(np.isposinf(state.replica_std), [1, 1, 0, 0])


@pytest.mark.slow
def test_nan_parameters_keep_replica_std_nan():
    updates = noise_then_rest(2)[:3]
    updates[0, 0, 7] = np.nan
    assert np.isnan(apply_all(jnp.zeros(800), updates)[1].replica_std).all()


@pytest.mark.parametrize(
    "counts, bits, reported, skipped",
    [
        ([6, 7], 8, [1, 1], False),
        pytest.param([7, 7], 8, [0, 0], False, marks=pytest.mark.slow),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [
                ([7, 7, 7, 7], 1, [0, 0, 0, 0], False),
                ([5, 7, 7, 7], 2, [1, 1, 1, 0], False),
                ([6, 7, 7, 7], 4, [1, 1, 1, 0], True),
                # Three rows do not divide 2**16, at which the sent count wraps.
                ([2**16 - 1] + 7 * [2**16 + 2], 2, [1, 1, 1, 0, 1, 0, 0, 0], False),
            ]
        ),
    ],
)
def test_counts_that_differ_under_pmap_are_reported(counts, bits, reported, skipped):
    size = len(counts)
    tx = optim.compressed_gossip(
        optax.identity(), axis_size=size, bits=bits, fan_out=size > 2, overlap=False
    )

    def step(count, update):
        params = jnp.zeros_like(update)
        return tx.update(update, tx.init(params)._replace(count=count), params)

    own = np.float32(normal(size, 1536))
    updates, state = jax.device_get(jax.pmap(step, "replica")(np.int32(counts), own))
    np.testing.assert_array_equal(state.replica_std, np.where(reported, np.inf, 0))
    targets = updates + np.float32(state.lag)
    assert np.allclose(targets[0], own[0], atol=0.02) == skipped
    np.testing.assert_allclose(targets.mean(0), own.mean(0), atol=0.02)


@pytest.mark.slow
def test_resized_replicas_agree_on_their_mean():
    before = apply_all(jnp.zeros(800), noise_then_rest(2)[:20])
    params, state = optim.resize(before, 5)
    updates = noise_then_rest(5)
    mean = np.mean(before[0] + before[1].lag, 0) + updates.sum(0).mean(0)
    assert np.abs(apply_all(params, updates, state)[0] - mean[None]).max() < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 6, 16, 17, 64, 1000])
def test_neighbors_mix_and_the_state_is_small(size):
    x = normal(size, 16)
    for partner in np.tile(check_table(neighbor_table(size)[:, None], size), (8, 1, 1)):
        x = (x + x[partner[0]]) / 2
    assert x.var(0).mean() < 1e-3

    def count_bytes(**settings):
        tx = optim.compressed_gossip(optax.identity(), axis_size=size, **settings)
        return sum(x.nbytes for x in jax.tree.leaves(tx.init(jnp.zeros(100))))

    assert count_bytes(track_params=False, steer=False) < 1200
    # Steering adds one array, and 265 numbers that do not grow with it.
    assert count_bytes() == count_bytes(steer=False) + 400 + 4 * 265
    assert count_bytes() == count_bytes(track_params=False) + 400


@pytest.mark.slow
def test_three_calls_send_the_counted_bytes_by_permutes_only():
    tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=8, bits=1, fan_out=True)

    def step(params, state, x):
        updates, state = tx.update(params - x[0], state, params)
        return params + updates, state

    params = jnp.zeros(1000)
    state = optim.replicate_state((params, tx.init(params)), 8)
    step = jax.jit(optim.replicate_step(step, 8))
    found = collectives(step.lower(*state, jnp.ones(8)).compile().as_text())
    assert [x.kind for x in found] == ["collective-permute"] * 3
    # Each of three fragments has two blocks of values, and eleven for its tail.
    assert sum(x.bytes for x in found) == message_bytes(params, 8, 1, True) == 39 * 34


def count_sent_bytes(tx, params, keep=lambda updates: updates):
    def step(params, state, x):
        grads = keep(jax.tree.map(lambda w: w - x[0], params))
        return tx.update(grads, state, params)

    state = optim.replicate_state((params, tx.init(params)), 8)
    lowered = optim.replicate_step(step, 8).lower(*state, jnp.ones(8))
    return max(x.bytes for x in collectives(lowered.compile().as_text()))


@pytest.mark.slow
def test_frozen_arrays_are_not_sent():
    params = {"base": {"a": jnp.ones(9000), "b": jnp.ones(9)}, "head": jnp.ones(700)}
    expected = message_bytes(params["head"], 8, 2)
    mask = {"base": False, "head": True}
    masked = optim.compressed_gossip(optax.sgd(0.1), axis_size=8, mask=mask)
    assert count_sent_bytes(masked, params) == expected
    assert sum(x.size for x in jax.tree.leaves(masked.init(params))) == 6 * 700 + 267

    def drop_base(grads):  # as Equinox does for what is not differentiated
        return grads | {"base": {"a": None, "b": None}}

    unmasked = optim.compressed_gossip(optax.sgd(0.1), axis_size=8)
    assert count_sent_bytes(unmasked, params, drop_base) == expected


@pytest.mark.slow
def test_masked_arrays_get_the_inner_update():
    tx = optim.compressed_gossip(
        optax.sgd(0.5), axis_size=1, mask=lambda tree: {"own": False, "sent": True}
    )
    params = {"own": jnp.ones(2), "sent": jnp.ones(2)}
    updates, _ = jax.jit(lambda w: tx.update(w, tx.init(w), w))(params)
    np.testing.assert_array_equal(updates["own"], -0.5)
    np.testing.assert_allclose(updates["sent"], -0.5 * (0.25 + 0.75 * 0.2), rtol=1e-2)


def measure_std(params):
    return np.sqrt(np.var(params, axis=0, ddof=1).mean())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("replicas", "track_params"), each_value_once([5, 2], [True, False])
)
def test_changes_outside_the_optimizer_are_exchanged(replicas, track_params):
    updates = noise_then_rest(replicas)
    settings = {} if track_params else dict(track_params=False)
    params, state = apply_all(jnp.zeros(800), updates[:20], **settings)
    changes = np.float32(normal(replicas, 800))
    params, state = apply_all(params + changes, updates[20:], state, **settings)
    if track_params:
        mean = updates.sum(0).mean(0) + changes.mean(0)
        assert np.abs(params - mean[None]).max() < 0.15  # bfloat16's rounding adds up
    else:  # they stay apart, and the state shows it
        assert measure_std(params) > 0.9
        np.testing.assert_allclose(state.replica_std, measure_std(params), rtol=0.25)


@pytest.mark.slow
def test_weights_loaded_after_init_are_not_sent():
    tx = optim.compressed_gossip(optax.identity(), axis_size=2)
    state = optim.replicate(tx.init(jnp.zeros(800)), 2)
    loaded = np.float32(normal(800))
    updates = noise_then_rest(2, 1e-5)[:5]
    params, _ = apply_all(np.stack([loaded, loaded]), updates, state)
    np.testing.assert_array_equal(params, apply_all(loaded, updates)[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "replicas, bits, fan_out",
    [(2, 1, False), campaign(3, 2, False), (3, 2, True), campaign(8, 8, True)],
)
def test_replica_std_is_that_of_the_parameters(replicas, bits, fan_out):
    common = 3 * normal(800)  # quantizing it drives replicas apart
    updates = np.float32(normal(100, replicas, 800) + common)
    params, state = apply_all(jnp.zeros(800), updates, bits=bits, fan_out=fan_out)
    np.testing.assert_allclose(state.replica_std, measure_std(params), rtol=0.35)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(5000,), (300, 400), (8, 8, 3, 64)])
def test_sketch_estimates_the_norm_of_constant_arrays(shape):
    """Without a random sign for each element, equal values would add up or cancel."""
    arrays = [jnp.ones(shape), -jnp.ones(shape)]
    norm = np.linalg.norm(jax.jit(sketch.sketch_arrays)(arrays))
    np.testing.assert_allclose(norm, np.sqrt(2 * np.prod(shape)), rtol=0.25)


def test_injected_sizes_are_rejected_with_the_remedy():
    # Without the run-time checks of its annotations, which would raise first.
    factory = optax.inject_hyperparams(inspect.unwrap(optim.compressed_gossip))
    with pytest.raises(ValueError, match=r"static_args=\('axis_size', 'bits'\)"):
        factory(optax.sgd(0.1), axis_size=2).init(jnp.zeros(3))


@pytest.mark.parametrize(
    "setting", [{"bits": 3}, {"momentum": 1.0}, {"axis_size": 0}, {"inner_steps": 0}]
)
def test_invalid_settings_are_rejected(setting):
    with pytest.raises(ValueError, match=next(iter(setting))):
        optim.compressed_gossip(optax.identity(), **{"axis_size": 2} | setting)
