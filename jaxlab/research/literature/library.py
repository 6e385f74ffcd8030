"""The local bibliography, which is all that a paper may cite.

A workspace's `library/` holds BibTeX files (`*.bib`). An entry is citable only if its
source, the text itself or reading notes, is stored as `library/KEY.pdf` (or .txt, .md,
.html). Entries are copied from the user's library or from the bundled `jaxlab.bib`,
which has annotated entries for the implemented methods and common settings. With
the user's consent, `search` adds entries from the network.
"""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Ref, ToolError
from jaxlab.system.files import require_local

BUNDLED_DIR = Path(__file__).parent
SOURCE_SUFFIXES = (".pdf", ".txt", ".md", ".html")
KEY_PATTERN = re.compile(r"[A-Za-z][\w.+-]{0,60}", re.ASCII)
# Matches TeX commands other than accents and escaped characters.
_COMMAND = re.compile(
    r"""\\(?!["'`^~=.&%$#_{}\-]|(?:[cvHuk]|ss|oe?|OE?|aa|AA|ae|AE|l|L|i|j)\b)"""
)


class Entry(NamedTuple):
    """An entry of a bibliography."""

    key: str
    bibtex: str
    title: str


def parse_entries(text: str) -> Iterator[Entry]:
    """Yields the valid entries of a BibTeX file.

    Entries with TeX commands other than accents are dropped, since TeX would run them.
    """
    for match in re.finditer(r"@(\w+)\s*\{\s*([^\s,{}]+)\s*,", text):
        depth = 1
        end = match.end()
        while end < len(text) and depth:
            depth += {"{": 1, "}": -1}.get(text[end], 0)
            end += 1
        body = text[match.start() : end]
        if depth or not KEY_PATTERN.fullmatch(match[2]) or _COMMAND.search(body):
            continue
        if match[1].lower() in ("comment", "string", "preamble"):
            continue
        title = re.search(
            r"\btitle\s*=\s*[{\"](.+?)[}\"]\s*,?\s*\n", body + "\n", re.DOTALL
        )
        words = re.sub(r"[{}]|\\(?=[&%#_$])", "", title[1]).split() if title else []
        yield Entry(match[2], body, " ".join(words))


def citable_entries(workspace: Workspace) -> dict[str, Entry]:
    """Returns the workspace's entries that have a stored source, by key."""
    names = [f for f in workspace.files("library") if f.count("/") == 1]
    entries = [
        entry
        for name in names
        if name.endswith(".bib")
        for entry in parse_entries(workspace.read_text(name))
    ]
    sources = {Path(n).stem for n in names if Path(n).suffix in SOURCE_SUFFIXES}
    return {entry.key: entry for entry in entries if entry.key in sources}


def bundled_entries() -> dict[str, Entry]:
    """Returns the entries bundled with jaxlab, by key."""
    return {e.key: e for e in parse_entries((BUNDLED_DIR / "jaxlab.bib").read_text())}


def user_library_dir() -> Path:
    """Returns $JAXLAB_LIBRARY, by default ~/.local/share/jaxlab/library."""
    path = os.environ.get("JAXLAB_LIBRARY") or "~/.local/share/jaxlab/library"
    return require_local(path, "JAXLAB_LIBRARY")


def find_user_library(context: Context) -> Path:
    """Returns the user's library; in a replay, the recorded study's copies from it."""
    recorded = context.options.get("recorded")
    return Path(recorded, "library") if recorded else user_library_dir()


def user_entries(folder: Path | None = None) -> dict[str, Entry]:
    """Returns the entries of a library, by default the user's, by key."""
    files = sorted((folder or user_library_dir()).glob("*.bib"))
    return {e.key: e for file in files for e in parse_entries(file.read_text("utf-8"))}


def format_bibliography(workspace: Workspace, keys: list[str]) -> str:
    """Returns the BibTeX of `keys`, in order; `ToolError` if one is not citable."""
    citable = citable_entries(workspace)
    missing = [key for key in keys if key not in citable]
    if missing:
        raise ToolError(f"{missing[0]!r} is not in the stored bibliography")
    return "".join(f"{citable[key].bibtex}\n\n" for key in keys)


def copy_entries(
    workspace: Workspace, keys: Iterable[str], folder: Path | None = None
) -> tuple[Ref, ...]:
    """Copies entries, with their sources, into the workspace.

    They come from `folder`, by default the user's library, or else are bundled.
    """
    folder = folder or user_library_dir()
    bundled = bundled_entries()
    user = user_entries(folder)
    citable = citable_entries(workspace)
    refs = []
    for key in keys:
        if key in user and key not in citable:
            for path in sorted(folder.glob(f"{key}.*")):
                body = path.read_bytes()
                refs.append(workspace.write_bytes(f"library/{path.name}", body))
        elif key in bundled and key not in citable:
            entry = bundled[key]
            note = re.search(r"\bannote = \{(.*)\}", entry.bibtex)
            text = f"{entry.title}\n\n{note[1] if note else ''}\n"
            refs.append(workspace.write_text(f"library/{key}.md", text))
            refs.append(workspace.write_text(f"library/{key}.bib", entry.bibtex + "\n"))
    return tuple(refs)


@tool("idempotent")
def cite(context: Context, query: str) -> Result:
    """Searches the local bibliography, and returns citation keys with their titles.

    Only these keys can be cited. Notes or full text, where available, are copied to
    library/KEY.md or library/KEY.pdf for `read`.

    Args:
        query: a few keywords, all of which must occur in an entry.
    """
    workspace = context.workspace
    words = [w for w in re.findall(r"\w+", query.lower()) if len(w) > 2]

    def matches(entry: Entry) -> bool:
        text = f"{entry.key} {entry.bibtex}".lower()
        return bool(words) and all(word in text for word in words)

    folder = find_user_library(context)
    available = {**bundled_entries(), **user_entries(folder)}
    keys = [key for key, entry in available.items() if matches(entry)]
    refs = copy_entries(workspace, keys, folder)
    titles = {k: e.title for k, e in citable_entries(workspace).items() if matches(e)}
    return Result({"entries": titles}, refs)
