"""Token files, shards and id columns as a corpus; mixtures; split tokenizing."""

import errno
import fcntl
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import data, storage
from jaxlab.commands import data as command
from jaxlab.data.sharded_array import Shard, ShardedArray
from jaxlab.data.token_files import bin_files, job
from jaxlab.errors import ConfigError, UserError
from tests.support import ROOT

IDS = np.random.default_rng(0).integers(0, 257, 600).astype(np.uint16)
LLMC_HEADERS = {"gpt2": (20240520, 1, "<u2"), "llama3": (20240801, 7, "<u4")}


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(job, "_PART_BYTES", 400)


def write_shard(path, ids, layout="gpt2"):
    """Writes ids with a header of llm.c's, or bare in the dtype `layout`."""
    header = b""
    if layout in LLMC_HEADERS:
        magic, version, layout = LLMC_HEADERS[layout]
        header = np.array([magic, version, len(ids)] + [0] * 253, "<i4").tobytes()
    path = storage.as_path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    storage.write_bytes(path, header + np.asarray(ids).astype(layout).tobytes())


def write_rows(path, rows):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_corpus(folder="text", pairs=False):
    """Writes six files of eight records, each a part of its own."""
    for file in range(6):
        lines = [f"poem {file}.{row}: roses are red, " * 2 for row in range(8)]
        rows = [
            {"prompt": x, "completion": "yes"} if pairs else {"text": x} for x in lines
        ]
        write_rows(f"{folder}/{file}.jsonl", rows)
    return folder


def assert_same_batches(one, other, length=16):
    """Compares training and eval batches of two corpora, bit for bit."""

    def read(tokens):
        options = {"length": length, "batch": 6, "eos": 256}
        flags = tokens.flags("train")
        training = data.train_batches(tokens.train, seed=1, flags=flags, **options)
        held_out = data.eval_batches(tokens.eval, flags=tokens.flags("eval"), **options)
        return [*(training[step] for step in range(7)), *held_out]

    for a, b in zip(read(one), read(other), strict=True):
        for x, y in zip(a, b, strict=True):
            np.testing.assert_array_equal(x, y, strict=True)


# ------------------------------------------------------------------ token folders


@pytest.mark.slow
def test_a_token_folder_needs_no_text_and_keeps_its_hash():
    original = data.load(write_corpus(), "bpe:280")
    os.utime("text/0.jsonl", (0, 0))
    touched = data.load(str(Path("text").rename("moved")), "bpe:280")
    assert touched.meta["location"] != original.meta["location"]
    write_rows("moved/0.jsonl", [{"text": "other"}])
    assert data.load("moved", "bpe:280").content_hash != original.content_hash
    shutil.rmtree("moved")
    shutil.copytree(original.meta["location"], "copy")
    for tokenizer in "bytes", "bpe:280", "copy/tokenizer.json":
        copy = data.load("copy", tokenizer)
        assert copy.content_hash == touched.content_hash == original.content_hash
    assert_same_batches(copy, original)
    lines = data.describe_corpus(data.load("copy", eval_fraction=0.5))
    assert any("--data.eval-fraction has no effect" in line for line in lines)
    data.byte_tokenizer().save("tokenizer.json")
    for tokenizer in "bpe:260", "tokenizer.json":
        with pytest.raises(UserError, match="not written with the tokenizer"):
            data.load("copy", tokenizer)


def test_a_released_folder_has_the_same_hash_and_is_renewed_if_outdated():
    write_rows("a.jsonl", [{"prompt": f"{i}?", "completion": "yes"} for i in range(9)])
    new = data.load("a.jsonl")
    path = Path(new.meta["location"], "meta.json")
    meta = json.loads(path.read_text()) | {"template": "of a release"}
    for field in "content", "flags_sha256", "report":
        del meta[field]
    path.write_text(json.dumps(meta))
    old = data.load("a.jsonl", keep_outdated=True)
    assert old.content_hash == new.content_hash and "report" not in old.meta
    assert "report" in data.load("a.jsonl").meta


# ------------------------------------------------------------------------ shards


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["gpt2", "llama3", "<u2", "<i4", "<i8"])
def test_shards_give_the_batches_of_their_concatenation(layout):
    for number, ids in enumerate(np.split(IDS[:500], [3, 170, 171])):
        write_shard(f"web/web_train_{number:06}.bin", ids, layout)
    write_shard("web/web_val_000000.bin", IDS[500:], layout)
    write_shard("web/test.bin", IDS[:8], layout)
    Path("web/prepare.py").write_text("# as in nanoGPT's folders")
    tokens = data.load("web")
    assert_same_batches(tokens, tokens._replace(train=IDS[:500], eval=IDS[500:]))
    summary = "\n".join(data.describe_corpus(tokens))
    assert "files: 5 used" in summary
    assert "of a split that is not used: test.bin" in summary
    assert "not a token shard: prepare.py" in summary
    globs = data.load("web/web_train_*", validation="web/*_val_*.bin")
    assert globs.content_hash == tokens.content_hash


@pytest.mark.parametrize("release", ["0.8", "0.9"])
def test_a_split_of_shards_may_be_a_link(release):
    write_shard("s/raw/first/0.bin", IDS[:400])
    write_shard("elsewhere/0.bin", IDS[400:])
    Path("s/train").symlink_to("raw/first")
    Path("s/val").symlink_to("../elsewhere")
    tokens = data.load("s", release=release)
    assert np.array_equal(tokens.train, IDS[:400])
    assert np.array_equal(tokens.eval, IDS[400:])


def test_validation_is_never_trained_on():
    write_shard("s/a.bin", IDS[:400])
    write_shard("s/b.bin", IDS[400:])
    by_position = data.load("s", eval_fraction=0.5)
    assert np.array_equal(by_position.train, IDS[:300])
    assert np.array_equal(by_position.eval, IDS[300:])
    by_file = data.load("s", validation=os.path.abspath("s/a.bin"))
    assert np.array_equal(by_file.train, IDS[400:])
    Path("exam.txt").write_text("the exam")
    by_text = data.load("s", validation="exam.txt")
    assert len(by_text.train) == 600
    assert by_text.tokenizer.decode(by_text.eval) == "the exam"
    assert np.array_equal(data.load("exam.txt", validation="s").eval, IDS)
    for corpus, size in ("s", 600), ("exam.txt", 9):  # as `jaxlab eval` does
        tokens = data.load(corpus, validation=corpus)
        assert len(tokens.eval) == size
        with pytest.raises(UserError, match="entire corpus is held out"):
            data.count_sequences(tokens, 4)


def test_a_stray_bin_file_leaves_a_folder_text():
    Path(write_corpus(), "firmware.bin").write_bytes(b"\xff" * 9)
    assert sum(data.load("text").meta["documents"].values()) == 48


@pytest.mark.parametrize(
    "layout, change, reason",
    [
        ("gpt2", lambda b: b[:-2], "has 2222 bytes, but its header specifies 2224"),
        ("gpt2", lambda b: b[:6], "has 6 bytes, but its header"),
        ("gpt2", lambda b: b[:4] + b"\x02" + b[5:], "llm.c shard of version 2"),
        ("<u2", lambda b: b[:-1], "not a whole number of uint16"),
        ("<u2", lambda b: b"", "has 0 bytes"),
        ("<u2", lambda b: b + b"\x50\xc4", "id 50256.*257 ids.*--data.tokenizer"),
    ],
)
def test_bad_shards_are_rejected(layout, change, reason):
    write_shard("train.bin", IDS, layout)
    Path("train.bin").write_bytes(change(Path("train.bin").read_bytes()))
    with pytest.raises(UserError, match=f"train.bin.*{reason}"):
        data.load("train.bin")


def test_large_shards_are_sampled_and_checked_when_read(monkeypatch):
    monkeypatch.setattr(bin_files, "_FULLY_HASHED_TOKENS", 10)
    monkeypatch.setattr(bin_files, "_SAMPLE_TOKENS", 2)
    hashes = set()
    for position, value in (0, 1), (0, 2), (9, 999):
        write_shard("train.bin", np.where(np.arange(600) == position, value, IDS))
        tokens = data.load("train.bin")
        hashes.add(tokens.content_hash)
    assert len(hashes) == 3
    with pytest.raises(UserError, match="token id 999"):
        tokens.train[:16]


def test_sharded_arrays_index_like_numpy():
    IDS.tofile("ids")

    @given(
        bounds=st.lists(st.integers(0, 600), max_size=5),
        window=st.slices(600),
        indices=st.lists(st.integers(-600, 599), max_size=9),
        middle=st.integers(0, 600),
    )
    @settings(max_examples=30)
    def check(bounds, window, indices, middle):
        edges = [0, *sorted(bounds), 600]
        pairs = zip(edges, edges[1:], strict=False)
        array = ShardedArray(
            [Shard(Path("ids"), 2 * a, b - a, "<u2") for a, b in pairs]
        )
        for index in window, np.array(indices, int):
            np.testing.assert_array_equal(array[index], IDS[index], strict=True)
        head, tail = array.select([(0, middle)]), array.select([(middle, 600)])
        assert len(head) == middle and [*head, *tail] == IDS.tolist()

    check()


# -------------------------------------------------------------------- id columns


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_id_columns_keep_their_labels_and_lose_their_padding(suffix):
    row = {"attention_mask": [1, 1, 1, 0], "labels": [-100, -100, 7, -100]}
    rows = [row | {"input_ids": [5, n, 7, 0]} for n in range(5)]
    write_rows("a.jsonl", rows)
    if suffix == "parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), "a.parquet")
    tokens = data.load(f"a.{suffix}")
    stored = [*tokens.train.reshape(4, 3).tolist(), tokens.eval.tolist()]
    assert sorted(stored) == [[5, n, 7] for n in range(5)]
    assert np.array_equal(tokens.flags("train"), [2, 0, 1] * 4)


def test_id_columns_without_a_mask_are_plain_text():
    rows = [[1, n, 256] for n in range(5)]
    write_rows("a.jsonl", [{"mine": ids, "labels": ids} for ids in rows])
    tokens = data.load("a.jsonl", text_field="mine")
    assert sorted([*tokens.train.reshape(4, 3).tolist(), tokens.eval.tolist()]) == rows
    assert tokens.flags("train") is None
    with pytest.raises(UserError, match="BPE cannot be trained"):
        data.load("a.jsonl", "bpe:300", text_field="mine")


@pytest.mark.parametrize(
    "row, reason",
    [
        ({"input_ids": [1, 257]}, "token id 257"),
        ({"input_ids": [1, -1]}, "token id -1"),
        ({"input_ids": [1, 2.5]}, "flat list of integers"),
        ({"input_ids": [1, 2**70]}, "flat list of integers"),
        ({"input_ids": [1, 2], "labels": [2, -100]}, "unshifted"),
        ({"input_ids": [1, 2], "attention_mask": [1]}, "1 values for 2"),
        ({"input_ids": [1, 2], "loss_mask": [1, 2]}, "only 0 and 1"),
    ],
)
def test_bad_id_rows_are_rejected_with_their_line(row, reason):
    write_rows("a.jsonl", [{"input_ids": [1, 2]}, row])
    with pytest.raises(UserError, match=f"a.jsonl(:|, line )2.*{reason}"):
        data.load("a.jsonl")


# ------------------------------------------------------------ mixtures and epochs


def load_mixture(*mix):
    """Loads corpora of 10, 7 and 3 sequences of length 4; their first ids differ."""
    for name, first, count in ("a", 0, 10), ("b", 100, 7), ("c", 200, 3):
        write_shard(f"{name}/train.bin", first + np.arange(4 * count + 1))
        write_shard(f"{name}/val.bin", [1, 2])
    return data.load("a", mix=mix)


@pytest.mark.slow
def test_a_mixture_has_its_fractions_and_resumes_at_any_step():
    tokens = load_mixture("b=0.3", "c=0.1")
    options = {"length": 4, "seed": 0, "mix": tokens.mix}
    stream = data.train_batches(tokens.train, batch=200, **options)[0].inputs_abt[0]
    corpus = stream[:, 0] // 100
    for number, fraction, count in (0, 0.6, 10), (1, 0.3, 7), (2, 0.1, 3):
        seen = np.cumsum(corpus == number)
        assert np.abs(seen - fraction * np.arange(1, 201)).max() < 2
        epochs = stream[corpus == number, 0][: 2 * count].reshape(2, count)
        assert (np.sort(epochs) == 100 * number + 4 * np.arange(count)).all()
    alone = data.train_batches(tokens.train, length=4, seed=0, batch=120)[0]
    assert np.array_equal(stream[corpus == 0], alone.inputs_abt[0])
    # A change would give a resumed run different data than an uninterrupted one.
    assert corpus[:10].tolist() == [0, 0, 1, 0, 1, 0, 0, 1, 0, 2]
    # One host of a run that resumed with another batch size:
    host = {"batch": 8, "accumulate": 2, "rows": [3, 0], "offset": 5}
    resumed = data.train_batches(tokens.train, **host, **options)[9]
    assert np.array_equal(resumed.inputs_abt, stream[77:85].reshape(2, 4, 4)[:, [3, 0]])
    assert data.count_sequences(tokens, 4) == 16
    assert load_mixture("b=0.3", "c=0.2").content_hash != tokens.content_hash


def test_conversations_mix_with_text_under_one_trained_tokenizer():
    mix = [f"{write_corpus('pairs', pairs=True)}=0.5"]
    tokens = data.load(write_corpus(), "bpe:280", mix=mix)
    options = {"length": 64, "batch": 2, "seed": 0, "eos": tokens.tokenizer.eos}
    batch = data.train_batches(tokens.train, mix=tokens.mix, **options)[0]
    learned = batch.targets_abt[0, 1][batch.mask_abt[0, 1] > 0]
    assert set(tokens.tokenizer.decode(learned).split()) == {"yes"}
    assert batch.mask_abt[0, 0].sum() > 50
    other = data.prepare("text", "bpe:270")
    with pytest.raises(UserError, match="tokenizer"):
        data.load("text", mix=[f"{other}=0.5"])


@pytest.mark.parametrize(
    "mix", [["b"], ["b=0"], ["b=nan"], ["b=2"], ["=0.5"], ["b=0.7", "c=0.3"]]
)
def test_bad_fractions_are_rejected(mix):
    with pytest.raises(ConfigError, match="--data.mix"):
        data.load("a", mix=mix)


@pytest.mark.slow
@pytest.mark.parametrize("size, batch, epochs", [(3, 8, 1), (42, 4, 1), (42, 3, 2)])
def test_epochs_cover_each_target_exactly(size, batch, epochs):
    write_shard("s/train.bin", np.arange(size))
    write_shard("s/val.bin", [1, 2])
    tokens = data.load("s")
    total = data.count_sequences(tokens, 4, epochs=float(epochs))
    for ids in tokens.train, tokens.train[:]:
        options = {"length": 4, "batch": batch, "seed": 0, "epochs": float(epochs)}
        dataset = data.train_batches(ids, **options)
        batches = [dataset[step] for step in range(-(-total // batch))]
        targets = np.concatenate([b.targets_abt[b.mask_abt > 0] for b in batches])
        assert sorted(targets) == sorted([*range(1, size)] * epochs)
        assert all(b.mask_abt.any() for b in batches)


# --------------------------------------------------------------- split tokenizing


def read_files(folder):
    names = "train.bin", "eval.bin", "tokenizer.json"
    return [Path(folder, name).read_bytes() for name in names]


@pytest.fixture
def encoded_parts(monkeypatch):
    """The numbers of the parts that this process encodes, in order."""
    numbers, encode_part = [], job._encode_part

    def record(task, number):
        numbers.append(number)
        return encode_part(task, number)

    monkeypatch.setattr(job, "_encode_part", record)
    return numbers


def test_parts_concatenate_to_the_tokens_of_one_pass(encoded_parts, monkeypatch):
    folder = data.prepare(write_corpus(), "bpe:280", eval_fraction=0.2, hosts=(1, 3))
    assert encoded_parts[:2] == [1, 4] and sorted(encoded_parts) == [*range(6)]
    monkeypatch.setattr(job, "_PART_BYTES", 2**25)
    whole = data.prepare("text", "bpe:280", eval_fraction=0.2, cache="one-part")
    assert encoded_parts[6:] == [0]
    assert read_files(folder) == read_files(whole)


@pytest.mark.slow
def test_hosts_share_a_cache_without_flock(monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    expected = read_files(data.prepare(write_corpus(), cache="alone"))
    monkeypatch.setattr(fcntl, "flock", unsupported)
    with ThreadPoolExecutor(3) as pool:
        (folder,) = {*pool.map(lambda i: data.prepare("text", hosts=(i, 3)), range(3))}
    assert read_files(folder) == expected
    assert read_files(data.prepare("text", cache="one")) == expected


@pytest.mark.slow
def test_tokenizing_resumes_after_a_kill(encoded_parts):
    program = """if True:
        import os
        from jaxlab import data
        from jaxlab.data import encode
        from jaxlab.data.token_files import job
        job._PART_BYTES, write, calls = 400, encode.write_documents, []
        def write_and_die(*arguments):
            calls.append(write(*arguments))
            return calls[-1] if len(calls) < 5 else os.kill(os.getpid(), 9)
        encode.write_documents = write_and_die
        data.prepare("text", "bpe:280")
    """
    write_corpus()
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    killed = subprocess.run([sys.executable, "-c", program], env=environment)
    assert killed.returncode == -9
    folder = data.prepare("text", "bpe:280")
    assert encoded_parts == [4, 5]
    assert [path for path in Path("cache").iterdir() if path.is_dir()] == [
        Path("cache", folder.name)
    ]
    assert read_files(folder) == read_files(data.prepare("text", "bpe:280", cache="b"))


@pytest.mark.slow
@pytest.mark.requires("ray")
def test_ray_writes_the_same_tokens():
    expected = data.prepare(write_corpus(), "bpe:280", cache="alone")
    program = """if True:
        from jaxlab import data, errors
        from jaxlab.data.token_files import job
        import ray
        job._PART_BYTES = 400
        ray.init("local", num_cpus=1, include_dashboard=False)
        data.prepare("text", "bpe:280", ray="auto")
        try:
            data.prepare("text", text_field="missing", ray="auto")
        except errors.UserError as error:
            print(error)
    """
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert '"missing"' in result.stdout and "Traceback" not in result.stdout
    assert read_files(Path("cache", expected.name)) == read_files(expected)


# ----------------------------------------------------------------------- buckets


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
@pytest.mark.parametrize("pairs", [False, True])
def test_a_cache_in_a_bucket_gives_the_same_batches(bucket, pairs, encoded_parts):
    local = data.load(write_corpus(pairs=pairs), "bpe:280", eval_fraction=0.2)
    options = {"eval_fraction": 0.2, "cache": f"{bucket}/cache"}
    folder = data.prepare("text", "bpe:280", hosts=(1, 2), **options)
    assert data.prepare("text", "bpe:280", **options) == folder
    assert len(encoded_parts) == 12
    remote = data.load(str(folder))
    assert isinstance(remote.train, ShardedArray)
    assert remote.content_hash == local.content_hash
    assert_same_batches(remote, local, length=64)
    del local.meta["manifest"]  # a folder of token files is used without its text
    assert [*data.describe_corpus(remote, 64)] == [*data.describe_corpus(local, 64)]
    part = folder / "parts/00002.train.bin"
    storage.write_bytes(part, part.read_bytes()[::-1])
    with pytest.raises(UserError, match="00002.train.bin is corrupt"):
        data.load(str(folder))


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_shards_in_a_bucket_give_the_same_batches(bucket):
    for root in "web", f"{bucket}/web":
        for number, ids in enumerate(np.split(IDS, 3)):
            write_shard(f"{root}/{'val' if number == 0 else 'train'}_{number}.bin", ids)
    local = data.load("web")
    for corpus in f"{bucket}/web", f"{bucket}/web/*.bin":
        remote = data.load(corpus)
        assert remote.content_hash == local.content_hash
    assert_same_batches(remote, local)


def test_the_command_reports_counts_and_the_loss_mask(capsys):
    prompts = [f"{n:02}" + "?" * 38 * (n >= 30) for n in range(39)]
    rows = [{"prompt": prompt, "completion": "yes"} for prompt in prompts]
    write_rows("a.jsonl", rows)
    command.main(["a.jsonl", "--seq-len", "16"])
    output = capsys.readouterr().out
    for text in (
        "39 read, 39 used",
        "context '00'",
        "loss    'yes'",
        "turn and 8 dropped",
    ):
        assert text in output
    write_shard("train.bin", IDS)
    command.main(["train.bin"])
    assert "train: 594 tokens in 1 shard\n" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_a_mixture_in_a_bucket_trains_like_a_local_one(bucket):
    import jax

    from jaxlab import config
    from jaxlab.train import train
    from tests.training.support.cells import Blocks

    write_corpus(), write_corpus("pairs", pairs=True)
    weights, lines = [], []
    for number, cache in enumerate(["cache", bucket]):
        folder = data.prepare("text", "bpe:280", cache=cache)
        run = config.Run(
            out=f"run{number}",
            epochs=1.0,
            batch_size=8,
            seq_len=48,
            model=Blocks(),
            data=config.Data(str(folder), cache=cache, mix=("pairs=0.25",)),
            sample=config.Sample(tokens=0),
        )
        weights.append(jax.device_get(train(run, lines.append).params))
    jax.tree.map(np.testing.assert_array_equal, *weights)
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(weights))
    assert any("mixed with pairs: 25% of the sequences" in line for line in lines)


def test_unrecognized_binary_layouts_are_rejected():
    ids = np.random.default_rng(0).integers(5, 50_000, 4000).astype("<u4")
    narrow, path = ids.astype("<u2").tobytes(), Path("chunks/chunk-0-0.bin")
    path.parent.mkdir()
    np.save("ids.npy", ids)

    def header(*words):
        return np.array(words, "<u4").tobytes()

    for reason, content in {
        "NumPy": Path("ids.npy").read_bytes(),
        "lit-gpt": b"LITPKDS" + bytes(17) + narrow,
        "length": header(4000) + narrow,
        "shape": header(40, 100) + ids.tobytes(),
        "another kind": header(20240522, 1, 9, *[0] * 253) + narrow,
        "it is text": str(ids.tolist()).encode(),
        "follow a header": header(2**31 + 5) + ids.tobytes(),
        "over 16 bits": ids.astype(">u4").tobytes(),
        "litdata": header(2, 16, 4016, 8016) + narrow,
    }.items():
        path.write_bytes(content)
        for vocab in 50_257, 128_256:
            with pytest.raises(UserError, match=reason):
                bin_files.open_shards([path], vocab)
    Path("chunks/README.md").write_text("This is not the corpus.")
    for corpus in "chunks", "ids.npy":
        with pytest.raises(UserError, match="not a recognized token shard"):
            data.load(corpus)
    ids.astype("<f4").tofile(path)
    with pytest.raises(UserError, match="do not fit the 128,256 ids"):
        bin_files.open_shards([path], 128_256)
    path.write_bytes(narrow)
    ids[:500].tofile("wide.bin")
    with pytest.raises(UserError, match="wider than in the other shards"):
        bin_files.open_shards([path, Path("wide.bin")], 50_257)


def test_a_held_out_split_without_targets_is_rejected():
    write_rows("train.jsonl", [{"input_ids": [1, 2, 3], "labels": [-100, 2, 3]}] * 2)
    write_rows("val.jsonl", [{"input_ids": [4, 5, 6], "labels": [4, -100, -100]}] * 2)
    tokens = data.load("train.jsonl", validation="val.jsonl")
    with pytest.raises(UserError, match="no held-out token is in the loss"):
        data.eval_batches(tokens.eval, length=4, batch=1, flags=tokens.flags("eval"))
