"""An exported adapter gives the same logits in peft as the merged weights."""

import chex
import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.core import lora
from jaxlab.core.param_types import AdaptedMatrix, materialize, merge_params
from jaxlab.errors import UserError
from jaxlab.models import hf
from jaxlab.models.hf.peft_import import load_adapter
from tests.models.support.gpt import make_model
from tests.models.support.hf import export_adapter, torch_logits

MIXTRAL = {"experts": 3, "experts_per_token": 2}
QWEN_MOE = MIXTRAL | {"qk_norm": True}


def export(folder, sizes, matrices, fields):
    """Writes `base`, a random `adapter`, and the two `merged`."""
    model, weights = make_model(config.GPT(layers=2, width=16, heads=2, **sizes))
    hf.save(folder / "base", model, weights)
    run = config.Run(model=model, lora=config.LoRA(2, 3.0, matrices), **fields)
    plan = lora.plan_tuning(run, model.build(32), weights)
    shapes, _ = jax.eval_shape(
        lambda: lora.split_params(plan, weights, jax.random.key(0))
    )
    rng = np.random.default_rng(0)
    params = jax.tree.map(lambda x: rng.normal(0, 0.3, x.shape).astype("f4"), shapes)
    named = zip(plan.roles, plan.tree.flatten_up_to(params), strict=True)
    tuned = {name: x for name, x in named if x is not None}
    export_adapter(folder / "adapter", model, tuned, str(folder / "base"))
    frozen = jax.tree.map_with_path(
        lambda *x: lora.frozen_to_storage(plan, *x), weights
    )
    hf.save(
        folder / "merged", model, jax.jit(materialize)(merge_params(params, frozen))
    )


@pytest.mark.slow
@pytest.mark.requires("peft")
@pytest.mark.parametrize(
    ("sizes", "matrices", "fields"),
    [
        (
            QWEN_MOE | {"scan": True, "tied": False},
            None,
            {"trainable_tokens": (9, 10)},
        ),
        (MIXTRAL, "layer_1/mlp/(up|router)", {"trainable_tokens": (3,)}),
        ({"scan": True}, None, {"trainable": "embedding|norm"}),
        (MIXTRAL, None, {}),
        (QWEN_MOE, "layer_0/mlp/(down|router)|attention/q/", {}),
        ({"tied": False}, "embedding|output|mlp", {}),
        ({"tied": False}, None, {"trainable": "embedding|output"}),
        ({"biases": ("qkv",)}, None, {"trainable": "layer_1/"}),
    ],
)
def test_adapter_matches_merged_weights(tmp_path, sizes, matrices, fields):
    import peft
    import transformers

    export(tmp_path, sizes, matrices, fields)
    adapted = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    logits = [torch_logits(model, np.arange(32)[None]) for model in (adapted, merged)]
    np.testing.assert_allclose(*logits, atol=1e-4, rtol=1e-4)

    model, weights = hf.load_params(tmp_path / "base")
    updates = load_adapter(str(tmp_path / "adapter"), model, str(tmp_path / "base"))

    def apply(path, weight):
        update = updates.get(lora.weight_name(path), weight)
        is_array = isinstance(update, np.ndarray | jax.Array)
        return update if is_array else AdaptedMatrix(weight, update).astype("float32")

    reloaded = jax.jit(lambda: jax.tree.map_with_path(apply, weights))()
    _, expected = hf.load_params(tmp_path / "merged")
    chex.assert_trees_all_close(reloaded, expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "matrices", "trainable", "reason"),
    [
        ({}, "embedding", None, "tied embedding"),
        (MIXTRAL, None, "router", "experts or routers"),
        ({"biases": ("qkv",)}, None, "bias", "matrix and bias"),
    ],
)
def test_what_peft_lacks_is_rejected(tmp_path, sizes, matrices, trainable, reason):
    with pytest.raises(UserError, match=f"{reason}.*export the whole model"):
        export(tmp_path, sizes, matrices, {"trainable": trainable})
    assert not (tmp_path / "adapter").exists()
