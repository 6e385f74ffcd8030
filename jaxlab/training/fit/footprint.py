"""Reads a run's device memory and kernels from its compiled programs."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.core.lora import QUANTIZERS
from jaxlab.core.state import device_bytes
from jaxlab.data import Batch, PairTargets, PrefixTree, Tokens
from jaxlab.data.long_rows import assign_micro_batches
from jaxlab.data.packing import choose_lengths
from jaxlab.errors import is_out_of_memory
from jaxlab.parallel.host_batch import batch_sharding, count_batch_shards
from jaxlab.training.inputs import rows
from jaxlab.training.program import Program

Compile = Callable[[Any, tuple[Any, ...]], jax.stages.Compiled]
"""Compiles a jitted function for abstract arguments."""
ATTENTION_KERNELS = {
    "__cudnn$fmha": "cuDNN flash attention",
    "mosaic_gpu": "Mosaic GPU kernels",
    "splash_mha": "splash attention",
}
"""The fused kernels, by the name of their calls in a program."""


class Footprint(NamedTuple):
    """One device's memory in a train step, in bytes, and the step's kernel."""

    state: int
    temporary: float
    """Activations, gradients, buffers and the batch; inf if compilation ran out."""
    attention: str = "unknown"

    @property
    def peak(self) -> float:
        """The memory that the step needs."""
        return self.state + self.temporary


def abstract_batch(program: Program, tokens: Tokens | None = None) -> Batch:
    """Returns the shapes and shardings of a usual batch; None: of plain text."""
    run = program.run
    micro_batch = run.batch_size // run.grad_accum_steps
    shape = run.grad_accum_steps, micro_batch, rows.get_usual_length(run)
    sharding = batch_sharding(program.mesh)
    ids: Any = jax.ShapeDtypeStruct(shape, np.int32, sharding=sharding)
    weights: Any = jax.ShapeDtypeStruct(shape, np.float32, sharding=sharding)
    if tokens is None:
        return Batch(ids, ids, weights, ids if run.data.isolate_documents else None)
    is_isolated = rows.find_document_end(run, program.model, tokens) is not None
    segments = ids if is_isolated else None
    if rows.shares_prefixes(run, tokens):
        segments = PrefixTree(ids, ids)
    targets = PairTargets(ids, ids, weights, weights) if rows.has_pairs(tokens) else ids
    return Batch(ids, targets, weights, segments)


def list_abstract_batches(program: Program, tokens: Tokens | None) -> list[Batch]:
    """Returns `abstract_batch`, and the longest row's batch if that differs."""
    run = program.run
    batch = abstract_batch(program, tokens)
    usual = rows.get_usual_length(run)
    longest = run.seq_len
    if tokens is not None and usual < longest:
        corpora = (rows.measure_rows(run, x) for x in rows.list_corpora(tokens))
        longest = max(sizes.max(initial=0) for sizes in corpora)
    if longest <= usual:
        return [batch]
    shards = count_batch_shards(program.mesh)
    sizes_n = np.array([longest] + [usual] * (run.batch_size // shards - 1))
    lengths_n = choose_lengths(sizes_n, run.seq_len, run.data.pack_len)
    length = int(lengths_n[0])
    shape = (
        int(assign_micro_batches(lengths_n, usual, length).max()) + 1,
        shards,
        length,
    )
    return [batch, jax.tree.map(lambda x: x.update(shape=shape), batch)]


def compile_here(function: Any, arguments: tuple[Any, ...]) -> jax.stages.Compiled:
    """Compiles for devices that are present, so that a call can reuse the result."""
    return function.lower(*arguments).compile()


def measure_step(
    program: Program, compile_fn: Compile = compile_here, tokens: Tokens | None = None
) -> Footprint:
    """Compiles the train step, and returns its largest footprint."""
    batches = list_abstract_batches(program, tokens)
    footprints = (_measure_batch(program, compile_fn, batch) for batch in batches)
    return max(footprints, key=lambda footprint: footprint.peak)


def _measure_batch(program: Program, compile_fn: Compile, batch: Batch) -> Footprint:
    state = device_bytes(program.abstract)
    island = program.run.island
    gossip = island.count_state_bytes(program.abstract.params) if island else 0
    try:
        with jax.set_mesh(program.mesh):
            compiled = compile_fn(program.step, (program.abstract, batch))
    except jax.errors.JaxRuntimeError as error:
        # The TPU compiler rejects such a program, and GPU autotuning allocates.
        if not is_out_of_memory(error):
            raise
        return Footprint(state + gossip, math.inf)
    kernel = find_attention_kernel(compiled.as_text() or "")
    return Footprint(state + gossip, float(_peak_bytes(compiled) - state), kernel)


def measure_loading(program: Program, compile_fn: Compile = compile_here) -> int:
    """Returns a device's peak memory while the first state is initialized or loaded."""
    with jax.set_mesh(program.mesh):
        if program.run.init.path is None:
            return _peak_bytes(compile_fn(program.init, ()))
        plan = program.tuning
        weights = program.weight_shapes
        state = program.abstract
        leaves = jax.tree.leaves(weights)
        frozen = [None] * len(leaves)
        if state.frozen is not None:
            frozen = plan.tree.flatten_up_to(state.frozen)
        pairs = list(zip(leaves, frozen, plan.roles.values(), strict=True))
        stored: Any = [x if role.trained else y for x, y, role in pairs]
        compiled = compile_fn(program.from_params, (plan.tree.unflatten(stored),))
    # The weights arrive in this order. The device quantizes each before the next.
    loaded = reading = 0
    for (x, _, role), kept in zip(pairs, stored, strict=True):
        loaded += device_bytes(kept)
        unquantized = 0
        if quantizer := QUANTIZERS.get(role.dtype):
            unquantized = device_bytes(x.update(dtype=quantizer.loading_dtype))
        reading = max(reading, loaded + unquantized)
    return max(_peak_bytes(compiled), reading)


def find_attention_kernel(program_text: str) -> str:
    """Returns the name of the attention kernel in a lowered or compiled program."""
    names = (name for call, name in ATTENTION_KERNELS.items() if call in program_text)
    return next(names, "XLA's attention")


def format_gib(size: float) -> str:
    """Formats a number of bytes."""
    return f"{size / 2**30:.1f} GiB"


def _peak_bytes(compiled: jax.stages.Compiled) -> int:
    """Returns the size of all buffers, which the runtime allocates before it starts."""
    memory: Any = compiled.memory_analysis()
    results = memory.output_size_in_bytes - memory.alias_size_in_bytes
    return memory.argument_size_in_bytes + results + memory.temp_size_in_bytes
