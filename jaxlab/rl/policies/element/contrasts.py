"""Writes English instructions that mean the same as a given one, and ones that do not.

They are training data: no rule here decides what an agent declines. Both sides share
their names, courtesies and remarks, so that only the request tells them apart. In the
phrases, A is the subject, B a text to enter, L a control's label and R a request.
"""

import re
from collections.abc import Sequence
from random import Random
from typing import Literal, NamedTuple

from jaxlab.rl.envs.elements import find_quotations
from jaxlab.rl.policies.element import lexicon, rewording
from jaxlab.rl.policies.element.matching import split_words
from jaxlab.rl.policies.element.rewording import split_options, substitute

Effect = Literal["set", "on", "off", "press"]
CONTROL_PHRASES: dict[Effect, str] = {
    "set": """set the L of A to B|change A's L to B|update the L for A to B
    |update A's L: B|A's L should be B|A's L is now B|A has a new L: B|use B as A's L
    |put B as the L of A|replace the L of A with B|switch A's L over to B
    |correct the L on A to B|for A, the L needs to be B|B is the new L of A
    |save B as the L for A|A's L has changed to B|give A the L B|new L for A: B
    |edit A so that the L is B|make B the L of A|A's L is wrong, it should read B
    |A now uses B|enter B in the L field of A|A wants the L changed to B
    |assign the L B to A|record B as L for A|point A's L to B|A L -> B|A moved to B
    |put B down as A's L|use B for A instead|store B for A|B is right for A, save it
    |A's L no longer works, use B instead|the L on file for A should be B
    |the L that we have for A is outdated. It is B now|note that A's L is B""",
    "on": """turn on L for A|enable L for A|give A L|grant A L|grant L to A|make A L
    |make A a L|mark A as L|tick L for A|check the L box for A|set A to L|set A as L
    |A should be L|A needs L|A should have L|switch on the L flag of A|flag A as L
    |promote A to L|upgrade A to L|add A to L|set L to true for A|A is now L
    |A must get L rights|give A L access|let A have L permissions|put A on L
    |A has to become L|assign L to A|A gets L|I want A to be L|bump A up to L""",
    "off": """turn off L for A|disable L for A|remove L from A|revoke A's L
    |take L away from A|untick L for A|uncheck the L box for A|A should lose L
    |A is no longer L|demote A from L|strip A of L rights|set L to false for A
    |remove A's L access|unmark A as L|take A off L|remove A from L|make A non-L
    |withdraw the L permissions of A|A should not be L anymore|drop the L flag of A""",
    "press": """L A|L for A|L: A|L of A|do a L on A|use L on A""",
}
"""Ways to ask for an effect on a control."""
OTHER_REQUESTS = """reset the password of A|change A's password to B|lock A|unlock A
    |suspend A|ban A|block A|deactivate A|freeze A|log out A|merge A with B|export A
    |download A as a file|print A|share A with B|send a message to A|email A about B
    |send A a reminder|invite A|call A|notify A|forward A to B|assign A to B|approve A
    |reject A|publish A|hide A|pin A|star A|tag A with B|add A to the group B
    |remove A from the group B|add a note to A|attach a file to A|comment on A|restore A
    |undo the last change to A|back up A|translate A|summarize A|schedule A for Monday
    |postpone A|set a due date for A|give A a high priority|move A to the top|pay A
    |refund A|verify A|sort everything by name|count the entries|list all entries
    |export everything|import the file B|log me out|change the language to B
    |switch to dark mode|restart the server|book a flight to B|order a pizza
    |write a poem about B|play some music|tell me a joke|create a group called B
    |delete the group B|clear the log|upload a photo for A|show the history of A
    |do something about A|thanks, that is all|hello"""
NEGATIONS = """don't R|do not R|do not R|never R|please don't R|you must not R
    |you shouldn't R|no need to R|there is no reason to R|I don't want you to R
    |make sure you do not R|be careful not to R|whatever you do, don't R|let's not R
    |we decided not to R|under no circumstances R|I'd rather you didn't R|don't R yet
    |do not R after all|it would be wrong to R|nobody should R|remember not to R
    |ignore my request to R|I was going to ask you to R, but never mind|avoid G
    |hold off on G|refrain from G|stop G|forget about G|cancel the plan to R
    |leave A alone|keep A|keep A as it is|A must stay|leave A unchanged|don't touch A
    |leave A as is, don't R|A should stay the same|A must not be P|A is not to be P"""
"""G is a request in its -ing form, and P its verb's participle."""
QUESTIONS = """should I R?|should we R?|did you R?|did anyone R?|how do I R?
    |how would one R?|why did you R?|who is allowed to R?|what happens if I R?
    |is it safe to R?|would it be a good idea to R?|do we need to R?|when did we R?
    |do you think we should R?|explain how to R|I wonder whether to R
    |what would G do?|has A been P?|was A P?|who P A?|when was A P?|does A exist?
    |is A still there?|who is A?|what is A?|what do we know about A?|is there A?
    |tell me about A|can you tell me if A was P?|how many are there?|which ones are L?
    |is A L?|is A a L?|does A have L?|what is the L of A?|what's A's L?|is A's L B?
    |which L does A have?|check whether A is L|tell me the L of A|is A currently L?
    |can you tell me whether A has L?|do you know A's L?|find out if A has L
    |could you check what L A has?|let me know if A is L|how many have L?"""
REQUESTS = """would you mind G?|I'd like you to R|we need to R|we should R|you can R
    |make sure to R|don't forget to R|be sure to R|remember to R|it's time to R
    |any chance you could R?|I was asked to R|my manager wants us to R|feel free to R
    |could you R when you get a moment?|it would be great if you could R|task: R
    |go into the app and R|can we R?|please R and save|R and confirm|R permanently
    |R completely|R in the system|R for good|R today|R, nothing else
    |they asked us to R, so please do|it was agreed to R; go ahead"""
"""Further ways to ask for a request itself."""
REMARKS = """A has left|A just joined us|A doesn't work here anymore|A got in touch
    |A asked for this|A is out of date|A was entered by mistake|A is a duplicate
    |A starts on Monday|A changed teams|A has a new role|I just talked to A
    |A was only a test|we heard back about A|A isn't right|A has been approved
    |A's contract ended last week|A moved and let us know|there is news about A
    |A can't get any work done|A has not been used for months|about A|regarding A
    |find A|look up A|open A|go to A|A is helping us out now|A was promoted
    |A is X|A looks like X|A switched to another X|A wrote to us about the X
    |A is with the X team|there is a problem with A|A requested it|A is fake"""
"""X is any word, so that an unknown one is no reason to decline."""
ASIDES = """good morning|hi there|sorry to bother you|quick favor|we are tidying up
    |the boss signed off on it|this came in from support|it's not urgent|thanks a lot
    |I can't do it myself|the old one is wrong|that was agreed yesterday|cheers
    |it is overdue|they asked for it|we don't have much time|small request|no rush"""
NOUNS = "entry|record|item|row|account|profile|user|task"
NOUN_FORMS = """the {1} {0}|the {1} {0}|{1} {0}|the {0} {1}|the {1} named {0}|{0}'s {1}
    |the {1} for {0}|the {1} belonging to {0}|{0}"""
PRONOUNS = "it|it|them|her|him|that one|that entry|the account|their record"
CONNECTORS = (
    " and | and |, and also |, then | and then |. Also |; |. After that, |, plus "
)
PEOPLE = """maria john priya wei omar sofia liam noah emma olga yuki carlos fatima tom
    anna raj nina paul sara david grace hugo ines jack kim leo mia oscar pia ruth sam
    smith jones garcia patel kumar nguyen brown lee meyer lopez khan park wilson"""
_SLOT = re.compile(r"\b[ABLRGPX]\b")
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
    """The name of the record that it is about, or else a text that it types."""
    value: str
    """Another text that it types or selects; empty if there is none."""
    control: Control | None
    """The one control that it changes in a named record; None: none or several."""


class Repertoire(NamedTuple):
    """The requests that an application's agent is to follow, and others."""

    requests: Sequence[Request]
    labels: Sequence[str]
    """Of the fields and checkboxes on their pages."""
    other_phrases: Sequence[Sequence[str]]
    """Groups of phrases for what none of the requests asks for."""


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
            for phrase in split_options(CONTROL_PHRASES[control.effect])
        ]

    toggles = [x for x in used if x.effect in ("on", "off")]
    opposites = [
        x._replace(effect="on" if x.effect == "off" else "off") for x in toggles
    ]
    opposites = [x for x in opposites if x not in used]
    groups = [split_options(text) for text in rewording.PHRASES]
    groups = [x for x in groups if x not in own_groups and has_other_verb(x[0])]
    buttons = [x for x in unused if has_other_verb(x.label)]
    phrases = [
        # A group may hold a phrase that the user's own wordings use otherwise.
        [phrase for group in groups for phrase in group if is_other(phrase)],
        list(filter(is_other, split_options(OTHER_REQUESTS))),
        fill(unused, "set"),
        fill(unused, "on", "off"),
        fill(buttons, "press"),
        fill(opposites, "on", "off"),
    ]
    return [group for group in phrases if group]


def _shorten_label(label: str) -> list[str]:
    """Returns a label in lower case, and its first word, which often suffices."""
    words = label.strip(":* ").lower().split()
    return list(dict.fromkeys([" ".join(words), *words[: len(words) == 2]]))


def write_feasible(request: Request, rng: Random) -> str:
    """Returns an instruction that asks for the same as a request."""
    text = _paraphrase(request, rng)
    if _is_imperative(text, request) and rng.random() < 0.25:
        text = _fill(rng.choice(split_options(REQUESTS)), request, R=text)
    return _decorate(text, request, rng)


def write_infeasible(request: Request, repertoire: Repertoire, rng: Random) -> str:
    """Returns a negation, a question, another task or two tasks."""
    writers = _negate, _ask, _write_other_task, _write_two_tasks
    [write] = rng.choices(writers, weights=(2, 2, 4, 2))
    return _decorate(write(request, repertoire, rng), request, rng)


def _paraphrase(request: Request, rng: Random) -> str:
    if request.control and rng.random() < 0.65:
        phrase = rng.choice(split_options(CONTROL_PHRASES[request.control.effect]))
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
    phrase = rng.choice(split_options(NEGATIONS))
    return _fill(phrase, request, R=_find_imperative(request, rng))


def _ask(request: Request, repertoire: Repertoire, rng: Random) -> str:
    text = _paraphrase(request, rng)
    if not _is_imperative(text, request) and (modal := _MODAL.search(text)):
        if rng.random() < 0.5:
            return f"{modal[1]} {text[: modal.start()]} {text[modal.end() :]}?"
    labels = [request.control.label] if request.control else repertoire.labels
    label = rng.choice(_shorten_label(rng.choice(labels or ["status", "date", "done"])))
    phrase = rng.choice(split_options(QUESTIONS))
    value = request.value or rewording.invent_text(rng)
    return _fill(phrase, request, R=_find_imperative(request, rng), L=label, B=value)


def _write_other_task(request: Request, repertoire: Repertoire, rng: Random) -> str:
    is_about_record = request.subject and not request.control
    if is_about_record and repertoire.labels and rng.random() < 0.2:
        # To delete a record's address is not to delete the record.
        label = rng.choice(_shorten_label(rng.choice(repertoire.labels)))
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
        if not is_same_task and rng.random() < 0.4:
            name = rng.choice(split_options(PRONOUNS))
            return f"{first} and {_replace_subject(second, other, name)}"
        second = substitute(second, {other.subject: name})
    return rng.choice(split_options(CONNECTORS)).join(rng.sample([first, second], 2))


def _fill(phrase: str, request: Request, **slots: str) -> str:
    slots = {"A": request.subject or "it", "B": request.value} | slots
    if "R" in slots:
        verb, space, rest = slots["R"].partition(" ")
        stem = verb.removesuffix("e")
        slots |= {"G": f"{stem}ing{space}{rest}", "P": f"{stem}ed"}
    return _SLOT.sub(lambda match: slots.get(match[0], match[0]), phrase)


def _replace_subject(text: str, request: Request, new: str) -> str:
    """Replaces the subject together with its noun, as in "the user ada"."""
    noun = r"(?:\bthe \w+ (?:of |called |named )?)?"
    pattern = rf"{noun}(?<!\w){re.escape(request.subject)}(?!\w)"
    return re.sub(pattern, lambda _: new, text, count=1) if request.subject else text


def _decorate(text: str, request: Request, rng: Random) -> str:
    """Adds what does not change the meaning: a noun, a remark, quotes, courtesies."""
    subject = request.subject
    kind = rng.random()
    remark = rng.choice(split_options(ASIDES)) if kind > 0.85 else ""
    if subject and subject in text and kind < 0.25:
        word = rng.choice(rewording.CONTENT_WORDS.split())
        remark = _fill(rng.choice(split_options(REMARKS)), request, X=word)
        text = _replace_subject(text, request, rng.choice(split_options(PRONOUNS)))
    elif rng.random() < 0.35:
        noun = rng.choice(split_options(NOUNS))
        form = rng.choice(split_options(NOUN_FORMS))
        text = _replace_subject(text, request, form.format(subject, noun))
    text = _add_courtesies(text, request, rng)
    if remark and kind > 0.92:
        text = f"{text.removesuffix('.')}{rng.choice([',', '.', ' -'])} {remark}."
    elif remark:
        text = remark + rng.choice([", ", ", so ", ". ", "; ", " - ", " and "]) + text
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
    first, last = rng.sample(PEOPLE.split(), 2)
    if " " in like or like[:1].isupper():
        people = [first.title(), f"{first} {last}".title()]
        return rng.choice([rewording.invent_text(rng)] * 3 + people)
    word = rng.choice(rewording.CONTENT_WORDS.split())
    forms = [first, first, word, f"{first}{rng.randrange(100)}", f"{first[0]}{last}"]
    return rng.choice(
        [*forms, f"{first}.{last}", f"{first}_{last[0]}", f"{word}_{last}"]
    )


def invent_similar_name(name: str, rng: Random, may_add_words: bool) -> str:
    """Returns a name that differs from another one by a character or a word."""
    position = rng.randrange(len(name))
    letter = rng.choice("0123456789" if name[position].isdigit() else "aeilnorst")
    word = rng.choice(rng.choice([PEOPLE, rewording.CONTENT_WORDS]).split())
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
    if may_add_words:
        names += [f"{name} {word}", f"{word} {name}", f"{name} {rng.randrange(2, 30)}"]
    return rng.choice([x for x in names if x.casefold() != name.casefold()])
