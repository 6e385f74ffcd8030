"""Splits an instruction into the words at which a span to type can start and end."""

import functools
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from jaxlab.rl.envs.elements import find_quotations
from jaxlab.rl.notices import warn_once
from jaxlab.rl.policies.element import lexicon
from jaxlab.rl.policies.element.matching import split_words

MAX_WORDS = 64
"""A longer instruction keeps each quotation as one word, and then loses its end."""
PLACEHOLDER = "it"
PRIOR_SCALE = 4
_UNSPACED = "\u0e00-\u0e7f\u3040-\u30ff\u3400-\u9fff"  # Thai, kana and Han
_LETTERS = rf"[^\W{_UNSPACED}]+"
_WORD = re.compile(rf"{_LETTERS}(?:(?!['’]s\b)[-+@.,:/'’&?=#%]+{_LETTERS})*|\S")


class Word(NamedTuple):
    """A word, an address, a number or a punctuation mark of an instruction."""

    text: str
    start: int
    end: int
    quotation: int
    """The index of the quotation that it is in; -1: none."""
    is_quote_mark: bool


@functools.lru_cache(2**10)
def split_instruction(instruction: str, warn: bool = True) -> tuple[Word, ...]:
    """Returns at most `MAX_WORDS` words; warns once if an instruction has more."""
    words = _split(instruction, split_quotations=True)
    if len(words) > MAX_WORDS:
        words = _split(instruction, split_quotations=False)
    if len(words) > MAX_WORDS and warn:
        warn_once(
            f"an instruction has more than {MAX_WORDS} words and punctuation marks "
            "outside quotations, so the policy cannot type the rest; shorten it, or "
            "quote its texts"
        )
    return tuple(words[:MAX_WORDS])


def _split(instruction: str, split_quotations: bool) -> list[Word]:
    def find(start: int, end: int, quotation: int) -> list[Word]:
        matches = _WORD.finditer(instruction, start, end)
        return [Word(x[0], *x.span(), quotation, False) for x in matches]

    def mark(position: int) -> Word:
        return Word(instruction[position], position, position + 1, -1, True)

    words = []
    position = 0
    for index, (start, end) in enumerate(find_quotations(instruction)):
        words += [*find(position, start - 1, -1), mark(start - 1)]
        if split_quotations:
            words += find(start, end, index)
        else:
            words.append(Word(instruction[start:end], start, end, index, False))
        words.append(mark(end))
        position = end + 1
    return words + find(position, len(instruction), -1)


def find_mention(words: Sequence[Word], text: Sequence[str]) -> range:
    """Returns the indices of the longest run of `words` that also occurs in `text`.

    `words` are an instruction's, and `text` is a result of `split_words`. Length is
    measured in letters, without those of stop words. A run of stop words alone does not
    count, and the range is empty if there is no other.
    """
    haystack = f" {' '.join(text)} "
    best = range(0)
    best_length = 0
    for first in range(len(words)):
        run: list[str] = []
        for last in range(first, len(words)):
            parts = split_words(words[last].text)
            run += parts
            if not parts or not _has_phrase(haystack, run):
                break
            length = sum(len(x) for x in run if x not in lexicon.STOP_WORDS)
            if length and (length, last + 1 - first) > (best_length, len(best)):
                best = range(first, last + 1)
                best_length = length
    return best


def _has_phrase(haystack: str, phrase: Sequence[str]) -> bool:
    if re.match(f"[{_UNSPACED}]", phrase[0]):
        return "".join(phrase) in haystack
    return f" {' '.join(phrase)} " in haystack


def mask_values(words: Sequence[Word], mentioned: Collection[int]) -> str:
    """Returns the instruction with a placeholder for each value, to leave the request.

    Values are quotations, words with a digit or an @, and the words in `mentioned`.
    """
    texts: list[str] = []
    for index, word in enumerate(words):
        is_code = re.search(r"[\d@]", word.text) is not None
        if word.is_quote_mark:
            continue
        if word.quotation < 0 and not is_code and index not in mentioned:
            texts.append(word.text)
        elif texts[-1:] != [PLACEHOLDER]:
            texts.append(PLACEHOLDER)
    return " ".join(texts)


def mask_code(text: str) -> str:
    """Returns a word, or one stand-in for all addresses and another for all codes."""
    if "@" in text:
        return "x@y"
    return "x" if re.search(r"\d", text) else text


def describe_words(words: Sequence[Word]) -> np.ndarray:
    """Returns the features of each word that depend only on the instruction.

    The first three are the prior logits that a span starts at the word, ends at it and
    contains it, divided by `PRIOR_SCALE`.
    """
    outside = Word("", -1, -1, -1, False)
    padded = [outside, *words, outside]
    letters = [i for i, word in enumerate(words) if split_words(word.text)] or [0]
    verbs = (x for x in words if x.quotation < 0 and lexicon.find_verbs(x.text))
    request = next(verbs, None)
    rows = []
    for index, word in enumerate(words):
        before = padded[index]
        after = padded[index + 2]
        is_quoted = word.quotation >= 0
        classes = [
            *lexicon.classify_function_word(word.text),
            bool(lexicon.find_verbs(word.text)),
        ]
        opens = is_quoted and before.quotation != word.quotation
        closes = is_quoted and after.quotation != word.quotation
        logits = _estimate_span_logits(word, opens, closes, word == request)
        rows.append(
            [
                *(x / PRIOR_SCALE for x in logits),
                opens,
                closes,
                word.is_quote_mark,
                not split_words(word.text),
                is_quoted,
                word.text == ":",
                word.start == before.end,
                index == letters[0],
                index == letters[-1],
                word.text[:1].isupper() and index != letters[0],
                any(map(str.isdigit, word.text)),
                "@" in word.text,
                "/" in word.text,
                *classes,
            ]
        )
    return np.array(rows, np.float32)


def _estimate_span_logits(
    word: Word, opens: bool, closes: bool, is_request: bool
) -> lexicon.SpanLogits:
    """Returns the prior logits that a text to type starts at, ends at and has a word.

    They favor whole quotations, and after those, spans without the instruction's main
    verb or function words. `opens` and `closes` are whether the word is the first and
    the last of a quotation, and `is_request` is whether it is the main verb.
    """
    if word.quotation >= 0:
        return 3 * opens, 3 * closes, 0
    if word.is_quote_mark:
        return -2, -2, -4
    if not split_words(word.text):
        return -2, -2, -1
    if is_request:
        return -1, -1, -2
    return lexicon.get_span_logits(word.text)
