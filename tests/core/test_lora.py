"""LoRA and partial fine-tuning, and the storage of frozen weights."""

import dataclasses
import json
import os
import shutil
import signal
from functools import partial
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from jaxlab import checkpoint, config
from jaxlab.checkpoint import snapshot
from jaxlab.cli import run_command
from jaxlab.core import lora
from jaxlab.core.model import VariablesApply
from jaxlab.core.param_types import (
    AdaptedMatrix,
    LowRank,
    materialize,
    merge_params,
    quantize_int8,
)
from jaxlab.core.state import device_bytes
from jaxlab.core.step import mean_gradient
from jaxlab.data import Batch
from jaxlab.data.tokenizer import byte_tokenizer
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import hf
from jaxlab.parallel.mesh import make_mesh
from jaxlab.train import train
from jaxlab.training import restore, run_info, trained
from jaxlab.training.inputs import resolve_init
from jaxlab.training.program import build_program
from tests.models.support.gpt import make_model
from tests.support.cases import campaign, slow_after
from tests.support.runs import losses, tiny, write_corpus

assert_trees_equal = partial(jax.tree.map, np.testing.assert_array_equal)
LORA = config.LoRA(rank=2)


def quiet(line):
    """Discards a log message."""


def make_batch(count=8, length=16, seed=0):
    rng = np.random.default_rng(seed)
    tokens = rng.integers(0, 256, (1, count, length + 1)).astype(np.int32)
    ones = np.ones((1, count, length), np.float32)
    return Batch(tokens[..., :-1], tokens[..., 1:], ones, None)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """A Hugging Face folder with a tiny model and the byte tokenizer."""
    folder = tmp_path_factory.mktemp("base") / "model"
    shape = config.GPT(layers=2, width=16, heads=2, mlp=32, vocab=320)
    hf.save(folder, *make_model(shape), byte_tokenizer())
    return folder


def lora_run(base, tmp_path, **fields):
    """Returns the tiny run, fine-tuning `base` with LoRA on scanned layers."""
    # With a constant rate, runs of any length share their compiled step.
    optimizer = config.AdamW(lr=1e-2, warmup=2, schedule="constant")
    defaults = {"lora": LORA, "model": config.GPT(scan=True), "optimizer": optimizer}
    run = tiny(tmp_path, init=config.Init(str(base)), **defaults | fields)
    return resolve_init(run)


def one_device():
    return make_mesh(config.MeshShape(), devices=jax.devices()[:1])


def initialize(run):
    """Returns a run's program and initial state."""
    program = build_program(run, 257)
    return program, restore.initial_state(program)


@pytest.mark.slow
def test_frozen_weights_reach_the_device_in_their_storage_dtype(base, tmp_path):
    program = build_program(lora_run(base, tmp_path, frozen_dtype="bfloat16"), 257)
    loaded = restore._load_init_weights(program, lambda plan, path, x: x)
    _, exact = hf.load_params(base, program.run.model)
    stored = jax.tree.map(
        lambda x, y: np.asarray(x).astype(y.dtype), exact, program.abstract.frozen
    )
    assert loaded["embedding"].dtype == jnp.bfloat16
    chex.assert_trees_all_equal(jax.device_get(loaded), stored, strict=True)


# ----------------------------------------------------------------- adapters


@pytest.mark.parametrize("experts", slow_after(1, [0, 4]))
def test_lora_starts_at_the_base_model_and_matches_the_dense_gradient(
    tmp_path, experts
):
    shape = config.GPT(layers=1, width=16, heads=2, mlp=32, remat="dots")
    shape = dataclasses.replace(shape, experts=experts)
    run = tiny(tmp_path, model=shape, lora=LORA)
    program = build_program(run, 257, mesh=one_device())
    state, batch = program.init(), make_batch(count=2)
    gradient = partial(mean_gradient, apply=VariablesApply(program.model))
    full_weights = jax.jit(program.model.init)(jax.random.key(run.seed))

    def dense_weights(params):
        """Materializes each W + scale * a @ b."""
        return materialize(merge_params(params, state.frozen))

    @jax.jit
    def compare(params):
        dense, vjp = jax.vjp(dense_weights, params)
        dense_gradient, loss = gradient(dense, batch)
        return gradient(params, batch, state.frozen), (vjp(dense_gradient)[0], loss)

    assert_trees_equal(jax.jit(dense_weights)(state.params), full_weights)
    modified = jax.tree.map(lambda x: np.asarray(x) + 0.05, state.params)  # b is not 0
    actual, expected = compare(modified)
    assert len(jax.tree.leaves(actual[0])) == 14
    chex.assert_trees_all_close(actual, expected, atol=1e-5, rtol=1e-4)


@pytest.mark.slow
def test_adapters_share_a_draw_and_differ(tmp_path):
    shape = config.GPT(layers=3, width=16, heads=2, mlp=32)
    program = build_program(tiny(tmp_path, model=shape, lora=LORA), 257)
    weights = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), program.weight_shapes)
    split = jax.jit(lambda *args: lora.split_params(program.tuning, *args)[0])
    text = str(jax.make_jaxpr(split)(weights, jax.random.key(0)))
    assert text.count("name=_uniform") == 1
    adapters = split(weights, jax.random.key(0))
    a = [np.asarray(x) for x in jax.tree.leaves(adapters)[::2]]
    assert len({x.tobytes() for x in a}) == 21
    assert all(0.7 < np.abs(x).max() * len(x) ** 0.5 <= 1 for x in a)


def addresses(tree):
    """Returns the memory addresses of all shards."""
    shards = [s.data for x in jax.tree.leaves(tree) for s in x.addressable_shards]
    return [x.unsafe_buffer_pointer() for x in shards]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["int8", campaign("float32")])
def test_step_does_not_copy_frozen_weights(base, tmp_path, dtype):
    run = lora_run(base, tmp_path, frozen_dtype=dtype)
    program, state = initialize(run)
    before = jax.tree.map(
        np.array, jax.jit(partial(jax.tree.map, jnp.copy))(state.frozen)
    )
    pointers = addresses(state.frozen)
    for seed in range(2):
        state, metrics = program.step(state, make_batch(seed=seed))
    assert np.isfinite(metrics["loss"]) and int(state.step) == 2
    assert_trees_equal(jax.device_get(state.frozen), before)
    assert addresses(state.frozen) == pointers


@pytest.mark.slow
def test_reported_memory_matches_the_state(base, tmp_path):
    run = lora_run(base, tmp_path, frozen_dtype="int8", ema=0.9)
    program, state = initialize(run)
    state_bytes = sum(
        x.addressable_shards[0].data.nbytes for x in jax.tree.leaves(state)
    )
    assert state_bytes == device_bytes(program.abstract)
    lines = [*run_info.format_trainable(program)]
    assert "LoRA of rank 2 on 14 matrices" in lines[0]


@pytest.mark.slow
def test_int8_weights_are_never_dequantized_all_at_once(tmp_path):
    shape = config.GPT(layers=4, width=128, heads=2, mlp=512, vocab=320)
    run = tiny(
        tmp_path, model=shape, lora=config.LoRA(2, target_modules="0/attention/q")
    )

    def temporary(dtype):
        stored = dataclasses.replace(run, frozen_dtype=dtype)
        program = build_program(stored, 257, mesh=one_device())
        compiled = program.step.lower(program.abstract, make_batch(1, 4)).compile()
        return compiled.memory_analysis().temp_size_in_bytes, program.weight_shapes

    (int8_bytes, full_weights), (float32_bytes, _) = (
        temporary("int8"),
        temporary("float32"),
    )
    weights = sum(x.size for x in jax.tree.leaves(full_weights))
    assert int8_bytes - float32_bytes < 2 * weights  # all at once would be 4


@pytest.mark.slow
@settings(max_examples=50)
@given(
    arrays(
        np.float32,
        (3, 5, 4),
        elements=st.floats(-(2.0**99), 2.0**99, width=32, allow_subnormal=False),
    )
)
def test_int8_error_is_bounded_per_output(x):
    actual = np.asarray(quantize_int8(jnp.asarray(x)).astype(jnp.float32), np.float64)
    largest = np.abs(x).max(axis=-2, keepdims=True).astype(np.float64)
    assert (np.abs(actual - x) <= largest / 254 * (1 + 1e-5) + 1e-37).all()


@pytest.mark.slow
@pytest.mark.campaign
def test_replicas_share_frozen_weights(base, tmp_path):
    """CI has replicas with LoRA in test_lookup_tables.py and test_warm_start.py."""
    optimizer = config.NoLoCo(config.AdamW(lr=1e-2, warmup=2), inner_steps=2)
    mesh = config.MeshShape(replica=4, fsdp=2)
    run = lora_run(base, tmp_path, optimizer=optimizer, mesh=mesh, frozen_dtype="int8")
    program, before = initialize(run)
    state = train(run, quiet)
    assert_trees_equal(jax.device_get(state.frozen), jax.device_get(before.frozen))
    assert state.frozen["embedding"].shape == program.weight_shapes["embedding"].shape
    adapter = state.params["layers"]["mlp"]["up"]["kernel"]
    assert adapter.b.shape == (4, 2, 2, 32) and np.ptp(adapter.b, axis=0).max() > 0
    fewer = dataclasses.replace(run, mesh=dataclasses.replace(mesh, replica=2, data=2))
    assert train(fewer, quiet).step.tolist() == [6, 6]  # restored, with no step to run
    assert trained.load_trained(run.out).params["embedding"].shape == (320, 16)
    assert losses(run.out)[-1] < losses(run.out)[0]


# --------------------------------------------------------- runs and their folders


@pytest.mark.slow
def test_lora_run_resumes_and_loads(base, tmp_path):
    run = lora_run(base, tmp_path, frozen_dtype="int8")
    uninterrupted = dataclasses.replace(run, out=str(tmp_path / "whole"))
    state = train(uninterrupted, quiet)

    def interrupt(line):
        if line.startswith("step 3/") and "tokens/s" in line:
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(UserError, match="stopped by SIGTERM after step [345];"):
        train(run, interrupt)
    assert_trees_equal(jax.device_get(train(run, quiet)), jax.device_get(state))
    assert losses(run.out) == losses(uninterrupted.out)

    metadata = json.loads(
        Path(run.out, "checkpoints/6/description/metadata").read_text()
    )
    assert not [name for name in metadata["leaves"] if name.startswith("frozen")]

    loaded = trained.load_trained(run.out)
    assert {x.dtype for x in jax.tree.leaves(loaded.params)} == {jnp.dtype("float32")}
    assert_trees_equal(
        loaded.params, materialize(merge_params(state.params, state.frozen))
    )
    _, trainable = trained.load_trainable(run.out)
    name = "layers/mlp/up/kernel"
    assert len(trainable) == 7 and trainable[name].scale == 16
    assert_trees_equal(trainable[name], state.params["layers"]["mlp"]["up"]["kernel"])


@pytest.mark.slow
@pytest.mark.campaign
def test_commands_fine_tune_and_generate(base, tmp_path, capsys):
    """CI runs `test_language_model_commands` of training/test_paths.py."""
    corpus = write_corpus(tmp_path / "corpus")
    out, flags = tmp_path / "run", f"--init.path {base} --data.corpus {corpus}"
    flags += f" --out {out} --data.cache {tmp_path} --lora.rank 2 --frozen-dtype int8"
    flags += " --steps 2 --seq-len 16 --sample.tokens 0"
    run_command(["train", "finetune_hf", *flags.split()])
    output = capsys.readouterr().out
    assert "LoRA of rank 2 on 14 matrices" in output and "step 2/2: eval/loss" in output
    run_command(["generate", str(out), "--prompt", "def ", "--tokens", "3"])
    assert capsys.readouterr().out.startswith("def ")


def test_snapshot_omits_frozen_weights(base, tmp_path):
    program, state = initialize(lora_run(base, tmp_path))
    tokenizer, saved_state = byte_tokenizer(), restore.to_checkpoint(program, state)
    assert "frozen" not in saved_state._fields
    description = restore.describe_checkpoint(program, tokenizer.fingerprint)
    with (
        checkpoint.open_checkpoints(tmp_path / "checkpoints") as checkpoints,
        snapshot.open_snapshots(tmp_path / "checkpoints/snapshots", 1.0) as snapshots,
    ):
        snapshots.save(2, saved_state, description)
        snapshots.wait()
        restored = restore.restore_state(
            checkpoints, program, tokenizer, quiet, snapshots
        )
    assert restored is not None and restored[1] == 2
    assert_trees_equal(jax.device_get(restored[0]), jax.device_get(state))


@pytest.mark.slow
def test_frozen_weights_are_located_and_verified(base, tmp_path, monkeypatch):
    monkeypatch.chdir(base.parent)
    folder = shutil.copytree(base, base.parent / "copy")
    run = lora_run("copy", tmp_path, steps=2, frozen_dtype="int8")
    train(run, quiet)
    monkeypatch.chdir(tmp_path)  # the relative path in config.json is now invalid
    loaded = trained.load_trained(run.out)

    other = shutil.copytree(folder, tmp_path / "other")
    params = jax.tree.map(lambda x: np.asarray(x) + 1, hf.load_params(other)[1])
    (other / "model.safetensors").unlink()
    shutil.rmtree(other)
    hf.save(other, loaded.model, params, byte_tokenizer())
    modified = dataclasses.replace(run, init=config.Init(str(other)), steps=3)
    with pytest.raises(
        UserError, match=f"{folder}, and {other} has other ones; .*init"
    ):
        train(modified, quiet)

    folder.rename(tmp_path / "moved")
    with pytest.raises(UserError, match="has none; pass their folder"):
        trained.load_trained(run.out)
    assert len(trained.load_trainable(run.out)[1]) == 7  # needs no frozen weights
    with pytest.raises(UserError, match="there is no folder copy; set --init.path"):
        train(run, quiet)
    relocated = dataclasses.replace(modified, init=config.Init(str(tmp_path / "moved")))
    assert int(train(relocated, quiet).step) == 3


# ------------------------------------------------------------- named weights


@pytest.mark.slow
def test_trainable_pattern_on_a_random_model(tmp_path):
    optimizer = config.AdamW(lr=1e-2, warmup=2, schedule="constant")
    run = tiny(tmp_path, trainable="norm|mlp/down", steps=2, optimizer=optimizer)
    state = train(run, quiet)
    assert sorted(trained.load_trainable(run.out)[1]) == [
        "layer_0/attention_norm/scale",
        "layer_0/mlp/down/kernel",
        "layer_0/mlp_norm/scale",
        "norm/scale",
    ]
    fresh = build_program(run, 257).init()
    assert_trees_equal(state.frozen, fresh.frozen)
    assert state.params["norm"]["scale"].dtype == jnp.float32
    assert np.any(state.params["norm"]["scale"] != fresh.params["norm"]["scale"])
    # They are not loaded from a folder, so the checkpoint has them.
    assert_trees_equal(
        trained.load_trained(run.out).params, merge_params(state.params, state.frozen)
    )
    longer = train(dataclasses.replace(run, steps=3), quiet)
    assert_trees_equal(longer.frozen, fresh.frozen)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"trainable": "layer_7"}, "'layer_7' matches no .*layer_0/mlp/up/kernel"),
        ({"trainable": "("}, "not a regular expression"),
        (
            {"lora": config.LoRA(2, target_modules="norm")},
            "lora.target_modules 'norm' matches no",
        ),
        ({"lora": config.LoRA(-1)}, "lora.rank is -1"),
    ],
    ids=str,
)
def test_invalid_patterns_are_reported(tmp_path, fields, message):
    with pytest.raises(ConfigError, match=message):
        build_program(tiny(tmp_path, **fields), 257)


@pytest.mark.slow
def test_custom_model_receives_plain_arrays(tmp_path):
    @dataclasses.dataclass(frozen=True)
    class Own:
        def build(self, vocab):
            def init(key):
                table, square = jax.random.split(key)
                return {
                    "table": jax.random.normal(table, (vocab, 8)),
                    "square": jax.random.normal(square, (8, 8)),
                }

            def apply(weights, tokens):
                assert all(isinstance(x, jax.Array) for x in weights.values())
                return weights["table"][tokens] @ weights["square"] @ weights["table"].T

            return init, apply

    run = tiny(tmp_path, model=Own(), lora=config.LoRA(2, target_modules="square"))
    program, state = initialize(run)
    assert isinstance(merge_params(state.params, state.frozen)["square"], AdaptedMatrix)
    state, metrics = program.step(state, make_batch())
    assert isinstance(state.params["square"], LowRank) and np.any(
        state.params["square"].b
    )
    with pytest.raises(ConfigError, match="frozen_dtype int8 needs a model"):
        build_program(dataclasses.replace(run, frozen_dtype="int8"), 257)
