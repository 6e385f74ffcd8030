"""Builds a run's mesh, model, optimizer and jitted functions from its config.

Training, evaluation, generation and the benchmarks all start here, so the state is
created and sharded in one way only.
"""

import collections
import os
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import chex
import jax
import numpy as np
from jax.sharding import Mesh

from jaxlab import config
from jaxlab._compat import cpu_compiler_options
from jaxlab.core import lora
from jaxlab.core.model import Model, VariablesApply, compute_dtype
from jaxlab.core.param_types import merge_params
from jaxlab.core.state import State
from jaxlab.core.step import (
    Gradient,
    RandomGradient,
    eval_step,
    mean_gradient,
    split_micro_batches,
)
from jaxlab.data import Batch
from jaxlab.health.protocol import STATUS_FILE_ENV
from jaxlab.parallel.mesh import make_mesh, make_partial_mesh, measure_link_delays
from jaxlab.parallel.xla_options import (
    concurrent_permute_options,
    deterministic_options,
    disable_remat_pass,
    step_compiler_options,
)
from jaxlab.strategies.base import EvalFn, StepFn, Strategy
from jaxlab.strategies.pipeline_parallel import Route
from jaxlab.system.auto import is_auto
from jaxlab.training.elastic import choose_mesh_shape
from jaxlab.training.inputs import checks
from jaxlab.training.state_plan import StatePlan, plan_state

CPU_MICRO_BATCH_TOKENS = 1024
"""Tokens that one CPU device computes at a time: more take memory and are no faster.
With fewer, a scan copies each layer's weights out of their stack too often."""
BALANCE_LOSS = 0.01
"""The Switch Transformer's coefficient of the load balancing loss."""
_UNSET: Any = None


class Program(NamedTuple):
    """A run as jitted functions of explicit state."""

    run: config.Run
    """The config, with its model resolved."""
    mesh: Mesh
    abstract: State
    """Shapes and shardings of the train state."""
    init: Callable[[], State]
    """Creates a randomly initialized state on the mesh."""
    from_params: Callable[[chex.ArrayTree], State]
    """Creates a state from weights, which it donates if some are frozen."""
    step: StepFn
    """The jitted `train_step`, which donates the state."""
    evaluate: Callable[[chex.ArrayTree, Batch], tuple[jax.Array, ...]]
    """The jitted `eval_step`."""
    weights: Callable[[State], chex.ArrayTree]
    """Returns the weights, or their EMA, averaged over the replicas."""
    outer: dict[str, Any] | None
    """Arguments of `optim.outer_step`; None if all devices train one model."""
    evaluate_each: EvalFn | None
    """`eval_step` for each replica, as `(params, batch, frozen) -> sums`."""
    overlap_report: Callable[[], object] | None
    """Returns `overlap.explain`'s report; None if nothing is overlapped."""
    model: Model = _UNSET
    vocab: int = 0
    """The tokenizer's vocabulary size."""
    strategy: Strategy = _UNSET
    weight_shapes: chex.ArrayTree = _UNSET
    """Shapes and shardings of one replica's weights, trainable and frozen."""
    tuning: lora.TuningPlan = _UNSET
    """The role of each weight: trained, adapted or frozen."""
    overlap_mode: str = "off"
    """`parallel.overlap`, with `best` resolved."""
    eval_sequences: int = 0
    """The held-out sequences that the trainer's evaluations sample; 0: all."""


def build_program(
    run: config.Run,
    vocab: int,
    replicas_saved: int | None = None,
    mesh: Mesh | None = None,
    pairs: np.ndarray | None = None,
    best: str = "off",
) -> Program:
    """Builds a run's program for the available devices; compiles nothing.

    Args:
        run: the config.
        vocab: the tokenizer's vocabulary size.
        replicas_saved: replicas of a state to restore; None: those of the mesh.
        mesh: a mesh with jaxlab's axes, whose devices may be absent; None: `run.mesh`
            over the job's devices.
        pairs: NoLoCo's table of partners, int[rows, replicas]; None: as configured.
        best: the mode that `parallel.overlap` "best" stands for.

    Raises:
        ConfigError: the model, mesh or optimizer settings are invalid.

    Examples:
        >>> import jax, numpy as np
        >>> from jaxlab import config, data, training
        >>> run = config.Run(model=config.GPT(layers=1, width=16, heads=2))
        >>> program = training.build_program(run, vocab=256)
        >>> batches = data.train_batches(np.arange(256), length=8, batch=8, seed=0)
        >>> with jax.set_mesh(program.mesh):
        ...     state, metrics = program.step(program.init(), batches[0])
        >>> int(state.step)
        1
    """
    mesh = make_mesh(run.mesh, _measure_delays(run)) if mesh is None else mesh
    return assemble_program(plan_state(run, vocab, mesh, replicas_saved, pairs), best)


def assemble_program(plan: StatePlan, best: str = "off") -> Program:
    """Builds the jitted functions of a planned state; see `build_program`."""
    run = plan.run
    mesh = plan.mesh
    model = plan.model
    strategy = plan.strategy
    has_frozen = plan.replica_shapes.frozen is not None
    parallel = run.parallel.resolve(model, mesh, run.seq_len, has_frozen, best)
    checks.check_dropout(run, parallel, mesh.shape["tensor"])
    checks.check_nf4(run, parallel, mesh.shape["tensor"])
    repeatable = deterministic_options(mesh) if run.deterministic else {}
    step, overlap_report = _build_step(plan, parallel, repeatable)
    tokens = micro_batch_tokens(run, mesh)
    evaluate = partial(
        eval_step, apply=VariablesApply(model), tokens=tokens, dpo_beta=run.dpo_beta
    )
    merge = strategy.make_merge(plan.replica_shardings.params)

    def from_params(weights: chex.ArrayTree) -> State:
        return strategy.replicate(plan.init_replica(weights))

    return Program(
        run=run,
        mesh=mesh,
        abstract=plan.abstract,
        # With `out_shardings`, the state is created in shards, so it need not fit on
        # one device.
        init=jax.jit(
            lambda: from_params(model.init(jax.random.key(run.seed))),
            out_shardings=plan.shardings,
        ),
        from_params=jax.jit(
            from_params,
            out_shardings=plan.shardings,
            donate_argnums=(0,) if has_frozen else (),
        ),
        step=step,
        evaluate=jax.jit(evaluate, compiler_options=repeatable),
        weights=lambda state: merge_params(
            merge(state.params if state.ema is None else state.ema), state.frozen
        ),
        outer=strategy.outer,
        evaluate_each=strategy.make_replica_eval(evaluate),
        overlap_report=overlap_report,
        model=model,
        vocab=plan.vocab,
        strategy=strategy,
        weight_shapes=plan.weight_shapes,
        tuning=plan.tuning,
        overlap_mode=parallel.overlap,
    )


def _build_step(
    plan: StatePlan, parallel: config.Parallel, extra_options: dict[str, Any]
) -> tuple[StepFn, Callable[[], object] | None]:
    """Returns the jitted train step and `Program.overlap_report`."""
    run = plan.run
    mesh = plan.mesh
    strategy = plan.strategy
    with_counts = getattr(strategy.make_step, "accepts_counts", False)
    manual = parallel.build(
        plan.model.routed or plan.model,
        plan.replica_shapes.params,
        mesh,
        rows=run.batch_size // run.grad_accum_steps,
        length=run.seq_len,
        z_loss=run.z_loss,
        replicas_apart=strategy.outer is not None,
        with_counts=with_counts,
        tuning=plan.tuning,
        frozen=plan.replica_shapes.frozen,
        balance_loss=_choose_balance_loss(plan),
        dpo_beta=run.dpo_beta,
    )
    if manual:
        gradient = manual.gradient
        options = manual.compiler_options
    else:
        gradient = _build_gradient(plan, with_counts)
        options = step_compiler_options(parallel.overlap, mesh)
    if mesh.devices.flat[0].platform == "cpu":
        options = cpu_compiler_options(compute_dtype(run.model))
    if isinstance(run.optimizer, config.Gossip):
        options = (options or {}) | concurrent_permute_options(mesh)
    if _may_add_remat(run):
        options = disable_remat_pass(options or {}, mesh)
    update: dict[str, Any] = {"ema": run.ema, "on_nonfinite": run.on_nonfinite}
    if run.ema is not None and run.recipe == 1:
        update["ema_warmup"] = False
    step = jax.jit(
        strategy.make_step(gradient, plan.shapes, bool(manual), **update),
        donate_argnums=0,
        # The state keeps its shardings, so that the donated buffers can be reused and
        # the next step is not compiled again.
        out_shardings=(plan.shardings, None),
        compiler_options=(options or {}) | extra_options,
    )
    return step, cache(manual.report) if manual and manual.report else None


def _may_add_remat(run: config.Run) -> bool:
    """Returns whether the fit has a smaller policy to take if the step is too large."""
    model = run.model
    if not isinstance(model, config.GPT) or run.island:
        return False
    return is_auto(model, "remat") and model.remat != "block"


def _choose_balance_loss(plan: StatePlan) -> float | None:
    """Returns the coefficient of the load balancing loss; None without experts."""
    run = plan.run
    if plan.model.routed is None:
        return None
    if run.balance_loss is not None:
        return run.balance_loss
    # transformers also fine-tunes without it, unless it is asked for.
    return BALANCE_LOSS if run.init.path is None and run.recipe != 1 else 0.0


def _build_gradient(plan: StatePlan, with_counts: bool) -> Gradient:
    """Returns the gradient function whose collectives the compiler inserts."""
    tokens = micro_batch_tokens(plan.run, plan.mesh)

    def gradient(
        params: chex.ArrayTree,
        batch: Batch,
        *frozen: chex.ArrayTree | None,
        swap: Route | None = None,
        step: Any = None,
    ) -> tuple[Any, ...]:
        dropout = None
        if rate := plan.run.lora_dropout:
            dropout = rate, jax.random.fold_in(jax.random.key(plan.run.seed), step)
        model = plan.route_model(swap) if swap else plan.model
        return mean_gradient(
            params,
            batch if tokens is None else split_micro_batches(batch, tokens),
            *frozen,
            apply=VariablesApply(model.routed or model),
            z_loss=plan.run.z_loss,
            with_counts=with_counts,
            balance_loss=_choose_balance_loss(plan),
            dpo_beta=plan.run.dpo_beta,
            dropout=dropout,
        )

    return RandomGradient(gradient) if plan.run.lora_dropout else gradient


def make_job_mesh(run: config.Run) -> Mesh:
    """Returns `fit_mesh` over the job's devices; all processes must call it."""
    return fit_mesh(run, jax.devices(), _measure_delays(run))


def fit_mesh(
    run: config.Run, devices: Sequence[Any], delay: np.ndarray | None = None
) -> Mesh:
    """Returns `run.mesh` over as many of the devices as can shard the batch."""
    by_process = collections.Counter(device.process_index for device in devices)
    shape = choose_mesh_shape(
        run,
        list(by_process.values()),
        on_cpu=devices[0].platform == "cpu",
        supervised=STATUS_FILE_ENV in os.environ,
    )
    return make_partial_mesh(shape, devices, delay)


def _measure_delays(run: config.Run) -> np.ndarray | None:
    # Two processes have a single link, so there is nothing to choose.
    planned = run.health.plan_mesh and jax.process_count() > 2
    return measure_link_delays() if planned else None


def build_valid_program(run: config.Run, vocab: int, mesh: Mesh) -> Program:
    """Builds a program to train with; raises ConfigError if fields are incompatible."""
    checks.check_counts(run)
    program = build_program(run, vocab, mesh=mesh)
    checks.validate(program.run, config.MeshShape(**mesh.shape))
    return program


def micro_batch_tokens(run: config.Run, mesh: Mesh) -> int | None:
    """Returns the size to split micro-batches to; None: they stay as configured."""
    # In a user's own model, the sequences of a batch may interact.
    splits = isinstance(run.model, config.GPT) and mesh.size == 1
    on_cpu = mesh.devices.flat[0].platform == "cpu"
    return CPU_MICRO_BATCH_TOKENS if splits and on_cpu else None
