"""Distinguishes two records that one instruction names, as in "move A to B".

Both match the instruction equally well, so only their order in it shows which is which.
All features are 0 unless the instruction names several things of one kind on the page.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence

from jaxlab.rl.envs.elements import Page, resolve_text
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element.naming import Mention, Naming, match_cell

ORDER_FEATURES = 6


def describe_order(
    page: Page, actions: Sequence[ElementAction], namings: Sequence[Naming]
) -> list[tuple[bool, ...]]:
    """Returns the features of each action; `namings` has one for each element.

    An action has three mentions: of its element's name, of its record, and of the
    option that it selects. Each gets the two features of `_find_neighbors`. Its peers
    are the names of the same role, the same column, and the options of the same list.
    """
    names = defaultdict[str, set[Mention]](set)
    records = defaultdict[int, set[Mention]](set)
    for element, (name, record) in zip(page.elements, namings, strict=True):
        names[element.role].add(name)
        records[record.column].add(record)

    def describe(action: ElementAction) -> tuple[bool, ...]:
        if action.element < 0:
            return (False,) * ORDER_FEATURES
        element = page.elements[action.element]
        name, record = namings[action.element]
        option = resolve_text(page, action) if action.kind == "select" else ""
        options = {match_cell(page.instruction, x) for x in element.options}
        return (
            *_find_neighbors(name, names[element.role]),
            *_find_neighbors(record, records[record.column]),
            *_find_neighbors(match_cell(page.instruction, option), options),
        )

    return [describe(action) for action in actions]


def _find_neighbors(mention: Mention, peers: Collection[Mention]) -> tuple[bool, bool]:
    """Returns whether a peer is named before a mention, and whether one is after it.

    Only mentions of whole cells count.
    """
    if not mention.is_whole:
        return False, False
    others = [x.words for x in peers if x.is_whole]
    return (
        any(x.stop <= mention.words.start for x in others),
        any(x.start >= mention.words.stop for x in others),
    )
