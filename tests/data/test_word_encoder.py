"""Encoding word by word gives the ids of the `tokenizers` library."""

import inspect
import json
import os
import textwrap
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.data import bpe, tokenizer

SOURCE = inspect.getsource(textwrap)
DEFINITION = bpe.train_tokenizer_json([SOURCE], 600, "<eos>")
PIECES = ["the", "self", " ", "'s", "'", "\n", "\t", "\x1c", "12", "<eos>", "_", "é"]


def load_on(cpus, definition=DEFINITION):
    tokenizer._parse_definition.cache_clear()
    with mock.patch.object(os, "cpu_count", lambda: cpus):
        return tokenizer._SubwordTokenizer(definition, "<eos>")


def encode(subwords, texts):
    return [ids.tolist() for ids in subwords.encode_batch(texts)]


BY_WORDS = load_on(2)
BY_LIBRARY = load_on(64)


@pytest.mark.slow
@given(
    text=st.text(st.characters(max_codepoint=127))
    | st.lists(st.sampled_from(PIECES)).map("".join)
)
@settings(max_examples=200)
def test_ids_do_not_depend_on_the_number_of_cpus(text):
    texts = [text, tokenizer.ChatText(text), "€" + text]
    assert encode(BY_WORDS, texts) == encode(BY_LIBRARY, texts)


def test_forgetting_words_changes_no_id(monkeypatch):
    monkeypatch.setattr(bpe, "_MAX_REMEMBERED_WORDS", 5)
    subwords = load_on(2)
    assert encode(subwords, [SOURCE]) == encode(BY_LIBRARY, [SOURCE])
    assert len(subwords._words or ()) <= 5


@pytest.mark.parametrize(
    "change",
    [
        lambda spec: spec.update(normalizer={"type": "Lowercase"}),
        lambda spec: spec["pre_tokenizer"].update(add_prefix_space=True),
        lambda spec: spec["pre_tokenizer"].update(use_regex=False),
        lambda spec: spec["model"].update(dropout=0.1),
        lambda spec: spec["added_tokens"][0].update(special=False),
    ],
)
def test_other_tokenizers_are_left_to_the_library(change):
    spec = json.loads(DEFINITION)
    assert bpe.encodes_words_independently(spec)
    change(spec)
    assert not bpe.encodes_words_independently(spec)
