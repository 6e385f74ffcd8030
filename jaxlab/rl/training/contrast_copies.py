"""Derives infeasible problems from a success, so that a policy learns to decline.

A copy shows the success's pages under another instruction, without a browser. Its right
action is `decline` if the named record is absent or only similar, or if the instruction
is a negation, a question, another task or two tasks. Each has a feasible counterpart
with the same names and courtesies, which keeps the success's actions.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from random import Random
from typing import NamedTuple

import numpy as np

from jaxlab.rl.algorithm.detours import find_detours
from jaxlab.rl.config import DECLINING_VERSIONS, RLRun
from jaxlab.rl.data_manager.trajectory import Step, Trajectory, stack_steps
from jaxlab.rl.envs.elements import (
    CELL_SEPARATOR,
    DECLINE,
    Element,
    Page,
    decode_page,
    encode_page,
    find_span,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element import contrasts, lexicon, table
from jaxlab.rl.policies.element.contrasts import Control, Repertoire, Request
from jaxlab.rl.policies.element.features import load_page_encoder
from jaxlab.rl.policies.element.matching import contains_phrase, split_words
from jaxlab.rl.policies.element.naming import find_namings
from jaxlab.rl.policies.element.rewording import substitute
from jaxlab.rl.policies.element.words import split_instruction
from jaxlab.rl.training.reworded_copies import invent_typed_texts, rewrite_page

PAIRS_PER_SUCCESS = 4
"""Pairs of a feasible and an infeasible instruction for a success of the policy."""
PAIRS_PER_DEMONSTRATION = 120
MAX_DEMONSTRATION_PAIRS = 1200
"""Many demonstrations share this many pairs, which bounds time and memory."""
MAX_LABEL_WORDS = 4
_TOGGLE_ROLES = ("checkbox", "switch", "radio")

Example = tuple[Page, ElementAction]


class Name(NamedTuple):
    """A text by which an instruction picks a record."""

    text: str
    shown: str
    """The same text as the page spells it."""
    step: int
    """The step that acts on the record."""
    is_cell: bool
    """Whether it is a whole cell of the record, so that a longer one is another."""


class Contrasts:
    """Derives feasible and infeasible copies of a run's successes, deterministically.

    The `demonstrations` show which requests the agent is to follow. They also show
    which words of an instruction name a record: words that match the element which the
    solution acts on, but not the elements of every demonstration of that task.
    """

    def __init__(self, run: RLRun, demonstrations: Sequence[Trajectory]) -> None:
        self._run = run
        self._solutions = defaultdict[str, list[list[Example]]](list)
        ordered = sorted(demonstrations, key=lambda x: (x.task, x.seed, x.source))
        for demo in ordered if run.envs.features_version in DECLINING_VERSIONS else ():
            if solution := _read_solution(demo):
                self._solutions[demo.task].append(solution)
        count = sum(map(len, self._solutions.values()))
        share = MAX_DEMONSTRATION_PAIRS // max(count, 1)
        self._demonstration_pairs = min(max(share, 1), PAIRS_PER_DEMONSTRATION)
        self._repertoire = _build_repertoire(self._solutions)

    def derive(self, episode: Trajectory) -> list[Trajectory]:
        """Returns an episode's copies, as one trajectory of unrelated steps, if any."""
        others = self._solutions.get(episode.task)
        if not others or not (solution := _read_solution(episode)):
            return []
        names = _find_names(solution, others)
        is_own = episode.source == "self"
        rng = Random(f"{self._run.seed}/contrasts/{episode.task}/{episode.seed}")
        examples = [
            example
            for _ in range(PAIRS_PER_SUCCESS if is_own else self._demonstration_pairs)
            for example in _derive_pair(solution, names, self._repertoire, rng)
        ]
        envs = self._run.envs
        assert envs.features_version is not None
        encoder = load_page_encoder(envs.tokenizer, envs.features_version)
        inputs = encoder.encode_each([page for page, _ in examples], envs.max_actions)
        steps = []
        for (page, action), encoded in zip(examples, inputs, strict=True):
            tokens = table.encode_action(action)
            unknown = np.full(len(tokens), np.nan, np.float32)
            step = Step(episode.images[0], tokens, unknown, unknown, version=-1)
            steps.append(step._replace(instruction=encoded, text=encode_page(page)))
        kept = "id", "task", "seed", "group", "final", "reward", "flagged_success"
        fields = {name: getattr(episode, name) for name in (*kept, "source")}
        return [stack_steps(steps, **fields)]


def _read_solution(episode: Trajectory) -> list[Example]:
    """Returns the steps that a success needed; none if it declined."""
    pages = [decode_page(episode.text_at(step)) for step in range(episode.length)]
    actions = [table.decode_action(tokens) for tokens in episode.tokens]
    if None in pages or DECLINE in actions:
        return []
    is_detour = find_detours(pages) & (episode.source == "self")
    steps = zip(pages, actions, is_detour, strict=True)
    return [(page, action) for page, action, skip in steps if page and not skip]


def _list_targets(solution: Sequence[Example]) -> list[Element]:
    return [page.elements[x.element] for page, x in solution if x.element >= 0]


def _find_names(
    solution: Sequence[Example], others: Sequence[Sequence[Example]]
) -> list[Name]:
    """Returns the texts by which a solution's instruction picks a record (a row, say).

    Such a text occurs both in the instruction and in the name or context of an element
    that the solution acts on. `others` are the demonstrations of the same task. A text
    that occurs in the target elements of all of them is part of the request, and no
    name.
    """
    records = [
        " ".join(f"{x.name} {x.context}" for x in _list_targets(other))
        for other in others
    ]
    names: dict[str, Name] = {}
    for step, (page, action) in enumerate(solution):
        if action.element < 0:
            continue
        target = page.elements[action.element]
        words = split_instruction(page.instruction)
        has_peers = any(
            x.name == target.name and x.context != target.context for x in page.elements
        )
        for mention in find_namings(page.instruction, page.elements)[action.element]:
            if not (mention.is_whole or (mention.words and has_peers)):
                continue
            start = words[mention.words[0]].start
            text = page.instruction[start : words[mention.words[-1]].end]
            pattern = rf"(?i)(?<!\w){re.escape(text)}(?!\w)"
            shown = re.search(pattern, f"{target.name} {target.context}")
            if shown and not all(contains_phrase(x, text) for x in records):
                names.setdefault(text, Name(text, shown[0], step, mention.is_whole))
    return list(names.values())


def _describe_control(element: Element, kind: str = "") -> Control | None:
    """Returns what acting on an element does; None if no short label tells."""
    if not 0 < len(split_words(element.name)) <= MAX_LABEL_WORDS:
        return None
    if element.role == "key":
        return None
    if kind == "clear":
        return Control("clear", element.name)
    if "editable" in element.state or element.options:
        return Control("set", element.name)
    if element.role in _TOGGLE_ROLES:
        return Control("off" if "checked" in element.state else "on", element.name)
    return Control("press", element.name)


def _describe_request(solution: Sequence[Example], names: Sequence[Name]) -> Request:
    instruction = solution[0][0].instruction
    # Remarks about the subject may come first, which then keeps the order of records.
    named = sorted((name.text for name in names), key=instruction.find)
    changes = []
    values = []
    for step, (page, action) in enumerate(solution):
        text = resolve_text(page, action)
        if action.element < 0 or text in named:
            continue
        target = page.elements[action.element]
        picks_record = any(name.step == step for name in names)
        toggles = target.role in _TOGGLE_ROLES and not picks_record
        if text or toggles or action.kind == "clear":
            changes.append(_describe_control(target, action.kind))
        if text and find_span(page, text):
            values.append(text)
    subject, value, *_ = [*named, *values, "", ""]
    control = changes[0] if len(changes) == len(names) == 1 else None
    if control and control.effect == "set" and not value:
        control = None  # the instruction describes the option in other words
    return Request(instruction, subject, value, control)


def _build_repertoire(solutions: dict[str, list[list[Example]]]) -> Repertoire:
    requests = []
    verbs = set()
    used: dict[Control | None, None] = {}
    present = Counter[Control | None]()
    for group in solutions.values():
        own = [_describe_request(x, _find_names(x, group[:8])) for x in group]
        requests += own
        first_verbs = Counter(
            x for r in own for x in lexicon.find_verbs(r.instruction)[:1]
        )
        verbs |= {x for x, count in first_verbs.items() if 2 * count >= len(own)}
        for solution in group:
            targets = _list_targets(solution)
            used |= dict.fromkeys(map(_describe_control, targets))
            verbs |= {x for target in targets for x in lexicon.find_verbs(target.name)}
            elements = (x for page, _ in solution for x in page.elements)
            present.update(dict.fromkeys(map(_describe_control, elements), 1))
    # A label that only one episode shows is probably a record's name.
    controls = [x for x, count in present.items() if x and count > 1]
    unused = [x for x in controls if x not in used]
    phrases = contrasts.list_other_phrases(
        requests, verbs, [*filter(None, used)], unused
    )
    labels = [x.label for x in controls if x.effect != "press"]
    changed = [x.control for x in requests if x.control]
    cleared = [x.label for x in changed if x.effect == "clear"]
    return Repertoire(requests, labels, phrases, cleared)


def _derive_pair(
    solution: Sequence[Example],
    names: Sequence[Name],
    repertoire: Repertoire,
    rng: Random,
) -> Iterator[Example]:
    """Yields training examples for one new pair of instructions, based on a solution.

    One instruction is infeasible, and its examples have the action `DECLINE`. The other
    asks for the same as the solution's instruction, with other names and texts to type,
    and its examples keep the solution's actions. `_vary_record` may add examples in
    which the named record is missing. `names` comes from `_find_names`.
    """
    request = _describe_request(solution, names)
    typed = [resolve_text(page, x) for page, x in solution if x.kind == "type"]
    new_texts = invent_typed_texts(typed, rng)
    name = rng.choice(names) if names else None
    new_name = twin = ""
    if name:
        new_name, twin = _invent_twins(name, rng)
        new_texts |= {name.text: new_name, name.shown: new_name}
    # Else a policy could distinguish two records by name, instead of by order.
    for other in (x for x in names if x != name):
        invented = contrasts.invent_name(other.text, rng)
        new_texts |= {other.text: invented, other.shown: invented}
    request = request._replace(
        instruction=substitute(request.instruction, new_texts),
        subject=substitute(request.subject, new_texts),
        value=substitute(request.value, new_texts),
    )

    def rewrite(step: int, instruction: str) -> Example:
        page, action = solution[step]
        copy = rewrite_page(page, instruction, new_texts)
        if action.kind == "type":
            span = find_span(copy, substitute(resolve_text(page, action), new_texts))
            action = ElementAction("type", action.element, span=span)
        return copy, action

    feasible, infeasible = contrasts.write_pair(request, repertoire, rng)
    # The first step decides most, but a later page may show what a request means.
    later = rng.randrange(max(len(solution) - 1, 1))
    for step in sorted({0, rng.choice([0, 0, 0, later])}):
        yield rewrite(step, infeasible)[0], DECLINE
    needed = [substitute(x, new_texts) for x in (*typed, *(x.text for x in names))]
    if not all(text in feasible for text in needed):
        return
    first, *rest = range(len(solution))
    rest = [step for step in rest if not name or step != name.step]
    if not name or name.step != first:
        yield rewrite(first, feasible)
    if rest:
        yield rewrite(rng.choice(rest), feasible)
    # Pages that list records take longest to encode.
    if name and (name.step == first or twin in new_name or rng.random() < 0.4):
        example = rewrite(name.step, feasible)
        yield from _vary_record(example, new_name, twin, rng)


def _invent_twins(name: Name, rng: Random) -> tuple[str, str]:
    """Returns a name for the instruction, and a similar one."""
    base = contrasts.invent_name(name.text, rng) if rng.random() < 0.75 else name.text
    if name.is_cell and rng.random() < 0.5:
        longer = contrasts.invent_longer_name(base, rng)
        # The harder case is an instruction that contains another record's whole name.
        return (longer, base) if rng.random() < 0.85 else (base, longer)
    other = contrasts.invent_similar_name(base, rng)
    return (other, base) if rng.random() < 0.4 else (base, other)


def _vary_record(
    example: Example, name: str, twin: str, rng: Random
) -> Iterator[Example]:
    """Yields variants of an example whose action picks the record called `name`.

    In the first, the record is on the page, perhaps beside one with the similar name
    `twin`, and the action still picks it. In the others, the record is replaced or
    removed, and the action is `DECLINE`.
    """
    page, action = example
    present = rng.choice([[name], [name], [name, twin], [twin, name]])
    varied, ids = _replace_record(page, action.element, name, present)
    yield varied, ElementAction(action.kind, ids[name], action.choice, action.span)
    replacements = [[twin]]
    if rng.random() < 0.3:
        replacements.append(rng.choice([[], [contrasts.invent_name(name, rng)]]))
    for new_names in replacements:
        varied, _ = _replace_record(page, action.element, name, new_names)
        texts = (f"{x.name}{CELL_SEPARATOR}{x.context}" for x in varied.elements)
        cells = (cell for x in texts for cell in x.casefold().split(CELL_SEPARATOR))
        if name.casefold() not in cells:
            yield varied, DECLINE


def _replace_record(
    page: Page, target: int, name: str, new_names: Sequence[str]
) -> tuple[Page, dict[str, int]]:
    """Replaces an element's record by a copy for each of `new_names`.

    Returns the page, and the id of the element in each copy.
    """
    context = page.elements[target].context
    is_shared = contains_phrase(context, name)
    record = [
        x
        for x in page.elements
        if x.id == target or (is_shared and x.context == context)
    ]
    others = rewrite_page(page, page.instruction, {name: " ".join(new_names)})
    entries = [("", x) for x in others.elements[: record[0].id]]
    for new_name in new_names:
        copy = rewrite_page(Page("", tuple(record)), "", {name: new_name})
        entries += [(new_name, x) for x in copy.elements]
    old_ids = {x.id for x in record}
    entries += [("", x) for x in others.elements[record[0].id :] if x.id not in old_ids]
    new_ids = {x.id: i for i, (owner, x) in enumerate(entries) if owner in ("", name)}
    history = (x._replace(element=new_ids.get(x.element, -1)) for x in page.history)
    elements = (x._replace(id=i) for i, (_, x) in enumerate(entries))
    targets = {owner: i for i, (owner, x) in enumerate(entries) if x.id == target}
    return others._replace(elements=(*elements,), history=(*history,)), targets
