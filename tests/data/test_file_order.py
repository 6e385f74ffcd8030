"""The order and layout of a corpus's files change neither its split nor its batches."""

import csv
import json
import random
from pathlib import Path

import numpy as np
import pyarrow.feather
import pyarrow.parquet
import pytest

from jaxlab import data
from jaxlab.data.token_files import job
from jaxlab.errors import UserError
from tests.support.cases import slow_after

LABELS = "ABCDEFGHIJ"
ROWS = 1000
FRACTION = 0.2
LENGTH = 64


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))


def write_table(path, rows):
    delimiter = "\t" if path.suffix == ".tsv" else ","
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, rows[0], delimiter=delimiter)
        writer.writeheader()
        writer.writerows(rows)


def write_arrow(path, rows):
    table = pyarrow.Table.from_pylist(rows)
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(table, path)
    else:
        pyarrow.feather.write_feather(table, path)


def write_joined(separator):
    return lambda path, rows: path.write_text(separator.join(map(json.dumps, rows)))


WRITERS = {
    "lines.jsonl": write_joined("\n"),
    "one-line.ndjson": write_joined(" "),
    "one-line.json": lambda path, rows: path.write_text(json.dumps(rows)),
    "indented.json": lambda path, rows: path.write_text(json.dumps(rows, indent=1)),
    "rows.csv": write_table,
    "rows.tsv": write_table,
    "rows.parquet": write_arrow,
    "rows.arrow": write_arrow,
}


def draw_rows(rng, kind, count=ROWS):
    """Returns rows that are sorted by their label, the only capital letter in each."""
    rows = []
    for number in range(count):
        prompt = f"{number:03}" + "x" * rng.randrange(3)
        label = LABELS[number * len(LABELS) // count]
        pair = {"prompt": prompt, "completion": label}
        rows.append(pair if kind == "pairs" else {"text": prompt + label})
    return rows


def write_corpus(corpus, name, rows, files=1):
    Path(corpus).mkdir()
    for number, part in enumerate(np.array_split(rows, files)):
        WRITERS[name](Path(corpus, f"{number}-{name}"), list(part))
    return corpus


def open_batches(tokens, **options):
    """Returns a dataset in which each batch is one epoch."""
    return data.train_batches(
        tokens.train,
        length=LENGTH,
        batch=data.count_sequences(tokens, LENGTH, epochs=1.0),
        epochs=2.0,
        flags=tokens.flags("train"),
        documents=tokens.find_short_documents(LENGTH),
        **{"seed": 0} | options,
    )


def count_labels(batch):
    """Returns the mean number of different labels in a sequence."""
    return np.mean([len({*x} & {*LABELS.encode()}) for x in batch.targets_abt[0]])


@pytest.mark.seeds(0)
@pytest.mark.parametrize("kind", ["pairs", "text"])
@pytest.mark.parametrize("name", slow_after(2, WRITERS))
def test_sorted_files_are_split_and_mixed_like_shuffled_json_lines(name, kind, seed):
    rng = random.Random(f"{name} {kind} {seed}")
    rows = draw_rows(rng, kind)
    corpus = write_corpus("sorted", name, rows, files=rng.choice([1, 2, 7]))
    control = write_corpus("shuffled", "lines.jsonl", rng.sample(rows, ROWS))
    tokens, shuffled = (data.load(x, eval_fraction=FRACTION) for x in (corpus, control))

    # A label's held-out count is binomial, 20 +- 4; the bounds are 4 deviations.
    held_out = [np.sum(tokens.eval == label) for label in LABELS.encode()]
    assert 4 <= min(held_out) <= max(held_out) <= 36
    assert sum(held_out) == pytest.approx(FRACTION * ROWS, abs=51)
    # Neighbors would give 1 or 2 labels. The mean of about 6 deviates by 0.1.
    expected = count_labels(open_batches(shuffled, shuffle_documents=False)[0])
    actual = count_labels(open_batches(tokens, seed=seed)[0])
    assert actual == pytest.approx(expected, abs=0.7)


@pytest.mark.parametrize("kind", ["pairs", "text"])
def test_each_epoch_and_seed_has_other_neighbors_and_the_same_targets(kind):
    rows = draw_rows(random.Random(0), kind, 200)
    tokens = data.load(write_corpus("rows", "lines.jsonl", rows))
    batches = open_batches(tokens)
    unshuffled = open_batches(tokens, shuffle_documents=False)[0]
    epochs = [batches[0], batches[1], open_batches(tokens, seed=1)[0], unshuffled]
    assert len({frozenset(map(bytes, x.inputs_abt[0] % 256)) for x in epochs}) == 4

    def list_targets(batch):
        """Omits digits, as a text's very first token is no target."""
        targets = batch.targets_abt[batch.mask_abt > 0]
        return sorted(targets[targets > ord("9")])

    assert all(list_targets(x) == list_targets(unshuffled) for x in epochs)

    # Examples do not depend on the host, nor on a batch that spans two epochs.
    last = len(unshuffled.inputs_abt[0]) - 1
    local = open_batches(tokens, offset=last, rows=[0, 1])[0].inputs_abt[0]
    assert np.array_equal(local[0], epochs[0].inputs_abt[0, last])
    assert np.array_equal(local[1], epochs[1].inputs_abt[0, 0])


def test_further_corpora_of_a_mixture_are_shuffled():
    rng = random.Random(0)
    Path("book.txt").write_text("x" * 5000)
    for kind in "pairs", "text":
        write_corpus(kind, "lines.jsonl", draw_rows(rng, kind))
        tokens = data.load("book.txt", mix=[f"{kind}=0.5"])
        options = {"length": LENGTH, "batch": 32, "seed": 0, "mix": tokens.mix}
        assert count_labels(data.train_batches(tokens.train, **options)[0]) > 2.5


def test_documents_that_contain_eos_or_are_long_stay_in_order():
    eos = data.byte_tokenizer().eos
    turns = [{"input_ids": [1, eos, n, eos]} for n in range(20)]
    tokens = data.load(write_corpus("turns", "lines.jsonl", turns))
    assert tokens.find_short_documents(LENGTH) is None
    texts = [{"text": f"{n:015}"} for n in range(20)]
    tokens = data.load(write_corpus("texts", "lines.jsonl", texts))
    assert tokens.find_short_documents(4) is None
    assert tokens.find_short_documents(5)[:3].tolist() == [0, 16, 32]


def test_shuffled_batches_are_stable_across_versions():
    """A change would give a resumed run different data than an uninterrupted one."""
    first = {}
    for kind in "pairs", "text":
        rows = draw_rows(random.Random(0), kind, 50)
        tokens = data.load(write_corpus(kind, "lines.jsonl", rows), release="0.9")
        first[kind] = tokens.tokenizer.decode(open_batches(tokens)[1].inputs_abt[0, 0])
    assert first["pairs"].startswith("029xF018xD007xB011C033xG048xJ009xB040xI001xA")
    assert first["text"].startswith("xD034xG032xG047xxJ009xB012xxC010xxC038xxH043I")


def load_as_release(corpus, monkeypatch):
    """Writes the token files as jaxlab 0.7 did: by line, under the usual name."""
    write_meta = job._write_meta

    def write_old_meta(folder, meta):
        write_meta(folder, {k: v for k, v in meta.items() if k != "split_by"})

    with monkeypatch.context() as patch:
        patch.setattr(job, "_write_meta", write_old_meta)
        patch.setattr("jaxlab.data.token_files.cache.split_key", lambda *_: {})
        return data.load(corpus, split_by_line=True)


@pytest.mark.parametrize("has_cache", [True, False])
def test_stored_and_new_runs_each_get_their_split(has_cache, monkeypatch):
    rows = draw_rows(random.Random(0), "pairs", 200)
    corpus = write_corpus("rows", "one-line.json", rows, files=2)
    released = load_as_release(corpus, monkeypatch)
    assert released.meta["documents"] == {"train": 100, "eval": 100}
    if not has_cache:
        Path("cache").rename("lost")
    for _ in range(2):
        assert data.load(corpus).meta["documents"]["eval"] < 10
        stored = data.load(corpus, split_by_line=True)
        assert stored.content_hash == released.content_hash
    assert len([*Path("cache").glob("*/meta.json")]) == 2


@pytest.mark.parametrize("name", ["lines.jsonl", "indented.json", "rows.csv"])
def test_both_splits_by_name_agree_if_no_records_share_a_line(name, monkeypatch):
    corpus = write_corpus("rows", name, draw_rows(random.Random(0), "pairs", 200))
    released = load_as_release(corpus, monkeypatch)
    for cache in None, "new":
        again = data.load(corpus, cache=cache, release="0.8")
        assert again.content_hash == released.content_hash


def test_a_run_of_0_8_never_gets_a_cached_split_by_line(monkeypatch):
    rows = draw_rows(random.Random(0), "pairs", 200)
    corpus = write_corpus("rows", "one-line.json", rows, files=2)
    assert load_as_release(corpus, monkeypatch).meta["documents"]["eval"] == 100
    assert data.load(corpus, release="0.8").meta["documents"]["eval"] < 10


def test_error_in_one_line_json_names_the_line():
    Path("a.json").write_text(json.dumps([{"text": "a"}, {"text": "b"}, {"text": 3}]))
    with pytest.raises(UserError, match="a.json, line 1: the text is not a string"):
        data.load("a.json")
