"""Rewords English instructions, so that replay shows the policy many ways to ask.

An instruction that fits a phrase of a group is put into another phrase of that group.
Any instruction may also get the courtesies and remarks that people add, and lose its
quotation marks. The result need not be good English, as long as it asks for the same.
"""

import functools
import re
from collections.abc import Mapping
from random import Random

from jaxlab.rl.envs.elements import find_quotations

PHRASES = (
    """add A|create A|insert A|make a new A|put in A|put down A|put A down|jot down A
    |jot A down|note down A|write down A|write A down|enter A|register A|set up A
    |start a new A|append A|include A|pop in A|stick A in|throw in A|new: A|we need A
    |I need a new A|A should be added|A needs to be added|A is missing, add it
    |A has to go in|there should be a new A|don't forget A|remember A
    |remind me to A|add A to the list|add A to my list|put A on the list
    |put A on my list""",
    """delete A|remove A|erase A|discard A|drop A|trash A|destroy A|purge A|wipe A
    |wipe out A|scrap A|bin A|ditch A|nuke A|kill A|axe A|eliminate A|clear out A
    |get rid of A|do away with A|throw away A|throw A away|throw out A|toss A|take out A
    |take A out|take A off|take A off the list|take A away|take down A|kick out A
    |make A disappear|I no longer need A|we don't need A anymore|I don't want A anymore
    |A should be deleted|A should be removed|A can go|A has to go|A is no longer needed
    |A was a mistake, delete it|A is obsolete, get rid of it
    |remove A from the list|remove A from my list""",
    """complete A|finish A|tick A|tick off A|tick A off|check off A|check A off
    |cross off A|cross A off|cross out A|mark A as done|mark A done|mark A complete
    |mark A as complete|mark A as completed|mark A as finished|set A to done
    |flag A as done|wrap up A|I finished A|I have finished A|I did A|I already did A
    |I am done with A|I took care of A|we got A done|A is done|A is finished
    |A has been completed|A is taken care of|A is sorted, tick it|done with A""",
    """reopen A|uncheck A|untick A|mark A as not done|mark A as active
    |A is not done yet|A still needs doing""",
    """open A|open up A|show A|show me A|view A|display A|go to A|navigate to A
    |bring up A|pull up A|take me to A|let me see A|I want to look at A""",
    """search for A|find A|look for A|look up A|do a search for A|hunt down A
    |I am looking for A|where is A""",
    """enable A|activate A|turn on A|turn A on|switch on A|switch A on
    |A should be enabled|A has to be on""",
    """disable A|deactivate A|turn off A|turn A off|switch off A|switch A off
    |A should be disabled|A has to be off""",
    """archive A|put A in the archive|move A to the archive|file A away|shelve A
    |A should be archived""",
    """copy A|duplicate A|clone A|make a copy of A|I need a second A""",
    """rename A to B|rename A as B|retitle A as B|change the name of A to B
    |change the title of A to B|give A the name B|A should be called B
    |A should be named B|A is now called B|use B as the name of A
    |B is the new name of A|B would be a better title for A""",
    """set A to B|change A to B|update A to B|switch A to B|correct A to B
    |edit A to be B|change A into B|replace A with B|fix A, it should be B|A should be B
    |A is now B|A has changed to B|A has to read B|use B as A|put B as A|put B in A
    |store B as A|B is the new value of A|B should be A""",
    """move A to B|transfer A to B|shift A over to B|send A to B|A belongs in B""",
)
"""Groups of phrases of equal meaning, separated by bars; A and B stand for any text."""
OPENINGS = """please|can you|could you|could you please|would you|will you|kindly
    |hey,|hi,|okay,|now|just|go ahead and|I want you to|I need you to|I'd like to
    |I want to|we have to|let's|time to|help me|do me a favor and|when you can,
    |one more thing:|quick one:|by the way,|before I forget,|oh, and|actually,"""
CLOSINGS = """ please|, please| for me| for us|, thanks|, thank you| now| right away
    | as well| too|, will you| when you can| if you can| from now on|, it is urgent
    |, as we discussed| before I forget| so that we are up to date|; that is all
    | as soon as possible|, okay"""
CONTENT_WORDS = """water feed renew paint collect prepare review visit walk bake repair
    return cancel book check write garden kitchen budget passport meeting report lunch
    window bicycle holiday invoice recipe project summer winter morning weekly annual
    green large spare urgent old north harbor river station library office ideas notes
    plans tips photos tickets supplies insurance birthday travel coffee piano lessons
    ada bruno chen dara emeka farah ivan lena okafor rossi novak silva tanaka weber
    lisbon oslo lima cairo delhi porto san rio saint new york santa cruz"""
"""Words of titles, names and places, for texts to type."""
_LINKS = ("the", "the", "a", "my", "of", "for", "and", "with")
_SLOT = re.compile(r"\b[AB]\b")


def split_options(text: str) -> list[str]:
    """Returns the phrases between the bars of a text."""
    return re.sub(r"\n *", "", text).split("|")


def reword_instruction(instruction: str, rng: Random) -> str:
    """Returns a random rewording."""
    text = rephrase(instruction.strip().rstrip(".!?"), rng)
    if rng.random() < 0.4:
        text = f"{rng.choice(split_options(OPENINGS))} {text}"
    if rng.random() < 0.4:
        text += rng.choice(split_options(CLOSINGS))
    if rng.random() < 0.4:
        for start, end in reversed(find_quotations(text)):
            text = text[: start - 1] + text[start:end] + text[end + 1 :]
    return text + rng.choice(["", "", ".", ".", "?", "!"])


def invent_text(rng: Random) -> str:
    """Returns a random title or name of one to five words."""
    words = rng.sample(CONTENT_WORDS.split(), rng.choice([1, 2, 2, 2, 3, 3, 4]))
    if len(words) > 1 and rng.random() < 0.3:
        words.insert(rng.randrange(1, len(words)), rng.choice(_LINKS))
    return rng.choice([str.lower, str.capitalize, str.title])(" ".join(words))


def rephrase(text: str, rng: Random) -> str:
    """Rewrites a text with a random phrase of the same meaning.

    The new phrase is from the group in `PHRASES` that has the longest phrase which the
    text fits. A text that fits no phrase is returned unchanged.
    """
    group, slots = _match_phrase(strip_courtesies(text))
    return _SLOT.sub(lambda x: slots[x[0]], rng.choice(group)) if group else text


def find_group(instruction: str) -> list[str]:
    """Returns the group of `PHRASES` that an instruction fits; empty if none."""
    return _match_phrase(strip_courtesies(instruction))[0]


def strip_courtesies(instruction: str) -> str:
    """Returns an instruction without its opening, such as "please", and its period."""
    openings = "|".join(map(re.escape, split_options(OPENINGS)))
    text = instruction.strip().rstrip(".!?")
    return re.sub(rf"^(?:(?:{openings}) )+", "", text, flags=re.IGNORECASE)


def substitute(text: str, new_texts: Mapping[str, str]) -> str:
    """Replaces whole words, the longest texts first."""
    options = sorted((x for x in new_texts if x and x in text), key=len, reverse=True)
    if not options:
        return text
    pattern = rf"(?<!\w)(?:{'|'.join(map(re.escape, options))})(?!\w)"
    return re.sub(pattern, lambda match: new_texts[match[0]], text)


def _match_phrase(request: str) -> tuple[list[str], dict[str, str]]:
    """Returns the group of the longest phrase that fits, and the texts of its slots."""
    masked = request
    for start, end in find_quotations(request):  # a phrase's words are never quoted
        masked = masked[:start] + "_" * (end - start) + masked[end:]
    for pattern, group in _compile_phrases():
        if match := pattern.fullmatch(masked):
            spans = {name: match.span(name) for name in match.groupdict()}
            return group, {name: request[slice(*span)] for name, span in spans.items()}
    return [], {}


@functools.cache
def _compile_phrases() -> list[tuple[re.Pattern[str], list[str]]]:
    """Returns each phrase's pattern and its group, the longest phrases first."""
    groups = map(split_options, PHRASES)
    phrases = [(phrase, group) for group in groups for phrase in group]
    phrases.sort(key=lambda entry: -len(entry[0]))
    patterns = []
    for phrase, group in phrases:
        source = _SLOT.sub(r"(?P<\g<0>>.+)", phrase)
        patterns.append((re.compile(source, re.IGNORECASE), group))
    return patterns
