"""The custom models and optimizers of docs/own_model.md."""

import dataclasses
import re

import jax
import numpy as np
import optax
import pytest

from jaxlab import config, optimizers
from jaxlab.config import MeshShape
from jaxlab.core.model import build_model
from jaxlab.errors import ConfigError, UserError
from jaxlab.inference.generation import stream_text
from jaxlab.train import train
from jaxlab.training import trained
from jaxlab.training.program import build_program
from jaxlab.training.restore import initial_state
from tests.core.support.pair import Pair
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.runs import metrics, tiny
from tests.training.support.cells import Blocks
from tests.training.support.programs import MODEL

PAGE = ROOT / "docs/own_model.md"
BLOCKS = dict(re.findall(r'```python title="(.*?)"\n(.*?)```', PAGE.read_text(), re.S))
EQUINOX = pytest.mark.requires("equinox")
CONSTANT_LR = config.AdamW(lr=1e-2, schedule="constant", warmup=0)


def write_example(name, folder, text=None):
    """Writes one of the page's files, to load as `jaxlab train FILE` does."""
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(text or BLOCKS[name])
    return folder / name


def quiet(line):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        campaign("attention.py"),
        "recurrent.py",
        pytest.param("window.py", marks=[EQUINOX, pytest.mark.campaign]),
    ],
)
def test_custom_model_trains_resumes_and_evaluates(name, tmp_path):
    file = write_example(name, tmp_path)
    model = dataclasses.replace(config.load(file).model, width=16)
    run = tiny(tmp_path, model=model, optimizer=CONSTANT_LR)
    train(dataclasses.replace(run, steps=4), quiet)
    state = train(run, quiet)
    uninterrupted = train(dataclasses.replace(run, out=str(tmp_path / "whole")), quiet)
    jax.tree.map(np.testing.assert_array_equal, state, uninterrupted)

    loaded = trained.load_trained(run.out, file)
    final_leaves, loaded_leaves = (
        jax.tree.leaves(x) for x in (state.params, loaded.params)
    )
    jax.tree.map(np.testing.assert_array_equal, final_leaves, loaded_leaves)
    assert loaded.step == 6 and config.to_json(loaded.model) == config.to_json(model)
    loss, targets, _ = trained.held_out_loss(loaded, run.data.corpus, batches=1)
    assert loss < np.log(257) and targets > 0
    texts = ["".join(stream_text(run.out, "def", tokens=5, code=file)) for _ in "ab"]
    assert texts[0] and texts[0] == texts[1]


@dataclasses.dataclass(frozen=True)
class Bigram:
    """A table of logits, whose pretrained one is a NumPy file."""

    def build(self, vocab):
        def init(key):
            return {"table": jax.numpy.zeros((vocab, vocab))}

        names = {"table": (None, "embed")}
        return init, lambda weights, tokens: weights["table"][tokens], names

    def load_weights(self, folder):
        return {"table": np.load(f"{folder}/table.npy")}


def test_custom_model_starts_from_sharded_pretrained_weights(tmp_path):
    table = np.arange(64, dtype=np.float16).reshape(8, 8)
    np.save(tmp_path / "table.npy", table)
    init = config.Init(str(tmp_path))
    run = config.Run(model=Bigram(), init=init, mesh=MeshShape(fsdp=2))
    loaded = initial_state(build_program(run, vocab=8)).params["table"]
    np.testing.assert_array_equal(loaded, table.astype(np.float32), strict=True)
    assert loaded.addressable_shards[0].data.shape == (8, 4)
    with pytest.raises(UserError, match=r"table is \(8, 8\) .* \(4, 4\) in the model"):
        initial_state(build_program(run, vocab=4))


def test_loading_without_the_code_file_explains_the_flag(tmp_path):
    file = write_example("attention.py", tmp_path)
    run = dataclasses.replace(config.load(file), out=str(tmp_path))
    config.save(run, tmp_path / "config.json")
    with pytest.raises(ConfigError, match="--code attention.py"):
        config.load(tmp_path / "config.json").model.build(257)
    parsed = config.parse([str(tmp_path / "config.json"), "--code", str(file)])
    assert config.to_json(parsed) == config.to_json(run)
    flags = [str(file), "--model.layers", "7", "--optimizer.lr", "3e-4"]
    edited = config.parse(flags)
    assert (edited.model.layers, edited.optimizer.lr) == (7, 3e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        campaign("attention.py"),
        "recurrent.py",
        pytest.param("window.py", marks=[EQUINOX, pytest.mark.campaign]),
    ],
)
def test_any_pytree_of_weights_can_be_sharded(name, tmp_path):
    names = re.sub("^", " " * 8, BLOCKS["in any build"], flags=re.M)
    text = BLOCKS[name].replace("        return init, apply\n", names)
    model = config.load(write_example(name, tmp_path, text)).model
    model = dataclasses.replace(model, width=16)
    run = tiny(tmp_path, steps=2, model=model, optimizer=CONSTANT_LR)
    runs = [
        dataclasses.replace(run, mesh=mesh, out=str(tmp_path / f"{i}"))
        for i, mesh in enumerate([MeshShape(), MeshShape(fsdp=2)])
    ]
    replicated, sharded = (train(run, quiet) for run in runs)
    equal = lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5)  # noqa: E731
    jax.tree.map(equal, replicated.params, sharded.params)
    leaves = jax.tree.leaves(sharded.params)
    assert any(x.sharding.shard_shape(x.shape) != x.shape for x in leaves)


def load_model_with_axis_names(folder):
    names = re.sub("^", " " * 8, BLOCKS["in build"], flags=re.M)
    text = BLOCKS["attention.py"].replace("        return init, apply\n", names)
    return config.load(write_example("attention.py", folder, text)).model


@pytest.mark.slow
@pytest.mark.campaign
def test_axis_names_do_not_change_the_loss(tmp_path):
    """CI trains custom models with axis names in strategies/test_lookup_tables.py."""
    plain = config.load(write_example("attention.py", tmp_path)).model
    named = load_model_with_axis_names(tmp_path / "named")
    losses = []
    for i, (model, mesh) in enumerate(
        [(plain, MeshShape()), (named, MeshShape(data=2, fsdp=2, tensor=2))]
    ):
        run = tiny(tmp_path, model=model, mesh=mesh, out=str(tmp_path / f"{i}"))
        train(run, quiet)
        losses.append([row["train/loss"] for row in metrics(run.out).values()])
    np.testing.assert_allclose(*losses, rtol=1e-4)


@pytest.mark.slow
def test_axis_names_shard_the_weights(tmp_path):
    mesh = MeshShape(data=2, fsdp=2, tensor=2)
    run = tiny(tmp_path, model=load_model_with_axis_names(tmp_path), mesh=mesh)
    state = build_program(run, 257).abstract
    specs = {k: tuple(x.sharding.spec) for k, x in state.params.items()}
    assert specs["up"] == (None, "fsdp", "tensor")
    assert specs["table"] == (None, "fsdp")  # 257 rows, which 2 does not divide
    moment = optax.tree.get(state.opt_state, "mu")["up"]
    assert moment.sharding == state.params["up"].sharding


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["adafactor", campaign("contrib.muon"), campaign("lion")]
)
@pytest.mark.parametrize("model", [Blocks(), campaign(MODEL)])
def test_any_optax_optimizer_trains_and_resumes(name, model, tmp_path):
    optimizer = optimizers.Optax(name, lr=1e-2, schedule="constant", warmup=2)
    run = tiny(tmp_path, model=model, optimizer=optimizer, mesh=MeshShape(fsdp=2))
    train(dataclasses.replace(run, steps=3), quiet)
    state = train(run, quiet)
    other = dataclasses.replace(run, out=str(tmp_path / "whole"))
    jax.tree.map(np.testing.assert_array_equal, state, train(other, quiet))
    rows = metrics(run.out)
    assert rows[6]["train/loss"] < rows[1]["train/loss"]
    assert rows[6]["train/learning_rate"] == pytest.approx(1e-2)


@pytest.mark.slow
def test_custom_optimizer(tmp_path):
    head = (
        "import optax\nfrom dataclasses import dataclass\nfrom jaxlab.config import *\n"
    )
    tail = "\ndef config():\n    return Run(optimizer=Falling())\n"
    text = head + "\n\n" + BLOCKS["in your config file"] + tail
    optimizer = config.load(write_example("own.py", tmp_path, text)).optimizer
    run = tiny(tmp_path, model=Pair(), optimizer=optimizer)
    train(run, quiet)
    assert "train/learning_rate" not in metrics(run.out)[6]
    with pytest.raises(ConfigError, match="contrib.muonn; did you mean 'contrib.muon'"):
        optimizers.Optax("contrib.muonn").build(10)
    with pytest.raises(ConfigError, match="betta"):
        optimizers.Optax("contrib.muon", {"betta": 0.9}).build(10)


def test_invalid_model_configs_are_reported():
    @dataclasses.dataclass(frozen=True)
    class Wrong:
        def build(self, vocab):
            return lambda key: {}

    with pytest.raises(ConfigError, match="Wrong.build returns function"):
        build_model(Wrong(), 257)
    with pytest.raises(ConfigError, match="int has no method build"):
        build_model(3, 257)
    with pytest.raises(ConfigError, match="takes no `segments`"):
        run = config.Run(data=config.Data(isolate_documents=True), model=Pair())
        build_program(run, 257)
