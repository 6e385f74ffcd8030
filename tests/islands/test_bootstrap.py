"""Tests data offsets, stored lineages, and config checks."""

import json
import shutil
import types

import numpy as np
import pytest

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.islands import connect_peers, data_offset, lineage, run_connection
from jaxlab.islands.clock import Progress
from jaxlab.islands.config import Island
from jaxlab.islands.membership import profiles
from jaxlab.islands.streaming import identity
from jaxlab.training.inputs import checks
from tests.support.runs import tiny


@pytest.mark.parametrize("count", [1, 2, 5, 12, 1000])
def test_data_offsets_are_spread_evenly(count):
    starts = sorted(data_offset.offset_for_ticket(ticket) for ticket in range(count))
    assert starts[0] == 0 and np.diff([*starts, 1]).min() > 1 / (2 * count)


def assign_offset(out, store, name, log=print):
    """Starts an island, and returns its data offset."""
    peers = connect_peers(str(store), name, "model")
    try:
        return data_offset.assign_data_offset(out, peers, name, log)
    finally:
        peers.leave()


def test_data_offset_is_unique_and_survives_restarts(tmp_path):
    def offset(name):
        (tmp_path / name).mkdir(exist_ok=True)
        return assign_offset(tmp_path / name, tmp_path / "group", name)

    assert [offset(name) for name in "ababc"] == [0, 0.5, 0, 0.5, 0.25]
    (tmp_path / "c/island.json").write_text('{"start": 0.3, "width": 0.5}')  # no ticket
    assert [offset("c"), offset("c")] == [0.3, 0.3]


@pytest.mark.parametrize("is_old", [False, True])
def test_copied_folder_gets_its_own_data_offset(tmp_path, is_old):
    def offset(name):  # each time in a store that has lost its tickets
        shutil.rmtree(tmp_path / "group", ignore_errors=True)
        return assign_offset(tmp_path, tmp_path / "group", name, lines.append)

    lines = []
    if is_old:
        (tmp_path / "island.json").write_text('{"start": 0.0, "ticket": 0}')
        (tmp_path / "config.json").write_text('{"island": {"name": "a"}}')
    else:
        assert offset("a") == 0
    assert [offset("b"), offset("b")] == [0.5, 0.5]
    assert lines == ["island    b gets a new data offset: 0 is a's"]
    assert data_offset.is_strict(tmp_path) != is_old


def test_lineage_is_cut_back_to_the_restored_step(tmp_path):
    def load_ancestors():
        start = Progress("a/2", 50, 100, {})
        history = identity.start_history(start, "root", lineage.load_lineage(tmp_path))
        return history.progress.ancestors

    assert load_ancestors() == {"root": 50}
    lineage.save_lineage(tmp_path, Progress("a/1", 30, 100, {"b/1": 20, "c/1": 70}))
    assert load_ancestors() == {"a/1": 50, "b/1": 20, "c/1": 50}
    (tmp_path / lineage.LINEAGE_FILE).write_text("")  # after a power failure
    assert load_ancestors() == {"root": 50}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        (dict(optimizer=config.AdamW(lr=1.0, warmup=2)), {"optimizer.lr": False}),
        (dict(steps=7), {"steps": False}),
        (dict(z_loss=0.1), {"z_loss": False}),
        (dict(batch_size=16), {}),
        (dict(batch_size=16, steps=3), {}),  # the same tokens
        (dict(steps=7, island=Island(may_differ=("steps",))), {"steps": True}),
        (
            dict(optimizer=config.Optax(lr=1e-2, warmup=2)),
            {"optimizer.type": False},
        ),
    ],
)
def test_differing_hyperparameters_are_found(tmp_path, fields, expected):
    own, other = make_profile(tmp_path), make_profile(tmp_path, **fields)
    other = profiles.decode_profile(json.dumps({"profile": other._asdict()}).encode())
    differences = profiles.find_differences(own, other)
    assert {x.setting: x.is_allowed for x in differences} == expected


def test_unknown_setting_in_may_differ_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="may_differ has lr, .* optimizer.lr"):
        make_profile(tmp_path, island=Island(may_differ=("lr",)))


def make_profile(tmp_path, **fields):
    run = tiny(tmp_path, **{"island": Island()} | fields)
    program = types.SimpleNamespace(run=run, abstract=None, weight_shapes=None)
    return run_connection.build_profile(run.island, program, {})


def test_island_rejects_a_replicated_optimizer(tmp_path):
    run = tiny(tmp_path, island=Island(), optimizer=config.NoLoCo())
    with pytest.raises(ConfigError, match="island and optimizer NoLoCo"):
        checks.validate(run, config.MeshShape(data=1))
