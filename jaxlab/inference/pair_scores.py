"""Scores a run's model on preference pairs, with its first weights as the reference."""

import dataclasses
from typing import Any

import jax

from jaxlab import config, data
from jaxlab.core.loss import score_pairs
from jaxlab.core.model import VariablesApply
from jaxlab.core.step import eval_step
from jaxlab.data import prefixes
from jaxlab.data.packing import round_up
from jaxlab.training import restore
from jaxlab.training.inputs.rows import shares_prefixes
from jaxlab.training.loop.reference import summarize_pairs
from jaxlab.training.program import build_program
from jaxlab.training.trained import TrainedModel


def fit_length(run: config.Run, tokens: data.Tokens, context: int) -> config.Run:
    """Returns the run with a `seq_len` for the longest held-out pair, if it may be."""
    flags: Any = tokens.flags("eval")
    pairs = prefixes.index_pairs(tokens.eval, flags, shares_prefixes(run, tokens))
    length = min(round_up(int(pairs.positions_n.max())), context)
    return dataclasses.replace(run, seq_len=length)


def score_held_out_pairs(
    model: TrainedModel, tokens: data.Tokens, sequences: int
) -> dict[str, object]:
    """Returns DPO's metrics on a sample of so many `sequences` of pairs; 0: on all."""
    run = dataclasses.replace(
        model.run,
        model=model.model,
        mesh=config.MeshShape(data=1, fsdp=-1),
        optimizer=config.Optax("sgd"),  # which has no state
        ema=None,
        island=None,
    )
    program = build_program(run, model.tokenizer.vocab_size)
    apply = VariablesApply(program.model)

    @jax.jit
    def evaluate(params: Any, base: Any, batch: data.Batch) -> Any:
        log_odds_bt, chosen_bt = score_pairs(
            base, jax.tree.map(lambda x: x[0], batch), apply=apply
        )
        targets = batch.targets_abt._replace(
            reference=log_odds_bt[None], chosen_reference=chosen_bt[None]
        )
        batch = batch._replace(targets_abt=targets)
        return eval_step(params, batch, apply=apply, dpo_beta=run.dpo_beta)

    with jax.set_mesh(program.mesh):
        base = program.weights(restore.initial_state(program))
    batches = data.eval_batches(
        tokens.eval,
        length=run.seq_len,
        batch=1,
        limit=sequences or None,
        eos=tokens.tokenizer.eos,
        flags=tokens.flags("eval"),
        share_prefixes=shares_prefixes(run, tokens),
    )
    sums = [jax.block_until_ready(evaluate(model.params, base, x)) for x in batches]
    rows = tokens.meta["documents"]["eval"]
    return {**summarize_pairs(sums), "rows": rows, "seq_len": run.seq_len}
