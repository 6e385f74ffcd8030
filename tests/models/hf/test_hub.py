"""Models that are named on the Hub or stored in a bucket."""

import json
import shutil
import socket

import chex
import pytest
from huggingface_hub import constants

from jaxlab import config, storage
from jaxlab.data import hub
from jaxlab.data.tokenizer import load_tokenizer
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import hf
from jaxlab.models.hf import base_model
from jaxlab.models.hf.tensor_files import fingerprint_files
from jaxlab.rl.config import RLRun, VLMPolicy, resolve_defaults
from jaxlab.rl.stored_settings import pin_hub_models
from tests.data.support.tokenizers import qwen
from tests.models.support.gpt import SMALL, make_model
from tests.support.hub_server import TOKEN, forget_revisions
from tests.support.hub_server import mock_hub as mock_hub

NAME = "someone/tiny"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Returns the folder, config and parameters of a checkpoint in several files."""
    folder = tmp_path_factory.mktemp("hub")
    model, params = make_model(SMALL)
    tokenizer = load_tokenizer(qwen(folder))
    hf.save(folder / "model", model, params, tokenizer, max_shard_size=10_000)
    return folder / "model", model, params


@pytest.fixture
def published(saved, mock_hub, tmp_path, monkeypatch):
    """Publishes the checkpoint, with files that jaxlab does not need."""
    monkeypatch.chdir(tmp_path)
    folder = shutil.copytree(saved[0], tmp_path / "upload")
    for name in "consolidated.safetensors", "pytorch_model.bin", "README.md":
        (folder / name).write_text(name)
    mock_hub.publish(NAME, folder)
    return folder


def error_of(function, *arguments):
    with pytest.raises(UserError) as caught:
        function(*arguments)
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.mark.slow
def test_only_needed_files_are_downloaded_and_only_once(
    saved, published, mock_hub, capsys
):
    folder, model, params = saved
    assert hf.load_config(NAME) == model
    assert sorted(mock_hub.downloads) == sorted(hub.CONFIG)
    assert load_tokenizer(NAME).settings == load_tokenizer(folder).settings
    assert not [name for name in mock_hub.downloads if "safetensors" in name]
    chex.assert_trees_all_equal(hf.load_params(NAME)[1], params)
    assert sorted(mock_hub.downloads) == sorted(x.name for x in folder.iterdir())

    source = hub.resolve(NAME)
    (source.folder / "consolidated.safetensors").write_text("another program's")
    forget_revisions()
    mock_hub.requests.clear()
    capsys.readouterr()
    fingerprints = {base_model.fingerprint_weights(x) for x in (source.spec, folder)}
    expected = fingerprint_files(sorted(folder.glob("*.safetensors")))
    assert fingerprints == {expected} and not mock_hub.requests
    assert hf.load_eos_ids(NAME) == [load_tokenizer(NAME).eos]
    assert len(mock_hub.requests) == 1 and capsys.readouterr() == ("", "")


def test_a_file_list_of_several_pages_is_read_to_its_end(published, mock_hub):
    mock_hub.page_size = 4
    hub.resolve(NAME)
    folder = hub.resolve(NAME, files=hub.TOKENIZER).folder
    assert (folder / "tokenizer.json").is_file()


def test_a_complete_cache_needs_no_request_and_a_partial_one_is_filled(
    published, mock_hub
):
    source = hub.resolve(NAME)
    mock_hub.requests.clear()
    assert hub.resolve(source.spec) == source
    assert not mock_hub.requests

    (source.folder / "config.json").unlink()
    assert (hub.resolve(source.spec).folder / "config.json").is_file()


def test_unwritable_file_list_does_not_stop_a_download(published, monkeypatch):
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(published / "README.md"))
    assert (hub.resolve(NAME).folder / "config.json").is_file()


def test_revisions(published, mock_hub):
    first = hub.resolve(NAME)
    (published / "generation_config.json").write_text('{"eos_token_id": 7}')
    second = mock_hub.publish(NAME, published)
    mock_hub.publish(NAME, published, "refs/pr/1")
    assert hub.resolve(NAME) == first  # a process keeps to one commit
    forget_revisions()
    assert hub.resolve(NAME).revision == second != first.revision
    assert hub.resolve(first.spec) == hub.resolve(NAME, first.revision) == first
    assert hf.load_eos_ids(f"{NAME}@refs/pr/1") == [7] != hf.load_eos_ids(first.spec)
    assert f"{NAME} has no revision v9" in error_of(hub.resolve, NAME, "v9")
    assert "has no revision 000" in error_of(hub.resolve, NAME, "0" * 40)
    assert "already has a revision" in error_of(hub.resolve, f"{NAME}@main", "v9")
    with pytest.raises(ConfigError, match="upload is a path"):
        hub.resolve("upload", "main")


def test_rl_run_keeps_to_its_commit(published, mock_hub, tmp_path):
    run = resolve_defaults(RLRun(out=str(tmp_path), policy=VLMPolicy(model=NAME)))
    pinned = pin_hub_models(run)
    assert pinned.policy.model == pinned.envs.tokenizer == hub.resolve(NAME).spec
    (published / "README.md").write_text("new")
    mock_hub.publish(NAME, published)
    forget_revisions()
    assert pin_hub_models(run) != pinned
    config.save(pinned, tmp_path / "config.json")
    assert pin_hub_models(run) == pinned


def test_paths_are_not_sent_to_the_hub(published, mock_hub, tmp_path):
    (tmp_path / "runs/mine").mkdir(parents=True)
    paths = "runs/mine runs/typo ./a/b /a/b a/b/c ~/b ../b one a/tokenizer.json a/b/"
    for path in paths.split():
        assert hub.resolve(path).name is None
    assert hub.resolve("runs/mine").spec == str(tmp_path / "runs/mine")
    assert not mock_hub.requests
    (tmp_path / "someone").mkdir()
    assert not hub.is_hub_name(NAME)
    assert hub.resolve(f"{NAME}@main") == hub.resolve(NAME)  # which is cached now


def test_gated_and_missing_models(published, mock_hub, monkeypatch):
    assert "no folder no/such, and no such model" in error_of(hf.load_config, "no/such")
    assert "nor is it a Hub name" in error_of(hf.load_config, "a--b/c")
    mock_hub.gated.add(NAME)
    message = error_of(hf.load_config, NAME)
    assert "is a gated model" in message and "HF_TOKEN" in message
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    assert hf.is_checkpoint(NAME)

    for path in published.glob("model*"):
        path.unlink()
    mock_hub.publish("someone/pickled", published)
    assert "someone/pickled has no model.safetensors" in error_of(
        hf.load_params, "someone/pickled"
    )
    (published / "config.json").unlink()
    mock_hub.publish("someone/gguf", published)
    assert "someone/gguf has no config.json" in error_of(hf.load_config, "someone/gguf")


@pytest.mark.parametrize(
    "fault,remedy",
    [
        ("offline", "unset HF_HUB_OFFLINE"),
        ("silent", "check the network"),
        (503, "check the network"),
        (401, "HF_TOKEN"),
        (401, "check the spelling"),
        (403, "check the spelling"),
    ],
)
def test_cache_serves_without_the_hub(published, mock_hub, monkeypatch, fault, remedy):
    cached = hub.resolve(NAME)
    forget_revisions()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        if fault == "offline":
            monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
            assert remedy in error_of(hf.load_params, NAME)  # only the config is cached
        elif fault == "silent":
            endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
            monkeypatch.setattr(constants, "ENDPOINT", endpoint)
            monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.05)
        else:
            mock_hub.status = fault
        assert hub.resolve(NAME) == cached
        assert remedy in error_of(hub.resolve, "someone/else")


@pytest.mark.slow
@pytest.mark.parametrize("offline", [True, False], ids=["offline", "silent"])
@pytest.mark.parametrize("name", [NAME, f"{NAME}@{'0' * 40}"], ids=["main", "commit"])
def test_cache_without_a_file_list(
    saved, mock_hub, monkeypatch, tmp_path, offline, name
):
    """Other programs fill the cache like this."""
    cache = tmp_path / "hub-cache/models--someone--tiny"
    shutil.copytree(saved[0], cache / "snapshots" / ("0" * 40))
    (cache / "refs").mkdir()
    (cache / "refs/main").write_text("0" * 40)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", offline)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.5)
    mock_hub.answering.clear()
    chex.assert_trees_all_equal(hf.load_params(name)[1], saved[2])
    assert len(mock_hub.requests) <= (0 if offline else 1)  # it waits only once


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_checkpoint_in_a_bucket(saved, bucket):
    folder, model, params = saved
    tokenizer = load_tokenizer(folder)
    hf.save(bucket, model, params, tokenizer, max_shard_size=10_000)
    assert hf.is_checkpoint(bucket) and hf.load_eos_ids(bucket) == [tokenizer.eos]
    assert load_tokenizer(bucket).settings == tokenizer.settings
    chex.assert_trees_all_equal(hf.load_params(bucket)[1], params)
    fingerprint = base_model.fingerprint_weights
    assert fingerprint(bucket) == fingerprint(folder) != ""
    assert base_model.describe_base(bucket)["path"] == bucket
    assert "is not empty" in error_of(hf.save, bucket, model, params)
    next(storage.as_path(bucket).glob("*.safetensors")).unlink()
    assert "lacks the file model-00001" in error_of(hf.load_params, bucket)
    assert f"cannot read {bucket}/no/config" in error_of(hf.load_config, f"{bucket}/no")


@pytest.mark.parametrize(
    "settings,generation,context,stop_ids",
    [
        (
            {"max_position_embeddings": 9, "eos_token_id": 1},
            {"eos_token_id": [2, 3]},
            9,
            [2, 3],
        ),
        ({"eos_token_id": [1, 4]}, {"top_k": 5}, 0, [1, 4]),
        (
            {
                "architectures": ["Gemma3ForConditionalGeneration"],
                "text_config": {"eos_token_id": 1},
            },
            {},
            131072,
            [1],
        ),
    ],
)
def test_base_model_settings(tmp_path, settings, generation, context, stop_ids):
    (tmp_path / "base").mkdir()
    (tmp_path / "base/config.json").write_text(
        json.dumps({"model_type": "x"} | settings)
    )
    (tmp_path / "base/generation_config.json").write_text(json.dumps(generation))
    # A run of 0.2.0 has only paths that are relative to another working directory.
    base = base_model.read_base(tmp_path / "runs/old", "base", "runs/old")
    assert (base.context, base.stop_ids) == (context, stop_ids)
    assert base_model.read_base(tmp_path / "moved", "base", "runs/old").missing

    (tmp_path / "run").mkdir()
    record = base_model.describe_base(tmp_path / "base")
    (tmp_path / "run/base.json").write_text(json.dumps(record))
    shutil.rmtree(tmp_path / "base")
    assert base_model.read_base(tmp_path / "run", "base", "run") == base
    inherited = base_model.inspect_model(tmp_path / "run")
    assert inherited == base._replace(path=str(tmp_path / "run"))
