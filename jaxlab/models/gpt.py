"""The built-in language model: a decoder-only transformer in Flax.

The defaults follow Llama: pre-RMSNorm, RoPE, grouped-query attention and SwiGLU;
`GPTSizes` has the options of other families, and `block` has a layer. Parameters carry
logical axis names, which `jaxlab.parallel.mesh.RULES` maps to the mesh. They are stored
in float32 and cast to the compute dtype on use.

The modules' `by_hand` field selects manual collectives: they then run under `shard_map`
on the sizes of `per_device_config`, with sequence parallelism. Activations between
sub-layers are sharded along the sequence, and logits along the vocabulary.

Shape suffixes: b batch, t sequence, s cache slots, d width, e head dimension,
v vocabulary, l layers, p size of a layer's own input, n experts, k kinds of RoPE.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Bool, Float, Int

from jaxlab.core import stacks
from jaxlab.core.model import Layers, Routing
from jaxlab.data.prefixes import PrefixTree
from jaxlab.models import initializers, kernels, kv_cache, rotary
from jaxlab.models.block import Block, LayerInputs
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.layer_sizes import LayerSizes, Rope, find_kv_source
from jaxlab.models.layers import RMSNorm, apply_kernel, choose_remat_policy, get_param
from jaxlab.models.moe import ROUTING
from jaxlab.parallel.collectives import embed_tokens, gather_sequence
from jaxlab.parallel.mesh import constrain


class _Context(NamedTuple):
    """The inputs that are common to all layers of a forward pass."""

    tables: tuple[rotary.RopeTables | None, ...]
    """The tables of each of `_list_ropes`."""
    positions_bt: Array
    segments_bt: Any
    mask_bts: Array | None = None
    lengths_b: Array | None = None
    inputs_btlp: Array | None = None
    added_nbtd: Array | None = None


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
        lengths_b: Int[Array, " b"] | None = None,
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
            lengths_b: the tokens before each sequence's padding, which must not enter
                the cached state of a recurrent layer; default: all.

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
        init = initializers.EMBEDDING_INIT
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
            positions_bt = _find_positions(c, segments_bt, t)
        inputs_btlp = None
        if c.layer_inputs:
            inputs_btlp = LayerInputs(c, name="inputs")(tokens_bt, x_btd)
        context = _Context(
            _compute_tables(c, positions_bt if places_bte is None else places_bte),
            jnp.broadcast_to(positions_bt, (b, t)),
            segments_bt,
            mask_bts,
            lengths_b,
            inputs_btlp,
            added_nbtd,
        )
        if type(cache) is tuple:
            x_btd, cache = self._apply_cached_blocks(x_btd, cache, context)
        elif c.scan:
            x_btd, cache = self._scan_blocks(x_btd, cache, context)
        else:
            x_btd, cache = self._apply_blocks(x_btd, cache, context)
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

    def _apply_blocks(self, x_btd: Array, cache: Any, context: _Context) -> Any:
        c = self.model
        block = partial(_block_class(c), c, self.by_hand)
        layers = c.list_layers()
        blocks = [block(sizes=x, name=f"layer_{i}") for i, x in enumerate(layers)]
        return _run_layers(c, blocks, 0, x_btd, cache, context)

    def _scan_blocks(self, x_btd: Array, cache: Any, context: _Context) -> Any:
        c = self.model

        def apply_period(
            module: nn.Module, carry: tuple[Array, Any], first: Array
        ) -> Any:
            if isinstance(module, _Period):
                return module(first, *carry, context), None
            return _run_layers(c, [module], first, *carry, context), None

        scan = nn.scan(
            apply_period,
            length=c.layers // c.period,
            variable_axes={"params": 0, ROUTING: 1},
            split_rngs={"params": True},
            metadata_params={nn.PARTITION_NAME: None},
        )
        if c.period == 1:
            module = _block_class(c)(c, self.by_hand, name="layers")
        else:
            module = _Period(c, name="layers")
        return scan(module, (x_btd, cache), jnp.arange(0, c.layers, c.period))[0]

    def _apply_cached_blocks(self, x_btd: Array, cache: Any, context: _Context) -> Any:
        """Applies each layer with a cache of its own, so it unrolls a `scan` too."""
        c = self.model
        params = nn.unbox(self.variables["params"])
        blocks = [
            partial(_apply_cached_block, c, sizes, _get_layer_params(params, i))
            for i, sizes in enumerate(c.list_layers())
        ]
        return _run_layers(c, blocks, 0, x_btd, cache, context)


class _Period(nn.Module):
    """The layers of `GPTSizes.blocks`, which a scan repeats."""

    model: GPTSizes

    @nn.compact
    def __call__(
        self, first: Array, x_btd: Array, cache: Any, context: _Context
    ) -> Any:
        c = self.model
        block = partial(_block_class(c), c)
        blocks = [block(sizes=x, name=f"block_{i}") for i, x in enumerate(c.blocks)]
        return _run_layers(c, blocks, first, x_btd, cache, context)


def _run_layers(
    model: GPTSizes,
    blocks: Sequence[Callable[..., Any]],
    first: int | Array,
    x_btd: Array,
    cache: Any,
    context: _Context,
) -> tuple[Array, Any]:
    """Applies consecutive layers, and returns their output and the updated cache.

    `first`, the index of the first of them, is a multiple of the model's period.
    """
    layers = model.list_layers()
    is_per_layer = type(cache) is tuple
    memories = []
    for i, block in enumerate(blocks):
        memory = cache[i] if is_per_layer else cache
        if (source := find_kv_source(layers, i)) is not None:
            memory = memories[source]
        index = first + i if i else first
        x_btd, memory = block(x_btd, memory, *_select(model, context, i, index))
        x_btd = _add_deepstack(context.added_nbtd, index, x_btd)
        memories.append(memory if source is None else None)
        if isinstance(cache, kv_cache.KVCache):
            cache = memory
    return x_btd, tuple(memories) if is_per_layer else cache


def _select(
    model: GPTSizes, context: _Context, place: int, index: int | Array
) -> tuple[Any, ...]:
    """Returns the arguments of a layer's `Block` that follow the cache.

    `index` is the layer's. If it is traced, `place` is the layer's place in the period.
    """
    layers = model.list_layers()
    ropes = _list_ropes(layers)
    if isinstance(index, int) or model.period > 1 or len(ropes) == 1:
        tables = context.tables[ropes.index(layers[place].rope)]
    else:
        kind_l = jnp.array([ropes.index(layer.rope) for layer in layers])
        tables = tuple(
            x_kbte[kind_l[index]] for x_kbte in _stack_tables(context.tables)
        )
    inputs_btlp = context.inputs_btlp
    return (
        tables,
        context.mask_bts,
        context.positions_bt,
        context.segments_bt,
        context.lengths_b,
        index,
        None if inputs_btlp is None else inputs_btlp[:, :, index],
    )


def _list_ropes(layers: Sequence[LayerSizes]) -> list[Rope | None]:
    return list(dict.fromkeys(layer.rope for layer in layers))


def _compute_tables(
    model: GPTSizes, positions_bt: Array
) -> tuple[rotary.RopeTables | None, ...]:
    ropes = _list_ropes(model.list_layers())
    return tuple(rope and rotary.compute_tables(rope, positions_bt) for rope in ropes)


def _stack_tables(tables: Sequence[rotary.RopeTables | None]) -> list[Array]:
    """Stacks the cosines, and the sines; a layer without RoPE turns by the angle 0."""
    cos, sin = next(pair for pair in tables if pair is not None)
    identity = jnp.ones_like(cos), jnp.zeros_like(sin)
    pairs = (pair or identity for pair in tables)
    return [jnp.stack(parts) for parts in zip(*pairs, strict=True)]


def _get_layer_params(params: Mapping[str, Any], layer: int) -> Any:
    """Returns one block's parameters, whether or not the layers are stacked."""
    if "layers" not in params:
        return params[f"layer_{layer}"]
    by_place = stacks.split_stacks(params["layers"])
    index, place = divmod(layer, len(by_place))
    return jax.tree.map(lambda x: x[index], by_place[place])


def _find_positions(model: GPTSizes, segments_bt: Any, length: int) -> Array:
    """Returns the tokens' positions; plain RoPE is relative, and needs no reset."""
    if isinstance(segments_bt, PrefixTree):
        return jnp.asarray(segments_bt.positions)
    indices_1t = jnp.arange(length)[None]
    grows_queries = any(x.rope and x.rope.query_growth for x in model.blocks)
    if segments_bt is None or not (grows_queries or model.long_rope):
        return indices_1t
    is_first_bt = jnp.diff(segments_bt, axis=1, prepend=-1) != 0
    return indices_1t - jax.lax.cummax(jnp.where(is_first_bt, indices_1t, 0), 1)


def apply_with_routing(
    module: GPT, variables: Mapping[str, Any], tokens_bt: Array, **options: Any
) -> tuple[Any, Routing]:
    """Returns the result of `module.apply`, and the routing of all experts."""
    outputs, written = module.apply(variables, tokens_bt, mutable=ROUTING, **options)
    is_routing = lambda x: isinstance(x, Routing)  # noqa: E731
    routing: Any = written[ROUTING]
    if module.model.scan:
        parts = jax.tree.leaves(routing, is_routing)
        return outputs, jax.tree.map(lambda *x_bln: jnp.concatenate(x_bln, 1), *parts)
    by_layer = [routing.get(f"layer_{i}") for i in range(module.model.layers)]
    parts = jax.tree.leaves(by_layer, is_routing)
    return outputs, jax.tree.map(lambda *x_bn: jnp.stack(x_bn, axis=1), *parts)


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
        experts = model.list_layers()[0].experts
        assert experts is not None
        shape = (len(x_btd), model.layers, experts.count)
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
    positions_bt = _find_positions(model, segments_bt, x_btd.shape[1])
    context = _Context(_compute_tables(model, positions_bt), positions_bt, segments_bt)
    args = x_btd, None, *_select(model, context, 0, index)
    return _block_class(model)(model).apply({"params": params}, *args, **options)


def _add_deepstack(added_nbtd, layer, x_btd):
    """Adds a layer's DeepStack residual, if it has one; `layer` may be traced."""
    if added_nbtd is None or (isinstance(layer, int) and layer >= len(added_nbtd)):
        return x_btd
    last = len(added_nbtd) - 1
    residual_btd = added_nbtd[jnp.minimum(layer, last)].astype(x_btd.dtype)
    return x_btd + jnp.where(layer <= last, residual_btd, 0)


@partial(jax.jit, static_argnums=(0, 1))
def _apply_cached_block(
    model: GPTSizes, sizes: LayerSizes, params: Any, *args: Any
) -> Any:
    """Applies a block under `jit`, so that it is traced once for each kind."""
    return Block(model, sizes=sizes).apply({"params": params}, *args)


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
    count = model.layers // model.period
    stacked = lambda x: jax.ShapeDtypeStruct((count, *x.shape), x.dtype)  # noqa: E731
    return _expand_layers(model, nn.unbox(_layer_shapes(model)), stacked)


def param_axis_names(model: GPTSizes) -> dict[str, Any]:
    """Returns the parameter tree with a tuple of logical axis names at each leaf."""
    is_box = lambda x: isinstance(x, nn.Partitioned)  # noqa: E731
    tree = jax.tree.map(lambda x: tuple(x.names), _layer_shapes(model), is_leaf=is_box)
    return _expand_layers(model, tree, lambda names: (None, *names))


@functools.cache
def _layer_shapes(model: GPTSizes) -> dict[str, Any]:
    """Returns the boxed parameter shapes of the model with its first period alone."""
    layers = model.layers if model.layer_inputs else model.period
    shallow = dataclasses.replace(model, layers=layers, scan=False)
    return jax.eval_shape(partial(_boxed_params, shallow), jax.random.key(0))


def _expand_layers(
    model: GPTSizes, shallow: Mapping[str, Any], stack: Callable[..., object]
) -> dict[str, Any]:
    """Repeats a tree's first period; under `scan`, by `stack` on each leaf."""
    rest = {name: x for name, x in shallow.items() if not name.startswith("layer_")}
    blocks = [shallow[f"layer_{i}"] for i in range(model.period)]
    if model.scan:
        is_names = lambda x: isinstance(x, tuple)  # noqa: E731
        stacked = jax.tree.map(stack, blocks, is_leaf=is_names)
        return rest | {"layers": stacks.join_stacks(stacked)}
    return rest | {f"layer_{i}": blocks[i % model.period] for i in range(model.layers)}


def _boxed_params(model, key):
    # No parameter's shape depends on the batch, so a tiny one is enough.
    return GPT(model).init(key, jnp.zeros((1, 2), jnp.int32))["params"]
