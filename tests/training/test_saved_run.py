"""Loading only a run's weights, and starting another run from them."""

import dataclasses
import json
import shutil
from pathlib import Path

import chex
import jax
import numpy as np
import pytest

from jaxlab import config, storage
from jaxlab.checkpoint import chunks
from jaxlab.errors import ConfigError, UserError
from jaxlab.training import restore, saved_run, trained
from tests.training.support.programs import MODEL, make_program, store_run

LAYERS = ("layer_0", "layer_1")


def start(program):
    """Returns a program's first weights."""
    with jax.set_mesh(program.mesh):
        return jax.device_get(restore.initial_state(program).params)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    """The folder of a run with an EMA, and its state."""
    out = tmp_path_factory.mktemp("first")
    return out, store_run(make_program(out, ema=0.9, mesh=config.MeshShape(fsdp=2)))


def test_only_the_weights_are_read_and_they_are_sharded(first, monkeypatch):
    leaves, fill = set(), chunks.LocalReader.fill

    def record(reader, blocks):
        leaves.update(block.leaf.partition(".")[0] for block in blocks)
        fill(reader, blocks)

    monkeypatch.setattr(chunks.LocalReader, "fill", record)
    params = trained.load_trained(first[0], sharded=True).params
    assert leaves == {"ema", "step", "skipped"}
    assert params["embedding"].addressable_data(0).shape == (320, 2)
    chex.assert_trees_all_equal(jax.device_get(params), first[1].ema)
    assert trained.load_trained(first[0]).params["embedding"].is_fully_replicated


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_run_in_a_bucket_is_loaded_and_is_a_base(first, bucket, tmp_path):
    for path in filter(Path.is_file, first[0].rglob("*")):
        storage.copy_file(path, storage.as_path(bucket) / path.relative_to(first[0]))
    params = trained.load_trained(bucket).params
    chex.assert_trees_all_equal(jax.device_get(params), first[1].ema)
    chex.assert_trees_all_equal(start(make_program(tmp_path, bucket)), first[1].ema)
    for source, out in (first[0], f"{bucket}/lora"), (bucket, tmp_path / "lora"):
        init = config.Init(str(source), "1")
        saved_run.copy_base(init, storage.as_path(out))
        params = trained.load_trained(saved_run.get_base_copy(init, out).path).params
        chex.assert_trees_all_equal(jax.device_get(params), first[1].ema)


@pytest.mark.slow
def test_base_may_have_replicas_and_either_layout_on_any_mesh(first, tmp_path):
    scanned = dataclasses.replace(MODEL, scan=True, width=32)  # the base's width wins
    mesh = config.MeshShape(stage=2, tensor=2)
    params = start(make_program(tmp_path / "a", first[0], model=scanned, mesh=mesh))
    layers = jax.tree.map(lambda *x: np.stack(x), *map(first[1].ema.get, LAYERS))
    chex.assert_trees_all_equal(params["layers"], layers)

    options = {"optimizer": config.NoLoCo(), "mesh": config.MeshShape(replica=2)}
    state = store_run(make_program(tmp_path / "b", model=scanned, **options))
    params = start(make_program(tmp_path / "c", tmp_path / "b"))
    expected = jax.tree.map(lambda x: x.mean(0)[1], state.params["layers"])
    chex.assert_trees_all_close(params["layer_1"], expected)


@pytest.mark.slow
def test_adapters_stay_on_their_base_and_are_a_base_too(first, tmp_path, monkeypatch):
    base = shutil.copytree(first[0], tmp_path / "base")
    monkeypatch.chdir(tmp_path)
    lora = config.LoRA(rank=2, alpha=2.0)
    adapter = store_run(make_program(tmp_path / "lora", "base", lora=lora), 5).params
    store_run(make_program(base, ema=0.9), 2)  # the base trains on
    monkeypatch.chdir(base)

    def pick(params):
        return params["layer_1"]["mlp"]["up"]["kernel"]

    expected = pick(first[1].ema) + pick(adapter).a @ pick(adapter).b
    merged = pick(start(make_program(tmp_path / "third", tmp_path / "lora")))
    np.testing.assert_allclose(merged, expected, atol=1e-5)  # the order of the sum

    moved = base.rename(tmp_path / "moved")
    with pytest.raises(UserError, match="at revision 1 has none; .* as --base"):
        trained.load_trained(tmp_path / "lora")
    loaded = trained.load_trained(tmp_path / "lora", base=str(moved))
    np.testing.assert_allclose(pick(loaded.params), expected, atol=1e-5)
    assert loaded.run.data.tokenizer == str(tmp_path / "lora/tokenizer.json")
    with pytest.raises(UserError, match="reloads no frozen weights"):
        trained.load_trained(moved, base=str(moved))


def test_added_tokens_start_as_the_mean_token():
    sharding = jax.sharding.SingleDeviceSharding(jax.devices()[0])
    shapes = {"embedding": jax.ShapeDtypeStruct((3, 1), "float32", sharding=sharding)}
    weights = {"embedding": jax.numpy.array([[1.0], [3.0]])}
    assert saved_run.fit_weights(weights, shapes)["embedding"][:, 0].tolist() == [
        1,
        3,
        2,
    ]


def test_unusable_base_is_rejected(first, tmp_path):
    def resolve(path, revision=None, out="second", tokenizer="init"):
        init, data = config.Init(str(path), revision), config.Data(tokenizer=tokenizer)
        return saved_run.resolve_run_init(config.Run(out, init=init, data=data))

    assert resolve(first[0]).init == config.Init(str(first[0].resolve()), "1")
    with pytest.raises(ConfigError, match="revisions are the steps"):
        resolve(first[0], "main")
    with pytest.raises(ConfigError, match="--init.path and --out are both"):
        resolve(first[0], out=str(first[0]))
    with pytest.raises(ConfigError, match="pass --data.tokenizer init"):
        resolve(first[0], tokenizer="bpe:300")
    shutil.copy(first[0] / "config.json", tmp_path)
    with pytest.raises(UserError, match="has no checkpoint yet"):
        resolve(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "llama"}))
    assert not saved_run.is_run(tmp_path) and not saved_run.is_run("owner/name")
