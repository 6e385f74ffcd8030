"""Tests checkpoints: exact restores, retention, and handling of corruption."""

import json
import signal
import socket
import subprocess
import tarfile
import threading
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest
from hypothesis import given
from hypothesis import strategies as st
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from jaxlab import storage
from jaxlab.checkpoint import (
    chunks,
    layout,
    list_steps,
    manifest,
    open_checkpoints,
    restore,
    save,
)
from jaxlab.errors import CheckpointError, ConfigError, UserError
from tests.checkpoint.support.states import MODEL, abstract, make_state
from tests.support import ROOT
from tests.support.runs import run_ranks, without_gloo_lines

NEEDS_SERVER = pytest.mark.requires("weed", "obstore")


def as_bytes(state):
    return [np.asarray(x).tobytes() for x in jax.tree.leaves(state)]


def save_all(folder, steps, **options):
    with open_checkpoints(folder, **options) as manager:
        for step in steps:
            assert save(manager, step, make_state(step), MODEL)


def reopen(folder, log=print, **options):
    with open_checkpoints(folder, **options) as manager:
        return restore(manager, abstract(make_state()), description=MODEL, log=log)


def largest_file(folder):
    return max(folder.rglob("*"), key=lambda p: p.is_file() and p.stat().st_size)


def flip_bit(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 16
    storage.write_bytes(path / ".", data)


def list_names(folder):
    return sorted(path.name for path in folder.iterdir() if path.exists())


@pytest.mark.slow
def test_restore_is_exact_even_if_state_was_donated(tmp_path):
    next_step = jax.jit(lambda s: jax.tree.map(lambda x: x + 1, s), donate_argnums=0)
    state = make_state(3, width=200_000)  # 19 MB take a while to write
    expected = as_bytes(make_state(3, width=200_000))
    with open_checkpoints(tmp_path) as manager:
        assert save(manager, 3, state, MODEL)
        for _ in range(5):  # overwrites the buffers meanwhile
            state = next_step(state)
        manager.wait()
        restored, step = restore(manager, abstract(state), description=MODEL)
    assert step == 3
    assert as_bytes(restored) == expected
    assert jax.tree.structure(restored) == jax.tree.structure(state)
    next_step(restored)  # the restored state can be donated too


@pytest.mark.slow
def test_restore_from_empty_folder_returns_none(folder):
    assert reopen(folder / "new") is None
    assert reopen(folder / "absent", read_only=True) is None
    assert not (folder / "absent").exists()


def test_restores_onto_another_mesh(folder):
    def sharding(shape, names, *spec):
        axis_types = (AxisType.Auto,) * len(names)
        mesh = jax.make_mesh(shape, names, axis_types=axis_types)
        return NamedSharding(mesh, PartitionSpec(*spec))

    state = {"w": make_state().params["w"]}
    fsdp = sharding((8,), ("fsdp",), "fsdp")
    sharded = jax.device_put(state, fsdp)
    # The training loop also saves and restores with its mesh set.
    with jax.set_mesh(fsdp.mesh), open_checkpoints(folder) as manager:
        save(manager, 1, sharded, MODEL)
        for other in (
            sharding((2, 4), ("data", "tensor"), "data", "tensor"),
            sharding((4, 2), ("data", "tensor"), None, "tensor"),
            jax.sharding.SingleDeviceSharding(jax.devices()[3]),
        ):
            restored = restore(manager, abstract(state, other), description=MODEL)
            assert restored is not None
            assert restored[0]["w"].sharding.is_equivalent_to(other, 2)
            assert as_bytes(restored[0]) == as_bytes(state)


def test_retention_keeps_latest_and_best_across_restarts(folder):
    losses = {1: 0.5, 2: 3.0, 3: float("nan"), 4: 0.4, 5: float("-inf")}
    with open_checkpoints(folder, keep_last=2, keep_best=1) as manager:
        for step, loss in losses.items():
            save(manager, step, make_state(step), MODEL, {"eval/loss": loss})
            if step == 3:
                assert list_steps(manager) == [1, 2, 3]
        assert list_steps(manager) == [4, 5]
    for step in (6, 7):  # as after two restarts; without a loss
        save_all(folder, [step], keep_last=2, keep_best=1)
    with open_checkpoints(folder, keep_last=1, keep_best=0) as manager:
        assert list_steps(manager) == [4, 6, 7]
        save(manager, 8, make_state(8), MODEL)
    assert list_names(folder) == ["8"]


def test_step_is_saved_only_once(tmp_path):
    with open_checkpoints(tmp_path) as manager:
        assert save(manager, 5, make_state(5), MODEL)
        assert not save(manager, 5, make_state(6), MODEL, force=True)
        with pytest.raises(UserError, match="cannot save step 4, as .* is at step 5"):
            save(manager, 4, make_state(4), MODEL)
        assert save(manager, 4, make_state(4), MODEL, force=True)
        _, step = restore(manager, abstract(make_state()), description=MODEL)
    assert step == 4


def truncate(path):
    storage.write_bytes(path, path.read_bytes()[: path.stat().st_size // 2])


@pytest.mark.parametrize(
    ("where", "harm", "complaint"),
    [
        ("state", flip_bit, "has a checksum mismatch"),
        ("state", truncate, "bytes instead of"),
        ("state", lambda path: path.unlink(), "is missing"),
        ("state/_METADATA", flip_bit, "has a checksum mismatch"),
        (
            "description/metadata",
            flip_bit,
            "description/metadata has a checksum mismatch",
        ),
        (layout.MANIFEST, truncate, "manifest.json is unreadable"),
    ],
)
def test_corrupt_checkpoint_is_quarantined_and_previous_restored(
    folder, where, harm, complaint
):
    save_all(folder, [1, 2])
    target = folder / "2" / where
    harm(largest_file(target) if where == "state" else target)
    with pytest.raises(layout.CorruptionError) as caught:
        manifest.verify_files(folder / "2")
    assert complaint in str(caught.value)
    manifest.verify_files(folder / "1")
    lines = []
    restored, step = reopen(folder, lines.append)
    assert step == 1
    assert as_bytes(restored) == as_bytes(make_state(1))
    (line,) = lines
    assert str(folder / "2") in line and complaint in line
    assert f"is corrupt: {where}" in line
    assert str(folder / "damaged" / "2") in line and "\n" not in line
    # The run resumes, reaches the step again, and that checkpoint is corrupted too.
    save_all(folder, [2])
    flip_bit(largest_file(folder / "2"))
    assert reopen(folder)[1] == 1
    assert list_names(folder / "damaged") == ["2", "2-2"]


def test_only_corrupt_checkpoints_raise_on_every_restore(tmp_path):
    save_all(tmp_path, [1, 2])
    for step in (1, 2):
        flip_bit(largest_file(tmp_path / str(step)))
    for _ in range(2):  # the second time, only damaged/ is left
        with pytest.raises(CheckpointError) as error:
            reopen(tmp_path, log=lambda line: None)
        assert str(tmp_path / "damaged") in str(error.value)
        assert "from scratch" in str(error.value)
    (tmp_path / "damaged" / "1").rename(tmp_path / "1")
    flip_bit(largest_file(tmp_path / "1"))  # flips it back
    assert reopen(tmp_path)[1] == 1


def test_read_only_restore_of_only_corrupt_checkpoints_raises(tmp_path):
    save_all(tmp_path, [1])
    flip_bit(largest_file(tmp_path / "1/state"))
    with pytest.raises(CheckpointError, match="all checkpoints .* are corrupt"):
        reopen(tmp_path, read_only=True)


def test_read_only_leaves_folder_unchanged(tmp_path):
    save_all(tmp_path, [1, 2])
    flip_bit(largest_file(tmp_path / "2/state"))
    (tmp_path / "3.orbax-checkpoint-tmp").mkdir()  # a concurrent job's pending save
    before = sorted(tmp_path.rglob("*"))
    lines = []
    assert reopen(tmp_path, lines.append, read_only=True)[1] == 1
    assert "2 is corrupt" in lines[0] and "skipped" in lines[0]
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.slow
def test_checkpoint_without_manifest_is_restored_with_warning(tmp_path):
    save_all(tmp_path, [1, 2])
    (tmp_path / "2" / layout.MANIFEST).unlink()
    lines = []
    assert reopen(tmp_path, lines.append)[1] == 2
    where = tmp_path / "2"
    assert lines == [
        f"checkpoint {where} has no manifest.json; restoring it unverified"
    ]
    truncate(largest_file(tmp_path / "2"))
    lines.clear()
    assert reopen(tmp_path, lines.append)[1] == 1
    assert "restoring it unverified" in lines[0] and "is corrupt" in lines[1]
    assert (tmp_path / "damaged" / "2").is_dir()


@pytest.mark.parametrize(
    ("model", "field", "here", "there"),
    [
        ({"layers": 6, "rope": {"theta": 1e4}}, "model.layers", "6", "4"),
        ({"layers": 4, "rope": {"theta": 2.0}}, "model.rope.theta", "2.0", "10000.0"),
        ({"layers": 4}, "model.rope", "absent", "{'theta': 10000.0}"),
        (MODEL["model"] | {"tied": True}, "model.tied", "True", "absent"),
    ],
)
def test_model_mismatch_names_the_field(tmp_path, model, field, here, there):
    save_all(tmp_path, [1])
    with open_checkpoints(tmp_path) as manager, pytest.raises(UserError) as error:
        restore(manager, abstract(make_state()), description={"model": model})
    message = str(error.value)
    assert message.startswith(f"{field} is {here} here but {there} in the checkpoint")
    assert str(tmp_path / "1") in message
    assert list_steps(manager) == [1]


def test_state_mismatch_names_the_leaf(tmp_path):
    save_all(tmp_path, [1])
    half = make_state(width=32)
    cast = make_state()
    cast = cast._replace(params=cast.params | {"odd": jnp.zeros(4, jnp.bfloat16)})
    sgd = make_state()._replace(opt_state=())
    with open_checkpoints(tmp_path) as manager:
        for state, complaint in (
            (half, r"state.params/w is float32\[32,8\] here but float32\[64,8\] in"),
            (cast, r"state.params/odd is bfloat16\[4\] here but float32\[4\] in"),
            (sgd, r"state.opt_state/\S+ is absent here but int32\[\] in"),
        ):
            with pytest.raises(UserError, match=complaint):
                restore(manager, abstract(state), description=MODEL)


def test_invalid_folder_and_retention_are_rejected(tmp_path):
    (tmp_path / "file").write_text("x")
    with pytest.raises(UserError, match="file/checkpoints: Not a directory"):
        open_checkpoints(tmp_path / "file" / "checkpoints")
    with pytest.raises(ConfigError, match="keep_last is 0"):
        open_checkpoints(tmp_path, keep_last=0)


@pytest.fixture
def small_disk(tmp_path):
    """A real file system of 6 MiB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=6m", "tmpfs", str(folder)]
    try:
        subprocess.run(mount, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"NOT TESTED: a full disk, since mounting a tmpfs failed ({error})")
    yield folder
    subprocess.run(["umount", "-l", str(folder)], check=True)


@pytest.mark.slow
def test_full_disk_is_reported_and_later_saves_work(small_disk, caplog):
    large = {"w": jax.random.normal(jax.random.key(0), (3_000_000,))}
    folder = small_disk / "checkpoints"
    with open_checkpoints(folder) as manager:
        save(manager, 1, make_state(1), MODEL)
        with pytest.raises(UserError, match="no space left") as error:
            save(manager, 2, large, MODEL)
            manager.wait()
        assert str(folder) in str(error.value) and "checkpoint 2" in str(error.value)
        assert list_steps(manager) == [1]
        assert save(manager, 3, large, MODEL)
        with pytest.raises(UserError, match="checkpoint 3 was not written"):
            save(manager, 4, make_state(4), MODEL)  # starts, and reports the previous
        assert list_steps(manager) == [1, 4]
    assert sorted(p.name for p in folder.iterdir()) == ["1", "4"]
    assert not caplog.records  # no traceback from orbax
    flip_bit(largest_file(folder / "4"))
    restored, step = reopen(folder)
    assert step == 1
    assert as_bytes(restored) == as_bytes(make_state(1))


def test_keys_numpy_and_empty_arrays_are_restored(tmp_path):
    state = {
        "key": jax.random.split(jax.random.key(1, impl="rbg"), 3),
        "numpy": np.arange(3, dtype=np.int32),
        "empty": jnp.zeros((0, 4)),
        "flag": jnp.array(True),
    }
    with open_checkpoints(tmp_path) as manager:
        save(manager, 1, state, {})
        state["numpy"] += 1  # too late to reach the checkpoint
        restored, _ = restore(manager, state, description={})
        save(manager, 2, state, {})
    orbax = ocp.CheckpointManager(tmp_path)
    assert {"state", "description"} <= set(orbax.item_metadata(1).keys())
    assert list(orbax.all_steps()) == [1, 2]
    assert (restored["key"] == state["key"]).all() and restored["flag"]
    assert restored["numpy"].tolist() == [0, 1, 2] and restored["empty"].shape == (0, 4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda x: x,
        lambda x: {},
        lambda x: [None, (), x, {3: x + 1}],
        lambda x: {"a/b": x, "é %:": x + 1, "c.d": {"c": x[0], "0": x[:0]}},
        lambda x: {"fp8": x.astype(jnp.float8_e4m3fn), "scalar": np.float32(2)},
        lambda x: jax.tree_util.Partial(print, x),
    ],
    ids=["array", "empty", "sequences", "names", "dtypes", "custom"],
)
def test_any_tree_is_restored_in_batches(folder, make, monkeypatch, caplog):
    monkeypatch.setattr(chunks, "BATCH_BYTES", 1)
    monkeypatch.setattr(chunks, "READ_BATCH_BYTES", 1)
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 2**11)
    state = make(jnp.arange(1001.0))
    with open_checkpoints(folder) as manager:
        save(manager, 1, state, {})
        restored, _ = restore(manager, state, description={})
    assert jax.tree.structure(restored) == jax.tree.structure(state)
    assert as_bytes(restored) == as_bytes(state)
    assert not caplog.records


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 5000), st.integers(1, 4)), max_size=3))
def test_no_chunk_straddles_two_shards(dimensions):
    shard, shape = [n for n, _ in dimensions], tuple(n * k for n, k in dimensions)
    block = chunks.Block("x", shape, (), np.broadcast_to(np.float32(0), shard))
    chunk = chunks.choose_chunk_shape(block)
    assert all(
        k == 1 or n % c == 0 for (n, k), c in zip(dimensions, chunk, strict=True)
    )
    if all(k == 1 for _, k in dimensions):
        assert 4 * np.prod(chunk) <= chunks.CHUNK_BYTES


@pytest.mark.slow
def test_orbax_restores_a_checkpoint(folder, tmp_path_factory):
    state = make_state(3)
    save_all(folder, [3])
    copy = tmp_path_factory.mktemp("copy")
    for path in folder.rglob("*"):
        if path.is_file():
            storage.copy_file(path, copy / path.relative_to(folder))
    target = abstract(state, jax.sharding.SingleDeviceSharding(jax.devices()[0]))
    with ocp.StandardCheckpointer() as orbax:
        assert as_bytes(orbax.restore(copy / "3/state", target)) == as_bytes(state)
        untyped = orbax.restore(copy / "3/state")
    assert as_bytes(untyped["params"]) == as_bytes(state.params)
    with ocp.CheckpointManager(copy) as orbax:
        items = ocp.args.Composite(
            state=ocp.args.StandardRestore(target), description=ocp.args.JsonRestore()
        )
        restored = orbax.restore(orbax.latest_step(), args=items)
    assert as_bytes(restored["state"]) == as_bytes(state)
    assert restored["description"]["description"] == MODEL


def test_flipped_bit_in_a_large_file_is_found_by_whoever_reads_it(folder):
    large = {"b": jnp.zeros(manifest.HASHED_BYTES // 2)}
    with open_checkpoints(folder) as manager:
        for step in (1, 2):
            save(manager, step, {"a": jnp.full(2, step)} | large, {})
        manager.wait()
        flip_bit(largest_file(folder / "2"))
        part, options = {"a": jnp.zeros(2, int)}, {"description": {}, "partial": True}
        assert restore(manager, part, **options)[0]["a"].tolist() == [2, 2]
        assert restore(manager, part, step=1, **options)[0]["a"].tolist() == [1, 1]
        complaint = r"2 is corrupt: .*checksum mismatch \(crc32c\).*another step"
        with pytest.raises(CheckpointError, match=complaint):
            restore(manager, large, step=2, **options)
        with pytest.raises(CheckpointError, match="of step 3; it has 1, 2"):
            restore(manager, part, step=3, **options)
        assert restore(manager, part | large, description={})[1] == 1


def test_checkpoint_does_not_count_if_its_hook_fails(folder):
    def fail():
        raise storage.StorageError("no metrics")

    with open_checkpoints(folder, keep_last=1) as manager:
        save(manager, 1, make_state(1), MODEL)
        save(manager, 2, make_state(2), MODEL, before_commit=fail)
        with pytest.raises(UserError, match="2 was not written to .*: no metrics"):
            manager.wait()
        assert list_steps(manager) == [1] and list_names(folder) == ["1"]


def test_newer_format_is_not_taken_for_corruption(tmp_path):
    save_all(tmp_path, [1])
    (tmp_path / "1/manifest.json").write_text('{"version": 3, "files": {}}')
    with pytest.raises(CheckpointError, match="has format 3.*upgrade"):
        reopen(tmp_path)
    assert list_names(tmp_path) == ["1"]


@pytest.mark.slow
def test_format_1_is_read_in_part_and_verified(folder, tmp_path_factory):
    sample = tmp_path_factory.mktemp("sample")
    with tarfile.open(ROOT / "tests/promises/v2/island.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(sample)
    source = sample / "runs/b/checkpoints/2000"
    for path in filter(Path.is_file, source.rglob("*")):
        storage.copy_file(path, folder / "2000" / path.relative_to(source))
    description = json.loads((source / layout.DESCRIPTION).read_text())["description"]
    mesh = jax.make_mesh((8,), ("x",), axis_types=(AxisType.Auto,))

    def read(*spec):
        sharding = NamedSharding(mesh, PartitionSpec(*spec))
        embedding = jax.ShapeDtypeStruct((320, 4), jnp.float32, sharding=sharding)
        part = {"step": jnp.int32(0), "params": {"embedding": embedding}}
        with open_checkpoints(folder) as manager:
            return restore(manager, part, description=description, partial=True)[0]

    state = read("x")
    assert state["step"] == 2000 and np.all(state["params"]["embedding"] != 0)
    assert as_bytes(state) == as_bytes(read())
    flip_bit(largest_file(folder / "2000/state"))
    with pytest.raises(CheckpointError, match="all checkpoints"):
        read()


@pytest.mark.slow
@NEEDS_SERVER
def test_outage_is_not_taken_for_corruption(bucket, monkeypatch):
    save_all(bucket, [1, 2])
    fill = chunks.Reader.fill
    with socket.socket() as closed, monkeypatch.context() as patch:
        closed.bind(("127.0.0.1", 0))  # and does not listen

        def fill_in_outage(*arguments):
            for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
                patch.setenv(name, f"http://127.0.0.1:{closed.getsockname()[1]}")
            patch.setattr(storage.clients, "CONNECT_SECONDS", 0.1)
            fill(*arguments)

        patch.setattr(chunks.Reader, "fill", fill_in_outage)
        with pytest.raises(CheckpointError, match="2 could not be restored"):
            reopen(bucket)
    assert reopen(bucket)[1] == 2


@NEEDS_SERVER
@pytest.mark.slow
def test_save_outlasts_a_restart_of_the_server(bucket, s3_server, monkeypatch):
    write, stopped = chunks.write_blocks, threading.Event()

    def stop_and_write(*arguments):
        s3_server.stop()
        stopped.set()
        write(*arguments)

    with open_checkpoints(bucket) as manager:
        save(manager, 1, make_state(1), MODEL)
        manager.wait()
        monkeypatch.setattr(chunks, "write_blocks", stop_and_write)
        assert save(manager, 2, make_state(2), MODEL)
        assert stopped.wait(120)
        s3_server.start()
    restored, step = reopen(bucket)
    assert step == 2 and as_bytes(restored) == as_bytes(make_state(2))


TWO_PROCESSES = """
    import os, signal, sys, time
    import jax, numpy as np, tensorstore as ts
    from jax.experimental import multihost_utils
    from jaxlab import storage
    from jaxlab.checkpoint import manifest, open_checkpoints, chunks
    from jaxlab.checkpoint import restore, save
    from jaxlab.errors import UserError

    port, rank = int(sys.argv[1]), int(sys.argv[2])
    folder, own = storage.as_path(sys.argv[3]), f"{sys.argv[4]}/{rank}"
    os.mkdir(own)
    os.chdir(own)
    # JAX caches for process 0 only, and 0.12 hangs if just one process compiles.
    jax.config.update("jax_enable_compilation_cache", False)
    jax.distributed.initialize(f"localhost:{port}", 2, rank)
    mesh = jax.make_mesh((2,), ("fsdp",), axis_types=(jax.sharding.AxisType.Auto,))
    MODEL = {"model": {"layers": 2}}
    chunks.CHUNK_BYTES, manifest.HASHED_BYTES = 2**14, 2**14

    def state(step, *spec):
        w = np.arange(2**16, dtype=np.float32).reshape(256, 256) + step
        sharding = jax.NamedSharding(mesh, jax.P(*spec or ["fsdp"]))
        return {"w": jax.make_array_from_callback(w.shape, sharding, w.__getitem__)}

    def harm(step):
        if rank == 0:  # in data that only the other process reads
            files = (folder / f"{step}/state/ocdbt.process_1/d").iterdir()
            path = max(files, key=lambda x: x.stat().st_size)
            data = bytearray(path.read_bytes())
            data[len(data) // 2] ^= 1
            storage.write_bytes(path, data)
        multihost_utils.sync_global_devices(f"harmed {step}")

    def report(work):
        try:
            work()
        except UserError as error:
            print(type(error).__name__, error)

    fetched, read_ranges = [], storage.read_ranges
    storage.read_ranges = lambda *x: fetched.extend(x[2]) or read_ranges(*x)

    def count_bytes_read():
        name = "/tensorstore/kvstore/file/bytes_read"
        metrics = ts.experimental_collect_matching_metrics(name)
        return sum(fetched) + sum(x["values"][0]["value"] for x in metrics)

    with open_checkpoints(folder) as manager:
        for step in (1, 2):
            save(manager, step, state(step), MODEL)
        found, step = restore(manager, state(0, None, "fsdp"), description=MODEL)
        pair = [x["w"].addressable_data(0) for x in (found, state(2, None, "fsdp"))]
        fraction = round(count_bytes_read() / 2**18, 1)
        print("restored", step, np.array_equal(*pair), fraction)
        harm(2)
        print("restored", restore(manager, state(0), description=MODEL)[1])
        report(lambda: restore(manager, state(0), description={"model": {"layers": 3}}))
    with open_checkpoints("not-shared") as manager:
        save(manager, 1, state(1), MODEL)
        report(manager.wait)

    if rank == 1:  # it has written its shards, and never reports them
        manifest.describe_database = lambda *_: time.sleep(600)
    manager = open_checkpoints(folder)
    sys.stdout.flush()
    save(manager, 3, state(3), MODEL)
    while len([*folder.glob("3*/state/ocdbt.process_*/d")]) < 2:
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_two_processes_share_the_work_agree_and_survive_a_kill(
    folder, tmp_path_factory
):
    results = run_ranks(TWO_PROCESSES, 2, str(folder), tmp_path_factory.mktemp("own"))
    assert results[0][0] == -signal.SIGKILL, results
    first, second = (without_gloo_lines(out) for _, out, _ in results)
    assert f"{folder / '2'} is corrupt: state: chunk w/" in first.pop(
        1
    )  # only 0 logs it
    assert first == second
    assert first[:2] == ["restored 2 True 0.5", "restored 1"]  # each read half
    assert first[2].startswith("UserError model.layers is 3 here but 2 in")
    assert "process 0 cannot see the files of process 1; use a shared" in first[3]

    assert [x.partition(".")[0] for x in list_names(folder)] == ["1", "3", "damaged"]
    target = {"w": jax.ShapeDtypeStruct((256, 256), jnp.float32)}
    for read_only in (True, False):
        with open_checkpoints(folder, read_only=read_only) as manager:
            state, step = restore(manager, target, description={"model": {"layers": 2}})
        assert step == 1 and np.ravel(state["w"]).tolist() == [*range(1, 2**16 + 1)]
    save_all(folder, [2])
    assert list_names(folder) == ["1", "2", "damaged"]
    if isinstance(folder, Path):
        with ocp.StandardCheckpointer() as orbax:
            assert as_bytes(orbax.restore(folder / "1/state")) == as_bytes(state)
