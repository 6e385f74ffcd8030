"""What each field of a run does: in a new run, with `init.path`, and on a resume."""

import dataclasses
from typing import Any, NamedTuple

import jax

from jaxlab import config

MODES = ("new", "init", "resume")


@dataclasses.dataclass(frozen=True)
class Bigram:
    """A model with a table, a hidden matrix and a bias, which is quick to trace."""

    def build(self, vocab):
        def init(key):
            table, kernel = jax.random.split(key)
            return {
                "table": jax.random.normal(table, (vocab, 8)),
                "hidden": {
                    "kernel": jax.random.normal(kernel, (8, 4)),
                    "bias": jax.numpy.ones(4),
                },
                "head": jax.random.normal(key, (4, vocab)),
            }

        def apply(weights, tokens, segments=None):
            hidden = weights["hidden"]
            x = weights["table"][tokens] @ hidden["kernel"] + hidden["bias"][None, None]
            return jax.numpy.tanh(x) @ weights["head"]

        return init, apply


class Row(NamedTuple):
    """Another value of a field, and what that changes."""

    value: Any
    effects: str
    """For each of `MODES`, or once for all: step, batches, weights, output, warning or
    error."""
    context: str = "plain"
    """The key in `CONTEXTS` of the run in which the value is set."""


class Elsewhere(NamedTuple):
    """A test file for a field that needs a peer, a fault or an accelerator."""

    path: str
    name: str = ""
    """The field's name in that file, if it is another one."""


GPT = config.GPT(layers=1, width=16, heads=2, mlp=32, vocab=320)
SGD = config.Optax("sgd", clip=None, schedule="constant", warmup=0)
WITH_GPT = {"model": GPT, "optimizer": SGD}
"""The model's fields need no optimizer state, which is slow to lower and to restore."""
REPLICAS = {"mesh": config.MeshShape(replica=4)}
CONTEXTS = {
    "plain": {},
    "wsd": {"optimizer": config.AdamW(warmup=1, schedule="wsd")},
    "optax": {"optimizer": config.Optax("lion", warmup=1, schedule="wsd")},
    "noloco": {"optimizer": config.NoLoCo(), **REPLICAS},
    "quantized": {"optimizer": config.NoLoCo(comm_dtype="int8"), **REPLICAS},
    "gossip": {"optimizer": config.Gossip(), **REPLICAS},
    "ema": {"ema": 0.9},
    "lora": {"lora": config.LoRA(rank=2)},
    "one device": {"batch_size": 1},
    "sample": {
        "batch_size": 1,
        "sample": config.Sample(tokens=8, temperature=5.0),
        "evaluate.every": 0,
        "checkpoint.every": 0,
    },
    "records": {"data.corpus": "records.jsonl"},
    "pairs": {"data.corpus": "pairs.jsonl", "data.overlong": "truncate"},
    "gpt": WITH_GPT,
    "qk_norm": {**WITH_GPT, "model.qk_norm": True},
    "window": {**WITH_GPT, "model.window": 4},
    "scaled": {
        **WITH_GPT,
        "model.rope_scaling": config.RopeScaling(original_length=64),
    },
    "experts": {**WITH_GPT, "model.experts": 3},
    "top1": {**WITH_GPT, "model.experts": 3, "model.experts_per_token": 1},
    "scan": {**WITH_GPT, "model.layers": 2, "model.scan": True},
    "tensor": {**WITH_GPT, "mesh.tensor": 2},
    "stages": {**WITH_GPT, "model.layers": 2, "model.scan": True, "mesh.stage": 2},
}

SIZE = "step error error"
"""The weights fix it."""
SETTING = "step step error"
"""It changes the model, but not the shape of a weight."""
ISLAND_GROUP = "tests/islands/test_group.py"
ISLAND_LOOP = "tests/islands/test_streaming_loop.py"
ROWS = {
    "Run.out": Row("/dev/null/run", "error"),
    "Run.steps": Row(9, "step"),
    "Run.epochs": Row(0.5, "step"),
    "Run.seed": Row(1, "batches"),
    "Run.batch_size": Row(16, "batches"),
    "Run.seq_len": Row(8, "batches"),
    "Run.grad_accum_steps": Row(2, "step"),
    "Run.z_loss": Row(1e-4, "step"),
    "Run.balance_loss": Row(0.1, "step", "experts"),
    "Run.dpo_beta": Elsewhere("tests/training/test_dpo.py"),
    "Run.lora_dropout": Elsewhere("tests/core/test_lora_dropout.py"),
    "Run.ema": Row(0.99, "step", "ema"),
    "Run.recipe": Row(1, "step", "ema"),
    "Run.on_nonfinite": Row("skip", "step"),
    "Run.allow_change": Elsewhere("tests/test_config_resume.py"),
    "Run.log_every": Row(2, "output", "one device"),
    "Run.profile": Elsewhere("tests/training/test_profiler.py"),
    "Run.loggers": Row(("jsonl",), "output", "one device"),
    "Run.trainable": Row("bias", SETTING),
    "Run.frozen_dtype": Row("bfloat16", "step step error", "lora"),
    "Run.trainable_tokens": Row((3,), "error"),
    "Run.model_overrides": Row(("theta",), "warning error warning", "gpt"),
    "Run.deterministic": Elsewhere("tests/training/fit/test_device_matrix.py"),
    "Init.path": Row("other", "weights weights error"),
    "Init.revision": Row("9", "error"),
    "Init.adapter": Row("other", "error"),
    "LoRA.rank": Row(3, SETTING, "lora"),
    "LoRA.alpha": Row(8.0, SETTING, "lora"),
    "LoRA.target_modules": Row("kernel", SETTING, "lora"),
    "Data.corpus": Row("records.jsonl", "batches batches error"),
    "Data.tokenizer": Row("bpe:270", "batches error error"),
    "Data.text_field": Row("title", "batches", "records"),
    "Data.eval_fraction": Row(0.5, "batches"),
    "Data.isolate_documents": Row(True, "batches"),
    "Data.cache": Row("/dev/null/cache", "error"),
    "Data.threads": Elsewhere("tests/data/test_token_files.py"),
    "Data.encoding": Row("cp1252", "batches", "records"),
    "Data.validation": Row("records.jsonl", "batches"),
    "Data.columns": Row(("prompt=completion", "response=prompt"), "batches", "pairs"),
    "Data.overlong": Row("split", "batches", "pairs"),
    "Data.share_prefixes": Elsewhere("tests/training/test_shared_prefixes.py"),
    "Data.pack_len": Elsewhere("tests/training/test_step_size.py"),
    "Data.allow_omissions": Elsewhere("tests/training/test_omissions.py"),
    "Data.order_version": Row(1, "batches batches error", "pairs"),
    "Data.release": Elsewhere("tests/training/test_evaluation_rows.py"),
    "Data.mix": Row(("records.jsonl=0.5",), "batches batches error"),
    "Data.allow_change": Elsewhere("tests/training/test_run_inputs.py"),
    "Evaluate.every": Row(1, "output", "one device"),
    "Evaluate.batches": Row(2, "batches"),
    "Evaluate.holdout_fraction": Row(0.99, "batches"),
    "Evaluate.version": Row(1, "batches"),
    "Checkpoint.every": Row(1, "output", "one device"),
    "Checkpoint.keep_last": Row(1, "output", "one device"),
    "Checkpoint.keep_best": Row(-1, "error"),
    "Checkpoint.keep_every": Elsewhere("tests/training/test_retention.py"),
    "Checkpoint.snapshot_seconds": Elsewhere("tests/checkpoint/test_snapshot.py"),
    "Checkpoint.snapshot_folder": Elsewhere("tests/checkpoint/test_replication.py"),
    "Sample.prompt": Row("class ", "output", "sample"),
    "Sample.tokens": Row(2, "output", "sample"),
    "Sample.temperature": Row(0.0, "output", "sample"),
    "Sample.top_k": Row(1, "output", "sample"),
    "Sample.top_p": Row(0.01, "output", "sample"),
    "Health.plan_mesh": Elsewhere("tests/health/planning/test_topology.py"),
    "Health.sdc_check_every": Elsewhere("tests/training/test_silent_corruption.py"),
    "Health.monitor": Row(True, "output", "one device"),
    "MeshShape.replica": Row(2, "step"),
    "MeshShape.data": Row(3, "error"),
    "MeshShape.fsdp": Row(2, "step", "gpt"),
    "MeshShape.tensor": Row(2, "step", "gpt"),
    "MeshShape.stage": Row(2, "step", "scan"),
    "Parallel.overlap": Row("plain", "step", "tensor"),
    "Parallel.microbatches": Row(1, "step", "stages"),
    # One of the three alone is an error; tests/multi sets them together.
    "Distributed.coordinator": Row("127.0.0.1:1", "error"),
    "Distributed.processes": Row(2, "error"),
    "Distributed.index": Row(1, "error"),
    "GPT.vocab": Row(384, SETTING, "gpt"),
    "GPT.layers": Row(2, SIZE, "gpt"),
    "GPT.width": Row(32, SIZE, "gpt"),
    "GPT.heads": Row(4, SIZE, "gpt"),
    "GPT.kv_heads": Row(1, SIZE, "gpt"),
    "GPT.head_dim": Row(4, SIZE, "gpt"),
    "GPT.mlp": Row(64, SIZE, "gpt"),
    "GPT.activation": Row("geglu", SETTING, "gpt"),
    "GPT.tied": Row(False, SIZE, "gpt"),
    "GPT.qk_norm": Row(True, SIZE, "gpt"),
    "GPT.qk_norm_over": Row("heads", SIZE, "qk_norm"),
    "GPT.norms": Row("both", SIZE, "gpt"),
    "GPT.biases": Row(("qkv",), SIZE, "gpt"),
    "GPT.rope_theta": Row(1e6, SETTING, "gpt"),
    "GPT.rope_scaling": Row(config.RopeScaling(kind="linear"), SETTING, "gpt"),
    "GPT.norm_eps": Row(1e-6, SETTING, "gpt"),
    "GPT.window": Row(4, SETTING, "gpt"),
    "GPT.pattern": Row(("no_rope",), SETTING, "gpt"),
    "GPT.window_rope_theta": Row(100.0, SETTING, "window"),
    "GPT.experts": Row(4, SIZE, "experts"),
    "GPT.experts_per_token": Row(1, SETTING, "experts"),
    "GPT.experts_sum_to_one": Row(False, SETTING, "experts"),
    "GPT.unweighted_top1": Row(True, SETTING, "top1"),
    "GPT.blocks": Elsewhere("tests/models/test_blocks.py"),
    "GPT.layer_inputs": Elsewhere("tests/models/test_blocks.py"),
    "GPT.family": Elsewhere("tests/models/test_blocks.py"),
    "GPT.scan": Row(True, "step", "gpt"),
    "GPT.remat": Row("block", "step", "gpt"),
    "GPT.dtype": Row("bfloat16", SETTING, "gpt"),
    "Scales.embedding": Row(2.0, SETTING, "gpt"),
    "Scales.residual": Row(0.5, SETTING, "gpt"),
    "Scales.attention": Row(0.1, SETTING, "gpt"),
    "Scales.attention_cap": Row(5.0, SETTING, "gpt"),
    "Scales.logits": Row(2.0, SETTING, "gpt"),
    "Scales.logits_cap": Row(5.0, SETTING, "gpt"),
    "RopeScaling.factor": Row(2.0, SETTING, "scaled"),
    "RopeScaling.low_freq_factor": Row(0.5, SETTING, "scaled"),
    "RopeScaling.high_freq_factor": Row(16.0, SETTING, "scaled"),
    "RopeScaling.original_length": Row(1024, SETTING, "scaled"),
    "RopeScaling.kind": Row("linear", SETTING, "scaled"),
    "RopeScaling.magnitude": Row(1.5, SETTING, "scaled"),
    "AdamW.lr": Row(0.1, "step"),
    "AdamW.b1": Row(0.5, "step"),
    "AdamW.b2": Row(0.5, "step"),
    "AdamW.eps": Row(1e-4, "step"),
    "AdamW.weight_decay": Row(0.3, "step"),
    "AdamW.clip": Row(0.0, "step"),
    "AdamW.schedule": Row("constant", "step"),
    "AdamW.warmup": Row(3, "step"),
    "AdamW.decay_fraction": Row(0.5, "step", "wsd"),
    "AdamW.end_factor": Row(0.5, "step"),
    "AdamW.warmup_from_zero": Row(True, "step"),
    "Optax.name": Row("adam", SETTING, "optax"),
    "Optax.options": Row({"b1": 0.5}, "step", "optax"),
    "Optax.lr": Row(0.1, "step", "optax"),
    "Optax.clip": Row(0.0, "step", "optax"),
    "Optax.schedule": Row("constant", "step", "optax"),
    "Optax.warmup": Row(3, "step", "optax"),
    "Optax.decay_fraction": Row(0.5, "step", "optax"),
    "Optax.end_factor": Row(0.5, "step", "optax"),
    "Optax.muon_per_layer": Row(False, "warning", "optax"),
    "NoLoCo.inner": Row(config.AdamW(lr=0.1), "step", "noloco"),
    "NoLoCo.inner_steps": Row(3, "step", "noloco"),
    "NoLoCo.outer_lr": Row(0.6, "step", "noloco"),
    "NoLoCo.momentum": Row(0.3, "step", "noloco"),
    "NoLoCo.gamma": Row(0.8, "step", "noloco"),
    "NoLoCo.nesterov": Row(True, "step", "noloco"),
    "NoLoCo.pairing": Row("random", "step", "noloco"),
    "NoLoCo.group_size": Row(4, "step", "noloco"),
    "NoLoCo.exchange": Row("pair", "step", "noloco"),
    "NoLoCo.comm_dtype": Row("bfloat16", "step", "noloco"),
    "NoLoCo.error_feedback": Row(True, "step", "quantized"),
    "NoLoCo.exchange_inner": Row(("mu",), "step", "noloco"),
    "NoLoCo.routing": Row("step", "error", "noloco"),
    "NoLoCo.correct_drift": Row(True, "step step error", "noloco"),
    "Gossip.correct_drift": Row(True, "step step error", "gossip"),
    "Gossip.steer": Row(False, "step", "gossip"),
    "Gossip.inner": Row(config.AdamW(lr=0.1, b1=0.0), "step", "gossip"),
    "Gossip.bits": Row(4, "step", "gossip"),
    "Gossip.inner_steps": Row(3, "step", "gossip"),
    "Gossip.momentum": Row(0.5, "step", "gossip"),
    "Gossip.direct": Row(0.5, "step", "gossip"),
    "Gossip.overlap": Row(False, "step", "gossip"),
    "Gossip.fan_out": Row(True, "step", "gossip"),
    "Island.name": Elsewhere(ISLAND_LOOP),
    "Island.rendezvous": Elsewhere(ISLAND_LOOP),
    "Island.address": Elsewhere(ISLAND_LOOP),
    "Island.key": Elsewhere("tests/islands/test_connect.py"),
    "Island.relay": Elsewhere(ISLAND_LOOP),
    "Island.max_mbit": Elsewhere(ISLAND_LOOP),
    "Island.may_differ": Elsewhere(ISLAND_GROUP),
}

SCHEDULE = "lr clip schedule warmup decay_fraction end_factor".split()
PERMISSIONS = {
    **dict.fromkeys(
        [
            *(f"Run.{x}" for x in "seed seq_len z_loss balance_loss ema".split()),
            *("Data.isolate_documents", "Data.overlong", "Evaluate.batches"),
            *(f"AdamW.{x}" for x in "b1 b2 eps weight_decay warmup_from_zero".split()),
            *(f"{x}.{name}" for x in ("AdamW", "Optax") for name in SCHEDULE),
            *("Optax.muon_per_layer", "NoLoCo.inner", "Gossip.inner"),
        ],
        "allow_change",
    ),
    "Data.eval_fraction": "data.allow_change",
    "Data.validation": "data.allow_change",
    "Data.text_field": "data.allow_change",
    "Data.encoding": "data.allow_change",
    "Data.columns": "data.allow_change",
}
"""The fields whose change a resume refuses, and the field that permits each change."""
