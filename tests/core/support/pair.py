"""A user's own pytree class."""

import dataclasses

import jax


@dataclasses.dataclass(frozen=True)
class Pair:
    def build(self, vocab):
        def apply(weights, tokens):
            return jax.nn.one_hot(tokens, vocab) * weights["scale"]

        return lambda key: {"scale": jax.numpy.ones(())}, apply
