"""The comparison of a kernel with the plain formula, before its first use."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab.errors import UserError
from jaxlab.models.kernels import Mask, dispatch, plain, selection, verification
from tests.support.cases import slow_after


@pytest.fixture(autouse=True)
def cache(monkeypatch, tmp_path):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path))


def compare(kernel):
    operands = verification.draw_normal(jnp.bfloat16, (8, 4))
    return verification.Comparison(kernel, lambda x, c: jnp.sin(x) * c, operands, [2.0])


def test_a_passed_comparison_runs_once_for_each_variant_and_version(monkeypatch):
    calls = []
    comparison = compare(lambda x, c: calls.append(1) or jnp.sin(x) * c)
    for variant in "narrow", "narrow", "wide":
        verification.verify("sine", variant, comparison)
    assert len(calls) == 2
    monkeypatch.setattr(verification, "_describe_device", lambda: "another GPU")
    verification.verify("sine", "wide", comparison)
    assert len(calls) == 3


@pytest.mark.parametrize(
    "kernel",
    [
        lambda x, c: 1.1 * jnp.sin(x) * c,
        lambda x, c: jax.lax.stop_gradient(jnp.sin(x)) * c,
        lambda x, c: (jnp.sin(x) * c).at[0, 0].set(jnp.nan),
    ],
)
def test_a_wrong_result_or_gradient_stops_every_start(kernel):
    for _ in range(2):
        with pytest.raises(UserError, match="set JAXLAB_DISABLE_KERNELS=sine to run"):
            verification.verify("sine", "narrow", compare(kernel))


def test_a_kernel_that_does_not_compile_is_only_left_out():
    def unsupported(x, c):
        raise jax.errors.JaxRuntimeError("INTERNAL: no engine.\nat line 1")

    cause = verification.verify("sine", "narrow", compare(unsupported))
    assert cause == "INTERNAL: no engine"


@pytest.mark.parametrize(
    "field", slow_after(1, ["segments_bt", "window", "key_lengths_b", "softcap"])
)
def test_attention_is_compared_with_the_runs_kind_of_mask(monkeypatch, field):
    """The kernel ignores one condition, and is chosen inside a trace."""

    def careless(q, k, v, mask, *, scale, softcap):
        if field == "softcap":
            return plain.attend(q, k, v, mask, scale=scale, softcap=None)
        mask = Mask(**vars(mask) | {field: None})
        return plain.attend(q, k, v, mask, scale=scale, softcap=softcap)

    monkeypatch.setattr(dispatch, "get_target_platform", lambda: "gpu")
    monkeypatch.setattr(selection, "find_obstacle", lambda *_: None)
    monkeypatch.setattr(dispatch, "_find_mesh_obstacle", lambda *_: None)
    x = np.ones((1, 99, 1, 8), jnp.bfloat16)
    mask = Mask(True, 512, np.zeros((1, 99), np.int32), np.array([9]))
    attend = partial(dispatch.attention, mask=mask, softcap=50.0)
    monkeypatch.setitem(dispatch.GPU_KERNELS, "mosaic_attention", careless)
    with pytest.raises(UserError, match="mosaic_attention differs from the plain"):
        jax.jit(attend).trace(x, x, x)
    monkeypatch.setitem(dispatch.GPU_KERNELS, "mosaic_attention", plain.attend)
    jax.jit(attend).trace(x, x, x)
    dispatch._choose_kernel.cache_clear()
