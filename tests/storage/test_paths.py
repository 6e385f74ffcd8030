"""Paths and files behave the same in a local folder and in a bucket."""

import os
import pickle
import random
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import storage
from jaxlab.errors import ConfigError

needs_server = pytest.mark.requires("weed", "obstore")
NAMES = ["a.txt", "a/b.txt", "a/c/d.bin", "ab/é 1+%20#[x]?.txt", "ab/.hidden", "empty"]


@pytest.mark.parametrize(
    "url", ["s3://b/x/y", "S3://b/x/y/", " s3a://b//x/./y\n", Path("s3://b/x/y")]
)
def test_spellings_of_a_url(url):
    path = storage.as_path(url)
    assert str(path) == "s3://b/x/y" and storage.is_url(url)
    assert pickle.loads(pickle.dumps(path)) == path == path.parent / "y"
    with pytest.raises(TypeError):
        os.fspath(path)
    with pytest.raises(ConfigError, match="--out must be a local path, not the URL"):
        storage.require_local(url, "--out")


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("az://b/x", "az:// is not supported"),
        (Path("https://host/b"), "https:// is not supported"),
        ("s3://", "no valid bucket name"),
        ("gs://my bucket/x", "no valid bucket name"),
        ("s3://key:secret@b/x", "^a s3:// URL must not contain credentials"),
    ],
)
def test_bad_urls(url, message):
    with pytest.raises(ConfigError, match=message):
        storage.as_path(url)


@pytest.mark.slow
@settings(max_examples=100)
@given(
    st.sampled_from(["", "s3:/", "GS://b/", "x://"]), st.text("ab3s:/. @", max_size=8)
)
def test_any_text_is_a_path_or_rejected(start, rest):
    try:
        path = storage.as_path(start + rest)
    except ConfigError:
        assert storage.is_url(start + rest)
    else:
        assert isinstance(path, Path) != storage.is_url(start + rest)


@pytest.mark.slow
@needs_server
def test_a_bucket_lists_like_a_folder(bucket, tmp_path):
    def observe(root):
        for name in NAMES:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            storage.write_text(root / name, name * (name != "empty"))
        patterns = (
            "*",
            "*.txt",
            "a/*",
            "a*/*.txt",
            "**/*.bin",
            "**/*",
            "no/*",
            "a/b.txt",
        )
        listings = [root.iterdir(), root.rglob("*.txt"), *map(root.glob, patterns)]
        seen = [sorted(str(p.relative_to(root)) for p in x) for x in listings]
        for path in [*sorted(root.rglob("*"), key=str), root / "a", root / "no"]:
            seen.append((path.name, path.exists(), path.is_dir(), path.is_file()))
            if path.is_file():
                seen.append((path.stem, path.stat().st_size, path.read_text()))
        storage.remove_tree(root / "a")
        storage.remove_tree(root / "no")
        (root / "empty").unlink()
        with pytest.raises(FileNotFoundError):
            (root / "empty").read_bytes()
        return seen, (root / "a").exists(), sorted(p.name for p in root.rglob("*"))

    assert observe(storage.as_path(bucket)) == observe(tmp_path)


@pytest.mark.slow
@needs_server
def test_ranges_seeks_and_copies(bucket, tmp_path, monkeypatch):
    monkeypatch.setattr(storage.files, "_PART_BYTES", 5 << 20)
    rng, root = random.Random(0), storage.as_path(bucket)
    data = rng.randbytes(6 << 20)  # two parts
    storage.write_bytes(tmp_path / "a", data)
    storage.copy_file(tmp_path / "a", root / "b")
    storage.copy_file(root / "b", root / "c")
    storage.copy_file(root / "c", tmp_path / "new/d")
    assert (tmp_path / "new/d").read_bytes() == data
    starts = np.array([5 << 20, 0, 7, 3, len(data) - 2, len(data) + 9, 7 << 20])
    lengths = [9, 10, 0, 100, 5, 5, 5]  # the last three as in a truncated file
    expected = [data[a : a + n] for a, n in zip(starts, lengths, strict=True)]
    for path in (root / "b", tmp_path / "a"):
        assert storage.read_ranges(path, starts, lengths) == expected
        assert storage.read_ranges(path, [], []) == []
    with (root / "b").open("rb") as file:
        for _ in range(30):
            start = file.seek(rng.choice([file.tell(), rng.randrange(len(data))]))
            size = rng.choice([1, 5000, 300_000])
            assert file.read(size) == data[start : start + size]
        file.seek(-100_000, os.SEEK_END)
        assert file.read() == data[-100_000:] and file.read() == b""
    with (root / "b").open("rb") as file:
        storage.write_bytes(root / "b", iter([data[1:], memoryview(b"x")]))
        assert (root / "b").read_bytes() == data[1:] + b"x"
        with pytest.raises(storage.StorageError, match="has changed"):
            file.read(1)
