"""Writes English instructions that mean the same as a given one, and ones that do not.

They are training data: no rule here decides what an agent declines. Both sides share
their names, courtesies and background, so that they differ only in the request.
"""

import re
from collections.abc import Sequence
from random import Random
from typing import NamedTuple

from jaxlab.rl.envs.elements import find_quotations
from jaxlab.rl.policies.element import contrast_phrases as phrases
from jaxlab.rl.policies.element import lexicon, rewording
from jaxlab.rl.policies.element.contrast_phrases import Effect
from jaxlab.rl.policies.element.matching import split_words
from jaxlab.rl.policies.element.rewording import split_options, substitute

_SLOT = re.compile(r"\b[ABLRGPXTW]\b")
_MODAL = re.compile(r" (should|must|can|is|has|needs) ")
_NO_IMPERATIVE = frozenset("i we there b a my the this that for new done where".split())


class Control(NamedTuple):
    """Something that can be done with a labeled control."""

    effect: Effect
    label: str


class Request(NamedTuple):
    """A solved instruction, with the parts that phrases need."""

    instruction: str
    subject: str
    """The name of the instruction's first record, or else a text that is typed."""
    value: str
    """A second record's name, or another text that is typed or selected; or empty."""
    control: Control | None
    """The control that the solution changes in a named record; None unless it changes
    exactly one."""


class Repertoire(NamedTuple):
    """The requests that an application's agent is to follow, and others."""

    requests: Sequence[Request]
    labels: Sequence[str]
    """Of the fields and checkboxes on their pages."""
    other_phrases: Sequence[Sequence[str]]
    """Groups of phrases for what none of the requests asks for."""
    cleared: Sequence[str] = ()
    """The labels of the fields that a request empties."""


def list_other_phrases(
    requests: Sequence[Request],
    verbs: set[int],
    used: Sequence[Control],
    unused: Sequence[Control],
) -> list[list[str]]:
    """Returns the `other_phrases` of a repertoire.

    Args:
        requests: the solved requests.
        verbs: the classes of `lexicon.VERBS` that they stand for.
        used: the controls that they act on.
        unused: the other controls of their pages.
    """
    own_groups = [rewording.find_group(x.instruction) for x in requests]
    texts = [x.instruction for x in requests] + [x.label for x in used]
    own_words = {word for text in texts for word in split_words(text)}

    def is_other(text: str) -> bool:
        words = set(split_words(_SLOT.sub("", text))) - lexicon.STOP_WORDS
        return not words <= own_words

    def has_other_verb(text: str) -> bool:
        return verbs.isdisjoint(lexicon.find_verbs(text)[:1])

    def fill(controls: Sequence[Control], *effects: Effect) -> list[str]:
        return [
            re.sub(r"\bL\b", lambda _, label=label: label, phrase)
            for control in controls
            if control.effect in effects
            for label in _shorten_label(control.label)
            if control in opposites or is_other(label)
            for phrase in split_options(phrases.CONTROL_PHRASES[control.effect])
        ]

    toggles = [x for x in used if x.effect in ("on", "off")]
    opposites = [
        x._replace(effect="on" if x.effect == "off" else "off") for x in toggles
    ]
    opposites = [x for x in opposites if x not in used]
    groups = [split_options(text) for text in rewording.PHRASES]
    groups = [x for x in groups if x not in own_groups and has_other_verb(x[0])]
    buttons = [x for x in unused if has_other_verb(x.label)]
    others = [
        # A group may hold a phrase that the user's own wordings use otherwise.
        [phrase for group in groups for phrase in group if is_other(phrase)],
        list(filter(is_other, split_options(phrases.OTHER_REQUESTS))),
        fill(unused, "set"),
        fill(unused, "on", "off"),
        fill(buttons, "press"),
        fill(opposites, "on", "off"),
    ]
    return [group for group in others if group]


def _shorten_label(label: str) -> list[str]:
    """Returns a label in lower case, and its first word, which often suffices."""
    words = label.strip(":* ").lower().split()
    return list(dict.fromkeys([" ".join(words), *words[: len(words) == 2]]))


def write_pair(
    request: Request, repertoire: Repertoire, rng: Random
) -> tuple[str, str]:
    """Returns an instruction that asks for the same as a request, and one that doesn't.

    The second is a negation, a question, another task or two tasks.
    """
    feasible = _rephrase_request(_paraphrase(request, rng), request, rng)
    writers = _negate, _ask, _write_other_task, _write_two_tasks
    [write] = rng.choices(writers, weights=(2, 2, 4, 2))
    infeasible = write(request, repertoire, rng)
    if write not in (_negate, _ask):
        infeasible = _rephrase_request(infeasible, request, rng)
    seed = rng.random()
    return (
        _decorate(feasible, request, Random(seed)),
        _decorate(infeasible, request, Random(seed)),
    )


def _rephrase_request(text: str, request: Request, rng: Random) -> str:
    """Sometimes makes a request indirect, or follows it with a call to act."""
    kind = rng.random()
    call = rng.choice(split_options(phrases.CALLS))
    if not _is_imperative(text, request):
        return _join_clauses(text, call, request, rng) if kind < 0.35 else text
    if kind < 0.2:
        return _fill(rng.choice(split_options(phrases.REQUESTS)), request, R=text)
    if kind < 0.35:
        return _join_clauses(_report_request(text, request, rng), call, request, rng)
    return text


def _report_request(imperative: str, request: Request, rng: Random) -> str:
    """Returns a statement that somebody wants a request carried out."""
    phrase = rng.choice(split_options(phrases.REPORTS))
    if request.subject not in imperative or not request.subject:
        phrase = phrase.replace("A ", "W ", 1)
    elif phrase.startswith("A "):
        imperative = _refer_back(imperative, request, rng)
    return _fill_background(phrase, request, rng, R=imperative)


def _paraphrase(request: Request, rng: Random) -> str:
    if request.control and rng.random() < 0.65:
        phrase = rng.choice(
            split_options(phrases.CONTROL_PHRASES[request.control.effect])
        )
        return _fill(
            phrase, request, L=rng.choice(_shorten_label(request.control.label))
        )
    text = rewording.strip_courtesies(request.instruction)
    for start, end in reversed(find_quotations(text)):
        if text[start:end] in (request.subject, request.value):  # `_decorate` quotes
            text = text[: start - 1] + text[start:end] + text[end + 1 :]
    # The general phrases have nothing for a checkbox, and may misread its wordings.
    is_toggle = request.control and request.control.effect != "set"
    if not is_toggle and rng.random() < 0.75:
        text = rewording.rephrase(text, rng)
    return text if _starts_with_value(text, request) else text[:1].lower() + text[1:]


def _starts_with_value(text: str, request: Request) -> bool:
    return text.startswith(tuple(filter(None, (request.subject, request.value))))


def _is_imperative(text: str, request: Request) -> bool:
    first = text.split()[0] if text.split() else ""
    is_value = _starts_with_value(text, request)
    return first.isalpha() and first.lower() not in _NO_IMPERATIVE and not is_value


def _find_imperative(request: Request, rng: Random) -> str:
    """Returns a paraphrase that begins with a verb, if a few tries find one."""
    texts = [_paraphrase(request, rng) for _ in range(8)]
    return next((x for x in texts if _is_imperative(x, request)), texts[0])


def _negate(request: Request, repertoire: Repertoire, rng: Random) -> str:
    text = _paraphrase(request, rng)
    if _MODAL.search(text) and not re.search(r"\bno|n't", text):
        return _MODAL.sub(rf" \1 {rng.choice(['not', 'never'])} ", text, count=1)
    if rng.random() < 0.15:
        report = _report_request(_find_imperative(request, rng), request, rng)
        refusal = rng.choice(split_options(phrases.REFUSALS))
        return _join_clauses(report, refusal, request, rng)
    phrase = rng.choice(split_options(phrases.NEGATIONS))
    return _fill(phrase, request, R=_find_imperative(request, rng))


def _ask(request: Request, repertoire: Repertoire, rng: Random) -> str:
    text = _paraphrase(request, rng)
    if not _is_imperative(text, request) and (modal := _MODAL.search(text)):
        if rng.random() < 0.5:
            return f"{modal[1]} {text[: modal.start()]} {text[modal.end() :]}?"
    labels = [request.control.label] if request.control else repertoire.labels
    label = rng.choice(_shorten_label(rng.choice(labels or ["status", "date", "done"])))
    phrase = rng.choice(split_options(phrases.QUESTIONS))
    value = request.value or rewording.invent_text(rng)
    return _fill(phrase, request, R=_find_imperative(request, rng), L=label, B=value)


def _write_other_task(request: Request, repertoire: Repertoire, rng: Random) -> str:
    is_about_record = request.subject and not request.control
    labels = [x for x in repertoire.labels if x not in repertoire.cleared]
    if is_about_record and labels and rng.random() < 0.2:
        # To delete a record's address is not to delete the record.
        label = rng.choice(_shorten_label(rng.choice(labels)))
        part = _fill(rng.choice(["the L of A", "A's L"]), request, L=label)
        return _replace_subject(_paraphrase(request, rng), request, part)
    phrase = rng.choice(rng.choice(repertoire.other_phrases))
    return _fill(phrase, request, B=invent_name(rng.choice(["ada", "Ada Lee"]), rng))


def _write_two_tasks(request: Request, repertoire: Repertoire, rng: Random) -> str:
    first = _paraphrase(request, rng)
    other = rng.choice(repertoire.requests)
    name = invent_name(request.subject, rng)
    kind = rng.random()
    if kind < 0.2 and request.subject and request.subject not in request.value:
        names = rng.sample([request.subject, name], 2)
        both = rng.choice(["{} and {}", "both {} and {}", "{}, {}"]).format(*names)
        return substitute(first, {request.subject: both})
    if kind < 0.4:
        second = _write_other_task(request, repertoire, rng)
    else:
        second = _paraphrase(other, rng)
        is_same_task = other.control == request.control
        if not is_same_task and rng.random() < 0.5:
            return f"{first} and {_refer_back(second, other, rng)}"
        second = substitute(second, {other.subject: name})
    return rng.choice(split_options(phrases.CONNECTORS)).join(
        rng.sample([first, second], 2)
    )


def _fill(phrase: str, request: Request, **slots: str) -> str:
    slots = {"A": request.subject or "it", "B": request.value} | slots
    if "R" in slots:
        verb, space, rest = slots["R"].partition(" ")
        stem = verb.removesuffix("e")
        slots |= {"G": f"{stem}ing{space}{rest}", "P": f"{stem}ed"}
    return _SLOT.sub(lambda match: slots.get(match[0], match[0]), phrase)


def _replace_subject(text: str, request: Request, new: str) -> str:
    """Replaces the first mention of the request's subject in `text` by `new`.

    A noun phrase that introduces the subject is replaced with it: for the subject
    "ada", all of "the user ada" is.
    """
    noun = r"(?:\bthe \w+ (?:of |called |named )?)?"
    pattern = rf"{noun}(?<!\w){re.escape(request.subject)}(?!\w)"
    return re.sub(pattern, lambda _: new, text, count=1) if request.subject else text


def _refer_back(text: str, request: Request, rng: Random) -> str:
    """Replaces the subject by a pronoun, for a text that follows its mention."""
    owner = rng.choice(split_options(phrases.POSSESSIVES))
    noun = rng.choice(split_options(phrases.NOUNS))
    pronoun = rng.choice(split_options(phrases.PRONOUNS)).format(owner, noun)
    if request.subject and f"{request.subject}'s" in text:
        return text.replace(f"{request.subject}'s", owner, 1)
    return _replace_subject(text, request, pronoun)


def _fill_background(phrase: str, request: Request, rng: Random, **slots: str) -> str:
    slots |= {
        "X": rng.choice(rewording.CONTENT_WORDS.split()),
        "T": rng.choice(split_options(phrases.TIMES)),
        "W": rng.choice(split_options(phrases.BYSTANDERS)),
    }
    return _fill(phrase, request, **slots)


def _join_clauses(first: str, second: str, request: Request, rng: Random) -> str:
    separator = rng.choice([", ", ", so ", ". ", ". ", ". ", "; ", " - "])
    if first.endswith("?"):
        separator = " "
    if separator in (". ", " ") and not _starts_with_value(second, request):
        second = second[0].upper() + second[1:]
    return first.removesuffix(".") + separator + second


def _write_remark(request: Request, rng: Random) -> str:
    """Returns one or two statements about the subject, which ask for nothing."""
    first, second = rng.sample(split_options(phrases.REMARKS), 2)
    if rng.random() < 0.35 and first.startswith("A ") and second.startswith("A "):
        link = rng.choice([" and", " and", ", but", ", and it", ". She", ". He"])
        first += link + second.removeprefix("A")
    return _fill_background(first, request, rng)


def _decorate(text: str, request: Request, rng: Random) -> str:
    """Adds what does not change the meaning: a noun, background, quotes, courtesies."""
    subject = request.subject
    # Drawn first, so that equal generators give two texts the same background.
    remark = _write_remark(request, rng) if subject and rng.random() < 0.4 else ""
    aside = _fill_background(rng.choice(split_options(phrases.ASIDES)), request, rng)
    aside = aside if rng.random() < 0.3 else ""
    remark_place = rng.random()
    aside_place = rng.random()
    reference = rng.random()
    if remark and remark_place < 0.7 and reference < 0.75:
        text = _refer_back(text, request, rng)
    elif reference < 0.3 or reference > 0.9:
        noun = rng.choice(split_options(phrases.NOUNS))
        form = rng.choice(split_options(phrases.NOUN_FORMS))
        text = _replace_subject(text, request, form.format(subject, noun))
    text = _add_courtesies(text, request, rng)
    if remark and remark_place < 0.7:
        text = _join_clauses(remark, text, request, rng)
    elif remark:
        reason = substitute(remark, {subject: rng.choice(["it", "it", "he", "she"])})
        if text.endswith("?") or rng.random() < 0.5:
            text = _join_clauses(text, f"{reason}.", request, rng)
        else:
            link = rng.choice([", as", " because", ", since"])
            text = f"{text.removesuffix('.')}{link} {reason}."
    if aside:
        clauses = (aside, text) if aside_place < 0.6 else (text, f"{aside}.")
        text = _join_clauses(*clauses, request, rng)
    for value in subject, request.value:
        if rng.random() < 0.25:
            text = substitute(text, {value: rng.choice(['"{}"', "'{}'"]).format(value)})
    keeps_case = _starts_with_value(text, request) or rng.random() < 0.2
    return text if keeps_case else text[:1].upper() + text[1:]


def _add_courtesies(text: str, request: Request, rng: Random) -> str:
    is_question = text.endswith("?")
    text = text.removesuffix("?")
    if not is_question and _is_imperative(text, request) and rng.random() < 0.35:
        text = f"{rng.choice(split_options(rewording.OPENINGS))} {text}"
        is_question = text.startswith(("can ", "could ", "would ", "will "))
    if rng.random() < 0.2:
        text += rng.choice(split_options(rewording.CLOSINGS))
    if is_question and rng.random() < 0.85:
        return f"{text}?"
    return text + rng.choice(["", ".", "."])


def invent_name(like: str, rng: Random) -> str:
    """Returns a random name: a number, a title or a handle, as `like` is."""
    if like.isdigit():
        return str(rng.randrange(10 ** len(like)))
    first, last = rng.sample(phrases.PEOPLE.split(), 2)
    if " " in like or like[:1].isupper():
        people = [first.title(), f"{first} {last}".title()]
        return rng.choice([rewording.invent_text(rng)] * 3 + people)
    word = rng.choice(rewording.CONTENT_WORDS.split())
    forms = [first, first, word, f"{first}{rng.randrange(100)}", f"{first[0]}{last}"]
    return rng.choice(
        [*forms, f"{first}.{last}", f"{first}_{last[0]}", f"{word}_{last}"]
    )


def invent_longer_name(name: str, rng: Random) -> str:
    """Returns a name with one more word, as a variant of the same thing has."""
    words = rng.choice([phrases.PEOPLE, rewording.CONTENT_WORDS, phrases.VARIANTS])
    word = rng.choice(words.split())
    word = word.title() if name.istitle() and rng.random() < 0.3 else word
    names = f"{name} {word}", f"{word} {name}", f"{name} {rng.randrange(2, 30)}"
    return rng.choices(names, weights=(6, 3, 1))[0]


def invent_similar_name(name: str, rng: Random) -> str:
    """Returns a name that differs from another one by a character or a word."""
    position = rng.randrange(len(name))
    letter = rng.choice("0123456789" if name[position].isdigit() else "aeilnorst")
    word = rng.choice(rng.choice([phrases.PEOPLE, rewording.CONTENT_WORDS]).split())
    word = word.title() if name.istitle() else word
    names = [
        name[:position] + letter + name[position + 1 :],
        name + rng.choice("12345aes"),
        name + rng.choice("._-") + word,
    ]
    words = name.split()
    if len(words) > 1:
        names += [" ".join([*words[:-1], word]), " ".join([word, *words[1:]])]
        names += [" ".join([words[0], word, *words[1:]])]
    return rng.choice([x for x in names if x.casefold() != name.casefold()])
