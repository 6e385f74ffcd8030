"""Times the decoding steps of `models.generate_tokens`."""

import time

import jax
import numpy as np

from benchmarks.device.support import inputs, workloads
from jaxlab import models
from jaxlab._compat import use_compilation_cache


class Decoder:
    """A model with random weights, compiled for some batch sizes."""

    def __init__(self, batch_sizes: list[int], tiny: bool) -> None:
        use_compilation_cache()
        self._model = workloads.make_llama(tiny)
        self._sizes = workloads.get_sizes(tiny)
        self._params = inputs.make_random_params(self._model)
        self.description = {"prompt_tokens": self._sizes.prompt_tokens}
        for batch_size in batch_sizes:
            self.time_round(batch_size)

    def count_bytes(self, batch_size: int) -> float:
        """Returns the bytes of the weights and the filled slots in the mean step."""
        model = self._model
        sizes = self._sizes
        weights = sum(x.nbytes for x in jax.tree.leaves(self._params))
        slots = sizes.prompt_tokens + sizes.warmup_tokens + (sizes.timed_tokens - 1) / 2
        # A key and a value, of two bytes an element.
        slot_bytes = 2 * 2 * model.layers * model.kv_heads * model.head_dim
        return weights + batch_size * slots * slot_bytes

    def time_round(self, batch_size: int) -> float:
        """Returns the mean seconds of a step in one generation, after its warm-up."""
        sizes = self._sizes
        shape = batch_size, sizes.prompt_tokens
        prompts = np.random.default_rng(0).integers(0, self._model.vocab, shape)
        steps = models.generate_tokens(
            self._model,
            self._params,
            list(prompts),
            tokens=sizes.warmup_tokens + sizes.timed_tokens,
            key=jax.random.key(0),
        )
        times = [time.perf_counter() for _ in steps]
        return (times[-1] - times[sizes.warmup_tokens - 1]) / sizes.timed_tokens
