"""An export of any checkpoint has the files and tensors of its base model."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from jaxlab import config, data, training
from jaxlab.cli import run_command
from jaxlab.errors import UserError
from jaxlab.models import hf
from jaxlab.models.hf import base_files, base_model
from jaxlab.models.hf.export import atomic_folder
from jaxlab.train import train
from jaxlab.training import saved_run
from tests.data.support.tokenizers import llama_2, llama_3
from tests.support.hub_server import mock_hub as mock_hub
from tests.support.runs import metrics, tiny

FILES = {
    "tokenizer.model": "pieces",
    "merges.txt": "a b",
    "preprocessor_config.json": "{}",
    "chat_template.jinja": "{{ messages }}",
    "additional_chat_templates/tools.jinja": "{{ tools }}",
    "LICENSE": "terms",
}


def write_side_files(folder):
    (folder / "additional_chat_templates").mkdir(parents=True)
    llama_3(folder)
    for name, text in (FILES | {"modeling.py": "", "training_args.bin": ""}).items():
        (folder / name).write_text(text)
    return folder


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Fine-tunes a tiny Gemma 3 in full, so that its held-out loss rises."""
    import torch
    import transformers

    folder = tmp_path_factory.mktemp("gemma")
    base = write_side_files(folder / "base")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    sizes |= {"num_attention_heads": 2}
    vocab = data.load_tokenizer(base).vocab_size - 1  # so the embedding grows
    settings = transformers.Gemma3Config(
        text_config=sizes
        | {"vocab_size": vocab, "num_key_value_heads": 1, "head_dim": 8},
        vision_config=sizes | {"image_size": 28, "patch_size": 14},
        mm_tokens_per_image=4,
    )
    torch.manual_seed(0)
    transformers.Gemma3ForConditionalGeneration(settings).save_pretrained(base)
    (folder / "other.txt").write_text("0123456789" * 20)
    corpus, cache, other = (str(folder / x) for x in ("corpus", "cache", "other.txt"))
    run_config = tiny(
        folder,
        steps=20,
        init=config.Init(str(base)),
        model=config.GPT(),
        data=config.Data(corpus, "init", cache=cache, validation=other),
        optimizer=config.AdamW(lr=0.05, warmup=0),
        evaluate=config.Evaluate(every=4, batches=2),
    )
    train(run_config, None)
    return Path(run_config.out)


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_best_step_is_exported_with_the_vision_encoder(run, tmp_path):
    import transformers

    losses = {s: x["eval/loss"] for s, x in metrics(run).items() if "eval/loss" in x}
    best = min(losses, key=losses.get)
    assert saved_run.parse_step(config.Init(str(run), "best")) == best < 20
    run_command(["export", str(run), str(tmp_path), "--step", "best"])
    expected = training.load_trained(run, step=best).params["embedding"]
    np.testing.assert_array_equal(hf.load_params(tmp_path)[1]["embedding"], expected)
    assert {name: (tmp_path / name).read_text() for name in FILES} == FILES
    assert not [*tmp_path.glob("*.py"), *tmp_path.glob("*.bin")]

    old, new = (
        load_file(x / "model.safetensors") for x in (run.parent / "base", tmp_path)
    )
    assert old.keys() == new.keys()
    for name, tensor in old.items():
        assert np.array_equal(tensor, new[name]) != ("language_model" in name), name
    loader = transformers.AutoModelForImageTextToText
    _, problems = loader.from_pretrained(tmp_path, output_loading_info=True)
    assert not any(problems.values())


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_commands_select_a_step(run, tmp_path, capsys):
    run_command(["eval", str(run), "--step", "best"])
    result = json.loads(capsys.readouterr().out)
    assert result["step"] == saved_run.find_best_step(run)
    for command in "eval", "generate":
        with pytest.raises(UserError, match="no checkpoint of step 3; it has"):
            run_command([command, str(run), "--step", "3"])
    with pytest.raises(UserError, match="remove --step"):
        run_command(["generate", str(run.parent / "base"), "--step", "best"])
    shutil.copytree(run / "checkpoints/18", tmp_path / "checkpoints/18")
    with pytest.raises(UserError, match="no best checkpoint.*steps 18"):
        saved_run.find_best_step(tmp_path)


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_missing_base_is_reported_or_found(run, tmp_path, capsys, request):
    def has_vision(name, *flags):
        run_command(["export", str(run), str(tmp_path / name), *flags])
        return "vision_config" in (tmp_path / name / "config.json").read_text()

    assert not has_vision("text", "--text-only") and not capsys.readouterr().err
    origin = base_model.find_origin(base_model.inspect_model(run))
    assert origin.path == str(run.parent / "base")
    moved = shutil.move(origin.path, tmp_path / "moved")
    request.addfinalizer(lambda: shutil.move(moved, origin.path))
    with pytest.raises(UserError, match="needs the vision encoder.* --base"):
        has_vision("lost")
    assert not (tmp_path / "lost").exists() and not has_vision("lost", "--text-only")
    assert has_vision("found", "--base", str(moved))
    with pytest.raises(UserError, match="pass that model's folder"):
        has_vision("wrong", "--base", str(tmp_path / "text"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write_tokenizer", "copied"),
    [(llama_3, {"tokenizer.model", "merges.txt"}), (llama_2, set())],
    ids=["other template", "other vocabulary"],
)
def test_hub_files_never_contradict_the_tokenizer(
    mock_hub, tmp_path, write_tokenizer, copied
):
    mock_hub.publish("someone/tiny", write_side_files(tmp_path / "upload"))
    source = base_files.fetch_side_files("someone/tiny")
    tokenizer = data.load_tokenizer(write_tokenizer(tmp_path))
    base_files.copy_tokenizer_files(source, tmp_path, tokenizer)
    assert {name for name in FILES if (tmp_path / name).exists()} == copied
    base_files.copy_processor_files(source, tmp_path, tokenizer)
    template = (tmp_path / "chat_template.jinja").read_text()
    assert template == tokenizer.settings["chat_template"]


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_side_files_pass_through_a_bucket(bucket, tmp_path):
    base = write_side_files(tmp_path / "base")
    with atomic_folder(bucket) as staging:
        base_files.copy_files(base, staging, base_files.SIDE_FILES)
    source = base_files.fetch_side_files(bucket)
    base_files.copy_files(source, tmp_path, base_files.SIDE_FILES)
    assert {name: (tmp_path / name).read_text() for name in FILES} == FILES
