"""jaxlab's train step, with the settings that the trainer's fit chooses.

One process fits the run and fills the compilation cache. Another one times the step,
since JAX never releases the memory that the autotuner has used.
"""

import time
from typing import Any

import jax
import numpy as np

from benchmarks.device.support import workloads
from jaxlab import config, data, models, training
from jaxlab._compat import use_compilation_cache
from jaxlab.system import logs
from jaxlab.training.fit.footprint import abstract_batch
from jaxlab.training.fit.job import build_fitted_program
from jaxlab.training.program import make_job_mesh


def fit_run(name: str, tiny: bool, path: str) -> dict[str, Any]:
    """Saves the fitted config to `path`; returns the trainer's log of its choices."""
    use_compilation_cache()
    run = workloads.make_run(name, tiny)
    ids = np.zeros(0, np.uint16)
    plain_text = data.Tokens(ids, ids, data.byte_tokenizer(), meta={})
    lines = []

    def log(line: str) -> None:
        print(line)
        lines.append(line)

    with logs.forward_to(log):
        program = build_fitted_program(run, plain_text, make_job_mesh(run))
    if not tiny:
        with jax.set_mesh(program.mesh):
            program.init.lower().compile()
    config.save(program.run, path)
    return {"fit": lines}


class JaxlabStep:
    """The step of a fitted config, which takes no device memory until `warm_up`."""

    def __init__(self, path: str) -> None:
        use_compilation_cache()
        run = config.load(path)
        program = training.build_program(run, run.model.vocab)
        shapes = abstract_batch(program)
        with jax.set_mesh(program.mesh):
            self._init = program.init.lower().compile()
            self._step = program.step.lower(program.abstract, shapes).compile()
        self._batch = make_batch(shapes, run.model.vocab)
        weights = jax.tree.leaves(program.weight_shapes)
        self.description = {
            "parameters": sum(x.size for x in weights),
            "tokens_per_step": run.batch_size * run.seq_len,
            "flops_per_token": models.train_flops_per_token(run.model, run.seq_len),
            "micro_batch_size": run.batch_size // run.grad_accum_steps,
            "remat": run.model.remat,
            "dtype": run.model.dtype,
        }

    def warm_up(self) -> float:
        """Creates the state, and returns the loss of the first step."""
        self._state, metrics = self._step(self._init(), self._batch)
        jax.block_until_ready(self._state)
        return float(metrics["loss"])

    def time_round(self) -> float:
        """Returns the seconds of one step."""
        begin = time.perf_counter()
        self._state, _ = jax.block_until_ready(self._step(self._state, self._batch))
        return time.perf_counter() - begin


def make_batch(shapes: data.Batch, vocab: int) -> data.Batch:
    """Returns random tokens on the device, all of which are in the loss."""
    random = np.random.default_rng(0)

    def fill(x: jax.ShapeDtypeStruct) -> jax.Array:
        if np.issubdtype(x.dtype, np.floating):
            return jax.device_put(np.ones(x.shape, x.dtype), x.sharding)
        return jax.device_put(random.integers(0, vocab, x.shape, x.dtype), x.sharding)

    return jax.tree.map(fill, shapes)
