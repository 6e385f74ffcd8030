"""Checkpoints and training on a real S3 server whose replies are unreliable."""

import json
import re

import chex
import jax.numpy as jnp
import pytest

from jaxlab import checkpoint, config, storage
from jaxlab.storage import clients
from jaxlab.train import train
from jaxlab.training import load_trained
from tests.support.cases import campaign
from tests.support.faulty_proxy import FAULTS, FaultyProxy
from tests.support.s3_server import loopback_environment
from tests.training.support import cells

pytestmark = [pytest.mark.requires("weed", "obstore"), pytest.mark.slow]


@pytest.fixture
def proxy(bucket, s3_server, monkeypatch):
    monkeypatch.setattr(clients, "STALL_SECONDS", 2.0)
    with FaultyProxy(s3_server.endpoint) as server:
        for name, value in loopback_environment(server.endpoint).items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.mark.campaign
def test_saves_and_restores_survive_random_faults(proxy, bucket):
    """CI runs `test_run_ends_in_the_weights_of_an_undisturbed_one`."""
    state = {"w": jnp.zeros(1000)}
    with storage.locked_folder(bucket), checkpoint.open_checkpoints(bucket) as manager:
        for step in range(4):
            checkpoint.save(manager, step, {"w": state["w"] + 1}, {})
            state, _ = checkpoint.restore(manager, state, description={})
    assert (state["w"] == 4).all() and len(proxy.counts) > 1


@pytest.mark.parametrize("saves", [4, campaign(100)])
def test_run_ends_in_the_weights_of_an_undisturbed_one(proxy, bucket, tmp_path, saves):
    # Random faults alone might miss a kind in a short run.
    choose_randomly = proxy.choose_fault
    planned = iter([x for fault in FAULTS for x in (*[None] * 20, fault)])
    proxy.choose_fault = lambda *request: (
        next(planned, None) or choose_randomly(*request)
    )
    (tmp_path / "text.txt").write_text("to be or not to be " * 2000)

    def interrupt(step, state, metrics):
        if step == saves // 2 + 1:
            raise InterruptedError

    def run(out, every, callback=None):
        settings = config.Run(
            out=str(out),
            steps=saves,
            batch_size=1,  # so on one device
            seq_len=16,
            model=cells.Blocks(),
            optimizer=config.AdamW(lr=1e-2, warmup=0),
            data=config.Data(str(tmp_path / "text.txt"), cache=str(tmp_path / "cache")),
            evaluate=config.Evaluate(every=0, batches=1),
            checkpoint=config.Checkpoint(every=every),
            sample=config.Sample(tokens=0),
        )
        train(settings, None, callback)
        return load_trained(out, cells.__file__).params

    with pytest.raises(InterruptedError):
        run(bucket, 1, interrupt)
    chex.assert_trees_all_equal(run(bucket, 1), run(tmp_path / "run", saves))
    kept = [x for x in storage.as_path(bucket).glob("checkpoints/*") if x.exists()]
    assert {x.name for x in kept} == {str(saves - 1), str(saves)}
    print(json.dumps(proxy.counts))
    assert set(proxy.counts) == {None, *FAULTS}


@pytest.mark.parametrize("fault", ["drop", "RequestTimeout"])
def test_every_kind_of_request_can_be_repeated(proxy, bucket, fault):
    seen = set()

    def fail_once(method, path):
        kind = method, re.sub(r"=[^&]*|\b[0-9a-f]+\b", "", path)
        return None if kind in seen else seen.add(kind) or fault

    proxy.choose_fault = fail_once
    state = {"w": jnp.arange(5e6)}  # is uploaded in parts
    with (
        storage.locked_folder(bucket),
        checkpoint.open_checkpoints(bucket, keep_last=1) as manager,
    ):
        checkpoint.save(manager, 1, state, {})
        restored, _ = checkpoint.restore(manager, state, description={})
        checkpoint.save(manager, 2, {"w": jnp.ones(1)}, {})
    chex.assert_trees_all_equal(restored, state)
    assert not (storage.as_path(bucket) / "1").exists()
    assert any(method == "POST" and "uploadId" in path for method, path in seen)


def test_folder_markers_are_not_taken_for_files(bucket):
    import botocore.session

    root, state = storage.as_path(bucket), {"w": jnp.ones(2)}
    s3 = botocore.session.Session().create_client("s3", "us-east-1")
    for name in ("", "2/", "2/state/", "2/empty/", "damaged/", "damaged/7/"):
        s3.put_object(Bucket=root.bucket, Key=f"{root.key}/{name}")
    s3.close()
    with checkpoint.open_checkpoints(root) as manager:
        assert checkpoint.restore(manager, state, description={}) is None
        for step in (1, 2):
            checkpoint.save(manager, step, state, {})
        assert checkpoint.restore(manager, state, description={})[1] == 2
        storage.write_text(root / "2/state/_METADATA", "corrupt")
        assert checkpoint.restore(manager, state, description={})[1] == 1
