"""Exported runs load in transformers and generate the same text there."""

import json
import re
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.cli import run_command
from jaxlab.core.param_types import LowRank
from jaxlab.data import chat
from jaxlab.data.tokenizer import byte_tokenizer, load_tokenizer
from jaxlab.errors import UserError
from jaxlab.models import hf
from jaxlab.train import train
from jaxlab.training import load_trained
from tests.data.support.tokenizers import llama_2, llama_3
from tests.models.support.gpt import forward, make_model, tokens
from tests.models.support.hf import (
    SHAPE,
    export_adapter,
    reply,
    torch_logits,
    write_conversations,
)
from tests.support.hub_server import forget_revisions
from tests.support.hub_server import mock_hub as mock_hub
from tests.support.runs import tiny


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Trains a model that memorizes one conversation."""
    folder = tmp_path_factory.mktemp("talk")
    (folder / "tokenizer").mkdir()
    tokenizer = str(llama_3(folder / "tokenizer"))
    run_config = tiny(
        folder,
        steps=60,
        batch_size=1,  # all examples are equal
        seq_len=64,
        model=SHAPE,
        data=config.Data(
            write_conversations(folder / "a.jsonl"), tokenizer, cache=str(folder / "c")
        ),
        optimizer=config.AdamW(lr=3e-2, warmup=5),
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=0),
    )
    train(run_config, lambda line: None)
    return run_config.out


@pytest.fixture(scope="module")
def exported(run):
    folder = f"{run}-exported"
    run_command(["export", run, folder, "--shard-size", "1e-5"])
    return folder


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_transformers_chats_with_an_exported_run(run, exported, capsys):
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(exported)
    model = transformers.AutoModelForCausalLM.from_pretrained(exported)
    end = tokenizer.convert_tokens_to_ids("<|eot|>")
    assert reply(model, tokenizer) == ("world", end)
    capsys.readouterr()
    run_command(["generate", run, "--chat", "--prompt", "hello", "--temperature", "0"])
    assert capsys.readouterr().out == "world\n"
    ours = load_tokenizer(run)
    assert tokenizer.encode("hello") == [*ours.start, *ours.encode("hello")]


@pytest.mark.slow
def test_exported_config_files(run, exported):
    folder = Path(exported)
    read = {path.name: json.loads(path.read_text()) for path in folder.glob("*.json")}
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o644}
    ours = load_tokenizer(run)
    ids = {"bos_token_id": ours.start[0], "eos_token_id": ours.eos}
    assert read["generation_config.json"] == ids | {"pad_token_id": ours.eos}
    assert ids.items() <= read["config.json"].items()
    assert read["config.json"]["max_position_embeddings"] == 64
    assert len({*read["model.safetensors.index.json"]["weight_map"].values()}) > 2
    assert read["tokenizer_config.json"]["chat_template"] == chat.get_chat_template(
        ours
    )


@pytest.mark.slow
def test_end_of_turn_is_exported_as_a_stop_token(tmp_path):
    source = llama_3(tmp_path)
    settings = json.loads((source / "tokenizer_config.json").read_text())
    settings |= {"eos_token": "<eos>", "pad_token": "<|end|>"}
    (source / "tokenizer_config.json").write_text(json.dumps(settings))
    tokenizer = load_tokenizer(source)
    model, params = make_model(SHAPE.resolved(tokenizer.vocab_size))
    extra = {"temperature": 0.6, "eos_token_id": 5}
    hf.save(tmp_path / "model", model, params, tokenizer, generation=extra)
    written_config = json.loads((tmp_path / "model/generation_config.json").read_text())
    marker_ids = {
        name: tokenizer._tokenizer.token_to_id(name) for name in ("<|eot|>", "<|end|>")
    }
    assert written_config["eos_token_id"] == sorted(
        [tokenizer.eos, 5, marker_ids["<|eot|>"]]
    )
    for template in "{% no such tag %}", "{{ raise_exception('only tools') }}", None:
        tokenizer.settings["chat_template"] = template
        assert chat.end_of_turn_id(tokenizer) is None
    assert (written_config["pad_token_id"], written_config["temperature"]) == (
        marker_ids["<|end|>"],
        0.6,
    )


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_byte_tokenizer_loads_in_transformers(tmp_path):
    import transformers

    ours, text = byte_tokenizer(), "Größe 😀\n\t x"
    hf.save(tmp_path, *make_model(SHAPE.resolved(ours.vocab_size)), ours)
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path)
    assert theirs.encode(text) == ours.encode(text).tolist() == list(text.encode())
    assert theirs.decode(ours.encode(text)) == text
    assert theirs.eos_token_id == ours.eos


@pytest.mark.slow
def test_invalid_exports_raise_before_writing(run, exported, tmp_path):
    def export_error(source, target=tmp_path / "new", *options):
        with pytest.raises(UserError) as caught:
            run_command(["export", str(source), str(target), *options])
        assert [*tmp_path.iterdir()] == before
        return str(caught.value)

    custom = tmp_path / "own"
    custom.mkdir()
    run_json = json.loads((Path(run) / "config.json").read_text())
    run_json["model"] = {"type": "Mine", "file": "mine.py"}
    (custom / "config.json").write_text(json.dumps(run_json))
    before = [*tmp_path.iterdir()]
    assert "is not empty; choose a new folder" in export_error(run, custom)
    assert "it is a file" in export_error(run, custom / "config.json")
    assert "not a run folder" in export_error(tmp_path)
    assert "already a Hugging Face checkpoint" in export_error(exported)
    assert "a custom model, which transformers does not support" in export_error(custom)
    assert "has no adapters" in export_error(run, tmp_path / "new", "--adapter")


def fine_tune(tmp_path, base, rank=4, lr=3e-3, **fields):
    """Trains LoRA adapters too briefly to change the answer; returns the run folder."""
    talks = write_conversations(tmp_path / "a.jsonl")
    run_config = tiny(
        tmp_path,
        batch_size=1,
        seq_len=64,
        init=config.Init(base),
        model=config.GPT(scan=True),
        lora=config.LoRA(rank),
        data=config.Data(talks, "init", cache=str(tmp_path / "c")),
        optimizer=config.AdamW(lr=lr, warmup=0),
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=0),
        **fields,
    )
    train(run_config, lambda line: None)
    return run_config.out


def read_json(path):
    return json.loads(Path(path).read_text())


@pytest.mark.slow
@pytest.mark.requires("torch", "transformers")
@pytest.mark.parametrize(
    ("family", "sizes", "tokenizer_class"),
    [
        ("Llama", {}, "GemmaTokenizer"),  # the class implies padding on the left
        ("Mistral", {"sliding_window": None}, "LlamaTokenizer"),  # fits Llama too
    ],
)
def test_export_tokenizes_as_its_base(family, sizes, tokenizer_class, tmp_path):
    import transformers

    base = tmp_path / "base"
    base.mkdir()
    settings = read_json(llama_2(base) / "tokenizer_config.json")
    settings |= {"tokenizer_class": tokenizer_class, "pad_token": "<unk>"}
    (base / "tokenizer_config.json").write_text(json.dumps(settings))
    model_config = getattr(transformers, f"{family}Config")(
        vocab_size=load_tokenizer(base).vocab_size,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=2,
        **sizes,
    )
    transformers.AutoModelForCausalLM.from_config(model_config).save_pretrained(base)
    out = fine_tune(tmp_path, str(base), steps=1)
    run_command(["export", out, str(tmp_path / "export")])

    def describe(folder):
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        batch = tokenizer(["a", " hello a</s>a"], padding=True)
        return type(tokenizer), dict(batch), tokenizer.chat_template

    assert describe(tmp_path / "export") == describe(base)


@pytest.mark.slow
@pytest.mark.requires("peft")
def test_hub_model_with_added_tokens(exported, mock_hub, tmp_path, monkeypatch, capsys):
    """A run, its adapter and its merged model agree, after the Hub's main moved."""
    import peft
    import torch
    import transformers

    upload, name = shutil.copytree(exported, tmp_path / "upload"), "someone/tiny"
    tokenizer = transformers.AutoTokenizer.from_pretrained(upload)
    rows = read_json(upload / "config.json")["vocab_size"]
    tokenizer.add_tokens([f"[PAD{i}]" for i in range(rows + 1 - len(tokenizer))], True)
    tokenizer.backend_tokenizer.save(str(upload / "tokenizer.json"))
    commit = mock_hub.publish(name, upload)
    out = fine_tune(tmp_path, name, steps=6)
    (upload / "config.json").write_text("{}")
    mock_hub.publish(name, upload)
    forget_revisions()
    monkeypatch.chdir(upload)

    run_command(["export", out, str(tmp_path / "adapter"), "--adapter"])
    run_command(["export", out, str(tmp_path / "whole")])
    adapter = read_json(tmp_path / "adapter/adapter_config.json")
    assert (adapter["base_model_name_or_path"], adapter["revision"]) == (name, commit)
    capsys.readouterr()
    run_command(["generate", out, "--chat", "--prompt", "hello", "--temperature", "0"])
    response = capsys.readouterr().out.removesuffix("\n")
    assert response == "world"

    adapted = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")
    whole = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "whole")
    assert reply(adapted, tokenizer)[0] == reply(whole, tokenizer)[0] == response
    ids = torch.tensor([[1, 2, rows]])
    logits = [model(ids).logits.detach() for model in (adapted, whole)]
    assert logits[0].shape[-1] == rows + 1
    # peft adds a little noise to the new row.
    torch.testing.assert_close(*logits, atol=1e-3, rtol=1e-3)
    with adapted.disable_adapter():
        assert (adapted(ids).logits - logits[1]).abs().max() > 0.02


@pytest.mark.slow
@pytest.mark.requires("transformers")
@pytest.mark.parametrize("rank", [0, 4], ids=["full", "lora"])
def test_export_keeps_an_update_that_bfloat16_would_lose(tmp_path, capsys, rank):
    import torch
    import transformers

    base = tmp_path / "base"
    tokenizer = load_tokenizer(llama_2(tmp_path))
    model, params = make_model(SHAPE.resolved(tokenizer.vocab_size))
    hf.save(base, model, params, tokenizer, dtype="bfloat16")
    out = fine_tune(tmp_path, str(base), rank, lr=1e-4, steps=3)
    run_command(["export", out, str(tmp_path / "default")])
    assert "rounding" not in capsys.readouterr().err
    run_command(["export", out, str(tmp_path / "half"), "--dtype", "bfloat16"])
    printed = re.findall(r"([\d.]+)%", capsys.readouterr().err)

    load = transformers.AutoModelForCausalLM.from_pretrained
    before, exact, rounded = (load(tmp_path / x) for x in ("base", "default", "half"))
    assert (exact.dtype, rounded.dtype) == (torch.float32, torch.bfloat16)
    trained = load_trained(out, sharded=True)  # so the merge sums in the same order
    _, exported = hf.load_params(tmp_path / "default", trained.model)
    jax.tree.map(np.testing.assert_array_equal, exported, trained.params)
    ids = tokens(2, 12) % tokenizer.vocab_size
    expected = forward(trained.model)({"params": jax.device_get(trained.params)}, ids)
    np.testing.assert_allclose(torch_logits(exact, ids), expected, atol=1e-4)

    def flatten(model):
        return torch.cat([x.detach().double().flatten() for x in model.parameters()])

    update = flatten(exact) - flatten(before)
    kept = flatten(rounded) - flatten(before)
    undone = float(1 - kept @ update / (update @ update))
    error = float((kept - update).norm() / update.norm())
    assert undone > 0.05
    np.testing.assert_allclose(
        [float(x) / 100 for x in printed], [undone, error], atol=1e-3
    )


@pytest.mark.slow
def test_rounding_of_a_run_from_scratch_is_measured_against_its_weights(run, capsys):
    run_command(["export", run, f"{run}-half", "--dtype", "bfloat16"])
    assert re.search(r"error has 0\.[12]% of", capsys.readouterr().err)


@pytest.mark.slow
def test_export_keeps_the_settings_of_a_base_that_moved(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tokenizer = load_tokenizer(llama_2(tmp_path))
    model, params = make_model(SHAPE.resolved(tokenizer.vocab_size))
    settings = {"dtype": "bfloat16", "context": 4096, "generation": {"eos_token_id": 9}}
    hf.save("first", model, params, tokenizer, **settings)
    out = fine_tune(tmp_path, "first", steps=1)
    shutil.move("first", "moved")
    monkeypatch.chdir(out)
    with pytest.raises(UserError, match="--base"):
        run_command(["export", ".", "../lost"])
    for options, dtype in ([], "float32"), (["--dtype", "bfloat16"], "bfloat16"):
        run_command(["export", ".", f"../{dtype}", "--base", "../moved", *options])
        written = read_json(f"../{dtype}/config.json")
        assert written["torch_dtype"] == dtype
        assert written["max_position_embeddings"] == 4096
        assert hf.load_eos_ids(f"../{dtype}") == [tokenizer.eos, 9]
    run_command(["export", ".", "../adapter", "--adapter", "--base", "../moved"])
    adapter = read_json("../adapter/adapter_config.json")
    assert adapter["base_model_name_or_path"] == str(tmp_path / "moved")


@pytest.mark.slow
@pytest.mark.requires("peft")
def test_adapter_of_a_multimodal_base_reaches_its_language_model(tmp_path):
    import peft
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 2}
    settings = transformers.Gemma3Config(
        text_config=sizes | {"vocab_size": 64, "num_key_value_heads": 1, "head_dim": 8},
        vision_config=sizes | {"image_size": 28, "patch_size": 14},
        mm_tokens_per_image=4,
    )
    base = str(tmp_path / "base")
    transformers.Gemma3ForConditionalGeneration(settings).save_pretrained(base)
    ones = LowRank(np.ones((2, 16, 2), "f4"), np.ones((2, 2, 16), "f4"), 1.0)
    tuned = {"layers/attention/q/kernel": ones}
    export_adapter(tmp_path / "adapter", hf.load_config(base), tuned, base)
    model = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")
    loaded = [bool(x.all()) for name, x in model.named_parameters() if "lora_B" in name]
    assert loaded == [True, True]
