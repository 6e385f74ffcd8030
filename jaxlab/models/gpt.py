"""The built-in language model: a decoder-only transformer in Flax.

The defaults follow Llama: pre-RMSNorm, RoPE, grouped-query attention and SwiGLU;
`GPTSizes` has the options of other families. Parameters carry logical axis names, which
`jaxlab.parallel.mesh.RULES` maps to the mesh. They are stored in float32 and cast to
the compute dtype on use.

The modules' `by_hand` field selects manual collectives: they then run under `shard_map`
on the sizes of `per_device_config`, with sequence parallelism. Activations between
sub-layers are sharded along the sequence, and logits along the vocabulary.

Shape suffixes: b batch, t sequence, s cache slots, d width, h query heads, k KV heads,
e head dimension, f MLP width, v vocabulary, l layers, n experts.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Bool, Float, Int

from jaxlab.core.model import Layers, Routing
from jaxlab.data.prefixes import PrefixTree
from jaxlab.models import initializers, kernels, kv_cache
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.layers import (
    Linear,
    RMSNorm,
    apply_kernel,
    choose_remat_policy,
    get_param,
)
from jaxlab.models.moe import GATED_ACTIVATIONS, ROUTING, Experts
from jaxlab.models.rotary import apply_rope, rope_tables_by_kind
from jaxlab.parallel.collectives import embed_tokens, gather_sequence, scatter_sequence
from jaxlab.parallel.mesh import constrain

EMBEDDING_STD = 0.02
"""The initial embeddings' standard deviation. A tied table is also the output matrix,
so a small one keeps the first logits small."""


class Attention(nn.Module):
    """Causal grouped-query attention with rotary embeddings (arXiv 2305.13245)."""

    model: GPTSizes
    by_hand: bool = False
    kind: str | None = dataclasses.field(default=None, kw_only=True)
    """See `Block.kind`."""

    @nn.compact
    def __call__(
        self, x_btd, cache, turn_bte, mask_bts, positions_bt, segments_bt, layer
    ):
        c = self.model
        x_btd = gather_sequence(x_btd, self.by_hand)
        b, t, _ = x_btd.shape

        def project(name, num_heads, axis, normalize):
            linear = Linear(
                num_heads * c.head_dim,
                ("embed", axis),
                by_hand=self.by_hand,
                bias="qkv" in c.biases,
                name=name,
            )
            y = linear(x_btd)
            if normalize and c.qk_norm_over == "heads":
                y = RMSNorm(c.norm_eps, name=f"{name}_norm")(y)
            y = y.reshape(b, t, num_heads, c.head_dim)
            y = constrain(y, "batch", None, axis, None)
            if normalize and c.qk_norm_over == "head":
                y = RMSNorm(c.norm_eps, name=f"{name}_norm")(y)
            return y

        q_bthe = project("q", c.heads, "heads", normalize=c.qk_norm)
        k_btke = project("k", c.kv_heads, "kv_heads", normalize=c.qk_norm)
        v_btke = project("v", c.kv_heads, "kv_heads", normalize=False)
        if turn_bte is not None:
            q_bthe = apply_rope(q_bthe, turn_bte)
            k_btke = apply_rope(k_btke, turn_bte)

        def attend(window, q_bthe, k_btke, v_btke, cache):
            options: dict[str, Any] = dict(
                scale=c.scales.attention, softcap=c.scales.attention_cap
            )
            qkv = (q_bthe, k_btke, v_btke)
            if cache is not None:
                return kv_cache.cached_attention(
                    *qkv, cache, layer, positions_bt, window=window, **options
                )
            mask = kernels.Mask(causal=True, window=window, segments_bt=segments_bt)
            if mask_bts is not None:
                mask = kernels.Mask(allowed_bts=mask_bts)
            return kernels.attention(*qkv, mask, **options), None

        # Without its own kind, this module stands for every layer.
        kinds = c.kinds() if self.kind is None else (self.kind,)
        windows = [c.window if kind == "window" else None for kind in kinds]
        if len(set(windows)) == 1:
            out_bthe, cache = attend(windows[0], q_bthe, k_btke, v_btke, cache)
        else:  # under scan: branch, so that each window size stays static
            has_window_l = jnp.array([window is not None for window in windows])
            attend_window = partial(attend, c.window)
            attend_all = partial(attend, None)
            operands = (q_bthe, k_btke, v_btke, cache)
            out_bthe, cache = jax.lax.cond(
                has_window_l[layer], attend_window, attend_all, *operands
            )

        # Each layer adds to the residual stream twice, so this bounds its variance.
        variance = 1 / (2 * c.layers)
        out = Linear(
            c.width,
            ("heads", "embed"),
            variance,
            by_hand=self.by_hand,
            bias="out" in c.biases,
            name="out",
        )
        y_btd = out(out_bthe.reshape(b, t, -1))
        return scatter_sequence(y_btd, self.by_hand), cache


class MLP(nn.Module):
    """Feed-forward layer: SwiGLU or GEGLU (arXiv 2002.05202), or GELU."""

    model: GPTSizes
    by_hand: bool = False

    @nn.compact
    def __call__(self, x_btd):
        c = self.model
        assert c.mlp, "resolve the config first"
        linear = partial(Linear, by_hand=self.by_hand, bias="mlp" in c.biases)
        x_btd = gather_sequence(x_btd, self.by_hand)
        hidden = partial(linear, c.mlp, ("embed", "mlp"))
        # Otherwise a scan stores each intermediate of the activation for the gradient.
        recompute = partial(jax.checkpoint, prevent_cse=False)
        if c.activation in GATED_ACTIVATIONS:
            activation = GATED_ACTIVATIONS[c.activation]
            gated = recompute(lambda gate, up: activation(gate) * up)
            h_btf = gated(hidden(name="gate")(x_btd), hidden(name="up")(x_btd))
        else:
            h_btf = recompute(nn.gelu)(hidden(name="up")(x_btd))
        h_btf = constrain(h_btf, "batch", None, "mlp")
        # The initial variance shrinks with the depth, as for the output of attention.
        down = linear(c.width, ("mlp", "embed"), 1 / (2 * c.layers), name="down")
        return scatter_sequence(down(h_btf), self.by_hand)


class Block(nn.Module):
    """A transformer block: x + attention(norm(x)), then x + mlp(norm(x)).

    `GPTSizes.norms` selects pre-norm (as shown), post-norm or both.
    """

    model: GPTSizes
    by_hand: bool = False
    kind: str | None = dataclasses.field(default=None, kw_only=True)
    """The attention kind, as in `GPTSizes.pattern`; None: look it up by layer index."""

    @nn.compact
    def __call__(
        self,
        x_btd,
        cache,
        turn_bte,
        mask_bts=None,
        positions_bt=None,
        segments_bt=None,
        layer=0,
    ):
        c = self.model
        by_hand = self.by_hand

        def norm(x_btd, name, where):
            enabled = c.norms in (where, "both")
            return RMSNorm(c.norm_eps, name=name)(x_btd) if enabled else x_btd

        def add(x_btd, y_btd, name):
            y_btd = scale_in_float32(norm(y_btd, name, "after"), c.scales.residual)
            return constrain(x_btd + y_btd, "batch", None, None)

        y_btd, cache = Attention(c, by_hand, kind=self.kind, name="attention")(
            norm(x_btd, "attention_norm", "before"),
            cache,
            turn_bte,
            mask_bts,
            positions_bt,
            segments_bt,
            layer,
        )
        x_btd = add(x_btd, y_btd, "attention_out_norm")
        mlp = (Experts if c.experts else MLP)(c, by_hand, name="mlp")
        y_btd = mlp(norm(x_btd, "mlp_norm", "before"))
        return add(x_btd, y_btd, "mlp_out_norm"), cache


def scale_in_float32(x: Array, factor: float) -> Array:
    """Returns `x * factor`, computed in float32 and rounded once to x's dtype."""
    return x if factor == 1 else (x.astype(jnp.float32) * factor).astype(x.dtype)


class GPT(nn.Module):
    """The transformer as a Flax module; `model` must be a resolved config.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab import config, models
        >>> sizes = config.GPT(layers=1, width=16, heads=2).resolved(vocab=64)
        >>> variables = {"params": models.param_shapes(sizes)}
        >>> tokens = jnp.zeros((1, 8), jnp.int32)
        >>> jax.eval_shape(models.GPT(sizes).apply, variables, tokens).shape
        (1, 8, 64)
    """

    model: GPTSizes
    by_hand: bool = False
    """Whether to use manual collectives; `model` is then a `per_device_config`."""

    @nn.compact
    def __call__(
        self,
        tokens_bt: Int[Array, "b t"],
        *,
        segments_bt: Int[Array, "b t"] | PrefixTree | None = None,
        positions_bt: Int[Array, "b t"] | None = None,
        cache: kv_cache.Caches | None = None,
        features: bool = False,
        embeddings_btd: Float[Array, "b t d"] | None = None,
        places_bte: Int[Array, "#b t #half"] | None = None,
        added_nbtd: Float[Array, "n b t d"] | None = None,
        mask_bts: Bool[Array, "#b t t"] | None = None,
    ) -> Any:
        """Computes next-token logits.

        Args:
            tokens_bt: token ids.
            segments_bt: segment ids, which attention does not cross, or a prefix tree.
            positions_bt: positions, consecutive in each sequence; default 0, 1, ...
            cache: KV cache, which is updated at the slots `positions_bt`.
            features: return the final hidden states instead of logits.
            embeddings_btd: input embeddings to use instead of those of `tokens_bt`.
            places_bte: RoPE positions per frequency (M-RoPE), if they differ from
                `positions_bt`, as for the rows and columns of an image.
            added_nbtd: DeepStack residuals, added after the first n layers.
            mask_bts: replaces the attention mask: causality, segments and window. It
                cannot be combined with a cache.

        Returns:
            Logits float32[b, t, v], rounded to the compute dtype, or hidden states
            [b, t, d] in that dtype. With a cache, the pair (output, cache).
        """
        c = self.model
        by_hand = self.by_hand
        assert c.vocab, "resolve the config first"
        tokens_only = cache is None and embeddings_btd is None and added_nbtd is None
        assert not by_hand or tokens_only, "manual collectives take only token ids"
        assert mask_bts is None or cache is None, "a cache implies the causal mask"
        b, t = tokens_bt.shape
        dtype = jnp.dtype(c.dtype)
        init = nn.initializers.normal(EMBEDDING_STD)
        param = partial(get_param, self, dtype=dtype, manual=by_hand)
        table_vd = param("embedding", init, (c.vocab, c.width), ("vocab", "embed"))
        # Gather the width before the lookup. Otherwise the partitioner replicates the
        # activations to reshard them from width to batch.
        table_vd = constrain(table_vd, "vocab", None)
        if embeddings_btd is None:
            x_btd = _lookup_embeddings(c, table_vd, tokens_bt, by_hand)
        else:
            x_btd = constrain(embeddings_btd.astype(dtype), "batch", None, None)

        if positions_bt is None:
            positions_bt = _find_positions(segments_bt, t)
        rope_positions = positions_bt if places_bte is None else places_bte
        rope = rope_tables_by_kind(c, rope_positions)
        positions_bt = jnp.broadcast_to(positions_bt, (b, t))

        is_stacked = cache is None or isinstance(cache, kv_cache.KVCache)
        apply_blocks = self._apply_blocks if is_stacked else self._apply_cached_blocks
        shared = mask_bts, positions_bt, segments_bt
        x_btd, cache = apply_blocks(added_nbtd, x_btd, cache, rope, *shared)
        x_btd = RMSNorm(c.norm_eps, name="norm")(x_btd)
        if features:
            return x_btd if cache is None else (x_btd, cache)
        if c.tied:
            kernel_dv: Any = table_vd.T
        else:
            init = nn.initializers.variance_scaling(1.0, "fan_in", "truncated_normal")
            shape = (c.width, c.vocab)
            kernel_dv = param("output", init, shape, ("embed", "vocab"))
        x_btd = gather_sequence(x_btd, by_hand)
        # A cache means decoding, where transposing the table is a large part of the
        # work.
        few_rows = cache is not None
        logits_btv = compute_logits(c, x_btd, kernel_dv, by_hand, few_rows=few_rows)
        return logits_btv if cache is None else (logits_btv, cache)

    def _apply_blocks(self, added_nbtd, x_btd, cache, rope, *shared):
        c = self.model
        block = _block_class(c)
        kinds = c.kinds()
        if c.scan:
            rope_at = _rope_by_layer(rope, kinds)

            def apply_layer(block, carry, layer):
                x_btd, cache = block(*carry, rope_at(layer), *shared, layer)
                return (_add_deepstack(added_nbtd, layer, x_btd), cache), None

            layers = nn.scan(
                apply_layer,
                length=c.layers,
                variable_axes={"params": 0, ROUTING: 1},
                split_rngs={"params": True},
                metadata_params={nn.PARTITION_NAME: None},
            )
            block = block(c, self.by_hand, name="layers")
            return layers(block, (x_btd, cache), jnp.arange(c.layers))[0]
        for i, kind in enumerate(kinds):
            module: Any = block(c, self.by_hand, kind=kind, name=f"layer_{i}")
            x_btd, cache = module(x_btd, cache, rope[kind], *shared, i)
            x_btd = _add_deepstack(added_nbtd, i, x_btd)
        return x_btd, cache

    def _apply_cached_blocks(
        self,
        added_nbtd: Array | None,
        x_btd: Array,
        caches: Any,
        rope: Mapping[str, Any],
        *shared: Any,
    ) -> tuple[Array, Any]:
        """Applies each layer with a cache of its own, so it unrolls a `scan` too."""
        c = self.model
        params = nn.unbox(self.variables["params"])
        updated = []
        for i, (kind, cache) in enumerate(zip(c.kinds(), caches, strict=True)):
            variables = {"params": _get_layer_params(params, i)}
            x_btd, cache = _apply_cached_block(
                c, kind, variables, x_btd, cache, rope[kind], *shared
            )
            x_btd = _add_deepstack(added_nbtd, i, x_btd)
            updated.append(cache)
        return x_btd, tuple(updated)


def _get_layer_params(params: Mapping[str, Any], layer: int) -> Any:
    """Returns one block's parameters, whether or not the layers are stacked."""
    if "layers" in params:
        return jax.tree.map(lambda x: x[layer], params["layers"])
    return params[f"layer_{layer}"]


def _find_positions(segments_bt: Any, length: int) -> Array:
    """Returns the positions for RoPE, which is relative, so segments need no reset."""
    if isinstance(segments_bt, PrefixTree):
        return jnp.asarray(segments_bt.positions)
    return jnp.arange(length)[None]


def apply_with_routing(
    module: GPT, variables: Mapping[str, Any], tokens_bt: Array, **options: Any
) -> tuple[Any, Routing]:
    """Returns the result of `module.apply`, and the routing of all layers."""
    outputs, written = module.apply(variables, tokens_bt, mutable=ROUTING, **options)
    by_block: Any = {name: x["mlp"][ROUTING] for name, x in written[ROUTING].items()}
    if module.model.scan:
        return outputs, by_block["layers"]
    layers = [by_block[f"layer_{i}"] for i in range(module.model.layers)]
    return outputs, jax.tree.map(lambda *x_bn: jnp.stack(x_bn, axis=1), *layers)


def _block_class(model: GPTSizes) -> Any:
    """Returns `Block`, wrapped in `nn.remat` if the config asks for it."""
    if model.remat == "none":
        return Block
    policy = choose_remat_policy(model.remat)
    # A scan already keeps XLA from merging the recomputation with the forward pass.
    return nn.remat(Block, prevent_cse=not model.scan, policy=policy)


def pipeline_layers(model: GPTSizes) -> Layers:
    """Splits a `scan` model into the functions that pipeline parallelism needs."""

    def layer(
        params: optax.Params, x_btd: Array, segments_bt: Any, index: Array
    ) -> Array:
        return _apply_block(model, params, x_btd, segments_bt, index)[0]

    def after(params: Any, x_btd: Array) -> tuple[Any, Array]:
        normed_btd = RMSNorm(model.norm_eps).apply({"params": params["norm"]}, x_btd)
        return normed_btd, output_matrix(model, params)

    return Layers("layers", partial(embed, model), layer, after)


def routed_pipeline_layers(model: GPTSizes) -> Layers:
    """Returns `pipeline_layers` whose activations carry the routing so far."""
    layers = pipeline_layers(model)

    def before(params: optax.Params, tokens_bt: Array) -> tuple[Array, Routing]:
        x_btd = layers.before(params, tokens_bt)
        shape = (len(x_btd), model.layers, model.experts)
        zeros_bln = jnp.zeros_like(x_btd, jnp.float32, shape)
        return x_btd, Routing(zeros_bln, zeros_bln)

    def layer(
        params: optax.Params, inputs: Any, segments_bt: Any, index: Array
    ) -> tuple[Array, Routing]:
        x_btd, routing = inputs
        outputs, written = _apply_block(
            model, params, x_btd, segments_bt, index, mutable=ROUTING
        )
        is_own_1l1 = (jnp.arange(model.layers) == index)[None, :, None]
        routing = jax.tree.map(
            lambda old_bln, new_bn: jnp.where(is_own_1l1, new_bn[:, None], old_bln),
            routing,
            written[ROUTING]["mlp"][ROUTING],
        )
        return outputs[0], routing

    def after(params: optax.Params, inputs: Any) -> tuple[Any, optax.Params]:
        x_btd, routing = inputs
        normed_btd, head = layers.after(params, x_btd)
        return (normed_btd, routing), head

    return Layers(layers.stack, before, layer, after)


def _apply_block(
    model: GPTSizes,
    params: optax.Params,
    x_btd: Array,
    segments_bt: Any,
    index: Array,
    **options: Any,
) -> Any:
    """Applies one layer of a `scan` model; `options` are those of Flax's `apply`."""
    tables = rope_tables_by_kind(model, _find_positions(segments_bt, x_btd.shape[1]))
    rope = _rope_by_layer(tables, model.kinds())(index)
    args = x_btd, None, rope, None, None, segments_bt, index
    return _block_class(model)(model).apply({"params": params}, *args, **options)


def _add_deepstack(added_nbtd, layer, x_btd):
    """Adds a layer's DeepStack residual, if it has one; `layer` may be traced."""
    if added_nbtd is None or (isinstance(layer, int) and layer >= len(added_nbtd)):
        return x_btd
    last = len(added_nbtd) - 1
    residual_btd = added_nbtd[jnp.minimum(layer, last)].astype(x_btd.dtype)
    return x_btd + jnp.where(layer <= last, residual_btd, 0)


@partial(jax.jit, static_argnums=(0, 1))
def _apply_cached_block(model, kind, variables, *args):
    """Applies a block under `jit`, so that it is traced once for each kind."""
    return Block(model, kind=kind).apply(variables, *args)


def _rope_by_layer(rope, kinds):
    """Returns a function from a traced layer index to that layer's RoPE tables."""
    used = sorted({*kinds})
    if len(used) == 1:
        return lambda layer: rope[used[0]]
    cos, sin = next(pair for pair in rope.values() if pair is not None)
    # A layer without RoPE rotates by the angle 0, so that all tables can be stacked.
    identity = jnp.ones_like(cos), jnp.zeros_like(sin)
    tables = [rope[kind] or identity for kind in used]
    cos_kbte, sin_kbte = (jnp.stack(parts) for parts in zip(*tables, strict=True))
    kind_l = jnp.array([used.index(kind) for kind in kinds])
    return lambda layer: (cos_kbte[kind_l[layer]], sin_kbte[kind_l[layer]])


def compute_logits(
    model: GPTSizes,
    x_btd: Array,
    kernel_dv: Array,
    manual: bool = False,
    *,
    few_rows: bool = False,
) -> Array:
    """Computes float32[b, t, v] logits from hidden states and the output matrix."""
    if few_rows and model.tied and kernels.on_cpu():
        logits_btv = jnp.moveaxis(_project_vocab_major(x_btd, kernel_dv), 0, -1)
    else:
        logits_btv = apply_kernel(x_btd, kernel_dv, manual)
    logits_btv = constrain(logits_btv.astype(jnp.float32), "batch", None, "vocab")
    return _scale_logits(model, logits_btv)


def compute_vocab_major_logits(
    model: GPTSizes, x_btd: Array, kernel_dv: Array
) -> Array:
    """Computes the logits of `compute_logits` as float32[v, b, t]."""
    logits_vbt = _project_vocab_major(x_btd, kernel_dv)
    return _scale_logits(model, logits_vbt.astype(jnp.float32))


def _project_vocab_major(x_btd: Array, kernel_dv: Array) -> Array:
    # With a tied table as the left operand, XLA:CPU does not transpose all of it. For
    # SmolLM2, that saves a third of a decoding step, and about a tenth of a LoRA step.
    return jax.lax.dot_general(kernel_dv.T, x_btd, (((1,), (2,)), ((), ())))


def _scale_logits(model: GPTSizes, logits: Array) -> Array:
    scales = model.scales
    if scales.logits != 1:
        logits /= scales.logits
    if scales.logits_cap is not None:
        # The soft cap bounds the logits but, unlike clipping, leaves them a gradient.
        logits = jnp.tanh(logits / scales.logits_cap) * scales.logits_cap
    return logits


def embed(model: GPTSizes, params: Any, tokens_bt: Int[Array, "b t"]) -> Array:
    """Returns the input embeddings, [b, t, d] in the compute dtype."""
    table_vd = constrain(params["embedding"].astype(model.dtype), "vocab", None)
    return _lookup_embeddings(model, table_vd, tokens_bt, False)


def _lookup_embeddings(model, table_vd, tokens_bt, manual):
    x_btd = constrain(embed_tokens(table_vd, tokens_bt, manual), "batch", None, None)
    if model.scales.embedding != 1:  # rounds in the compute dtype, as Gemma does
        x_btd *= model.scales.embedding
    return x_btd


def output_matrix(model: GPTSizes, params: Mapping[str, Any]) -> Array:
    """Returns the output (unembedding) matrix, [d, v] in the compute dtype."""
    if not model.tied:
        return params["output"].astype(model.dtype)
    return constrain(params["embedding"].astype(model.dtype), "vocab", None).T


def per_device_config(model: GPTSizes, size: int) -> GPTSizes:
    """Returns the sizes of one device's shard under `size`-way tensor parallelism.

    Heads, MLP width and vocabulary must be divisible by `size`
    (`gpt_config.GPT.check`).
    """
    assert model.kv_heads and model.head_dim and model.mlp and model.vocab
    return dataclasses.replace(
        model,
        heads=model.heads // size,
        kv_heads=model.kv_heads // size,
        mlp=model.mlp // size,
        vocab=model.vocab // size,
    )


def init_params(model: GPTSizes, key: chex.PRNGKey) -> dict[str, Any]:
    """Initializes the float32 parameters of a resolved config.

    Examples:
        >>> import jax
        >>> from jaxlab import config, models
        >>> sizes = config.GPT(layers=1, width=16, heads=2).resolved(vocab=64)
        >>> sorted(models.init_params(sizes, jax.random.key(0)))
        ['embedding', 'layer_0', 'norm']
    """
    if model.scan:  # Flax then compiles only one layer's initializers
        return nn.unbox(_boxed_params(model, key))
    # Remat changes no parameter, and would trace each block separately.
    model = dataclasses.replace(model, remat="none")
    return initializers.init_in_groups(lambda: nn.unbox(_boxed_params(model, key)))


def param_shapes(model: GPTSizes) -> dict[str, Any]:
    """Returns the parameter tree as `ShapeDtypeStruct`s, without allocating it."""
    stacked = lambda x: jax.ShapeDtypeStruct((model.layers, *x.shape), x.dtype)  # noqa: E731
    return _expand_layers(model, nn.unbox(_layer_shapes(model)), stacked)


def param_axis_names(model: GPTSizes) -> dict[str, Any]:
    """Returns the parameter tree with a tuple of logical axis names at each leaf."""
    is_box = lambda x: isinstance(x, nn.Partitioned)  # noqa: E731
    tree = jax.tree.map(lambda x: tuple(x.names), _layer_shapes(model), is_leaf=is_box)
    return _expand_layers(model, tree, lambda names: (None, *names))


@functools.cache
def _layer_shapes(model: GPTSizes) -> dict[str, Any]:
    """Returns the boxed parameter shapes of a one-layer version of the model."""
    one_layer = dataclasses.replace(model, layers=1, scan=False)
    return jax.eval_shape(partial(_boxed_params, one_layer), jax.random.key(0))


def _expand_layers(
    model: GPTSizes, one_layer: Mapping[str, Any], stack: Callable[..., object]
) -> dict[str, Any]:
    """Expands a one-layer tree to all layers; under `scan`, by `stack` on each leaf."""
    rest = {name: x for name, x in one_layer.items() if name != "layer_0"}
    if model.scan:
        is_names = lambda x: isinstance(x, tuple)  # noqa: E731
        layers = jax.tree.map(stack, one_layer["layer_0"], is_leaf=is_names)
        return rest | {"layers": layers}
    return rest | {f"layer_{i}": one_layer["layer_0"] for i in range(model.layers)}


def _boxed_params(model, key):
    # No parameter's shape depends on the batch, so a tiny one is enough.
    return GPT(model).init(key, jnp.zeros((1, 2), jnp.int32))["params"]


def train_flops_per_token(model: Any, length: int) -> float:
    """Returns the FLOPs per token of a forward and backward pass, as counted for MFU.

    The formula is 6 N + 12 layers heads head_dim length (Chowdhery et al., "PaLM",
    appendix B). N counts the matmul parameters active for a token: attention, MLP (for
    MoE, the router and the selected experts) and output matrix. The second term covers
    attention over `length` positions or the layer's sliding window, with no discount
    for the causal mask. Rematerialization is not counted.

    Args:
        model: a resolved config, or any object with its fields; missing ones default.
        length: sequence length.
    """
    fields = {field.name for field in dataclasses.fields(GPTSizes)}
    model = GPTSizes(**{k: v for k, v in vars(model).items() if k in fields})
    assert model.head_dim and model.kv_heads and model.mlp and model.vocab
    heads = model.heads * model.head_dim
    attention = 2 * model.width * heads  # q and out
    attention += 2 * model.width * model.kv_heads * model.head_dim  # k and v
    mlp = (3 if model.activation in GATED_ACTIVATIONS else 2) * model.width * model.mlp
    if model.experts:
        mlp = model.experts_per_token * mlp + model.width * model.experts
    weights = model.layers * (attention + mlp) + model.vocab * model.width
    context = {"window": min(model.window or length, length)}
    positions = sum(context.get(kind, length) for kind in model.kinds())
    # A multiply-add is 2 FLOPs, and the backward pass costs two forward passes, which
    # makes 6. Attention has two matmuls, for the scores and the values, which makes 12.
    return float(6 * weights + 12 * heads * positions)
