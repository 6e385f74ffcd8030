"""BPE training matches `tokenizers` 0.23 byte for byte."""

import argparse
import hashlib
import inspect
import random
import textwrap

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.data import bpe

# Small alphabets produce many ties, and pairs that reappear after merges.
CHARACTERS = ["a", "ab", "=-", "the ", "aA1 _\n\t²é'", "Ⅷ𐄇\x1c\xa0\u3000中😀s' "]


def train_reference(texts, size):
    """Trains with the `tokenizers` library and returns its tokenizer.json."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        special_tokens=["<eos>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    return tokenizer.to_str()


@pytest.mark.slow
@pytest.mark.requires("tokenizers.trainers")
@pytest.mark.parametrize("characters", CHARACTERS)
@given(data=st.data())
@settings(max_examples=30)
def test_random_texts_match_reference_trainer(characters, data):
    text = st.text(st.sampled_from(characters), max_size=80)
    texts = data.draw(st.lists(text, max_size=5))
    size = data.draw(st.integers(257, 400))
    assert bpe.train_tokenizer_json(texts, size, "<eos>") == train_reference(
        texts, size
    )


@pytest.mark.requires("tokenizers.trainers")
def test_source_code_matches_reference_trainer():
    texts = [inspect.getsource(module) for module in (argparse, random, textwrap)]
    assert bpe.train_tokenizer_json(texts, 2000, "<eos>") == train_reference(
        texts, 2000
    )


def test_result_is_independent_of_library_version():
    words = "the quick brown fox, the lazy dog: 12 + 345 = 357 // der Fuchs, €²\n"
    definition = bpe.train_tokenizer_json(
        [words * 3, words.upper(), "====" * 9], 330, "<eos>"
    )
    assert hashlib.sha256(definition.encode()).hexdigest() == (
        "baafeb3d9cc2dcc1337b45094498c1944e44c107a43ee40dc5fe0c3f7faa1427"
    )
