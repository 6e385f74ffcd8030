"""Checks a paper's files against the hashes in the journal.

Only the code that rendered a paper can render the same words again. After any change of
jaxlab, the hashes vouch for the words and images, and the numbers are still recomputed.
"""

from collections.abc import Iterator, Sequence

from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.writeup import rendered
from jaxlab.research.writeup.manuscript import BUILD_INFO_PATH, MANUSCRIPT_PATH

_WRITING_EVENTS = "tool_end", "closing", "fact", "paper", rendered.EVENT
_BUILD_FILES = {BUILD_INFO_PATH, "paper/main.typ", "paper/paper.pdf"}
_REMEDY = "write the paper again"


def has_other_renderer(workspace: Workspace) -> bool:
    """Returns whether there is a paper that another version of the code rendered."""
    if not workspace.exists(BUILD_INFO_PATH):
        return False
    build = workspace.read_json(BUILD_INFO_PATH)
    return build.get("renderer") != rendered.hash_renderer()


def fold_hashes(events: Sequence[Event]) -> dict[str, str]:
    """Returns the hash with which each file was last written, by path."""
    hashes: dict[str, str] = {}
    for event in _drop_reverted(events):
        hashes |= _read_hashes(event)
    return hashes


def check_build(workspace: Workspace) -> Iterator[str]:
    """Yields what has changed since the paper was compiled."""
    events = workspace.read_events()
    builds = _list_builds(events)
    if not builds:
        yield f"the journal has no hashes of the paper; {_REMEDY}"
        return
    end = builds[-1].i + 1
    paths = {MANUSCRIPT_PATH, *_read_hashes(builds[-1])}
    for path, sha in fold_hashes(events[:end]).items():
        is_printed = path in paths and path.startswith(("paper/", "figures/"))
        if is_printed and workspace.ref(path).sha256 != sha:
            yield f"{path} was changed after the paper was compiled; {_REMEDY}"
    for change in list_later_changes(events):
        yield f"{change}; {_REMEDY}"


def list_later_changes(events: Sequence[Event]) -> list[str]:
    """Returns the retractions, and then the plans, that have outdated a paper."""
    builds = _list_builds(events)
    changes = []
    for event in events[builds[-1].i + 1 :] if builds else ():
        if event.kind in ("plan", "amendment"):
            changes.append(f"plan {event.data['n']} came after the paper")
        elif event.kind == "retract":
            changes.append(f"try {event.data['n']} was retracted after the paper")
    return sorted(changes, key=lambda change: "retracted" not in change)


def _list_builds(events: Sequence[Event]) -> list[Event]:
    return [
        event
        for event in _drop_reverted(events)
        if _BUILD_FILES <= _read_hashes(event).keys()
        if event.data.get("tool") not in ("finish", "delegate")
    ]


def _drop_reverted(events: Sequence[Event]) -> list[Event]:
    """Omits the partial reports that a resumption has reverted."""
    resumed = max((e.i for e in events if e.kind == "resume"), default=0)
    return [e for e in events if e.kind != "closing" or e.i > resumed]


def _read_hashes(event: Event) -> dict[str, str]:
    # A file may change after it was read.
    if event.kind not in _WRITING_EVENTS or event.data.get("tool") == "read":
        return {}
    return {
        ref["id"]: ref["sha256"]
        for ref in event.data.get("refs", ())
        if isinstance(ref, dict) and ref.get("kind") == "file" and ref.get("sha256")
    }
