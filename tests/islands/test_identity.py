"""Tests that an experiment's identity survives a resume, and only with its weights."""

import dataclasses
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab import config, islands
from jaxlab.errors import ConfigError
from jaxlab.islands import clock, lineage
from jaxlab.islands.streaming import finale, identity, standing
from jaxlab.islands.streaming.arrays import GossipArrays, Programs
from jaxlab.train import train
from jaxlab.training import load_trained
from tests.support.runs import tiny
from tests.support.waiting import wait_until


def start(name, checksum, step, stored=None):
    record = json.loads(json.dumps(standing.encode_record(*stored))) if stored else {}
    progress = clock.Progress(clock.make_id(name), step, 1000, {})
    return identity.start_history(progress, identity.name_root(checksum, step), record)


def test_checkpoint_from_before_an_adoption_does_not_get_the_new_lineage():
    dogs = start("dogs", 2, 700)
    cats = identity.adopt_history(start("cats", 1, 600), dogs)
    assert identity.is_foreign(start("cats", 3, 590, cats), dogs)
    assert not identity.is_foreign(start("cats", 3, 710, cats), dogs)


def test_reused_folder_keeps_its_lineage_only_for_the_same_initial_weights():
    first = start("a", 1, 0)
    assert first.progress.island in start("a", 1, 0, first).progress.ancestors
    assert identity.is_foreign(start("a", 2, 0, first), first)


@pytest.mark.parametrize("step", [0, 600])
def test_checksum_proves_nothing_of_a_checkpoint_that_is_loaded_later(step):
    pair = start("a", 1, step), start("b", 1, step)
    assert not identity.is_foreign(*pair)
    assert identity.is_foreign(*map(identity.forget_checksum, pair)) == bool(step)


@pytest.mark.parametrize("text", ["cats", "{}", "[1]"])
def test_invalid_lineage_is_rejected(tmp_path, text):
    with pytest.raises(ConfigError, match=r"that island.lineage\(\) has returned"):
        islands.join(jnp.ones(2), steps=2, lineage=text, rendezvous=str(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("has_lineage", [True, False])
def test_resumed_loop_is_recognized_by_its_lineage_and_always_saved(
    tmp_path, monkeypatch, has_lineage
):
    warnings = []
    monkeypatch.setattr(finale.logger, "warning", warnings.append)
    settings = {"steps": 100, "rendezvous": str(tmp_path)}
    params = jnp.ones(300)
    checkpoints = {}
    island = islands.join(params, name="a", **settings)
    for step in island:
        params = island.sync(params + 0.001)
        checkpoints[step + 1] = params, island.lineage() if has_lineage else ""

    def resume(name, step):
        params, text = checkpoints[step]
        island = islands.join(params, name=name, start=step, lineage=text, **settings)
        assert island.lineage() == text
        wait_until(island._peers.list_live if name == "a" else island._peers.is_ending)
        for _ in island:
            params = island.sync(params)
        return params

    with ThreadPoolExecutor(2) as pool:
        for final in pool.map(resume, "ab", (99, 60)):
            np.testing.assert_array_equal(final, checkpoints[99][0])
    [copy] = tmp_path.glob("*.npz")
    np.testing.assert_array_equal(np.load(copy)["0"], checkpoints[60][0])
    assert copy.name.startswith("previous-b" if has_lineage else "replaced-b")
    assert len(warnings) == (0 if has_lineage else 2), warnings


@pytest.mark.slow
def test_newcomer_that_has_only_the_clock_takes_the_trained_model(tmp_path):
    """The run is so short that the newcomer skips ahead without an adoption."""
    is_late = threading.Event()

    def run(name):
        params = jnp.ones(300)
        island = islands.join(params, steps=60, name=name, rendezvous=str(tmp_path))
        for step in island:
            peers = island._peers
            if name == "old" and step == 40:
                is_late.set()
                wait_until(peers.list_live)
            elif name == "old" and step == 41:  # it has sent its status
                wait_until(peers.is_ending)
            elif name == "new" and step == 1:
                [peer] = wait_until(peers.list_live).values()
                wait_until(lambda: peers.streams.count_bytes(peer)[1])  # noqa: B023
            params = island.sync(params + 1e-4)
        return np.asarray(params)

    with ThreadPoolExecutor(1) as pool:
        old = pool.submit(run, "old")
        wait_until(is_late.is_set)
        final = run("new")
    np.testing.assert_array_equal(final, old.result())
    assert final.mean() > 1 + 40 * 1e-4


@pytest.mark.slow
def test_trainer_identifies_pretrained_weights_by_their_values(tmp_path):
    base = tiny(tmp_path, steps=2, evaluate=config.Evaluate(every=0, batches=1))

    def run(out, path=None):
        island = config.Island("a", str(tmp_path / "group"))
        init = dataclasses.replace(base.init, path=path and str(tmp_path / path))
        folder = tmp_path / out
        train(
            dataclasses.replace(base, out=str(folder), island=island, init=init), None
        )
        return set(lineage.load_lineage(folder)["ancestors"])

    assert run("one/model") == {clock.ROOT}
    [root] = run("two/model", "one/model")
    params = jax.tree.leaves(load_trained(tmp_path / "one/model").params)
    checksum = GossipArrays(Programs(params, donate=False), params).hash_initial()
    assert root == identity.name_root(checksum, 0)
