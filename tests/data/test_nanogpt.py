"""nanoGPT's character-level data, whose vocabulary is in a pickle."""

import os
import pickle
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import data
from jaxlab.errors import UserError

TEXT = "ROMEO:\r\nBut soft, <what> light? Voilà!\n" * 9


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    Path("chars").mkdir()


def make_meta(symbols):
    itos = dict(enumerate(symbols))
    stoi = {symbol: i for i, symbol in itos.items()}
    return {"vocab_size": len(itos), "itos": itos, "stoi": stoi}


def write_corpus(meta=None):
    """Writes TEXT as nanoGPT does, and returns its ids."""
    own = make_meta(sorted(set(TEXT)))
    ids = np.array([own["stoi"][character] for character in TEXT], np.uint16)
    ids.tofile("chars/train.bin")
    ids[:20].tofile("chars/val.bin")
    Path("chars/meta.pkl").write_bytes(pickle.dumps(own if meta is None else meta))
    return ids


@pytest.mark.parametrize("corpus", ["chars", "chars/train.bin", "chars/*.bin"])
def test_ids_decode_to_their_characters(corpus):
    ids = write_corpus()
    tokens = data.load(corpus)
    assert tokens.tokenizer.decode(tokens.train[:200]) == TEXT[:200]
    assert np.array_equal(tokens.tokenizer.encode(TEXT), ids)


def test_saved_tokenizer_spells_other_characters_too():
    write_corpus()
    Path("exam.txt").write_text("ROMEO: zürich 東京")
    tokens = data.load("chars", "chars/meta.pkl", validation="exam.txt")
    tokens.tokenizer.save("tokenizer.json")
    saved = data.load_tokenizer("tokenizer.json")
    assert saved.fingerprint == tokens.tokenizer.fingerprint
    assert saved.decode(tokens.eval) == "ROMEO: zürich 東京"


def test_earlier_run_and_file_without_a_vocabulary_keep_bytes():
    as_bytes = data.byte_tokenizer().fingerprint
    write_corpus()
    assert data.load("chars", release="0.9").tokenizer.fingerprint == as_bytes
    write_corpus({"vocab_size": 256})
    assert data.load("chars").tokenizer.fingerprint == as_bytes


@pytest.mark.slow
def test_any_alphabet_order_and_protocol_is_read():
    @given(
        alphabet=st.lists(st.characters(codec="utf-8"), min_size=1, unique=True),
        keys=st.permutations(["vocab_size", "itos", "stoi"]),
        protocol=st.integers(2, 5),
    )
    @settings(max_examples=30)
    def check(alphabet, keys, protocol):
        meta = make_meta(alphabet)
        pickled = pickle.dumps({key: meta[key] for key in keys}, protocol)
        Path("meta.pkl").write_bytes(pickled)
        tokenizer = data.load_tokenizer("meta.pkl")
        assert [tokenizer.decode([i]) for i in range(len(alphabet))] == alphabet
        assert tokenizer.encode("".join(alphabet)).tolist() == [*meta["itos"]]

    check()


def test_alphabet_of_several_pickle_frames_is_read():
    alphabet = [chr(0x4E00 + i) for i in range(12_000)]
    Path("meta.pkl").write_bytes(pickle.dumps(make_meta(alphabet)))
    tokenizer = data.load_tokenizer("meta.pkl")
    assert tokenizer.decode(range(len(alphabet))) == "".join(alphabet)


@pytest.mark.parametrize(
    "meta",
    [
        make_meta(["!", "to", "be"]),
        {"itos": ["a", "b"]},
        {"itos": {0: "a", 2: "b"}},
        {"itos": {0: "a", 1: "a"}},
        {"itos": {0: None}},
        {"stoi": {"a": 0}},
    ],
)
def test_other_vocabulary_is_refused(meta):
    write_corpus(meta)
    with pytest.raises(UserError, match=r"meta\.pkl: .*--data\.tokenizer"):
        data.load("chars")


def test_truncated_file_is_refused():
    write_corpus()
    os.truncate("chars/meta.pkl", 60)
    with pytest.raises(UserError, match="cannot read the vocabulary"):
        data.load("chars")


def test_nothing_in_the_pickle_is_called():
    class MakesFolder:
        def __reduce__(self):
            return os.mkdir, ("called",)

    write_corpus({"hook": MakesFolder()} | make_meta(sorted(set(TEXT))))
    assert data.load("chars").tokenizer.decode([0]) == "\n"
    assert not Path("called").exists()
