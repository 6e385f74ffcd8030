"""Every entry of a corpus is used or skipped with a reason; `find` is the oracle."""

import json
import os
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from jaxlab import data
from jaxlab.data import corpora, manifest
from jaxlab.errors import UserError
from jaxlab.system import logs
from tests.support import ROOT

READ = ".txt", ".md", ".adoc", ".asc", ".MDX", ".py"
SKIPPED = ".png", ".yaml", ".lock", ""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))


def write(name, content="some text"):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def load(corpus, **options):
    """Returns all text of a corpus, its summary, and the warnings."""
    warnings = []
    with logs.forward_to(warnings.append):
        tokens = data.load(corpus, **options)
    text = "".join(tokens.tokenizer.decode(x[:]) for x in (tokens.train, tokens.eval))
    return text, "\n".join(data.describe_corpus(tokens)), warnings


def draw_tree(rng):
    """Writes `book` and `shelf`, with links between any of their folders.

    Each file holds a mark of its own.
    """
    folders = [Path("book"), Path("shelf")]
    for number in range(8):
        name = rng.choice(["part", "ä b", ".git"]) + str(number)
        folders.append(rng.choice(folders) / name)
    for folder in folders:
        folder.mkdir()
    write("book/first.txt", "<first>")
    write("book/second.txt", "<second>")
    for number in range(40):
        name = rng.choice(["page", "a: b, c", ".draft"]) + str(number)
        suffix = rng.choice(READ + SKIPPED)
        write(rng.choice(folders) / f"{name}{suffix}", f"<{number}>" + "x" * number)
    for number in range(5):
        link = rng.choice(folders) / f"link{number}"
        link.symlink_to(rng.choice(folders).absolute())


def find_files(*flags):
    """Returns the real paths of the files in `book`, outside its hidden folders."""
    hidden = ["-name", ".*", "-type", "d", "-prune", "-o"]
    command = ["find", *flags, "book", *hidden, "-type", "f", "-print0"]
    output = subprocess.run(command, capture_output=True).stdout  # a loop exits with 1
    return {Path(os.fsdecode(name)).resolve() for name in output.split(b"\0")[:-1]}


def find_upward_links():
    """Returns the links to a folder that contains them, which `find -L` may follow."""
    links = [path for path in Path().rglob("link*") if path.is_symlink()]
    return [x for x in links if x.parent.resolve().is_relative_to(x.resolve())]


def read_totals(summary):
    """Returns the number of used and skipped files, and their bytes."""
    totals = re.search("^files: .*", summary, re.MULTILINE)[0].replace(",", "")
    numbers = [int(x) for x in re.findall(r"\d+", totals)]
    return sum(numbers[::2]), sum(numbers[1::2])


@pytest.mark.seeds(0, 1, 2, 3, 4, 5)
def test_a_folder_is_read_as_find_lists_it(seed):
    draw_tree(random.Random(seed))
    text, summary, _ = load("book")
    cached = load("book")[1]
    for link in find_upward_links():
        link.unlink()
    files = find_files("-L")
    assert read_totals(summary) == (len(files), sum(x.stat().st_size for x in files))
    assert cached == summary
    marks = [
        file.read_text().rstrip("x")
        for file in files
        if file.suffix in READ and not file.name.startswith(".")
    ]
    assert sorted(re.findall(r"<\w+>", text)) == sorted(marks)


@pytest.mark.seeds(0, 1, 2)
def test_release_0_8_reads_its_own_files_and_reports_the_others(seed):
    draw_tree(random.Random(seed))
    text, summary, _ = load("book", release="0.8")
    files = find_files()
    assert read_totals(summary) == (len(files), sum(x.stat().st_size for x in files))
    marks = [
        file.read_text().rstrip("x")
        for file in files
        if file.suffix in (".txt", ".md", ".py") and not file.name.startswith(".")
    ]
    assert sorted(re.findall(r"<\w+>", text)) == sorted(marks)


@pytest.mark.seeds(0, 1, 2)
@pytest.mark.parametrize("pattern", ["book/**/*.txt", "b*k/**/**/*.txt", "book/**"])
def test_a_recursive_glob_follows_links_as_the_folder_does(seed, pattern):
    draw_tree(random.Random(seed))
    for link in "book/loop", "book/second_loop":  # together, they fork at each level
        Path(link).symlink_to(".")
    expected = [
        entry.path.resolve()
        for entry in corpora.find_corpus("book").entries
        if entry.skipped in ("", manifest.OTHER_SUFFIX)
        and (entry.name.endswith(".txt") or pattern.endswith("**"))
    ]
    matched = [entry.path.resolve() for entry in corpora.find_corpus(pattern).used]
    assert set(matched) == set(expected)
    if pattern.count("**") == 1:
        assert matched == expected


def test_each_skipped_entry_has_its_reason():
    write("book/v2/a.md")
    write("shelf/b.adoc")
    write("beside.txt")
    Path("book/latest").symlink_to("v2")
    Path("book/more").symlink_to("../shelf")
    Path("book/up").symlink_to("..")
    Path("book/gone.md").symlink_to("nowhere")
    write("book/.git/config")
    write("book/logo.png")
    write("book/state.json")
    os.mkfifo("book/pipe.txt")
    entries = corpora.find_corpus("book").entries
    assert {entry.name: entry.skipped for entry in entries} == {
        ".git": manifest.HIDDEN,
        "gone.md": manifest.UNREADABLE,
        "latest": manifest.REPEATED,
        "logo.png": manifest.OTHER_SUFFIX,
        "more/b.adoc": "",
        "pipe.txt": manifest.NOT_REGULAR,
        "state.json": manifest.METADATA,
        "up": manifest.LINK_TO_PARENT,
        "v2/a.md": "",
    }


def test_files_that_hold_no_text_count_as_skipped_also_with_cached_tokens():
    for name in "train.txt", "valid.txt", "test.txt":
        write(f"set/{name}", name.ljust(100))
    write("set/empty.md", "")
    write("set/a, b: c.json", '{"name": "site"}')
    write("set/tsconfig.json", "// a comment\n{}")
    write("set/versions.json", '["1.0"]')
    write("set/old.txt", "é".encode("latin-1"))
    for _ in range(2):
        summary = load("set")[1]
        assert "files: 2 used (200 bytes), 6 skipped (139 bytes)" in summary
        assert "4 files (39 bytes), no text could be read: a, b: c.json" in summary
        assert "of a split that is not used: test.txt" in summary
        assert "empty: empty.md" in summary
    write("set/notes.yaml", "a: 1")  # it does not change the cache's key
    assert "7 skipped (143 bytes)" in load("set")[1]


def test_json_that_breaks_after_a_good_record_is_still_an_error():
    write("set/a.txt")
    write("set/b.json", '{"text": "one"}\n{"text": ')
    with pytest.raises(UserError, match="b.json, line 2: not JSON"):
        load("set")


def test_the_validation_corpus_and_a_glob_have_totals_too():
    for name in "a/1.txt", "a/2.txt", "a/deeper/3.txt", "b/4.txt", "b/5.png":
        write(name, name.ljust(9))
    summary = load("a/*", validation="b")[1]
    assert "skipped 1 folder, nothing inside matches the glob: a/deeper" in summary
    assert "validation files: 1 used (9 bytes), 1 skipped (9 bytes)" in summary


@pytest.mark.parametrize(
    ("name", "content", "warns"),
    [
        ("a.srt", b"a line\n" * 50, True),
        ("a.srt", "a line\n".encode("utf-16") * 50, True),
        ("CHAPTER", b"a line\n" * 50, True),
        ("a.json", json.dumps({"body": "a line" * 50}), True),
        ("a.srt", b"short", False),
        ("a.npy", b"\x93NUMPY\1\0" * 50, False),
        ("a.svg", b"<svg/>" * 50, False),
        (".a.txt", b"a line\n" * 50, False),
    ],
    ids=lambda value: str(value)[:8],
)
def test_more_skipped_than_used_text_gets_a_warning(name, content, warns):
    write("book/README.md")
    write(f"book/{name}", content)
    for _ in range(2):
        warnings = load("book")[2]
        assert [name in line for line in warnings] == [True] * warns


def test_the_glob_of_the_warning_reads_the_skipped_text():
    write("book/README.md")
    write("book/one.SRT", "first " * 9)
    write("book/part/two.SRT", "second " * 9)
    (warning,) = load("book")[2]
    pattern, mix = re.findall("'(.*?)'", warning)
    text, _, warnings = load(pattern)
    assert "first" in text and "second" in text and not warnings
    _, summary, warnings = load("book", mix=[mix])
    assert "2 files (117 bytes), read as another corpus" in summary and not warnings


def test_a_file_in_another_encoding_stops_the_reading_only_if_it_is_most_of_it():
    write("book/fixture.txt", "Zürich".encode("latin-1"))
    write("book/a.md", "text " * 9)
    assert "fixture.txt is not UTF-8 at byte 1" in load("book")[1]
    assert "Zürich" in load("book", encoding="latin-1")[0]
    write("book/a.md", "a")
    with pytest.raises(UserError, match="fixture.txt is not UTF-8 at byte 1"):
        load("book")


def test_a_folder_without_text_names_what_it_has():
    write("book/a.srt")
    with pytest.raises(UserError, match=r"1 \.srt; use a glob such as 'book/\*\*/\*'"):
        load("book")


def test_a_name_cannot_forge_a_line_of_the_summary():
    write("book/a.txt")
    write("book/.x\nfiles: 9 used")
    assert r"hidden: '.x\nfiles: 9 used'" in load("book")[1]


def test_a_corpus_is_walked_once(monkeypatch):
    write("book/a.txt")
    write("book/part/b.jsonl", '{"text": "b"}')
    scandir = os.scandir
    listed = []
    monkeypatch.setattr(os, "scandir", lambda x: listed.append(str(x)) or scandir(x))
    load("book", tokenizer="bpe:260", validation="book/part/b.jsonl")
    assert sorted(x for x in listed if x.startswith("book")) == ["book", "book/part"]


def test_the_manual_lists_the_suffixes():
    def read_suffixes(page):
        lists = re.findall(r"`((?:\.\w+ ){9,}\.\w+)`", (ROOT / page).read_text())
        return set(" ".join(lists).split())

    assert read_suffixes("docs/reference/data.md") == corpora.TEXT_SUFFIXES
    earlier = corpora.TEXT_SUFFIXES - corpora.SUFFIXES_SINCE_0_9
    assert read_suffixes("docs/upgrading.md") == earlier


def write_dataset(folder="set", rows=30):
    pairs = ({"prompt": f"Order {n}?", "completion": "Sent."} for n in range(rows))
    write(f"{folder}/data/train.jsonl", "\n".join(map(json.dumps, pairs)))
    write(f"{folder}/README.md", "# Card\n" * 20_000)
    for name in "build.py", "LICENSE.txt", "requirements-dev.txt", "docs/usage.md":
        write(f"{folder}/{name}", f"Not data: {name}\n" * 100)


def read_text(corpus, **options):
    tokens = data.load(corpus, **options)
    return tokens.tokenizer.decode([*tokens.train, *tokens.eval])


def test_a_data_sets_readme_and_scripts_are_not_conversations():
    write_dataset()
    assert read_text("set") == read_text("set/data/train.jsonl")
    assert (
        "5 files (149,600 bytes), text beside conversations: README" in load("set")[1]
    )
    assert "# Card" in read_text("set", release="0.9")
    shutil.copy("set/data/train.jsonl", "set")
    matched = read_text("set/*.*")  # a glob names its scripts on purpose
    assert "build.py" in matched and "# Card" not in matched


def test_text_records_keep_the_text_beside_them():
    write_dataset()
    write("set/data/train.jsonl", '{"text": "A row"}')
    assert "build.py" in read_text("set")


def test_more_text_than_conversations_is_refused_unless_they_are_incidental():
    write_dataset()
    write("set/book.txt", "x" * 100_000)
    with pytest.raises(UserError, match=r"more plain text .* 'set/\*\*/\*.jsonl'"):
        data.load("set")
    write_dataset(rows=2)
    assert "build.py" in read_text("set")


@pytest.mark.parametrize("corpus", [".", "**/*.txt"])
@pytest.mark.parametrize(
    "files",
    [
        ("lock", "versions.json", "config.json"),
        ("versions.json", "checkpoints/5/state.json"),
        ("lock", "monitor/rank0.jsonl"),
        ("lock", "health/events.jsonl"),
    ],
)
def test_a_runs_folder_is_no_part_of_a_corpus(corpus, files):
    write("notes/a.txt", "A note")
    write("notes/docs/b.txt", "Another")
    write("notes/docs/versions.json", "[]")  # as a web site has
    os.chdir("notes")
    before = data.load(corpus)
    for name in *files, "logs/rank0.txt":
        write(f"runs/gpt/{name}", '{"text": "A log"}')
    after = data.load(corpus)
    assert after.meta["location"] == before.meta["location"]
    assert any("in the folder of a run" in line for line in after.meta["manifest"])
    assert "A log" in read_text("runs/gpt/logs/*.txt")


def test_a_small_record_file_of_another_kind_is_left_out_with_a_message():
    write_dataset()
    write("set/seed_tasks.jsonl", '{"id": 1, "instances": []}')
    assert read_text("set") == read_text("set/data/train.jsonl")
    assert "seed_tasks.jsonl, line 1: no field" in load("set")[1]
    os.rename("set/seed_tasks.jsonl", "set/valid.jsonl")
    with pytest.raises(UserError, match="valid.jsonl, line 1: no field"):
        load("set")


@pytest.mark.parametrize("pattern", ["*/*.txt", "**/*.txt", "*/a.txt"])
def test_a_glob_reports_a_folder_that_it_cannot_read(tmp_path, monkeypatch, pattern):
    """Root can read any folder, so the refusal is simulated."""
    for name in "open", "closed":
        (tmp_path / name).mkdir()
    (tmp_path / "open/a.txt").write_text("text")
    scandir = os.scandir

    def refuse(path):
        if str(path).rstrip("/").endswith("closed"):
            raise PermissionError(13, "Permission denied")
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refuse)
    entries = corpora.find_corpus(str(tmp_path / pattern)).entries
    skipped = [(x.path.name, x.skipped, x.error) for x in entries if x.skipped]
    assert skipped == [("closed", manifest.UNREADABLE, "Permission denied")]
