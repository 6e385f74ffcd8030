"""Holds an agent in use to what its successes in training did.

A policy always chooses some action, also on a login page, or if the record that it
should delete is not listed. The comparisons here are exact, and nothing is learned.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.errors import UserError
from jaxlab.rl.algorithm.detours import find_detours
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.schema import IS_SUCCESS, TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.envs.elements import (
    DECLINE,
    Page,
    decode_page,
    encode_page,
    find_quotations,
    find_span,
    list_actions,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.evaluation.evaluate import Actor
from jaxlab.rl.policies.element import table
from jaxlab.rl.policies.element.matching import parse_numbers, split_words
from jaxlab.rl.policies.element.stand_ins import (
    StandIns,
    collapse_spaces,
    has_words,
    list_texts,
    split_values,
)
from jaxlab.system import logs

logger = logs.get_logger(__name__)
EPISODES_PER_TASK = 24
ANY_NAME = "\0"
"""Stands for a record's name in a `Move`."""


class Episode(NamedTuple):
    """A stored episode without its arrays, apart from the actions' tokens."""

    pages: list[Page]
    """Empty if the policy acts on pixels."""
    tokens: Any
    size: tuple[int, ...]
    """The window's height and width."""
    is_demonstration: bool


class Move(NamedTuple):
    """An action on an element, in a form that is the same for all records."""

    role: str
    label: str
    """The element's name, or the option that is selected."""
    is_named: bool
    """Whether the instruction names the element's record."""


class SlotUses:
    """The use of each slot's value in the successes that share a wording."""

    def __init__(self) -> None:
        self.records: set[int] = set()
        """The slots that named a record."""
        self.fields = defaultdict[str, set[int]](set)
        """By a field's name, the slots that were typed into it."""


def load_episodes(folder: str | Path, run: RLRun) -> dict[str, list[Episode]]:
    """Returns some successes of each task: demonstrations first, then the newest.

    Raises UserError if the files of a task's successes are missing.
    """
    pooled = """SELECT path, sha256 FROM experience WHERE task = ?
        ORDER BY source = 'self', id DESC LIMIT ?"""
    rollouts = f"""SELECT path, sha256 FROM trajectory WHERE task = ? AND path != ''
        AND {IS_SUCCESS} ORDER BY rollout DESC LIMIT ?"""
    episodes = {}
    with Store(folder, run.store) as store:
        for task in run.envs.tasks:
            rows = store.database.query(pooled, task, EPISODES_PER_TASK)
            rows = rows or store.database.query(rollouts, task, EPISODES_PER_TASK)
            stored = (store.load(TrajectoryRef(0, 0.0, 0, *row)) for row in rows)
            try:
                episodes[task] = list(map(_read_episode, stored))
            except (OSError, ValueError) as error:
                raise UserError(
                    f"cannot read the successes of {folder}, with which the agent's "
                    f"actions are compared: {error}; copy the whole run folder"
                ) from None
    return {task: successes for task, successes in episodes.items() if successes}


def _read_episode(stored: Trajectory) -> Episode:
    texts = map(stored.text_at, range(stored.length))
    pages = [page for page in map(decode_page, texts) if page]
    size = pages[0].size if pages else stored.final.shape[:2]
    return Episode(pages, stored.tokens, size, stored.source != "self")


def is_familiar(page: Page, tasks: Iterable[Sequence[Episode]]) -> bool:
    """Returns whether a page has most of the usual controls of a page from training.

    A control is usual if most of a task's episodes show it, unlike a record's link.
    """
    references = []
    for episodes in tasks:
        usual = _find_common([_list_names(*x.pages) for x in episodes])
        references += [usual & _list_names(x) for e in episodes for x in e.pages]
    references = [x for x in references if x]
    names = _list_names(page)
    return not references or any(2 * len(x & names) > len(x) for x in references)


def _list_names(*pages: Page) -> set[str]:
    elements = (x for page in pages for x in page.elements)
    return {x.name for x in elements if x.name and x.role != "key"}


def _find_common(groups: Sequence[Iterable[str]]) -> set[str]:
    """Returns the texts that more than half of the groups have."""
    counts = Counter(text for group in groups for text in set(group))
    return {text for text, count in counts.items() if 2 * count > len(groups)}


class Routine:
    """The moves by which an element policy has solved one task."""

    def __init__(self, episodes: Sequence[Episode]) -> None:
        solved = [x for x in episodes if _list_steps(x)]
        # The policy's own successes explore, so demonstrations define what is regular.
        models = [x for x in solved if x.is_demonstration]
        models = models if len(models) > 1 else solved
        self._can_compare = len(models) > 1
        self.labels = _find_labels(models, solved)
        """The texts of most solutions' targets, which are thus no records' names."""
        self.wordings: dict[tuple[str, ...], SlotUses] = {}
        """By the parts of an instruction around its records' names and typed texts."""
        self._columns: set[int] = set()
        """The cells of a row in which a record's name has stood."""
        self._openings: set[Move] = set()
        """The moves that have come before any move on a named record."""
        self._splits_values = False
        self._moves = Counter[Move]()
        varying_roles = []
        for episode in solved:
            steps = _list_steps(episode)
            instruction = episode.pages[0].instruction
            texts = _list_target_texts(episode) - self.labels
            names = {x for x in texts if has_words(instruction, x)}
            typed = {resolve_text(*x) for x in steps if x[1].kind == "type"}
            self._note_values(steps, names, typed)
            for quotation in _list_quotations(instruction):
                parts = [x for x in typed - {quotation} if x in quotation]
                self._splits_values |= len(parts) > 1 and quotation not in typed
            moves = [self._describe(*x, names) for x in steps]
            self._moves.update(moves)
            self._openings.update(takewhile(lambda x: not x.is_named, moves))
            others = [x for x in moves if not x.is_named and x.label]
            roles = {x.role for x in others if x.label not in self.labels}
            if any(episode is x for x in models):
                varying_roles.append(roles)
        self._free_roles = _find_common(varying_roles)
        """Roles among which the policy chooses by other means, such as a price."""

    def _note_values(
        self, steps: list[tuple[Page, ElementAction]], names: set[str], typed: set[str]
    ) -> None:
        """Records where a success found its names, and where it typed its texts."""
        wording, slots = split_values(steps[0][0].instruction, names | typed)
        uses = self.wordings.setdefault(wording, SlotUses())
        uses.records |= _find_indices(slots, names)
        for page, action in steps:
            _, *cells = _list_target(page, action)
            self._columns |= _find_indices(cells, names)
            if action.kind == "type":
                field = page.elements[action.element].name
                uses.fields[field] |= _find_indices(slots, [resolve_text(page, action)])

    def is_literal(self, value: str, wording: tuple[str, ...] = ()) -> bool:
        """Returns whether a value is only typed or compared, and its meaning is unused.

        The policy must read a number, a date, or a choice that it knows from training.
        In a `wording` from training, no value is such a choice.
        """
        words = split_words(value)
        is_number = bool(words) and len(parse_numbers(value)) == len(words)
        is_number &= '"' not in value  # as in inches, which would end a quotation
        is_known = any(has_words("".join(x), value) for x in self.wordings)
        is_known &= wording not in self.wordings
        is_known |= value in self.labels  # these stay on the page
        return not (is_number or is_known or self._splits_values)

    def allows(
        self,
        page: Page,
        action: ElementAction,
        names: Collection[str],
        has_record: bool = False,
    ) -> bool:
        """Returns whether an action has a precedent, if a call has these `names`.

        `has_record` is whether an earlier action was on a record with such a name.
        """
        if action.element < 0 or not self._can_compare:
            return True
        move = self._describe(page, action, names)
        # A detour may have acted on another row, but most solutions have not.
        unnamed = self._moves[move._replace(is_named=False)]
        named = self._moves[move._replace(is_named=True)]
        if move.is_named:
            return named + unnamed > 0 or move.role in self._free_roles
        if move.role in self._free_roles and not named:
            return True
        # A form's Delete button acts on whichever record is open.
        return unnamed > named and (has_record or move in self._openings)

    def is_on_record(
        self, page: Page, action: ElementAction, names: Collection[str]
    ) -> bool:
        """Returns whether an action is on a record that has one of the `names`."""
        return action.element >= 0 and self._describe(page, action, names).is_named

    def lacks_record(
        self, page: Page, action: ElementAction, names: Collection[str]
    ) -> bool:
        """Returns whether an action picks a record, and the page has no named one."""
        role = self._describe(page, action, ()).role
        if not any(x.is_named and x.role == role for x in self._moves):
            return False
        for other in list_actions(page):
            if other.element >= 0 and self.allows(page, other, names):
                move = self._describe(page, other, names)
                if move.is_named and move.role == role:
                    return False
        return True

    def _describe(
        self, page: Page, action: ElementAction, names: Collection[str]
    ) -> Move:
        element = page.elements[action.element]
        label, *cells = _list_target(page, action)
        role = f"option of {element.name}" if action.kind == "select" else element.role
        # A user called "Save" is a record, and the button of that name is not.
        is_control = label in self.labels and any(
            (x.role, x.label) == (role, label) for x in self._moves
        )
        if label in names and not is_control:
            return Move(role, ANY_NAME, True)
        columns = _find_indices(cells, set(names) - self.labels)
        is_named = not columns.isdisjoint(self._columns)
        if is_named and label not in self.labels:  # such as "Edit ada", or an id
            label = ""
        return Move(role, label, is_named)


def _find_labels(models: Sequence[Episode], solved: Sequence[Episode]) -> set[str]:
    """Returns the texts of most models' targets, except for records' names.

    A few demonstrations may name one record by chance, which the other successes show.
    """
    common = _find_common([_list_target_texts(x) for x in models])
    rare = common - _find_common([_list_target_texts(x) for x in solved])
    instructions = [x.pages[0].instruction for x in models]
    return common - {x for x in rare if any(has_words(y, x) for y in instructions)}


def _find_indices(texts: Sequence[str], wanted: Collection[str]) -> set[int]:
    return {index for index, text in enumerate(texts) if text in wanted}


def _list_steps(episode: Episode) -> list[tuple[Page, ElementAction]]:
    """Returns a success's steps on elements, without detours; none if it declined."""
    actions = list(map(table.decode_action, episode.tokens))
    if DECLINE in actions:
        return []
    is_detour = find_detours(episode.pages) & (not episode.is_demonstration)
    steps = zip(episode.pages, actions, is_detour, strict=True)
    return [(page, x) for page, x, skip in steps if x.element >= 0 and not skip]


def _list_target_texts(episode: Episode) -> set[str]:
    return {text for x in _list_steps(episode) for text in _list_target(*x) if text}


def _list_target(page: Page, action: ElementAction) -> list[str]:
    """Returns the option that an action selects, or else its element's texts."""
    if action.kind == "select":
        return [resolve_text(page, action)]
    return list_texts(page.elements[action.element])


def _list_quotations(instruction: str) -> list[str]:
    return [instruction[start:end] for start, end in find_quotations(instruction)]


class CallActor:
    """Lets an element policy see a call's values as stand-ins, and keeps it on routine.

    Args:
        actor: the policy.
        env: its `PageFeatures`.
        version: the version of those features.
        routine: that of the task.
        instruction: the call's real instruction.
        arguments: the call's arguments.
    """

    def __init__(
        self,
        actor: Actor,
        env: Any,
        version: int,
        routine: Routine,
        instruction: str,
        arguments: Iterable[object],
    ) -> None:
        self._actor = actor
        self._env = env
        self._version = version
        self._routine = routine
        texts = [str(x) for x in arguments]
        texts = [x if x in instruction else x.strip() for x in texts]
        values = [x for x in texts if x.strip() and has_words(instruction, x)]
        wording, slots = split_values(instruction, values)
        literal = [x for x in values if routine.is_literal(x, wording)]
        self._stand_ins = StandIns(instruction, literal, routine.labels)
        # The function may also quote a name that it has looked up.
        quotations = _list_quotations(StandIns(instruction, values).instruction)
        uses = routine.wordings.get(wording, SlotUses())
        names = [slots[i] for i in uses.records] or [*values, *quotations]
        self._names = set(map(collapse_spaces, names))
        self._texts = {k: slots[min(x)] for k, x in uses.fields.items() if len(x) == 1}
        """By a field's name, the value that belongs in it."""
        self._has_record = False

    def act(self, observation: dict[str, Any]) -> Any:
        """Returns the best action that has a precedent, or declines."""
        page = decode_page(observation["text"])
        assert page is not None
        shown = self._stand_ins.disguise(page)
        observation = self._env.observation(observation | {"text": encode_page(shown)})
        targets = table.split_rows(observation["instruction"], self._version).actions
        action: Any = self._actor.act(observation)
        while not self._routine.allows(page, action, self._names, self._has_record):
            if self._routine.lacks_record(page, action, self._names):
                logger.info("the page does not list the record that the call names")
                return DECLINE
            targets[targets[:, 0] == table.encode_target(action), 0] = 0  # as padding
            action = self._actor.act(observation)
        self._has_record |= self._routine.is_on_record(page, action, self._names)
        if action.kind != "type":
            return action
        chosen = self._stand_ins.restore(resolve_text(shown, action))
        text = self._texts.get(page.elements[action.element].name, chosen)
        return ElementAction("type", action.element, span=find_span(page, text))
