"""Exact comparisons of a page's texts with the instruction.

Sentence embeddings blur what web tasks depend on: names, codes and numbers. These
features report where such a text occurs, and leave its meaning to the policy.
"""

import functools
import re

MAX_VALUES = 4
"""The first so many values of an instruction get their own features."""
MAX_NUMBERS = 3
"""The first so many numbers of an instruction get their own features."""
_WORD = re.compile(r"(?<!\w)-\d+|[^\W_]+")
_NUMERAL = re.compile(r"(-?\d{1,18})(?:st|nd|rd|th)?")
_NUMBER_WORDS = {
    word: number
    for words in (
        "one two three four five six seven eight nine ten",
        "first second third fourth fifth sixth seventh eighth ninth tenth",
        "january february march april may june july august september october "
        "november december",
    )
    for number, word in enumerate(words.split(), 1)
}


@functools.lru_cache(2**14)
def split_words(text: str) -> tuple[str, ...]:
    """Returns a text's words and numerals, without case and punctuation."""
    return tuple(_WORD.findall(text.casefold()))


@functools.lru_cache(2**14)
def parse_numbers(text: str) -> tuple[int, ...]:
    """Returns a text's integers; English number words and months count too."""
    numbers = []
    for word in split_words(text):
        if match := _NUMERAL.fullmatch(word):
            numbers.append(int(match[1]))
        elif word in _NUMBER_WORDS:
            numbers.append(_NUMBER_WORDS[word])
    return tuple(numbers)


def contains_phrase(text: str, phrase: str) -> bool:
    """Returns whether the phrase has words, and they occur in a row in the text."""
    inner = _pad_words(phrase)
    if not inner.isascii():  # some scripts have no spaces between words
        return inner.strip() in _pad_words(text)
    return len(inner) > 2 and inner in _pad_words(text)


@functools.lru_cache(2**14)
def _pad_words(text: str) -> str:
    return f" {' '.join(split_words(text))} "


def match_words(instruction: str, values: tuple[str, ...], text: str) -> list[float]:
    """Returns features that compare a page's text with the instruction.

    In order, they are: whether the text is not empty; the fraction of its words that
    the instruction has; whether the instruction has the whole text; whether the two
    share a word, and more than one; whether the text has any of the instruction's
    `values`; and whether it has each of the first `MAX_VALUES` values.
    """
    words = {*split_words(text)}
    has_value = [contains_phrase(text, x) for x in values]
    shared = words.intersection(split_words(instruction))
    features = (
        bool(text),
        len(shared) / max(len(words), 1),
        contains_phrase(instruction, text),
        len(shared) > 0,
        len(shared) > 1,
        any(has_value),
        *(has_value + [False] * MAX_VALUES)[:MAX_VALUES],
    )
    return [float(x) for x in features]


@functools.lru_cache(2**12)
def match_text(
    instruction: str, values: tuple[str, ...], text: str
) -> tuple[float, ...]:
    """Like `match_words`, but independent of the order of the values."""
    words = split_words(text)
    value_words = _collect_ascii_words(values)
    if value_words is not None and value_words.isdisjoint(words):
        values = ()  # none can match, and most texts are of this kind
    is_value = any(words == split_words(x) != () for x in values)
    return *match_words(instruction, values, text)[:-MAX_VALUES], float(is_value)


@functools.lru_cache(2**8)
def _collect_ascii_words(values: tuple[str, ...]) -> frozenset[str] | None:
    """Returns the values' words; None if one may also match inside a word."""
    words = frozenset(word for value in values for word in split_words(value))
    return words if all(map(str.isascii, words)) else None


def compare_numbers(instruction: str, text: str) -> list[float]:
    """Compares the first number in `text` with the numbers in the instruction.

    For each of the instruction's first `MAX_NUMBERS` numbers, there are three features:
    whether the text's number is less, equal or greater. All three are 0 if either
    number is missing.
    """
    features = [0.0] * (3 * MAX_NUMBERS)
    for number in parse_numbers(text)[:1]:
        for index, target in enumerate(parse_numbers(instruction)[:MAX_NUMBERS]):
            features[3 * index + (number >= target) + (number > target)] = 1.0
    return features


def find_lead_in(instruction: str, value: str) -> str:
    """Returns the two words before a value, which often name its field."""
    match = re.search(rf"(?<!\w){re.escape(value)}(?!\w)", instruction)
    start = match.start() if match and value else 0
    return " ".join(split_words(instruction[:start])[-2:])
