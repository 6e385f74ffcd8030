"""Lists the entries of a folder, a glob or a file, on disk or in a bucket."""

import glob
import os
import re
import stat
from collections import deque
from collections.abc import Iterator, Set
from pathlib import Path

from jaxlab.data import manifest
from jaxlab.data.manifest import Entry
from jaxlab.data.sharded_array import map_files
from jaxlab.storage import AnyPath, BucketPath, as_path


def walk_folder(
    root: Path, follow_links: bool, excluded: Set[str] = frozenset()
) -> list[Entry]:
    """Returns all entries under a folder, sorted by name.

    A folder that is not entered, such as `.git`, is one skipped entry. No folder is
    entered twice, however many links lead to it.

    Args:
        root: the folder.
        follow_links: whether to enter linked folders. Links to files are always listed.
        excluded: names of folders that are no part of the corpus, and get no entry.
    """
    entries = []
    entered: set[str] = set()
    # Links wait at the back, so that a folder of the corpus keeps its own name.
    folders = deque([Entry(root, "", is_folder=True)])
    while folders:
        folder = folders.popleft()
        target = os.path.realpath(str(folder.path))
        if target in entered:
            entries.append(folder._replace(skipped=manifest.REPEATED))
            continue
        entered.add(target)
        try:
            with os.scandir(str(folder.path)) as scan:
                children = sorted(scan, key=lambda child: child.name)
        except OSError as error:
            entries.append(_mark_unreadable(folder, error))
            continue
        for child in children:
            entry = _describe_child(folder, child)
            if entry.skipped or not entry.is_folder:
                entries.append(entry)
            elif child.name in excluded:
                continue
            elif not child.is_symlink():
                folders.appendleft(entry)
            elif not follow_links:
                entries.append(entry._replace(skipped=manifest.LINK_NOT_FOLLOWED))
            elif _leads_upwards(child.path, root):
                entries.append(entry._replace(skipped=manifest.LINK_TO_PARENT))
            else:
                folders.append(entry)
    return sorted(entries, key=lambda entry: entry.name)


def _describe_child(folder: Entry, child: os.DirEntry) -> Entry:
    name = f"{folder.name}/{child.name}" if folder.name else child.name
    entry = Entry(folder.path / child.name, name)
    try:
        status = child.stat()
    except OSError as error:
        entry = _mark_unreadable(entry, error)
    else:
        if stat.S_ISDIR(status.st_mode):
            entry = entry._replace(is_folder=True)
        elif stat.S_ISREG(status.st_mode):
            entry = Entry(entry.path, name, status.st_size, status.st_mtime_ns)
        else:
            entry = entry._replace(skipped=manifest.NOT_REGULAR)
    if child.name.startswith("."):
        return entry._replace(skipped=manifest.HIDDEN, error="")
    return entry


def _mark_unreadable(entry: Entry, error: OSError) -> Entry:
    message = error.strerror or str(error)
    return entry._replace(skipped=manifest.UNREADABLE, error=message)


def _leads_upwards(link: str, root: Path) -> bool:
    """Returns whether a link's target contains the link or the corpus.

    Following it would add everything that is stored beside them.
    """
    target = os.path.realpath(link)
    inner = Path(link).parent.resolve(), root.resolve()
    return any(folder.is_relative_to(target) for folder in inner)


def walk_bucket(root: BucketPath) -> list[Entry]:
    """Returns the entries under a URL as `walk_folder` would, from one listing."""
    entries = {}
    for file in root.list_objects():
        entry = describe_file(file, root)
        if hidden := re.match(r"(.*?(?:^|/)\.[^/]*)/", entry.name):
            name = hidden[1]
            entry = Entry(root / name, name, skipped=manifest.HIDDEN, is_folder=True)
        elif file.name.startswith("."):
            entry = entry._replace(skipped=manifest.HIDDEN)
        entries[entry.name] = entry
    return [entries[name] for name in sorted(entries)]


def match_glob(
    pattern: AnyPath, repeat_folders: bool
) -> tuple[AnyPath, list[Entry]] | None:
    """Returns the matching files' common folder and the entries; None without any.

    Wildcards match no hidden file. A matching folder is skipped, unless files in it
    match too. `**` follows links as `walk_folder` does. With `repeat_folders` it
    follows them all, also in a loop, as Python's `glob` does.
    """
    remote = isinstance(pattern, BucketPath)
    if isinstance(pattern, BucketPath):
        matches = _match_objects(pattern)
    elif repeat_folders:
        matches = [Path(x) for x in sorted(glob.glob(str(pattern), recursive=True))]
    else:
        matches = [Path(x) for x in sorted(set(_match_files(pattern)))]
    is_file = map_files(lambda match: match.is_file(), matches, remote)
    files = [match for match, keep in zip(matches, is_file, strict=True) if keep]
    if not files:
        return None
    parts = os.path.commonprefix([str(file.parent).split("/") for file in files])
    root = as_path("/".join(parts) or ("/" if parts else "."))
    entries = [describe_file(file, root) for file in files]

    covered = set(files)
    for file in files:
        while (file := file.parent) not in covered:
            covered.add(file)
    for match in matches:
        if match in covered:
            continue
        is_folder = remote or match.is_dir()
        reason = manifest.NOT_MATCHED if is_folder else manifest.NOT_REGULAR
        entry = Entry(match, str(match), skipped=reason, is_folder=is_folder)
        error = None if remote or not is_folder else _find_read_error(str(match))
        entries.append(entry if error is None else _mark_unreadable(entry, error))
    return root, entries


def _find_read_error(folder: str) -> OSError | None:
    try:
        os.scandir(folder).close()
    except OSError as error:
        return error
    return None


def _match_files(pattern: Path) -> Iterator[str]:
    """Yields the matches of `glob`, and the unreadable folders that could hold some.

    `**` enters no folder twice.
    """
    if "**" not in pattern.parts:
        yield from glob.iglob(str(pattern))
        for parent in filter(glob.has_magic, map(str, pattern.parents)):
            yield from filter(_find_read_error, glob.iglob(f"{parent}/"))
        return
    position = pattern.parts.index("**")
    rest = pattern.parts[position + 1 :] or ("*",)
    for start in map(Path, glob.iglob(str(Path(*pattern.parts[:position])))):
        entries = walk_folder(start, follow_links=True)
        yield from (str(x.path) for x in entries if x.is_folder and x.error)
        parents = {folder for x in entries for folder in Path(x.name).parents}
        for folder in parents:
            yield from _match_files(Path(glob.escape(str(start / folder)), *rest))


def _match_objects(pattern: BucketPath) -> list[BucketPath]:
    wildcard = re.search(r"/[^/]*[*?[]", str(pattern))
    if wildcard is None:
        return []
    root = as_path(str(pattern)[: wildcard.start()])
    assert isinstance(root, BucketPath)
    rest = re.sub(r"\*\*$", "**/*", str(pattern)[wildcard.start() + 1 :])
    return [
        match
        for match in sorted(root.glob(rest), key=str)
        if _is_hidden(rest) or not _is_hidden(_get_relative_name(match, root))
    ]


def _is_hidden(name: str) -> bool:
    return "/." in f"/{name}"


def describe_file(file: AnyPath, root: AnyPath) -> Entry:
    """Returns the entry of a file that is used."""
    status = file.stat()
    # A bucket's times have whole seconds, but its entity tags follow the content.
    stamp = getattr(status, "etag", None) or status.st_mtime_ns
    return Entry(file, _get_relative_name(file, root), status.st_size, stamp)


def _get_relative_name(file: AnyPath, root: AnyPath) -> str:
    return file.relative_to(root).as_posix()  # pyright: ignore[reportArgumentType]
