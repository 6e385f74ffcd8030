"""Builds a `Policy` from the pointer network."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from jaxlab.errors import ConfigError
from jaxlab.models import gpt, hf
from jaxlab.rl.envs.api import kind_logit_bias
from jaxlab.rl.policies.api import ActionScores, Policy, SampledActions
from jaxlab.rl.policies.pointer import network
from jaxlab.rl.policies.pointer.action_tokens import NUM_KINDS, ActionTokens
from jaxlab.rl.policies.pointer.config import PointerSizes

Array = jax.Array | np.ndarray
Params = Mapping[str, Any]


def build(config: PointerSizes, space: Any) -> Policy:
    """Builds the policy for an observation space of `envs.api`.

    With a text encoder, instructions must come from `TokenizeInstruction`,
    and `init` loads its weights. Under tracing, only their shapes are meaningful.
    Raises ConfigError for incompatible sizes, and UserError for an unreadable encoder.
    """
    height, width, _ = space["image"].shape
    validate_sizes(config, height, width)
    vocab = int(space["instruction"].high.max()) + 1
    typeable = vocab if config.typed is None else config.typed
    tokenizer = ActionTokens(height // config.cell, width // config.cell, typeable)
    encoder = (
        None if config.text_encoder is None else hf.load_config(config.text_encoder)
    )
    model = network.PointerPolicy(config, vocab, NUM_KINDS, tokenizer.others, encoder)
    allowed = tokenizer.argument_mask()
    kind_bias = kind_logit_bias(space)[None]

    def forward(
        params: Params, images: Array, instruction: Array, choose: network.Choose
    ) -> tuple[jax.Array, ...]:
        def biased(position: int, logits: jax.Array) -> tuple[jax.Array, jax.Array]:
            return choose(position, logits if position else logits + kind_bias)

        inputs = jnp.asarray(images), jnp.asarray(instruction)
        outputs: Any = model.apply({"params": params}, *inputs, allowed, biased)
        return tuple(jnp.stack(per_token, 1) for per_token in outputs)

    @jax.jit
    def init_network(key: jax.Array) -> Any:
        image = jnp.zeros((1, height, width, 3), jnp.uint8)
        text = jnp.zeros((1, *space["instruction"].shape), jnp.int32)
        return network.init_params(model, key, image, text, allowed)

    def init(key: jax.Array) -> Params:
        params = init_network(key)
        if encoder is not None and config.text_encoder is not None:
            if isinstance(key, jax.core.Tracer):  # under `jax.eval_shape`
                params["tower"] = gpt.init_params(encoder, key)
            else:
                params["tower"] = hf.load_params(config.text_encoder, encoder)[1]
        return params

    def act(
        params: Params,
        images: Array,
        instruction: Array,
        keys: Array,
        temperature: ArrayLike,
    ) -> SampledActions:
        inv_temperature = 1 / jnp.maximum(temperature, 1e-6)

        def choose(position: int, logits: jax.Array) -> tuple[jax.Array, jax.Array]:
            logits = logits * inv_temperature
            token_keys = jax.vmap(jax.random.fold_in, (0, None))(keys, position)
            return jax.vmap(jax.random.categorical)(token_keys, logits), logits

        index, logp, entropy = forward(params, images, instruction, choose)
        tokens = index + jnp.array([0, NUM_KINDS, NUM_KINDS])[None]
        used = _token_mask(allowed, index[:, 0])
        tokens = jnp.where(used, tokens, -1).astype(jnp.int32)
        return SampledActions(tokens, *(jnp.where(used, x, 0) for x in (logp, entropy)))

    def score(
        params: Params,
        images: Array,
        instruction: Array,
        tokens: Array,
        mask: Array,
        temperature: ArrayLike = 1.0,
    ) -> ActionScores:
        inv_temperature = 1 / jnp.maximum(jnp.reshape(temperature, (-1, 1)), 1e-6)
        index = jnp.where(mask, tokens - jnp.array([0, NUM_KINDS, NUM_KINDS])[None], 0)

        def choose(position: int, logits: jax.Array) -> tuple[jax.Array, jax.Array]:
            return index[:, position], logits * inv_temperature

        _, logp, entropy = forward(params, images, instruction, choose)
        return ActionScores(logp, entropy)

    return Policy(init, act, score, tokenizer.decode, tokenizer.encode)


def _token_mask(allowed: np.ndarray, kind: jax.Array) -> jax.Array:
    """Returns the token positions that each kind uses, bool [batch, 3]."""
    second, third = jnp.asarray(allowed.any(2))
    return jnp.stack([jnp.ones_like(kind, bool), second[kind], third[kind]], 1)


def validate_sizes(config: PointerSizes, height: int, width: int) -> None:
    """Raises ConfigError, naming both sizes, if two are incompatible."""
    sizes = {
        "the screen's height": height,
        "the screen's width": width,
        "policy.cell": config.cell,
        "policy.stride": config.stride,
        "policy.patch": config.patch,
        "policy.width": config.width,
        "policy.heads": config.heads,
    }
    for divisor, dividend in (
        ("policy.cell", "the screen's height"),
        ("policy.cell", "the screen's width"),
        ("policy.stride", "policy.cell"),
        ("policy.stride", "policy.patch"),
        ("policy.heads", "policy.width"),
    ):
        a = sizes[dividend]
        b = sizes[divisor]
        if b < 1 or a < 1 or a % b:
            raise ConfigError(f"{dividend} {a} is not a multiple of {divisor} {b}")
    if config.width // config.heads % 2:
        raise ConfigError(
            f"policy.width {config.width} divided by policy.heads {config.heads} is "
            "odd, but rotary embeddings need an even head dimension"
        )
