"""Every format, compression, encoding and layout yields the same documents."""

import bz2
import csv
import gzip
import io
import itertools
import json
import lzma
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import config_json, data
from jaxlab.data import corpora, readers, splits
from jaxlab.data.report import Report
from jaxlab.data.token_files import earlier_readers
from jaxlab.errors import UserError
from tests.data.support.corpora import read_corpus

TEXTS = ["A fox.\nIt ran.", "Zürich; groß, \t| ja", '東京 \u2028 "no"', "plain"]
ROWS = [{"id": i, "text": text} for i, text in enumerate(TEXTS)]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
COMPRESSORS = {
    "": bytes,
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".xz": lzma.compress,
    ".zst": lambda data: pyarrow.compress(data, codec="zstd", asbytes=True),
}


def texts(path, **options):
    return [document.text for document in read_corpus(path, **options)]


def csv_text(delimiter=",", head="id,text", end="\r\n"):
    file = io.StringIO()
    writer = csv.writer(file, delimiter=delimiter, lineterminator=end)
    writer.writerows([head.split(","), *(row.values() for row in ROWS)])
    return file.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("packed", COMPRESSORS)
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("c4-train.00000-of-01024.json", LINES),
        ("a.ndjson", LINES),
        ("a.json", json.dumps(ROWS, indent=2)),
        ("a.json", json.dumps(ROWS)),
        ("a.csv", csv_text()),
        ("a.tsv", csv_text("\t")),
    ],
)
def test_formats_and_compression(name, text, packed, tmp_path):
    (tmp_path / (name + packed)).write_bytes(COMPRESSORS[packed](text.encode()))
    assert texts(tmp_path / (name + packed)) == TEXTS
    (tmp_path / name).write_bytes(
        COMPRESSORS[packed](text.encode())
    )  # without the suffix
    assert texts(tmp_path / name) == TEXTS


@pytest.mark.parametrize(
    "encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
)
def test_encodings_are_detected(encoding, tmp_path):
    (tmp_path / "a.jsonl").write_bytes(LINES.encode(encoding))
    assert texts(tmp_path / "a.jsonl") == TEXTS
    (tmp_path / "a.txt").write_bytes(LINES.encode(encoding))
    assert texts(tmp_path / "a.txt") == [LINES]


def test_legacy_encodings_must_be_specified(tmp_path):
    text = "Zürich – groß\r\n"
    (tmp_path / "a.txt").write_bytes(text.encode("cp1252"))
    with pytest.raises(UserError, match="at byte 1: .*--data.encoding .* cp1252"):
        texts(tmp_path / "a.txt")
    assert texts(tmp_path / "a.txt", encoding="cp1252") == [text]
    for suffix, compress in COMPRESSORS.items():
        (tmp_path / "a.csv").write_bytes(compress(b"text\n" * 9999 + b"\xfc"))
        where = "" if suffix == ".zst" else " at byte 49995"
        with pytest.raises(UserError, match=f"a.csv is not UTF-8{where}: "):
            texts(tmp_path / "a.csv")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
def test_a_named_encoding_drops_its_byte_order_mark(encoding, tmp_path):
    (tmp_path / "a.txt").write_bytes("\ufeff東京".encode(encoding))
    assert texts(tmp_path / "a.txt", encoding=encoding) == ["東京"]


def test_utf_16_that_is_not_detected_is_not_misread(tmp_path):
    (tmp_path / "a.txt").write_bytes("“Go”, he said.".encode("utf-16-le"))
    with pytest.raises(UserError, match="full of zeros: .* such as utf-16-le"):
        texts(tmp_path / "a.txt")
    assert texts(tmp_path / "a.txt", encoding="utf-16-le") == ["“Go”, he said."]


def test_the_content_decides_the_compression(tmp_path):
    pyarrow.parquet.write_table(
        pyarrow.Table.from_pylist(ROWS), tmp_path / "a.parquet.gz", compression="gzip"
    )
    (tmp_path / "b.jsonl.zst").write_bytes(
        b"P*M\x18\4\0\0\0skip" + COMPRESSORS[".zst"](LINES.encode())
    )
    table = tmp_path / "c.parquet"
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), table)
    table.write_bytes(gzip.compress(table.read_bytes()))
    assert texts(tmp_path) == 3 * TEXTS


@pytest.mark.parametrize(
    "text",
    [
        LINES.replace("\n", "\r\n"),
        LINES.replace("\n", "\r"),
        LINES.replace("\n", "\n\n \n"),
        LINES.replace("\n", ",\n"),
        "\x1e" + LINES.replace("\n", "\n\x1e"),
        LINES.replace('"text"', '"Text"'),
        LINES.rstrip(),
        "\n".join(json.dumps(row, indent=4) for row in ROWS),
        "[" + ",".join(map(json.dumps, ROWS)) + "]",
    ],
)
def test_json_layouts(text, tmp_path):
    (tmp_path / "a.jsonl").write_bytes(text.encode())
    assert texts(tmp_path / "a.jsonl") == TEXTS


@pytest.mark.parametrize(
    "text",
    [
        csv_text(";"),
        csv_text("|", end="\n"),
        csv_text(head=" ID , TEXT "),
        "My stories\r\n\r\n" + csv_text(),
        "Stories, 2024\r\n" + csv_text(";").replace("id;", "id, old;", 1),
        "sep=;\r\n" + csv_text(";"),
        csv_text().replace("\r\n", "\r\n\r\n ,\r\n"),
    ],
)
def test_csv_layouts(text, tmp_path):
    (tmp_path / "a.csv").write_bytes(text.encode())
    assert texts(tmp_path / "a.csv") == TEXTS


ALPHABET = 'a{}[],:"\\ \n\r\x00ü東\u2028😀'
objects = st.dictionaries(
    st.text(ALPHABET, max_size=4),
    st.recursive(
        st.none() | st.floats(allow_nan=False) | st.text(ALPHABET),
        st.lists,
        max_leaves=6,
    ),
    max_size=4,
)


@pytest.mark.slow
@settings(max_examples=40)
@given(
    st.lists(objects, max_size=4),
    st.sampled_from([None, 1]),
    st.integers(1, 9),
    st.booleans(),
)
def test_json_is_parsed_from_chunks_of_any_size(values, indent, size, listed):
    text = "\n".join(json.dumps(value, indent=indent) for value in values)
    text = json.dumps(values, indent=indent) if listed else text

    def pieces(file, encoding):
        return (text[i : i + size] for i in range(0, len(text), size))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(readers, "stream_text", pieces)
        records = list(readers._read_json(Path("a"), (), None))
    assert [row.values for row in records] == values
    lines = text.split("\n")
    assert all("{" in lines[row.number - 1] for row in records)


@settings(max_examples=60)
@given(st.text("ab\r\n"))
def test_only_a_table_gets_universal_newlines(tmp_path_factory, text):
    file = tmp_path_factory.getbasetemp() / "newlines.txt"
    file.write_bytes(text.encode())
    expected = io.StringIO(text, newline=None).readlines()
    assert list(readers.stream_text(file, by_line=True)) == expected
    assert readers.read_text(file) == text


def test_malformed_record_error_names_its_line(tmp_path):
    bad = LINES.encode() + b'{"text": "never ends\n' + LINES.encode() * 9
    (tmp_path / "a.jsonl").write_bytes(bad)
    with pytest.raises(UserError, match="a.jsonl, line 5: not JSON"):
        texts(tmp_path / "a.jsonl")


def test_nested_fields_and_datasets_arrow_folders(tmp_path):
    rows = [{"message": {"text": text}, "text": None} for text in TEXTS]
    arrow_table = pyarrow.Table.from_pylist(rows)
    (tmp_path / "state.json").write_text('{"_data_files": []}')
    (tmp_path / "dataset_info.json").write_text("{}")
    file = tmp_path / "data-00000-of-00001.arrow"
    for write in (pyarrow.ipc.new_stream, pyarrow.ipc.new_file):
        with write(str(file), arrow_table.schema) as writer:
            writer.write_table(arrow_table)
        assert texts(tmp_path, text_field="message.text") == TEXTS
    pyarrow.parquet.write_table(arrow_table, tmp_path / "a.parquet")
    assert texts(tmp_path / "a.parquet", text_field="message.text") == TEXTS
    with pytest.raises(UserError, match='no column "story" among message, text'):
        texts(tmp_path / "a.parquet", text_field="story")


def test_tables_without_text_are_skipped_and_reported(tmp_path):
    (tmp_path / "notes.md").write_text("# Notes")
    (tmp_path / "package.json").write_text('{"name": "x"}')
    report = Report()
    assert texts(tmp_path, report=report) == ["# Notes"]
    messages = report.skipped_files
    assert len(messages) == 1 and "package.json, line 1: no field" in messages[0]
    tokens = data.open_tokens(data.prepare(str(tmp_path), cache=tmp_path / "cache"))
    assert any("package.json" in line for line in data.describe_corpus(tokens))


def prepare_and_decode(folder, **options):
    token_folder = data.prepare(str(folder), cache=folder.parent / "cache", **options)
    tokens = data.open_tokens(token_folder)
    return tokens, *(tokens.tokenizer.decode(x) for x in (tokens.train, tokens.eval))


@pytest.mark.parametrize("name", ["data/{}-00000-of-00001.jsonl", "{}/x.jsonl"])
@pytest.mark.parametrize("words", [("train", "validation", "test"), ("train", "dev")])
def test_splits_follow_file_names(name, words, tmp_path):
    for word in words:
        file = tmp_path / "set" / name.format(word)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("".join(f'{{"text": "{word}{i}\\n"}}\n' for i in range(9)))
    tokens, train, held_out = prepare_and_decode(tmp_path / "set")
    assert train.count("train") == 9 and held_out.count(words[1]) == 9
    assert "test" not in train + held_out and "train" not in held_out
    summary = " ".join(data.describe_corpus(tokens))
    assert "validation split" in summary and ("test split" in summary) == (
        "test" in words
    )


def test_test_split_is_ignored_and_source_files_are_not_splits(tmp_path):
    for word in ("train", "test"):
        (tmp_path / "set").mkdir(exist_ok=True)
        rows = "".join(f'{{"text": "{word}{i}\\n"}}\n' for i in range(50))
        (tmp_path / f"set/{word}.jsonl").write_text(rows)
    tokens, train, held_out = prepare_and_decode(tmp_path / "set", eval_fraction=0.2)
    assert "test" not in train + held_out and held_out.count("train") > 2
    assert splits.split_from_name("tests/test_train.py") is None
    assert splits.split_from_name("wiki.valid.tokens") == "eval"


def test_separate_validation_corpus(tmp_path):
    (tmp_path / "book.txt").write_text("read me " * 9)
    (tmp_path / "other.txt").write_text("judge me")
    tokens, train, held_out = prepare_and_decode(
        tmp_path / "book.txt", validation=str(tmp_path / "other.txt")
    )
    assert train.startswith("read me " * 9) and held_out.startswith("judge me")
    assert "judge" not in train


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("train.jsonl eval.jsonl more.jsonl", "train eval train"),
        ("train.txt held-out.txt testset.txt", "train eval test"),
        ("talks.jsonl talks_val.jsonl README.md", "train eval train"),
        ("book.txt validation.txt", "train eval"),
        ("talks.csv test.csv", "- test"),
        ("val-0.jsonl val-1.jsonl", "- -"),
        ("a.py requirements-dev.txt dev/a.json", "- - -"),
        ("a.txt input-validation.txt", "- -"),
    ],
)
def test_files_are_assigned_to_splits(names, expected):
    assigned = splits.assign_files(names.split())
    assert " ".join(split or "-" for split in assigned) == expected


def test_validation_files_are_never_training_files(tmp_path):
    def assign(corpus, validation):
        found = [corpora.find_corpus(str(tmp_path / x)) for x in (corpus, validation)]
        files = corpora.list_files(*found)
        return [(file.name, file.split) for file in files]

    for name in "a", "b", "dev":
        (tmp_path / f"{name}.jsonl").write_text(LINES)
    (tmp_path / "link").symlink_to("b.jsonl")
    rest = [("a.jsonl", "train"), ("dev.jsonl", "test")]
    assert assign("", "b.jsonl") == [*rest, ("b.jsonl", "eval")]
    assert assign("*.jsonl", "link") == [*rest, ("link", "eval")]
    assert assign("a.jsonl", "") == [("a.jsonl", "train"), ("dev.jsonl", "eval")]
    with pytest.raises(UserError, match="only validation and test files"):
        assign("b.jsonl", "link")
    assert assign("a.jsonl", "a.jsonl") == [("a.jsonl", "eval")]


def test_cache_key_changes_only_with_the_choice_of_files(tmp_path):
    keys = []
    for name in "train", "validation", "eval":
        (tmp_path / f"{name}.jsonl").write_text(LINES)
        manifest = corpora.find_corpus(str(tmp_path))
        assigned = [file.split for file in corpora.list_files(manifest)]
        keys.append(earlier_readers.reading_key(manifest, None, assigned, ()))
    assert keys == [{}, {"reading": 2}, {"reading": 3}]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('id,text\n1,"a\nb"\n2,one, two\n', "line 4: 3 cells, but the header has 2"),
        ("text\none\none, two\n", "line 3: 2 cells, but the header has 1"),
        ('id,text\n1,"open\n2,b\n3,"c" d\n', "line 2: a quote is not closed"),
        ('id,text\n1,"open\n2,b\n', "line 2: a quote is not closed"),
    ],
)
def test_csv_rows_that_would_lose_text_are_rejected(text, reason, tmp_path):
    (tmp_path / "a.csv").write_text(text)
    with pytest.raises(UserError, match=f"a.csv, {reason}"):
        texts(tmp_path / "a.csv")


def test_csv_cells_are_used_or_counted(tmp_path):
    (tmp_path / "a.tsv").write_text('Title\n\ntext\ttext\n"Go" he said\tb\nc\t\t\nd\n')
    report = Report()
    assert texts(tmp_path / "a.tsv", report=report) == ['"Go" he said', "c", "d"]
    assert report.notes == {
        "unused column: text (column 2)": 1,
        "dropped: a line above the header": 1,
    }


@pytest.mark.parametrize(
    ("name", "head", "filler", "reason"),
    [
        ("a.jsonl", '{"text": "a"}\n{"text": "', "ab ", "line 2: the record exceeds"),
        ("a.json", '[{"text": "a"},\n{"text": [', "1, ", "line 2: the record exceeds"),
        ("a.csv", "text\n", "ab ", "line 2: the record exceeds"),
        ("a.csv", 'text\n"', "ab\n", "line 2: the record exceeds"),
        ("a.jsonl", '{"text": ', "[", "line 1: the record is nested deeper"),
        ("a.jsonl", '{"text": ', "1", "line 1: a number is too long"),
        ("a.txt", "", "ab ", "expands to over"),
    ],
)
def test_endless_records_are_rejected(
    name, head, filler, reason, tmp_path, monkeypatch
):
    endless = itertools.chain(head.encode(), itertools.cycle(filler.encode()))

    class Endless(io.RawIOBase):
        def readable(self):
            return True

        def readinto(self, buffer):
            buffer[:] = bytes(itertools.islice(endless, len(buffer)))
            return len(buffer)

    monkeypatch.setattr(readers, "_open_decompressed", lambda file: Endless())
    monkeypatch.setattr(readers, "_CHUNK", 5000)
    monkeypatch.setattr(readers, "MAX_RECORD_CHARACTERS", 50_000)
    (tmp_path / name).touch()
    with pytest.raises(UserError, match=f"{name}.* {reason}"):
        texts(tmp_path / name)


def test_limits_hold_in_compressed_and_columnar_files(tmp_path, monkeypatch):
    monkeypatch.setattr(readers, "MAX_RECORD_CHARACTERS", 1000)
    for size, where in (1100, "row 2"), (10**6, "row 1 or later"):
        table = pyarrow.table({"text": ["a", "b" * size]})
        pyarrow.parquet.write_table(table, tmp_path / "a.parquet", compression="zstd")
        with pytest.raises(UserError, match=f"{where}: the record exceeds .* 1,000"):
            texts(tmp_path / "a.parquet")
    file = tmp_path / "a.jsonl.gz"
    file.write_bytes(gzip.compress(b'{"text": "a", "b": %s}' % (b"[" * 99 + b"]" * 99)))
    assert texts(file) == ["a"]
    file.write_bytes(gzip.compress(b'{"b": %s}' % (b"[" * 100 + b"]" * 100)))
    with pytest.raises(UserError, match="deeper than the limit of 100"):
        texts(file)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"[" * 10**5, "nested deeper"),
        (b"[" * 101 + b"]" * 101, "nested deeper"),
        (b" " * (2**24 + 1), "exceeds a config's limit"),
        (b'{"a": "\xff"}', "is not JSON"),
    ],
    ids=["unclosed", "deep", "large", "binary"],
)
def test_config_files_have_limits(content, reason, tmp_path):
    (tmp_path / "config.json").write_bytes(content)
    with pytest.raises(UserError, match=reason):
        config_json.read_json(tmp_path / "config.json")


def test_json_type_of_parquet_is_never_read_as_text(tmp_path):
    """Without Arrow's schema in the file, as DuckDB writes it."""
    column = pyarrow.array([json.dumps(text) for text in TEXTS], pyarrow.json_())
    path = tmp_path / "a.parquet"
    table = pyarrow.table({"text": column, "title": TEXTS})
    pyarrow.parquet.write_table(table, path, store_schema=False)
    assert texts(path, text_field="title") == TEXTS
    assert texts(path) == TEXTS
