"""The chunked delta rule equals its recurrence."""

import jax
import numpy as np
import pytest

from jaxlab.models.delta_rule import apply_delta_rule

pytestmark = pytest.mark.slow


def recur(q_te, k_te, v_tv, log_decay_t, beta_t, rows_t, state_ev):
    """Applies the rule to one head, token by token, in float64."""
    outputs = []
    for i, row in enumerate(rows_t):
        is_first = i > 0 and row != rows_t[i - 1]
        state_ev = state_ev * (0 if is_first else np.exp(log_decay_t[i]))
        state_ev += beta_t[i] * np.outer(k_te[i], v_tv[i] - k_te[i] @ state_ev)
        outputs.append(q_te[i] @ state_ev)
    return np.array(outputs), state_ev


@pytest.mark.parametrize("length", [1, 5, 200])
def test_chunks_equal_the_recurrence(length):
    rng = np.random.default_rng(length)
    q, k, v = rng.normal(size=(3, 2, length, 3, 8))
    k[:, :, 1] = k[:, :1, 1]  # equal keys, for which a power series loses all digits
    k /= np.linalg.norm(k, axis=-1, keepdims=True)
    log_decay = -rng.random((2, length, 3)) * [0.05, 0, 30]
    beta = rng.random((2, length, 3)) ** [1, 0.01, 1]
    # A row starts with a chunk, spans the next, or has one token.
    starts = np.array([[64, 65, 199], [3, 150, 192]])
    rows = (np.arange(length)[None, :, None] >= starts[:, None]).sum(-1)
    state = rng.normal(size=(2, 3, 8, 8))
    out, last = jax.jit(apply_delta_rule)(q, k, v, log_decay, beta, rows, state)
    for b, h in np.ndindex(2, 3):
        own = (x[b, :, h] for x in (q, k, v, log_decay, beta))
        expected, expected_last = recur(*own, rows[b], state[b, h])
        np.testing.assert_allclose(np.asarray(out)[b, :, h], expected, atol=1e-3)
        np.testing.assert_allclose(np.asarray(last)[b, h], expected_last, atol=1e-3)
