"""`jaxlab generate` keeps the weights in the dtype that it computes in."""

import dataclasses

import jax
import numpy as np
import pytest

from jaxlab import config, data, models
from jaxlab.inference import generation
from jaxlab.models import hf
from tests.strategies.support.gradients import draw_weights

pytestmark = pytest.mark.slow

MODEL = config.GPT(layers=1, width=16, heads=2).resolved(vocab=257)
GREEDY = {"tokens": 5, "key": jax.random.key(0), "temperature": 0.0}


@pytest.mark.parametrize(
    "stored, fastest, expected",
    [
        ("bfloat16", "bfloat16", "bfloat16"),
        ("float32", "bfloat16", "float32"),
        ("bfloat16", "float32", "float32"),
    ],
)
def test_a_checkpoint_runs_in_bfloat16_if_it_and_the_device_have_it(
    tmp_path, monkeypatch, stored, fastest, expected
):
    params = draw_weights(models.param_shapes(MODEL))
    hf.save(tmp_path / "model", MODEL, params, data.byte_tokenizer(), dtype=stored)
    monkeypatch.setattr(generation, "choose_dtype", lambda device: fastest)
    monkeypatch.setattr(jax, "device_count", lambda: 1)  # so it compiles ahead of time
    generate_tokens = models.generate_tokens
    dtypes = []

    def record(model, params, *args, **options):
        dtypes.extend([model.dtype, params["embedding"].dtype])
        return generate_tokens(model, params, *args, **options)

    monkeypatch.setattr(models, "generate_tokens", record)
    generator = generation.load_generator(tmp_path / "model")
    options = GREEDY | {"eos": None}
    tokens = list(generator.generate([[1, 2]], **options))
    assert dtypes == [expected, expected]
    model = dataclasses.replace(MODEL, dtype=expected)
    wide = hf.load_params(tmp_path / "model")[1]
    np.testing.assert_array_equal(
        tokens, list(generate_tokens(model, wide, [[1, 2]], **options))
    )


def test_narrowed_weights_give_the_same_logits():
    model = dataclasses.replace(MODEL, dtype="bfloat16")
    params = draw_weights(models.param_shapes(model))
    narrowed = generation._narrow_params(jax.device_put(params), model.dtype)
    assert narrowed["embedding"].dtype == "bfloat16"
    apply = jax.jit(
        lambda x: models.GPT(model).apply({"params": x}, np.eye(3, dtype=int))
    )
    np.testing.assert_allclose(apply(narrowed), apply(params), atol=0.02)
    np.testing.assert_array_equal(narrowed["norm"]["scale"], params["norm"]["scale"])
