"""Measures whether an instruction names an element exactly, or only something like it.

The best of several rows is not the right one if the instruction's own is absent. So
these features compare whole words, and tell a whole cell from a part of one.
"""

import functools
import re
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jaxlab.rl.envs.elements import CELL_SEPARATOR, Element
from jaxlab.rl.policies.element import lexicon
from jaxlab.rl.policies.element.matching import split_words
from jaxlab.rl.policies.element.words import Word, split_instruction

MAX_COLUMNS = 6
"""The cells of a record are told apart up to this one."""
MENTION_FEATURES = 12
_BEFORE_IMPERATIVE = frozenset(
    "please kindly you we to and then so just now pls".split()
)
_INFLECTED = re.compile(r"([^s]s|ed|ing|ly|n['’]t)$")
"""The endings of verbs and adverbs."""


class Mention(NamedTuple):
    """The longest run of an instruction's words that a cell also has."""

    words: range = range(0)
    """Indices into `split_instruction`; empty if they share none."""
    letters: int = 0
    """Their number of letters and digits, without stop words."""
    starts_cell: bool = False
    ends_cell: bool = False
    column: int = 0

    @property
    def is_whole(self) -> bool:
        """Whether the instruction has the whole cell."""
        return self.starts_cell and self.ends_cell


class Naming(NamedTuple):
    """The mentions of an element's own name, and of the best cell of its record."""

    name: Mention
    record: Mention


def find_namings(instruction: str, elements: Sequence[Element]) -> list[Naming]:
    """Returns the naming of each element."""
    records = {x.context for x in elements if CELL_SEPARATOR in x.context}
    counts = Counter(x for record in records for x in {*record.split(CELL_SEPARATOR)})
    # A cell that every record has singles out none, and neither does a button's label.
    shared = {cell for cell, count in counts.items() if count == len(records) > 1}
    shared |= {x.name for x in elements if x.role == "button" and _is_verb(x.name)}

    @functools.cache
    def match_record(context: str) -> Mention:
        mentions = (
            mention._replace(column=column)
            for column, cell in enumerate(context.split(CELL_SEPARATOR))
            if (mention := match_cell(instruction, cell)).words
            if cell not in shared and not _is_verb(cell)
        )
        return max(mentions, key=lambda x: (x.letters, x.is_whole), default=Mention())

    return [
        Naming(match_cell(instruction, x.name), match_record(x.context))
        for x in elements
    ]


def discount_extended(
    instruction: str, elements: Sequence[Element], namings: Sequence[Naming]
) -> list[Naming]:
    """Marks a mention as partial if the instruction seems to name something longer.

    For example, "delete the lamp shade" has the whole cell "lamp", but it means another
    record. `namings` come from `find_namings`, one for each of `elements`.
    """
    words = split_instruction(instruction)
    labels = {word for x in elements for word in split_words(x.name)}

    def extends(index: int) -> bool:
        return 0 <= index < len(words) and _may_extend_name(words[index], labels)

    def discount(mention: Mention) -> Mention:
        if not mention.is_whole:
            return mention
        before = mention.words[0] - 1
        has_prefix = extends(before) and not _is_imperative(words, before)
        has_suffix = extends(mention.words[-1] + 1)
        return mention._replace(starts_cell=not has_prefix, ends_cell=not has_suffix)

    # Only a link's name is a record's; beside a field's label stands its value.
    return [
        Naming(discount(name) if x.role == "link" else name, discount(record))
        for x, (name, record) in zip(elements, namings, strict=True)
    ]


def _is_verb(text: str) -> bool:
    return len(split_words(text)) == 1 and bool(lexicon.find_verbs(text))


@functools.lru_cache(2**14)
def match_cell(instruction: str, cell: str) -> Mention:
    """Returns the mention of a cell; "ada" is none of "ada.b" or of "ada2"."""
    positions, own = _list_terms(instruction)
    _, other = _list_terms(cell)
    best = Mention()
    if set(own).isdisjoint(other):
        return best
    starts = [(i, j) for i, a in enumerate(own) for j, b in enumerate(other) if a == b]
    for i, j in starts:
        length = 1
        while own[i + length :][:1] == other[j + length :][:1] != ():
            length += 1
        run = own[i : i + length]
        letters = sum(len(x) for x in run if x not in lexicon.STOP_WORDS)
        words = range(positions[i], positions[i + length - 1] + 1)
        if letters and (letters, len(words)) > (best.letters, len(best.words)):
            best = Mention(words, letters, j == 0, j + length == len(other))
    return best


@functools.lru_cache(2**14)
def _list_terms(text: str) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """Returns the indices of the words that are no punctuation, and those words."""
    words = split_instruction(text, warn=False)
    positions = tuple(i for i, word in enumerate(words) if split_words(word.text))
    return positions, tuple(words[i].text.casefold() for i in positions)


def describe_namings(
    instruction: str, namings: Sequence[Naming]
) -> list[tuple[float, ...]]:
    """Returns the features of each naming."""
    words = split_instruction(instruction)
    mentions = {mention for naming in namings for mention in naming}
    runs = {x.words for x in mentions if x.is_whole}
    columns = range(MAX_COLUMNS)
    features = {x: _describe_mention(words, x, runs) for x in mentions}
    return [
        (
            *features[name],
            *features[record],
            *(float(record.is_whole and record.column == x) for x in columns),
        )
        for name, record in namings
    ]


def _describe_mention(
    words: Sequence[Word], mention: Mention, whole_runs: set[range]
) -> tuple[float, ...]:
    if not mention.words:
        return (0.0,) * MENTION_FEATURES
    first = mention.words[0]
    last = mention.words[-1]
    quotation = words[first].quotation
    quoted = [i for i, x in enumerate(words) if x.quotation == quotation >= 0]
    is_cut = any(split_words(words[i].text) for i in quoted if i not in mention.words)
    # "buy milk" is not meant if the page also has the instruction's "buy milk powder".
    is_inside = any(set(mention.words) < set(run) for run in whole_runs)
    is_exact = mention.is_whole and not is_cut and not is_inside
    neighbors = [
        words[i] if 0 <= i < len(words) else None for i in (first - 1, last + 1)
    ]
    features = (
        is_exact,
        is_exact and bool(quoted),
        not is_exact,
        mention.starts_cell,
        mention.ends_cell,
        is_cut,
        is_inside,
        min(mention.letters / 12, 1),
        *(_may_extend_name(word, ()) for word in neighbors),
        *(_looks_like_name(word) for word in neighbors),
    )
    return tuple(map(float, features))


def _may_extend_name(word: Word | None, labels: Collection[str]) -> bool:
    """Returns whether a word beside a name may be part of a longer name.

    "shade" may be, in "lamp shade". Function words, verbs, inflected words, the
    `NAME_BOUNDARIES` and the words of the page's `labels` have other roles.
    """
    if word is None or not split_words(word.text):
        return False
    text = word.text.casefold()
    return not (
        any(lexicon.classify_function_word(text))
        or lexicon.find_verbs(text)
        or text in lexicon.NAME_BOUNDARIES
        or text in labels
        or _INFLECTED.search(text)
    )


def _is_imperative(words: Sequence[Word], index: int) -> bool:
    """Returns whether a word is where a request has its verb."""
    before = words[index - 1].text.casefold() if index else ""
    return not split_words(before) or before in _BEFORE_IMPERATIVE


def _looks_like_name(word: Word | None) -> bool:
    if word is None or word.start == 0:
        return False
    return word.text[0].isupper() or any(map(str.isdigit, word.text))


def describe_named_words(count: int, namings: Sequence[Naming]) -> list[list[bool]]:
    """Returns 12 features for each of an instruction's `count` words.

    There are four kinds of mention: of an element's name or of its record, each either
    whole or partial. For each kind, three features show whether the previous word, the
    word itself and the next word are part of such a mention.
    """
    kinds = [
        {i for naming in namings for i in naming[part].words if test(naming[part])}
        for part in range(len(Naming._fields))
        for test in (lambda x: x.is_whole, lambda x: not x.is_whole)
    ]
    return [
        [index + offset in kind for kind in kinds for offset in (-1, 0, 1)]
        for index in range(count)
    ]
