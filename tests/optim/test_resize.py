"""Replicas of compressed gossip converge again after any `resize`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import checkpoint, optim
from jaxlab.optim import compressed_gossip, replicate, resize
from jaxlab.system import logs
from tests.optim.support.gossip_steps import apply_all, noise_then_rest
from tests.optim.support.replicas import make_mesh
from tests.support.cases import campaign


@pytest.mark.slow
@pytest.mark.parametrize("before, after", [(4, 2), (2, 5), campaign(3, 3)])
def test_replicas_converge_after_a_resize_in_two_calls(before, after):
    params, state = apply_all(jnp.zeros(800), noise_then_rest(before)[:20])
    params, state = resize(params, after), resize(state, after)
    target = np.mean(np.float32(params) + np.float32(state.lag), 0)
    assert np.ptp(params, axis=0).max() > 1
    params, _ = apply_all(params, np.zeros((400, after, 800), "float32"), state)
    assert np.abs(params - target[None]).max() < 0.1


def test_resized_state_expects_the_mean_of_the_kept_replicas():
    tx = compressed_gossip(optax.identity(), axis_size=3)
    state = replicate(tx.init(0.0), 3)._replace(expected_params=np.float32([1, 3, 8]))
    np.testing.assert_array_equal(resize(state, 2).expected_params, [2, 2])


@pytest.mark.parametrize(
    "wrap",
    [
        lambda tx: tx,
        pytest.param(
            lambda tx: optax.chain(tx, optax.ema(0.9)), marks=pytest.mark.slow
        ),
        pytest.param(lambda tx: optax.MultiSteps(tx, 2), marks=pytest.mark.slow),
    ],
)
def test_untracked_state_needs_its_parameters(wrap):
    tx = wrap(compressed_gossip(optax.identity(), axis_size=3, track_params=False))
    params, state = replicate((0.0, tx.init(0.0)), 3)
    with pytest.raises(ValueError, match=r"resize\(\(params, state\), axis_size\)"):
        resize(state, 2)
    assert resize((params, state), 2)[0].shape == (2,)


@pytest.mark.slow
def test_two_steps_resume_with_fewer_replicas_and_no_false_warning(tmp_path):
    def run(replicas):
        tx = optim.compressed_gossip(optax.sgd(0.1), axis_size=replicas)

        def differentiate(state, x):
            return state[0] - x.mean()

        def update(state, gradient):
            updates, opt_state = tx.update(gradient, state[1], state[0])
            return state[0] + updates, opt_state

        mesh = make_mesh(replica=replicas)
        weight = jnp.zeros(3)
        state, start, save = checkpoint.resume(tmp_path, (weight, tx.init(weight)))
        gradient = optim.replicate_step(differentiate, mesh)(state, jnp.arange(8.0))
        state = optim.replicate_step(update, mesh)(state, gradient)
        save(start + 1, jax.block_until_ready(state))
        save.wait()
        return state[0].stacked

    run(4)
    lines = []
    with logs.forward_to(lines.append):
        assert len(run(2)) == 2
    assert not [line for line in lines if "will reject" in line]
