"""Rejects a run whose fields are out of range or incompatible, before compilation."""

from jaxlab.config import GPT, Parallel, Run
from jaxlab.core.model import SupportsMeshCheck, implements
from jaxlab.data.packing import LENGTH_UNIT
from jaxlab.errors import ConfigError
from jaxlab.optimizers import NoLoCo, SupportsReplicas, get_inner
from jaxlab.parallel.mesh_config import MeshShape, check_multiple


def validate(run: Run, mesh: MeshShape) -> None:
    """Raises ConfigError on out-of-range or incompatible fields of a resolved run."""
    check_counts(run)
    if run.ema is not None and not 0 < run.ema < 1:
        raise ConfigError(f"ema is {run.ema}, and must be between 0 and 1")
    for name in ("z_loss", "balance_loss"):
        if not (getattr(run, name) or 0) >= 0:  # also rejects NaN
            raise ConfigError(f"{name} is {getattr(run, name)}, and must be at least 0")
    if not 0 < run.dpo_beta < float("inf"):
        raise ConfigError(f"dpo_beta is {run.dpo_beta}, and must be a positive number")
    if run.checkpoint.keep_last < 1:
        raise ConfigError(
            f"checkpoint.keep_last is {run.checkpoint.keep_last}, and "
            "must be at least 1, or there is nothing to resume from"
        )
    _check_keep_every(run)
    if not 0 <= run.checkpoint.snapshot_seconds < float("inf"):
        raise ConfigError(
            f"checkpoint.snapshot_seconds is {run.checkpoint.snapshot_seconds}, and "
            "must be 0 (none) or a number of seconds"
        )
    if run.health.sdc_check_every < 0:
        raise ConfigError(
            f"health.sdc_check_every is {run.health.sdc_check_every}, and must be a "
            "number of steps, or 0 (never)"
        )
    check_strategy(run)
    if run.parallel.microbatches < 0:
        raise ConfigError(
            f"parallel.microbatches is {run.parallel.microbatches}, and must be at "
            "least 1, or 0 (four for each stage)"
        )
    routing = run.optimizer.routing if isinstance(run.optimizer, NoLoCo) else "fixed"
    if routing != "fixed" and mesh.stage == 1:
        raise ConfigError(
            f"optimizer.routing {routing} is between the stages of a pipeline, and "
            "mesh.stage is 1: set --mesh.stage 2, or --optimizer.routing fixed"
        )
    check_batch_size(run, mesh)
    if implements(run.model, SupportsMeshCheck):
        run.model.check(mesh)
    mode = run.parallel.overlap
    if run.parallel.is_manual and run.seq_len % mesh.tensor:
        raise ConfigError(
            f"seq_len {run.seq_len} is not a multiple of mesh.tensor {mesh.tensor}, "
            f"but parallel.overlap {mode} shards the sequence dimension; change either "
            "value, or pass --parallel.overlap off"
        )
    if run.parallel.is_manual and run.data.pack_len and LENGTH_UNIT % mesh.tensor:
        raise ConfigError(
            f"data.pack_len gives multiples of {LENGTH_UNIT} tokens, which mesh.tensor "
            f"{mesh.tensor} does not divide; pass --parallel.overlap off"
        )


def _check_keep_every(run: Run) -> None:
    every = run.checkpoint.every
    keep_every = run.checkpoint.keep_every
    is_saved = keep_every > 0 and every > 0 and keep_every % every == 0
    if keep_every and not is_saved:
        raise ConfigError(
            f"checkpoint.keep_every is {keep_every}, and must be 0 (none) or a "
            f"positive multiple of checkpoint.every, which is {every}"
        )


def check_counts(run: Run) -> None:
    """Raises ConfigError for a count below 1, with which no program can be built."""
    for name in ("steps", "batch_size", "seq_len", "grad_accum_steps", "log_every"):
        if getattr(run, name) < 1:
            raise ConfigError(f"{name} is {getattr(run, name)}, and must be at least 1")


def check_strategy(run: Run) -> None:
    """Raises ConfigError if more than one setting averages replicas of the model."""
    name = type(run.optimizer).__name__
    inner = get_inner(run.optimizer)
    if run.island and implements(run.optimizer, SupportsReplicas):
        raise ConfigError(
            f"island and optimizer {name} both average replicas of the model; pass "
            "--optimizer adamw (or another single-replica optimizer), or --no-island"
        )
    if inner is not run.optimizer and implements(inner, SupportsReplicas):
        raise ConfigError(
            f"optimizer {name} and optimizer.inner {type(inner).__name__} both average "
            "replicas of the model; pass --optimizer.inner adamw or muon"
        )


def check_nf4(run: Run, parallel: Parallel, tensor: int) -> None:
    """Raises ConfigError if manual collectives would have to gather NF4 weights."""
    if run.frozen_dtype == "nf4" and parallel.is_manual and tensor > 1:
        raise ConfigError(
            f"frozen_dtype is nf4, which parallel.overlap {parallel.overlap} does not "
            "support; pass --parallel.overlap off"
        )


def check_dropout(run: Run, parallel: Parallel, tensor: int) -> None:
    """Raises ConfigError unless `lora_dropout` is possible, in that resolved mode."""
    rate = run.lora_dropout
    if not 0 <= rate < 1:
        raise ConfigError(f"lora_dropout is {rate}, and must be at least 0 and below 1")
    if rate and not isinstance(run.model, GPT):
        raise ConfigError(
            f"lora_dropout is {rate}, but a custom model receives its adapters merged; "
            "set it to 0"
        )
    if rate and parallel.is_manual and tensor > 1:
        raise ConfigError(
            f"lora_dropout is {rate}, which parallel.overlap {parallel.overlap} does "
            "not support; pass --parallel.overlap off"
        )


def check_epochs(run: Run) -> None:
    """Raises ConfigError unless `epochs` is unset or a positive number."""
    if run.epochs is not None and not 0 < run.epochs < float("inf"):
        raise ConfigError(f"epochs is {run.epochs}, and must be a positive number")


def check_batch_size(run: Run, mesh: MeshShape) -> None:
    """Raises ConfigError unless the batch can be sharded over a resolved mesh."""
    shards = mesh.replica * mesh.data * mesh.fsdp
    micro_batch = run.batch_size // run.grad_accum_steps
    check_multiple(
        run.batch_size, "batch_size", run.grad_accum_steps, "grad_accum_steps"
    )
    check_multiple(
        micro_batch,
        "batch_size / grad_accum_steps",
        shards,
        "mesh.replica x data x fsdp",
    )
