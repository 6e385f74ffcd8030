"""The manifest of a corpus: every entry, with its size and whether it is used.

`walk` lists the entries. `corpora` then skips those that are no text by their names,
and tokenizing skips those that turn out to hold none. Each skipped entry keeps the
reason, so the totals account for the whole corpus.
"""

import contextlib
import heapq
import mimetypes
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from jaxlab.data import readers
from jaxlab.data.sharded_array import map_files
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, is_url

# The reasons for which an entry is skipped.
HIDDEN = "hidden"
LINK_NOT_FOLLOWED = "link, which jaxlab 0.8 did not follow"
REPEATED = "read already under another name"
LINK_TO_PARENT = "link to an enclosing folder"
NOT_MATCHED = "nothing inside matches the glob"
NOT_REGULAR = "not a regular file"
UNREADABLE = "a broken link, or unreadable"
OTHER_SUFFIX = "not a suffix of text"
LATER_SUFFIX = "a suffix that jaxlab 0.8 did not read"
METADATA = "metadata of a dataset"
OUTSIDE_DATASET = "not part of the saved dataset"
RUN_FOLDER = "in the folder of a run"
NO_CONVERSATIONS = "text beside conversations"
OTHER_SPLIT = "of a split that is not used"
MIXED_IN = "read as another corpus of the mixture"
EMPTY = "empty"
LEFT_OUT = "no text could be read"
NOT_A_SHARD = "not a token shard"

_EXAMPLES = 3
_SUFFIXES_SHOWN = 24
_MEDIA_TYPES = ("image/", "audio/", "video/", "font/", "application/pdf")


class Entry(NamedTuple):
    """A file of a corpus, or a folder that is not entered."""

    path: AnyPath
    name: str
    """Its path relative to the corpus."""
    size: int = 0
    """In bytes; 0 for a folder."""
    stamp: int | str = 0
    """Changes with the content: a modification time, or in a bucket an entity tag."""
    skipped: str = ""
    """The reason why it is skipped; "" if it is used."""
    is_folder: bool = False
    error: str = ""
    """The operating system's message, if it is `UNREADABLE`."""


class Manifest(NamedTuple):
    """The entries of a corpus, in the order in which its files are read."""

    corpus: str
    root: AnyPath
    """The folder to which the entries' names are relative."""
    entries: Sequence[Entry]
    kind: str
    """The type of source: "folder", "glob", "file", "built-in" or "hub"."""
    origin: str | None = None
    """The version of a built-in corpus, or the commit of a Hub dataset."""

    @property
    def used(self) -> list[Entry]:
        """The entries that are not skipped."""
        return [entry for entry in self.entries if not entry.skipped]

    def skip(self, find_reason: Callable[[Entry], str]) -> Manifest:
        """Skips each used entry for which `find_reason` returns more than ""."""
        entries = []
        for entry in self.entries:
            if not entry.skipped and (reason := find_reason(entry)):
                entry = entry._replace(skipped=reason)
            entries.append(entry)
        return self._replace(entries=entries)


def format_totals(manifest: Manifest, label: str = "files") -> Iterator[str]:
    """Yields the numbers of used and skipped files, and a line for each reason.

    A corpus that is named as one file has no totals.
    """
    if manifest.kind == "file":
        return
    used = manifest.used
    skipped = [entry for entry in manifest.entries if entry.skipped]
    totals = f"{label}: {len(used):,} used ({_sum_sizes(used):,} bytes)"
    if count := sum(not entry.is_folder for entry in skipped):
        totals += f", {count:,} skipped ({_sum_sizes(skipped):,} bytes)"
    yield totals
    for group in _group_entries(skipped, lambda x: (x.skipped, x.is_folder)):
        reason = group[0].skipped
        if reason in (OTHER_SUFFIX, LATER_SUFFIX):
            examples = _list_suffixes(group)
        else:
            examples = _list_names(group)
        yield f"  skipped {_format_count(group)}, {reason}: {examples}"


def describe_skipped_text(manifest: Manifest) -> str | None:
    """Returns a warning with its remedy, if more text is skipped than is used.

    Hidden files, other splits and the like are skipped on purpose, and do not count.
    """
    used = _sum_sizes(manifest.used)
    groups = _find_skipped_text(manifest, used)
    skipped = sum(map(_sum_sizes, groups))
    if skipped <= used:
        return None
    suffixes = _list_suffixes([entry for group in groups for entry in group])
    example = groups[0][0]
    return (
        f"{manifest.corpus} has more text that is skipped ({skipped:,} bytes:"
        f" {suffixes}) than used ({used:,} bytes); to include files such as"
        f" {_format_name(example)}, {_suggest_remedy(manifest, example)}"
    )


def _suggest_remedy(manifest: Manifest, entry: Entry) -> str:
    """Returns how to read a skipped text file, and the others of its suffix."""
    if entry.skipped == LEFT_OUT:
        return 'see the lines that begin with "left out"'
    if entry.skipped == LATER_SUFFIX:
        return "start a new run in another --out, and not from this run's config.json"
    if not _get_suffix(entry):
        return "give them the suffix .txt, or name them with a glob"
    count = 2 if readers.is_named_compressed(entry.path) else 1  # .log and .gz
    pattern = manifest.root / f"**/*{''.join(entry.path.suffixes[-count:])}"
    return (
        f"name '{pattern}' as the corpus, or add --data.mix '{pattern}=0.5'"
        " (`jaxlab data`: --mix)"
    )


def _find_skipped_text(manifest: Manifest, used: int) -> list[list[Entry]]:
    """Returns the skipped text files by suffix; [] if they cannot outweigh `used`."""
    candidates = [
        entry
        for entry in manifest.entries
        if entry.skipped in (OTHER_SUFFIX, LATER_SUFFIX, LEFT_OUT)
    ]
    if _sum_sizes(candidates) <= used:
        return []
    groups = _group_entries(candidates, lambda x: (x.skipped, _get_suffix(x)))
    # One file speaks for its suffix, so that a folder of images costs one read.
    samples = [max(group, key=lambda entry: entry.size) for group in groups]
    is_text = map_files(_is_text, samples, is_url(manifest.root))
    return [group for group, keep in zip(groups, is_text, strict=True) if keep]


def _is_text(entry: Entry) -> bool:
    if entry.skipped != OTHER_SUFFIX:
        return True
    # An SVG image is made of text, but nobody misses it in a corpus.
    media_type = mimetypes.types_map.get(_get_suffix(entry), "")
    if media_type.startswith(_MEDIA_TYPES):
        return False
    with contextlib.suppress(UserError):  # a skipped file need not be readable
        return not readers.is_binary(entry.path)
    return False


def _group_entries(
    entries: Iterable[Entry], key: Callable[[Entry], object]
) -> list[list[Entry]]:
    """Groups entries by a key; the group with the most bytes comes first."""
    groups = defaultdict(list)
    for entry in entries:
        groups[key(entry)].append(entry)
    return sorted(groups.values(), key=_sum_sizes, reverse=True)


def _sum_sizes(entries: Iterable[Entry]) -> int:
    return sum(entry.size for entry in entries)


def _get_suffix(entry: Entry) -> str:
    return readers.format_suffix(entry.path)


def _format_count(entries: Sequence[Entry]) -> str:
    plural = "" if len(entries) == 1 else "s"
    if entries[0].is_folder:
        return f"{len(entries):,} folder{plural}"
    return f"{len(entries):,} file{plural} ({_sum_sizes(entries):,} bytes)"


def _format_name(entry: Entry) -> str:
    name = _escape(entry.name)
    return f"{name}: {entry.error}" if entry.error else name


def _escape(text: str) -> str:
    """Quotes a name that has a line break, a control character or undecodable bytes."""
    return text if text.isprintable() else repr(text)


def _list_names(entries: Sequence[Entry]) -> str:
    largest = heapq.nlargest(_EXAMPLES, entries, key=lambda entry: entry.size)
    text = ", ".join(map(_format_name, largest))
    if len(entries) > _EXAMPLES:
        text += f" and {len(entries) - _EXAMPLES:,} more"
    return text


def _list_suffixes(entries: Sequence[Entry]) -> str:
    groups = _group_entries(entries, _get_suffix)
    text = ", ".join(
        f"{len(group):,} {_escape(_get_suffix(group[0])) or 'without a suffix'}"
        for group in groups[:_SUFFIXES_SHOWN]
    )
    if others := sum(map(len, groups[_SUFFIXES_SHOWN:])):
        text += f" and {others:,} with other suffixes"
    return text
