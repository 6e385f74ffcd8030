"""Fine-tunes Tunix's Gemma 4 with LoRA, as a custom model; see docs/tunix.md."""

from dataclasses import dataclass, replace

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from tunix.models.gemma4 import model as gemma
from tunix.models.gemma4.params_safetensors import create_model_from_safe_tensors

from jaxlab.config import AdamW, Data, Init, LoRA, Run, Sample, auto
from jaxlab.core import Model


@dataclass(frozen=True)
class Gemma4:
    """Tunix's Gemma 4, for text."""

    size: str = "e2b"
    """the checkpoint's size: e2b, e4b or 31b"""
    dtype: str = "bfloat16"
    """dtype of the computation and of the frozen matrices"""

    def make_config(self):
        """Returns Tunix's config of this size."""
        sizes = getattr(gemma.ModelConfig, f"gemma4_{self.size}")()
        return replace(sizes, dtype=jnp.dtype(self.dtype))

    def build(self, vocab):
        """Returns Tunix's model as pure functions, with its logical axes."""
        sizes = self.make_config()

        def split(key):
            return nnx.split(gemma.Gemma4(sizes, rngs=nnx.Rngs(key)))

        graph, state = nnx.eval_shape(lambda: split(0))
        shapes = nnx.to_pure_dict(state)

        def init(key):
            return nnx.to_pure_dict(split(key)[1])

        def apply(weights, tokens, segments=None):
            # `astype` also merges an adapter into its matrix.
            weights = jax.tree.map(lambda _, x: x.astype(self.dtype), shapes, weights)
            mask = jnp.tri(tokens.shape[1], dtype=bool)[None]
            if segments is not None:  # packed conversations must not see each other
                mask &= segments[:, :, None] == segments[:, None, :]
            return nnx.merge(graph, weights)(tokens, attention_mask=mask)[0]

        def name_axes(weight, spec):
            """Translates Tunix's mesh axes to jaxlab's logical axes."""
            names = {"fsdp": "embed", "tp": "mlp"}
            if weight.shape[0] == sizes.num_embed:
                names["tp"] = "vocab"
            return tuple(names.get(axis) for axis in spec or [None] * weight.ndim)

        specs = nnx.to_pure_dict(nnx.get_partition_spec(state))
        return Model(init, apply, jax.tree.map(name_axes, shapes, specs), lazy=True)

    def load_weights(self, folder):
        """Reads a Hugging Face checkpoint into the host's memory."""
        cpu = jax.local_devices(backend="cpu")[0]
        host = jax.sharding.Mesh(np.array([[cpu]]), ("fsdp", "tp"))
        model = create_model_from_safe_tensors(folder, self.make_config(), host)
        return nnx.to_pure_dict(nnx.state(model))


def config():
    """Returns the run's configuration."""
    return Run(
        out="runs/gemma4",
        model=Gemma4(),
        init=Init("gemma-4"),
        data=Data(tokenizer="init", isolate_documents=True),
        lora=LoRA(rank=16, target_modules="/(attn|mlp)/"),
        optimizer=AdamW(lr=3e-4, warmup=0, weight_decay=0.0),
        batch_size=8,
        seq_len=auto(512),
        sample=Sample(tokens=30),
    )
