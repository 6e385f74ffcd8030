"""Finding and reading corpora by name and by path, and their errors."""

import gzip
import itertools
import json
import os
import re
import tempfile
import threading
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from jaxlab import data, storage
from jaxlab.data import corpora
from jaxlab.data.corpora import corpus_version
from jaxlab.data.documents import CorpusFile, Document
from jaxlab.data.token_files import fetch, job
from jaxlab.errors import UserError
from tests.data.support.corpora import read_corpus
from tests.support.faulty_proxy import FaultyProxy
from tests.support.s3_server import loopback_environment


def write(path, content="text"):
    path.parent.mkdir(parents=True, exist_ok=True)
    raw = content.encode() if isinstance(content, str) else content
    path.write_bytes(gzip.compress(raw) if path.suffix == ".gz" else raw)
    return path


def read(corpus, **options):
    return read_corpus(corpus, **options)


def read_error(corpus, **options):
    with pytest.raises(UserError) as caught:
        read(corpus, **options)
    message = str(caught.value)
    assert "\n" not in message
    return message


# ------------------------------------------------------------------ by name


@pytest.mark.slow
def test_stdlib_is_the_interpreter_source_without_tests():
    documents = read("stdlib")
    names = [document.name for document in documents]
    assert names == sorted(set(names))
    assert {"argparse.py", "asyncio/tasks.py", "unittest/case.py"} <= set(names)
    assert not any(re.search("(^|/)(test|tests|site-packages)/", n) for n in names)
    with open(os.__file__, encoding="utf-8", newline="") as file:
        assert dict(documents)["os.py"] == file.read()
    assert sum(len(document.text) for document in documents) > 5e6
    assert re.fullmatch(r"\w+ 3\.\d+\.\d+\S*", corpus_version("stdlib"))


@pytest.fixture
def share(tmp_path, monkeypatch):
    """Returns an empty stand-in for /usr/share/doc."""
    monkeypatch.setattr(corpora, "DEBIAN_DOCS", tmp_path / "share")
    return tmp_path / "share"


def test_missing_package_error_gives_install_command(share):
    assert read_error("pydocs").endswith("run: sudo apt install python3-doc")
    assert read_error("linuxdocs").endswith("run: sudo apt install linux-doc")


def test_pydocs_reads_the_newest_package(share):
    for version in "3.9", "3.13":
        sources = share / f"python{version}/html/_sources"
        write(sources / "library/os.rst.txt", f"os of {version}")
        write(sources / "_static/logo.svg", "<svg/>")
        package = share / f"python{version}-doc"
        package.mkdir()
        (package / "html").symlink_to(f"../python{version}/html")
        write(
            package / "changelog.Debian.gz",
            f"python{version} ({version}.2-6+deb) stable; urgency=low\n\n  * Fix.\n",
        )
    write(share / "python3-other-doc/html/_sources/a.rst.txt", "no")
    assert read("pydocs") == [Document("library/os.rst.txt", "os of 3.13")]
    assert corpus_version("pydocs") == "python3.13-doc 3.13.2-6+deb"


def test_linuxdocs_skips_translations(share):
    root = share / "linux-doc-6.1/Documentation"
    write(root / "mm/slab.rst.gz", "slabs")
    write(root / "short.rst", "short")
    write(root / "Kconfig.txt.gz", "no")
    write(root / "translations/it_IT/short.rst", "no")
    assert read("linuxdocs") == [
        Document("mm/slab.rst.gz", "slabs"),
        Document("short.rst", "short"),
    ]
    first = corpus_version("linuxdocs")  # no changelog, so a digest of the files
    write(root / "short.rst", "longer")
    assert first.startswith("linux-doc-6.1 ") and corpus_version("linuxdocs") != first


def test_a_package_without_files_is_an_error(share):
    (share / "linux-doc-6.1/Documentation").mkdir(parents=True)
    assert "the corpus linuxdocs is empty" in read_error("linuxdocs")


# ------------------------------------------------------------------ by path


def test_folder_yields_text_files_in_order(tmp_path):
    write(tmp_path / "b.md", "b")
    write(tmp_path / "a/z.TXT", "z")
    write(tmp_path / "a/packed.rst.gz", "packed")
    write(tmp_path / "a.py", "a")
    write(tmp_path / "image.png", b"\x89PNG")
    write(tmp_path / ".git/notes.txt", "no")
    write(tmp_path / ".hidden.txt", "no")
    assert read(tmp_path) == [
        Document("a.py", "a"),
        Document("a/packed.rst.gz", "packed"),
        Document("a/z.TXT", "z"),
        Document("b.md", "b"),
    ]


def test_glob_accepts_any_suffix_and_names_are_relative(tmp_path):
    write(tmp_path / "x/1/LICENSE", "one")
    write(tmp_path / "x/2/deep/LICENSE", "two")
    write(tmp_path / "y/LICENSE", "no")
    (tmp_path / "x/LICENSE").mkdir()
    documents = read(tmp_path / "x/**/LICENSE")
    assert documents == [
        Document("1/LICENSE", "one"),
        Document("2/deep/LICENSE", "two"),
    ]


def test_single_file_is_read_verbatim(tmp_path):
    text = "Zürich\r\n\n 東京 \x00"
    assert read(write(tmp_path / "notes", text)) == [Document("notes", text)]
    with_bom = write(tmp_path / "marked.txt", b"\xef\xbb\xbf" + text.encode())
    assert read(with_bom)[0].text == text
    bracketed = write(
        tmp_path / "data[1].txt", "brackets"
    )  # also a glob, without a match
    assert read(bracketed)[0].text == "brackets"


def test_names_survive_moving_the_corpus(tmp_path):
    write(tmp_path / "here/a/b.txt")
    before = read(tmp_path / "here")
    (tmp_path / "here").rename(tmp_path / "there")
    assert read(tmp_path / "there") == before


def test_version_changes_with_the_files(tmp_path):
    one = write(tmp_path / "one.txt")
    first = corpus_version(str(tmp_path))
    assert corpus_version(str(tmp_path)) == first
    os.utime(one, ns=(0, 0))
    second = corpus_version(str(tmp_path))
    two = write(tmp_path / "two.txt")
    third = corpus_version(str(tmp_path))
    two.unlink()
    assert len({first, second, third}) == 3
    assert corpus_version(str(tmp_path)) == second


def test_jsonl_has_one_document_per_line(tmp_path):
    lines = [
        {"text": "one\n"},
        {"text": None},
        {"text": "", "id": 3},
        {"text": "zwölf"},
    ]
    content = "\n\n".join(json.dumps(line) for line in lines)
    expected = [("{}:1", "one\n"), ("{}:7", "zwölf")]
    for name in "rows.jsonl", "rows.jsonl.gz":
        documents = read(write(tmp_path / name, content))
        assert documents == [(key.format(name), text) for key, text in expected]
    write(tmp_path / "field.jsonl", '{"body": "here"}\n')
    assert read(tmp_path / "field.jsonl", text_field="body")[0].text == "here"


@pytest.mark.parametrize(
    "line, reason",
    [
        ("{broken", "line 2: not JSON"),
        ("[1]", "line 2: not a JSON object"),
        ('{"body": "x", "id": 1}', 'no field "text" among body, id; .*--text-field'),
        ('{"text": 12}', "line 2: the text is not a string but 12"),
        (r'{"text": "\ud800"}', "line 2: the text is not valid Unicode"),
        (b'{"text": "\xff"}', "not UTF-8 at byte 27:"),
    ],
)
def test_jsonl_errors_name_the_line(tmp_path, line, reason):
    first = b'{"text": "on\xc3\xa9"}\n'
    line = line.encode() if isinstance(line, str) else line
    file = write(tmp_path / "rows.jsonl", first + line)
    message = read_error(file)
    assert message.startswith(str(file)) and re.search(reason, message)


@pytest.mark.slow
def test_parquet_has_one_document_per_row(tmp_path):
    texts = [f"text {i}" if i % 3 else None for i in range(1800)]
    expected = [(f"a.parquet:{i + 1}", t) for i, t in enumerate(texts) if t]
    strings = pyarrow.array(texts)
    for column in strings, strings.cast("large_string"), strings.dictionary_encode():
        table = pyarrow.table({"text": column, "id": range(len(texts))})
        pyarrow.parquet.write_table(table, tmp_path / "a.parquet", row_group_size=1100)
        assert read(tmp_path / "a.parquet") == expected


def test_parquet_errors_name_the_file(tmp_path):
    file = tmp_path / "a.parquet"
    pyarrow.parquet.write_table(pyarrow.table({"body": ["x"], "n": [1]}), file)
    assert f'{file}: no column "text" among body, n' in read_error(file)
    assert f"{file}, row 1: the text is not a string but 1" in read_error(
        file, text_field="n"
    )
    file.write_bytes(file.read_bytes()[:-9])
    assert f"{file} is not a valid Parquet file" in read_error(file, text_field="body")


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_a_corpus_in_a_bucket_reads_like_a_local_one(bucket, tmp_path):
    rows = b'{"text": "one"}\n{"text": "two"}\n'
    write(tmp_path / "train/a.jsonl.gz", rows)
    write(tmp_path / "train/b.jsonl.zst", pyarrow.compress(rows, "zstd", asbytes=True))
    write(tmp_path / "train notes.txt")
    write(tmp_path / ".cache/hidden.txt")
    table = pyarrow.table({"text": ["three"], "id": [3]})
    pyarrow.parquet.write_table(table, tmp_path / "validation.parquet")
    with pyarrow.ipc.new_file(str(tmp_path / "train/c.arrow"), table.schema) as writer:
        writer.write_table(table)
    root = storage.as_path(bucket) / "corpus"
    for file in filter(Path.is_file, tmp_path.rglob("*")):
        storage.copy_file(file, root / file.relative_to(tmp_path))
    for part in (
        "",
        "/",
        "/train",
        "/**/*.txt",
        "/tr*/*.jsonl.*",
        "/**",
        "/train/c.arrow",
    ):
        assert read(f"{root}{part}") == read(f"{tmp_path}{part}")
    validation = corpora.find_corpus(f"{root}/train/c.arrow")
    files = corpora.list_files(corpora.find_corpus(str(root)), validation)
    assert [file.split for file in files] == ["train"] * 3 + ["test", "eval"]
    version = corpus_version(str(root))
    storage.write_text(root / "train notes.txt", "next")  # of the same size
    assert corpus_version(str(root)) != version
    assert f'no corpus "{root}/none"' in read_error(root / "none")


class CountingProxy(FaultyProxy):
    """Records requests, and holds the first sixteen downloads until all are open."""

    def __init__(self, upstream):
        super().__init__(upstream)
        self.requests = []
        self.tickets = itertools.count()
        self.sixteen = threading.Barrier(16, timeout=60)

    def choose_fault(self, method, path):
        self.requests.append((method, path))
        if "/pages/" in path and next(self.tickets) < 16:
            self.sixteen.wait()


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_small_objects_are_listed_once_and_downloaded_once_and_together(
    bucket, s3_server, tmp_path, monkeypatch
):
    local = tmp_path / "book"
    for number in range(100):
        write(local / f"pages/{number}.mdx", f"page {number} " * number)
    write(local / "pages/rows.jsonl.gz", '{"text": "one"}\n{"text": "two"}\n')
    write(local / "pages/settings.json", "[1]")
    write(local / "large.txt", "too large to fetch " * 100)
    write(local / "logo.png")
    write(local / ".git/objects/a.txt")
    write(local / "pages/.draft.md")
    root = storage.as_path(bucket) / "book"
    for file in filter(Path.is_file, local.rglob("*")):
        storage.copy_file(file, root / file.relative_to(local))
    monkeypatch.setattr(job, "_PART_BYTES", 20_000)
    monkeypatch.setattr(fetch, "_SMALL_FILE_BYTES", 1000)
    options = {"eval_fraction": 0.2, "cache": tmp_path / "cache"}
    expected = data.load(str(local), "bpe:300", **options)

    with CountingProxy(s3_server.endpoint) as proxy:
        for name, value in loopback_environment(proxy.endpoint).items():
            monkeypatch.setenv(name, value)
        assert root.is_dir()  # the first request of a process also checks the bucket
        for downloads in 101, 0:  # the empty page needs none, and then all are cached
            proxy.requests.clear()
            tokens = data.load(str(root), "bpe:300", **options)
            paths = [path for _, path in proxy.requests]
            assert sum("list-type" in path for path in paths) == 1
            assert sum("/pages/" in path for path in paths) == downloads
            assert tokens.content_hash == expected.content_hash
            assert tokens.meta["manifest"] == expected.meta["manifest"]
    assert not proxy.sixteen.broken


def test_only_a_few_objects_are_fetched_ahead(monkeypatch):
    monkeypatch.setattr(storage.BucketPath, "read_bytes", lambda path: b"text")
    numbers = iter(range(10_000))
    files = (CorpusFile(storage.as_path(f"s3://a/{n}"), str(n)) for n in numbers)
    fetched = itertools.islice(fetch.fetch_ahead(files), 200)
    assert [int(file.name) for file in fetched] == list(range(200))
    assert next(numbers) < 300


# --------------------------------------------------------------- bad corpora


def test_decoding_error_names_file_and_byte(tmp_path):
    write(tmp_path / "a.txt", "fine")
    bad = write(tmp_path / "b.txt", "Zürich".encode("latin-1"))
    assert read_error(tmp_path).startswith(f"{bad} is not UTF-8 at byte 1: convert it")
    compressed = write(tmp_path / "c.txt.gz", b"abc\xff")
    assert read_error(compressed).startswith(f"{compressed} is not UTF-8 at byte 3")


def test_missing_corpus_raises_before_iteration(tmp_path):
    with pytest.raises(UserError, match="it is not a file, a folder"):
        corpora.find_corpus(str(tmp_path / "missing*"))
    with pytest.raises(UserError, match='no corpus "wiki".* stdlib, pydocs, linuxdocs'):
        corpus_version("wiki")


def test_an_empty_corpus_is_an_error(tmp_path):
    write(tmp_path / "image.png")
    assert f"no text files in the folder {tmp_path}" in read_error(tmp_path)
    empty = write(tmp_path / "empty.txt", "")
    assert (
        read_error(empty) == f'the corpus "{empty}" is empty: its files contain no text'
    )
    rows = write(tmp_path / "rows.jsonl", '\n{"text": ""}\n')
    assert "its files contain no text" in read_error(rows)


def test_corrupt_gzip_error_names_the_file(tmp_path):
    intact = gzip.compress(os.urandom(1000).hex().encode())
    for content in (
        intact[:-200],
        b"not gzip",
        intact[:200] + b"\xff" * 100 + intact[300:],
    ):
        bad = tmp_path / "bad.txt.gz"
        bad.write_bytes(content)
        assert str(bad) in read_error(bad)


def test_unreadable_file_error_names_the_file(tmp_path):
    (tmp_path / "gone.txt").symlink_to(tmp_path / "nowhere")
    assert "gone.txt: No such file" in read_error(tmp_path)
    assert "File name too long" in read_error("x" * 5000)


def test_unreadable_folder_error_names_the_folder():
    user = os.geteuid()
    with tempfile.TemporaryDirectory() as root:
        os.chmod(root, 0o755)
        write(Path(root, "a.txt"))
        Path(root, "sealed").mkdir(mode=0)
        try:
            if user == 0:  # root can list any folder
                os.seteuid(65534)
            assert f"cannot read {root}/sealed: Permission denied" in read_error(root)
        finally:
            os.seteuid(user)
