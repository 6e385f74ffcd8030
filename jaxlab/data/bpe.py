"""Trains byte-level BPE (byte-pair encoding) in pure Python, and encodes by words.

The result equals that of `tokenizers` 0.23 byte for byte (1.0 has no trainer), except
that characters missing from Python's Unicode tables do not count as letters. Texts are
pre-tokenized into words as in GPT-2. Then the most frequent adjacent pair is merged
repeatedly. Ties go to the lower first id, then the lower second id; bytes are ordered
by the characters that represent them in the vocabulary.

Memory grows with the number of distinct words, not with the corpus, and a merge visits
only the words that contain its pair.
"""

import array
import functools
import heapq
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import pairwise
from operator import add
from typing import Any
from unicodedata import category

import numpy as np

# In the library's key order: the text is hashed into the fingerprint.
_BYTE_LEVEL = {
    "type": "ByteLevel",
    "add_prefix_space": False,
    "trim_offsets": True,
    "use_regex": True,
}
_MAX_REMEMBERED_WORDS = 2**18


def train_tokenizer_json(texts: Iterable[str], size: int, eos: str) -> str:
    """Trains a tokenizer and returns the contents of its `tokenizer.json`.

    `texts` are streamed once. `size` is the maximum vocabulary size, at least 257: the
    end-of-document token `eos` (id 0), 256 bytes and the merges.
    """
    alphabet = _byte_alphabet()
    names = [eos, *sorted(alphabet)]
    # Symbol i is represented by chr(i), so that a word is a plain string.
    symbols = {byte: names.index(name) for byte, name in enumerate(alphabet)}
    words: dict[str, int] = {}
    for word, count in _count_words(texts).items():
        words[word.encode().decode("latin-1").translate(symbols)] = count
    merges = _learn_merges(words, names, size)
    return to_tokenizer_json({name: i for i, name in enumerate(names)}, merges, eos)


def byte_tokenizer_json(eos: str) -> str:
    """Returns a `tokenizer.json` without merges: the 256 bytes, then `eos`."""
    names = [*_byte_alphabet(), eos]
    return to_tokenizer_json({name: i for i, name in enumerate(names)}, [], eos)


def to_tokenizer_json(vocab: dict[str, int], merges: list[list[str]], eos: str) -> str:
    """Returns a byte-level BPE `tokenizer.json`; `merges` are in priority order."""
    # Keep the library's key order: the text is hashed into the fingerprint.
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    spec = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [{"id": vocab[eos], "content": eos, **flags, "special": True}],
        "normalizer": None,
        "pre_tokenizer": _BYTE_LEVEL,
        "post_processor": None,
        "decoder": _BYTE_LEVEL | {"add_prefix_space": True},
        "model": {
            "type": "BPE",
            "dropout": None,
            "unk_token": None,
            "continuing_subword_prefix": None,
            "end_of_word_suffix": None,
            "fuse_unk": False,
            "byte_fallback": False,
            "ignore_merges": False,
            "vocab": vocab,
            "merges": merges,
        },
    }
    return json.dumps(spec, ensure_ascii=False, separators=(",", ":"))


def encodes_words_independently(spec: Mapping[str, Any]) -> bool:
    """Returns whether `WordEncoder` applies to a parsed `tokenizer.json`."""
    return (
        spec.get("normalizer") is None
        and spec.get("pre_tokenizer") == _BYTE_LEVEL
        and spec["model"].get("type") == "BPE"
        and not spec["model"].get("dropout")
        and all(token.get("special") for token in spec.get("added_tokens") or ())
    )


class WordEncoder(dict[str, bytes]):
    """Encodes ASCII text, and remembers the int32 ids of each word.

    Special tokens are ordinary characters. It takes a third of the CPU time of
    `tokenizers` 0.23, which tracks each character's offset, but uses only one core.
    """

    def __init__(self, model: Any) -> None:
        """Takes the library's BPE model."""
        self._model = model
        self._alphabet = _byte_alphabet()

    def __missing__(self, word: str) -> bytes:
        if len(self) >= _MAX_REMEMBERED_WORDS:
            self.clear()
        tokens = self._model.tokenize(word.translate(self._alphabet))
        ids = self[word] = array.array("i", [token.id for token in tokens]).tobytes()
        return ids

    def encode(self, text: str) -> np.ndarray:
        """Returns int32[n] ids."""
        words = _ASCII_WORDS.findall(text)
        return np.frombuffer(bytearray().join(map(self.__getitem__, words)), np.int32)


def _byte_alphabet() -> list[str]:
    """Returns GPT-2's printable character for each byte: itself, or U+0100 onward."""
    printable = {*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)}
    substitutes = iter(range(0x100, 0x200))
    return [chr(b if b in printable else next(substitutes)) for b in range(256)]


def _count_words(texts: Iterable[str]) -> Counter[str]:
    words: Counter[str] = Counter()
    for text in texts:
        pattern = _ASCII_WORDS if text.isascii() else _unicode_word_pattern()
        words.update(pattern.findall(text))
    return words


# Equivalent to `_unicode_word_pattern` on ASCII text, and twice as fast.
_ASCII_WORDS = re.compile(
    r"'s|'t|'re|'ve|'m|'ll|'d| ?[A-Za-z]+| ?[0-9]+| ?[^\sA-Za-z0-9]+|\s+(?!\S)|\s+",
    re.ASCII,
)


@functools.cache
def _unicode_word_pattern() -> re.Pattern[str]:
    r"""Returns GPT-2's pre-tokenization regex, which uses Unicode categories.

    Python's `\w` matches letters, numbers and the underscore, `\d` misses numbers such
    as "²" and "Ⅷ", and `\s` matches four extra control characters. Characters above
    U+FFFF get a separate class, since listing many of them makes a class slow.
    """
    assigned = filter(str.isprintable, map(chr, range(0x110000)))
    numerals = [c for c in assigned if category(c) in ("No", "Nl")]
    bmp = "".join(c for c in numerals if c <= "\uffff")
    astral = "".join(c for c in numerals if c > "\uffff")
    astral_range = r"\U00010000-\U0010ffff"
    letter = rf"(?:[^\W\d_{bmp}{astral_range}]|[^\0-\uffff\W\d_{astral}])+"
    number = rf"(?:[\d{bmp}]|(?=[{astral_range}])[{astral}])+"
    other = r"(?:[^\s\w]|[_\x1c-\x1f])+"
    space = r"[^\S\x1c-\x1f]+"
    return re.compile(
        rf"'s|'t|'re|'ve|'m|'ll|'d| ?{letter}| ?{number}| ?{other}"
        rf"|{space}(?![\S\x1c-\x1f])|{space}"
    )


def _learn_merges(
    words: Mapping[str, int], names: list[str], size: int
) -> list[list[str]]:
    """Returns the merges in order, appending new tokens to `names` until it has `size`.

    As in the library, a merged pair keeps its count, and is counted again when another
    merge produces an existing symbol ("aa" + "a" after "a" + "aa").
    """
    spellings = list(words)
    frequencies = list(words.values())
    counts: defaultdict[str, int] = defaultdict(int)
    words_by_pair: defaultdict[str, list[int]] = defaultdict(list)
    for i, word in enumerate(spellings):
        for pair in map(add, word, word[1:], strict=False):
            counts[pair] += frequencies[i]
            words_by_pair[pair].append(i)
    queue = [(-counts[pair], pair, ids) for pair, ids in words_by_pair.items()]
    heapq.heapify(queue)
    symbols = {name: chr(i) for i, name in enumerate(names)}
    merges: dict[str, list[str]] = {}
    while queue and len(names) < size:
        count, pair, word_ids = heapq.heappop(queue)
        if counts[pair] != -count:  # stale heap entry
            if counts[pair]:
                heapq.heappush(queue, (-counts[pair], pair, word_ids))
            continue
        first, second = pair
        halves = [names[ord(first)], names[ord(second)]]
        name = "".join(halves)
        if name not in symbols:
            symbols[name] = chr(len(names))
            names.append(name)
        merged = symbols[name]
        merges.pop(pair, None)
        merges[pair] = halves
        words_by_pair.clear()
        for i in word_ids:
            parts = spellings[i].split(pair)
            if len(parts) == 1:
                continue
            spellings[i] = merged.join(parts)
            n = frequencies[i]
            for index, (left, right) in enumerate(pairwise(parts)):
                if left:
                    counts[left[-1] + first] -= n
                    counts[left[-1] + merged] += n
                    words_by_pair[left[-1] + merged].append(i)
                elif index:  # directly after another merged symbol
                    counts[second + first] -= n
                    counts[merged + merged] += n
                    words_by_pair[merged + merged].append(i)
                if right:
                    counts[second + right[0]] -= n
                    counts[merged + right[0]] += n
                    words_by_pair[merged + right[0]].append(i)
        for pair, word_ids in words_by_pair.items():
            if counts[pair]:
                heapq.heappush(queue, (-counts[pair], pair, word_ids))
    return list(merges.values())
