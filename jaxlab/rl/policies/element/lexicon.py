"""Classes of English words that are common in instructions for any application.

A few training instructions cannot show that "get rid of" means "delete", or that a text
to type seldom begins with "the". These classes are features; the policy learns what
each one means for its tasks. Other languages rely on the text encoder alone.
"""

import functools
import re

SpanLogits = tuple[float | int, ...]
"""The logits that a text to type starts with a word, ends with it, and contains it."""
VERBS = (
    "add, create, new, insert, make a, append, register, compose, jot, note down, "
    "write down, put, start a, set up, remind, enter a, log a, record a",
    "delete, remove, erase, discard, drop, trash, destroy, purge, wipe, rid of, bin, "
    "throw away, throw out, scrap, clear, eliminate, no longer, take out, ditch",
    "complete, done, finish, tick, check off, cross off, cross out, resolve, close",
    "undo, reopen, uncheck, untick, not done, incomplete, restore, unmark, reactivate",
    "edit, change, update, modify, replace, correct, alter, amend, rewrite, set",
    "rename, retitle, relabel, reword, new name, new title, instead, name of, title of",
    "open, show, view, display, go to, navigate, visit, see, bring up, take me",
    "search, find, look for, look up, filter, query, locate",
    "enable, activate, turn on, switch on, grant, allow, promote, give, unblock",
    "disable, deactivate, turn off, switch off, revoke, block, suspend, demote, ban",
    "move, transfer, shift, relocate, assign, reassign",
    "copy, duplicate, clone",
    "star, favorite, favourite, bookmark, pin, like, important",
    "send, share, forward, post, publish, submit, reply, comment",
    "archive, hide, shelve",
    "tag, label, categorize, categorise",
    "buy, order, purchase, book, reserve, pay",
    "sort, arrange, rank",
    "increase, raise, more, highest, largest, biggest, most, longest, latest, newest",
    "decrease, lower, less, lowest, smallest, least, earliest, oldest, fewest",
)
"""Requests of similar meaning, each class as a list of words and phrases."""
FUNCTION_WORDS = {
    "a an the my our your this that these new": (-1, -3, 0),
    "to as with": (-3, -3, -1.5),
    "from of off out": (-3, -2, -0.5),
    "on in into onto for at by under": (-3, -3, -0.5),
    "called named titled entitled labelled labeled saying says reads": (-3, -3, -2),
    "please kindly thanks now today instead too": (-2, -2, -1),
    "i me we us you it its": (-2, -2, -1),
    "can could would should must will need needs want like is are be has": (-2, -2, -1),
    "and then or but so": (-3, -3, -0.5),
    "item task todo to-do entry note page list record card name title": (-1, -2, -2),
}
"""Classes of words that surround an instruction's values, with their `SpanLogits`."""
NAME_BOUNDARIES = frozenset(
    """account profile user login row one about regarding over up down away back around
    if when because since before after while until than between without not no never
    just still also already again anymore here there right asap pls plz thx am was were
    had have do did been may might ought got left went came made lost sold said told
    sent took forgot quit let take get give make mark keep use put set need want
    who which what both all his her their yesterday earlier wrote gone""".split()
)
"""Further words that stand beside a name in a sentence, and are no part of it."""
_VERB_PATTERNS = [
    re.compile(rf"\b(?:{words.replace(', ', '|')})(?:e?s|e?d|ing)?\b")
    for words in VERBS
]
_FUNCTION_SETS = [frozenset(words.split()) for words in FUNCTION_WORDS]
STOP_WORDS = frozenset().union(*_FUNCTION_SETS[:4], *_FUNCTION_SETS[6:9]) - {"like"}
"""Words that identify nothing by themselves."""


@functools.lru_cache(2**14)
def find_verbs(text: str) -> tuple[int, ...]:
    """Returns the indices of the `VERBS` classes in a text, in order of appearance."""
    matches = [pattern.search(text.casefold()) for pattern in _VERB_PATTERNS]
    starts = {index: match.start() for index, match in enumerate(matches) if match}
    return tuple(sorted(starts, key=starts.__getitem__))


def get_span_logits(word: str) -> SpanLogits:
    """Returns the logits of a word's class in `FUNCTION_WORDS`; 0 if it has none."""
    classes = zip(classify_function_word(word), FUNCTION_WORDS.values(), strict=True)
    return next((logits for is_member, logits in classes if is_member), (0, 0, 0))


def classify_function_word(word: str) -> list[bool]:
    """Returns whether a word is in each class of `FUNCTION_WORDS`."""
    word = word.casefold()
    classes = [word in words for words in _FUNCTION_SETS]
    classes[-1] |= word.removesuffix("s") in _FUNCTION_SETS[-1]  # nouns have plurals
    return classes
