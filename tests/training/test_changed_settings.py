"""Continues from stored weights with other settings, by `init.path` or a resume."""

import dataclasses
import json
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

from jaxlab import checkpoint, config, training
from jaxlab.cli import run_command
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import hf
from jaxlab.optim.gossip_state import Estimates, Recent
from jaxlab.training import restore, resume
from jaxlab.training.inputs import provenance, resolve_init
from jaxlab.training.unused_settings import find_unused_settings
from tests.models.support.gpt import forward, make_model, tokens
from tests.models.support.hf import torch_logits
from tests.training.support.programs import MODEL, TOKENIZER, make_program, store_run
from tests.training.support.reference import unstack

# ------------------------------------------------------------------ init.path


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base") / "model"
    hf.save(folder, *make_model(MODEL), TOKENIZER, context=16)
    return str(folder)


def parse(base, flags, name="finetune_hf"):
    return config.parse([name, "--init.path", base, *flags.split()])


def test_flags_outlast_the_base_model_and_a_stored_config(base, tmp_path):
    flags = "--model.rope_theta=1e6 --model.scales.logits-cap 9 --model.layers 2"
    run = resolve_init(parse(base, f"{flags} --model.no-scan"))
    assert run.model_overrides == ("layers", "rope_theta", "scales.logits_cap")
    assert (run.model.rope_theta, run.model.scales.logits_cap) == (1e6, 9)
    assert run.model.width == MODEL.width
    config.save(run, tmp_path / "again.json")
    assert resolve_init(config.load(tmp_path / "again.json")).model == run.model


@pytest.mark.parametrize("flag", ["no-tied", "activation gelu", "vocab 300"])
def test_flag_that_contradicts_the_weights_is_rejected(base, flag):
    with pytest.raises(ConfigError, match="but the weights of .* need"):
        resolve_init(parse(base, f"--model.{flag}"))


def test_config_of_another_architecture_yields_to_the_weights(base):
    run = dataclasses.replace(config.load("gpt_tiny"), init=config.Init(base))
    assert resolve_init(run).model == hf.load_config(base)


def test_field_of_a_python_config_acts_as_its_flag(base):
    plain = parse(base, "")
    run = dataclasses.replace(
        plain, model=dataclasses.replace(plain.model, rope_theta=50.0, window=4)
    )
    resolved = resolve_init(run)
    assert resolved == resolve_init(
        parse(base, "--model.window 4 --model.rope-theta 50")
    )
    assert resolve_init(resolved) == resolved
    # A run that began when the field was ignored goes on as it was.
    old = dataclasses.replace(run, data=dataclasses.replace(run.data, release="0.9"))
    assert resolve_init(old).model == resolve_init(plain).model


def test_whole_model_that_differs_from_the_base_in_a_setting_is_ambiguous(base):
    run = config.Run(model=dataclasses.replace(MODEL, window=4), init=config.Init(base))
    with pytest.raises(ConfigError, match="pass --model-overrides window"):
        resolve_init(run)
    run = dataclasses.replace(run, model_overrides=("window",))
    assert resolve_init(run).model.window == 4


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_export_of_a_lora_run_has_its_rope_base_and_window(base, tmp_path):
    import transformers

    flags = f"--model.rope-theta 50 --model.window 4 --lora.rank 2 --out {tmp_path}/a"
    store_run(training.build_program(resolve_init(parse(base, flags)), 257))
    run_command(["export", f"{tmp_path}/a", f"{tmp_path}/model", "--dtype", "float32"])
    trained = training.load_trained(tmp_path / "a")
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    x = tokens(2, 12)

    def compute_logits(**fields):
        model = dataclasses.replace(trained.model, **fields)
        return forward(model)({"params": jax.device_get(trained.params)}, x)

    expected = compute_logits(rope_theta=50.0, window=4)
    np.testing.assert_allclose(torch_logits(exported, x), expected, atol=1e-3)
    assert np.abs(compute_logits(rope_theta=1e4) - expected).max() > 0.01
    assert np.abs(compute_logits(window=None) - expected).max() > 0.01
    with pytest.raises(UserError, match="rope_theta is 50.0, but an adapter keeps"):
        run_command(["export", f"{tmp_path}/a", f"{tmp_path}/adapter", "--adapter"])


@pytest.mark.slow
def test_continued_lora_run_keeps_the_settings_of_its_source(base, tmp_path):
    flags = f"--model.rope-theta 50 --lora.rank 2 --out {tmp_path}/a"
    store_run(training.build_program(resolve_init(parse(base, flags)), 257))
    command = parse(f"{tmp_path}/a", f"--lora.rank 2 --out {tmp_path}/b")
    first = resolve_init(command)
    assert first.init.path == base and first.model.rope_theta == 50
    store_run(training.build_program(first, 257))
    source = provenance.Input(provenance.name_base(command.init))
    inputs = provenance.Provenance(source, provenance.Input())
    assert resolve_init(provenance.pin_inputs(command, inputs)).model == first.model


@pytest.mark.parametrize(
    ("model", "name"),
    [
        ({"window_rope_theta": 1.0}, "window_rope_theta"),
        ({"window": 4, "pattern": ("full",)}, "window"),
        ({"qk_norm_over": "heads"}, "qk_norm_over"),
        ({"experts_per_token": 1}, "experts_per_token"),
    ],
)
def test_setting_without_its_feature_is_reported(model, name):
    (message,) = find_unused_settings(config.Run(model=config.GPT(**model)))
    assert message.startswith(f"model.{name} has no effect without --model.")


# ------------------------------------------------------------------ resume


def restore_into(program):
    folder = f"{program.run.out}/checkpoints"
    with jax.set_mesh(program.mesh), checkpoint.open_checkpoints(folder) as stored:
        state, _ = restore.restore_state(stored, program, TOKENIZER, len)
    for x, wanted in zip(*map(jax.tree.leaves, (state, program.abstract)), strict=True):
        assert x.shape == wanted.shape
        assert x.sharding.is_equivalent_to(wanted.sharding, x.ndim)
    return jax.device_get(state)


def clear_statistics(state):
    """Gossip's statistics of each array's last steps start again for other arrays."""

    def is_statistics(x):
        return isinstance(x, Recent | Estimates)

    def clear(x):
        return jax.tree.map(lambda x: 0 * x, x) if is_statistics(x) else x

    return jax.tree.map(clear, state, is_leaf=is_statistics)


SCANNED = dataclasses.replace(MODEL, scan=True, remat="block")
GOSSIP = {"optimizer": config.Gossip(), "mesh": config.MeshShape(replica=2)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "moved"),
    [
        ({"ema": 0.9}, {"mesh": config.MeshShape(stage=2, fsdp=2)}),
        ({"lora": config.LoRA(2), **GOSSIP}, {}),
    ],
)
def test_resume_stacks_the_layers_and_separates_them_again(tmp_path, fields, moved):
    separate = make_program(tmp_path, **fields)
    stored = store_run(separate)
    stacked = make_program(tmp_path, model=SCANNED, **fields | moved)
    state = restore_into(stacked)
    replica = (0,) if stacked.outer else ()
    chex.assert_trees_all_equal(
        unstack(jax.tree.map(lambda x: x[replica], state.params)),
        jax.tree.map(lambda x: x[replica], stored.params),
    )
    description = restore.describe_checkpoint(stacked, TOKENIZER.fingerprint)
    with checkpoint.open_checkpoints(tmp_path / "checkpoints") as checkpoints:
        checkpoint.save(checkpoints, 2, state, description)
    chex.assert_trees_all_equal(restore_into(separate), clear_statistics(stored))
    # config.json now describes only one of the two checkpoints.
    old, new = (training.load_trained(tmp_path, step=step) for step in (1, 2))
    assert (old.model.scan, new.model.scan) == (False, True)
    chex.assert_trees_all_close(unstack(new.params), unstack(old.params), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("models", [(MODEL, SCANNED), (SCANNED, MODEL)])
def test_statistics_of_entire_arrays_are_not_restacked(tmp_path, models):
    optimizer = config.Optax("novograd")
    before, after = (
        make_program(tmp_path, model=x, optimizer=optimizer) for x in models
    )
    store_run(before)
    with pytest.raises(UserError):
        restore_into(after)


def test_run_of_0_7_keeps_its_data_order_and_a_mere_config_does_not(tmp_path):
    run = config.Run(str(tmp_path))
    stored = config.to_json(run)
    del stored["data"]["order_version"], stored["data"]["release"]
    path = tmp_path / "config.json"
    path.write_text(json.dumps(stored))
    assert config.load(path) == run
    (tmp_path / "versions.json").write_text("{}")
    assert config.load(path).data.order_version == 1
    assert resume.pin_release(run) == run  # there is no state to resume
    (tmp_path / "checkpoints/snapshots").mkdir(parents=True)
    (tmp_path / "checkpoints/snapshots/1-0of1.snapshot").touch()
    for _ in range(2):
        pinned = resume.pin_release(run)
        assert (pinned.data.release, pinned.data.order_version) == ("0.7", 1)
        config.save(pinned, path)


def store_as_0_6(run):
    """Writes a config without the later fields, and a trace of a state to resume."""
    stored = config.to_json(run)
    del stored["recipe"], stored["model_overrides"], stored["model"]["unweighted_top1"]
    Path(run.out, "config.json").write_text(json.dumps(stored))
    Path(run.out, "checkpoints/snapshots").mkdir(parents=True)
    Path(run.out, "checkpoints/snapshots/1-0of1.snapshot").touch()


@pytest.mark.parametrize(
    ("fields", "recipe"),
    [
        ({}, 2),
        ({"ema": 0.9}, 1),
        ({"optimizer": config.Gossip(config.Optax("contrib.muon"))}, 1),
        ({"model": config.GPT(experts=2, experts_per_token=1)}, 1),
        ({"model_overrides": ("rope_theta",)}, 1),
    ],
)
def test_command_of_an_earlier_release_resumes_with_its_recipe(
    tmp_path, fields, recipe
):
    run = config.Run(str(tmp_path), **fields)
    assert resume.pin_recipe(run) == run
    store_as_0_6(run)
    for _ in range(2):
        pinned = resume.pin_recipe(run)
        assert (pinned.recipe, pinned.model_overrides) == (recipe, ())
        assert pinned.model.resolved(64).experts_sum_to_one
        config.save(pinned, tmp_path / "config.json")


def test_output_of_a_dry_run_has_the_learning_router():
    run = config.Run(model=config.GPT(experts=2, experts_per_token=1))
    assert (
        config.from_json(json.loads(json.dumps(config.describe(run)["config"]))) == run
    )
