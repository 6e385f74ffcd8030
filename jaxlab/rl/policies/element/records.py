"""Compares an element with its peers: the same control in other rows or cards.

A person picks a row by the text that only this row has, or by comparing a column, such
as a price or a date, across the rows. Neither depends on the instruction's wording.
"""

import functools
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from jaxlab.rl.envs.elements import Element
from jaxlab.rl.policies.element.matching import parse_numbers, split_words
from jaxlab.rl.policies.element.words import find_mention, split_instruction

MAX_COLUMNS = 12
"""The first so many quantities of a record get their own features."""
_QUANTITY = re.compile(r"\d+(?:(?:[.,:/-]|[^\W\d]{1,3} ?)\d+)*")
_DECIMAL = re.compile(r"\d{1,3}(?:,\d{3})*(?:\.\d+)?|\d+\.\d+")


class Comparison(NamedTuple):
    """An element's relation to the instruction, beside that of its peers."""

    features: tuple[float, ...]
    mention: range
    """The instruction's words that single out its record; empty if they do not."""


def compare_elements(instruction: str, elements: Sequence[Element]) -> list[Comparison]:
    """Returns the comparison of each element."""
    groups = defaultdict[tuple[str, str], list[Element]](list)
    for element in elements:
        look = element.hint or re.sub(r"\d+", "", element.name)
        groups[element.role, look].append(element)
    by_id = {}
    for peers in groups.values():
        texts = tuple((x.name, x.context) for x in peers)
        comparisons = _compare_peers(instruction, texts)
        by_id.update(zip((x.id for x in peers), comparisons, strict=True))
    return [by_id[element.id] for element in elements]


@functools.lru_cache(2**12)
def _compare_peers(
    instruction: str, peers: tuple[tuple[str, str], ...]
) -> list[Comparison]:
    """Compares records, each given by its element's name and context."""
    count = len(peers)
    records = [split_words(f"{context} {name}") for name, context in peers]
    shared = set(records[0]).intersection(*records) if count > 1 else set()
    matches = [_match_record(instruction, x, frozenset(shared)) for x in records]
    scores = [score for score, _ in matches]
    extremes = _find_extremes([f"{name} {context}" for name, context in peers])
    ordinals = parse_numbers(instruction)
    comparisons = []
    for index, ((length, fraction), mention) in enumerate(matches):
        is_best = count > 1 and scores[index] == max(scores) > min(scores)
        features = (
            count > 1,
            count > 1 and index == 0,
            count > 1 and index == count - 1,
            count > 1 and index + 1 in ordinals,
            is_best,
            max(scores) > scores[index],
            min(length / 12, 1),
            fraction,
            fraction == 1,
            *extremes[index],
        )
        mention = mention if is_best else range(0)
        comparisons.append(Comparison(tuple(map(float, features)), mention))
    return comparisons


def _match_record(
    instruction: str, record: tuple[str, ...], shared: frozenset[str]
) -> tuple[tuple[int, float], range]:
    """Returns a score of how well the instruction mentions a record, and the mention.

    `record` has the record's words, and the mention is a range of the instruction's
    words. The score is a pair: the number of letters mentioned, and then the fraction
    of the record's words that are mentioned. Neither counts the `shared` words, which
    all records have.
    """
    words = split_instruction(instruction)
    own = set(record) - shared
    if own.isdisjoint(split_words(instruction)) and instruction.isascii():
        return (0, 0.0), range(0)
    mention = find_mention(words, record)
    parts = {part for i in mention for part in split_words(words[i].text)} - shared
    return (sum(map(len, parts)), min(len(parts) / max(len(own), 1), 1.0)), mention


def _find_extremes(records: Sequence[str]) -> list[list[bool]]:
    """Returns whether each record has the least and the greatest of each quantity."""
    rows = [parse_quantities(record) for record in records]
    extremes = [[False] * (2 * MAX_COLUMNS) for _ in records]
    for column in range(min(MAX_COLUMNS, *map(len, rows))):
        values = [row[column] for row in rows]
        least = min(values)
        greatest = max(values)
        for flags, value in zip(extremes, values, strict=True):
            flags[2 * column] = least == value < greatest
            flags[2 * column + 1] = least < value == greatest
    return extremes


def parse_quantities(text: str) -> list[tuple[float, ...]]:
    """Returns a text's quantities as tuples that sort by size.

    "1,200.50" gives (1200.5,), and "5h 30m", "5:30" and "5-30" give (5, 30).
    """
    quantities = []
    for quantity in _QUANTITY.findall(text):
        if _DECIMAL.fullmatch(quantity):
            parts = [quantity.replace(",", "")]
        else:
            parts = re.split(r"\D+", quantity)
        quantities.append(tuple(map(float, parts)))
    return quantities
