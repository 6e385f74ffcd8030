"""The config of the built-in language model. Imports without JAX."""

import dataclasses
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Any

from jaxlab.core.model import Model
from jaxlab.errors import ConfigError
from jaxlab.models.gpt_sizes import LAYER_FIELDS, GPTSizes
from jaxlab.models.layer_sizes import (
    AttentionSizes,
    DeltaSizes,
    LayerSizes,
    find_kv_source,
)
from jaxlab.parallel.mesh_config import MeshShape, check_multiple
from jaxlab.system.auto import is_auto


@dataclass(frozen=True)
class GPT(GPTSizes):
    """A decoder-only transformer language model; the defaults follow Llama."""

    def resolved(self, vocab: int) -> GPT:
        """Returns the config with derived sizes filled in for a tokenizer's `vocab`.

        Raises:
            ConfigError: the sizes are inconsistent, or too small for the vocabulary.
        """
        model = self._resolve_blocks() if self.blocks else self._resolve_layer_fields()
        size = self.vocab or -(-vocab // 64) * 64
        if size < vocab:
            raise ConfigError(
                f"model.vocab {size} is smaller than the tokenizer's {vocab}"
            )
        return dataclasses.replace(model, vocab=size)

    def _resolve_blocks(self) -> GPT:
        """Checks `blocks`, and shortens them to their period."""
        for name in LAYER_FIELDS:
            if attrgetter(name)(self) != attrgetter(name)(GPT()):
                raise ConfigError(
                    f"model.{name} cannot be set, since this model describes each "
                    "layer by itself (model.blocks); remove that setting"
                )
        layers = self.list_layers()
        for index, layer in enumerate(layers):
            _check_mixer(layer.mixer, find_kv_source(layers, index), index)
        periods = (n for n in range(1, self.layers + 1) if self.layers % n == 0)
        period = next(n for n in periods if layers[:n] * (self.layers // n) == layers)
        return dataclasses.replace(self, blocks=layers[:period])

    def _resolve_layer_fields(self) -> GPT:
        heads = self.heads
        kv_heads = self.kv_heads or self.heads
        if heads % kv_heads:
            raise ConfigError(
                f"model.heads {heads} is not a multiple of model.kv_heads {kv_heads}"
            )
        if self.head_dim is None and self.width % heads:
            raise ConfigError(
                f"model.width {self.width} is not a multiple of "
                f"model.heads {heads}; set model.head_dim"
            )
        head_dim = self.head_dim or self.width // heads
        if head_dim % 2:
            raise ConfigError(
                f"model.head_dim {head_dim} is odd; rotary embeddings need an even size"
            )
        kinds = self.kinds()
        if "window" in kinds and self.window is None:
            raise ConfigError("model.pattern has window layers; set model.window")
        scales = self.scales
        if scales.attention == head_dim**-0.5:
            scales = dataclasses.replace(scales, attention=None)
        self._check_experts()
        # A single renormalized weight is constant, and gives the router no gradient.
        # So the weight is the router's probability, as in the Switch Transformer.
        is_top1 = bool(self.experts) and self.experts_per_token == 1
        sum_to_one = self.unweighted_top1 if is_top1 else self.experts_sum_to_one
        mlp = self.width * 4 if self.activation == "gelu" else self.width * 8 // 3
        return dataclasses.replace(
            self,
            kv_heads=kv_heads,
            head_dim=head_dim,
            mlp=self.mlp or -(-mlp // 64) * 64,
            window=self.window if "window" in kinds else None,
            window_rope_theta=self.window_rope_theta if "window" in kinds else None,
            pattern=_shortest_pattern(kinds),
            scales=scales,
            experts_sum_to_one=sum_to_one,
            unweighted_top1=sum_to_one and is_top1,
        )

    def _check_experts(self) -> None:
        if not self.experts:
            return
        if not 1 <= self.experts_per_token <= self.experts:
            raise ConfigError(
                f"model.experts_per_token {self.experts_per_token} is not between 1 "
                f"and model.experts {self.experts}"
            )
        if self.activation == "gelu" or "mlp" in self.biases:
            raise ConfigError(
                "model.experts are gated and have no biases: choose model.activation "
                "swiglu or geglu, and no mlp among model.biases"
            )

    def check(self, mesh: MeshShape) -> None:
        """Raises `ConfigError` unless the resolved sizes can be sharded on `mesh`."""
        if mesh.stage > 1 and (self.period > 1 or self.layer_inputs):
            raise ConfigError(
                "mesh.stage needs layers with equal weights and inputs, which this "
                "model lacks; use --mesh.fsdp"
            )
        check_multiple(self.layers, "model.layers", mesh.stage, "mesh.stage")
        check_multiple(self.width, "model.width", mesh.fsdp, "mesh.fsdp")
        for layer in self.list_layers()[: self.period]:
            for name, value in _list_tensor_sizes(layer).items():
                check_multiple(value, f"model.{name}", mesh.tensor, "mesh.tensor")
        check_multiple(self.vocab, "model.vocab", mesh.tensor, "mesh.tensor")

    def skips_documents(self, device: Any) -> bool:
        """Returns whether a device's attention skips the other rows of a sequence."""
        from jaxlab.models import kernels

        may_be_bfloat16 = self.dtype == "bfloat16" or is_auto(self, "dtype")
        if any(x.attention and x.attention.sinks for x in self.blocks):
            return False  # they have a dense mask
        softcap = self.scales.attention_cap
        return may_be_bfloat16 and kernels.skips_documents(device, softcap)

    def build(self, vocab: int) -> Model:
        """Builds the model's pure functions for a tokenizer's vocabulary size."""
        model = self.resolved(vocab)
        routed = model._build_functions(routing=True) if model.has_experts else None
        return model._build_functions(routing=False)._replace(routed=routed)

    def _build_functions(self, routing: bool) -> Model:
        """Builds a resolved model; with `routing`, in the form of `Model.routed`."""
        from jaxlab.models import flops, generate, gpt

        model = self
        run = gpt.apply_with_routing if routing else gpt.GPT.apply

        def make_manual_apply(devices):
            if model.blocks or model.layer_inputs:
                raise ConfigError(
                    "this model's layers (model.blocks) have no manual collectives; "
                    "pass --parallel.overlap off"
                )
            if model.qk_norm and model.qk_norm_over == "heads":
                raise ConfigError(
                    "model.qk_norm_over heads needs all heads on one device, but "
                    "parallel.overlap shards them; pass --parallel.overlap off"
                )
            shard = gpt.GPT(gpt.per_device_config(model, devices), by_hand=True)
            return lambda params, tokens, segments=None: run(
                shard, {"params": params}, tokens, segments_bt=segments
            )

        def apply(params, tokens, segments=None):
            return gpt.GPT(model).apply(
                {"params": params}, tokens, segments_bt=segments
            )

        def features(params, tokens, segments=None):
            outputs = run(
                gpt.GPT(model),
                {"params": params},
                tokens,
                segments_bt=segments,
                features=True,
            )
            return outputs, gpt.output_matrix(model, params)

        split_layers = gpt.routed_pipeline_layers if routing else gpt.pipeline_layers

        return Model(
            init=lambda key: gpt.init_params(model, key),
            apply=apply,
            logical_axes=gpt.param_axis_names(model),
            shapes=gpt.param_shapes(model),
            apply_manual=make_manual_apply,
            generate=partial(generate.generate_tokens, model),
            flops=lambda length: flops.train_flops_per_token(model, length),
            lazy=True,
            features=features,
            logits=lambda x_btd, head: gpt.compute_logits(model, x_btd, head),
            layers=split_layers(model) if model.scan else None,
            vocab_major_logits=(
                partial(gpt.compute_vocab_major_logits, model) if model.tied else None
            ),
        )


def _check_mixer(
    sizes: AttentionSizes | DeltaSizes, kv_source: int | None, index: int
) -> None:
    """Raises `ConfigError` if the sizes of a layer's mixer are inconsistent."""
    if isinstance(sizes, DeltaSizes):
        problems = {
            "value heads that are no multiple of its key heads": (
                sizes.value_heads % sizes.key_heads
            )
        }
    else:
        dims = sizes.rope.dims if sizes.rope else 0
        problems = {
            "heads that are no multiple of its KV heads": sizes.heads % sizes.kv_heads,
            "RoPE of an odd size, or beyond its heads": dims % 2
            or dims > sizes.head_dim,
            "no earlier layer with the keys that it shares": (
                sizes.shares_kv and kv_source is None
            ),
        }
    for problem, applies in problems.items():
        if applies:
            raise ConfigError(f"layer {index} of model.blocks has {problem}")


def _list_tensor_sizes(layer: LayerSizes) -> dict[str, int]:
    """Returns the sizes of a layer that tensor parallelism divides, by their names."""
    mixer = layer.mixer
    if isinstance(mixer, DeltaSizes):
        sizes = {"heads": mixer.value_heads, "kv_heads": mixer.key_heads}
    else:
        sizes = {"heads": mixer.heads, "kv_heads": mixer.kv_heads}
    sizes["mlp"] = layer.feed_forward.width
    if layer.experts and layer.experts.shared:
        sizes["shared MLP"] = layer.experts.shared.width
    return sizes


def _shortest_pattern(kinds: tuple[str, ...]) -> tuple:
    """Returns the shortest repeating pattern, or () if `window` alone implies it."""
    for length in range(1, len(kinds) + 1):
        pattern = kinds[:length]
        if all(kind == pattern[i % length] for i, kind in enumerate(kinds)):
            return () if pattern in (("full",), ("window",)) else pattern
    return ()
