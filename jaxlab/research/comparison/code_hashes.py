"""Hashes the files of a tree that can affect a run, without comments and documents."""

import ast
import re
import tomllib
import warnings
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from jaxlab.research.patching import outputs, untracked
from jaxlab.research.storage.journal import hash_json

_PROSE_SUFFIXES = ".md", ".rst", ".adoc"
_DOCUMENT_FOLDERS = "docs", "doc", ".github"
_CODE_ENDINGS = *outputs.SOURCES, ".json", "Makefile"
_TOOL_SETTINGS = re.compile(
    r"setup\.(py|cfg)|pyproject\.toml|mkdocs\.ya?ml|\..*\.ya?ml"
)
"""Matches the files that name documents only to publish or to check them."""
_MAX_CODE_BYTES = 2**20
_URL = re.compile(r"https?://\S+")
_WORD = re.compile(r"[\w.-]+")
_SCRIPT_METADATA = b"# /// "
"""Begins the comment in which a script declares its dependencies (PEP 723)."""


class File(NamedTuple):
    """A file of a tree."""

    version: str
    """Equal for two files that act alike."""
    words: frozenset[str] = frozenset()
    """The words with which its code could name other files."""


def read_file(path: Path, entry: str) -> File:
    """Describes a file, whose `entry` in a git tree has its mode and its hash."""
    if not path.name.endswith(_CODE_ENDINGS) or path.stat().st_size > _MAX_CODE_BYTES:
        return File(entry)
    source = path.read_bytes()
    text = source.decode(errors="replace")
    mode = entry.split()[0]
    try:
        if path.suffix == ".py" and _SCRIPT_METADATA not in source:
            with warnings.catch_warnings(action="ignore"):
                module = ast.parse(source)
            shebang = text.partition("\n")[0] if text.startswith("#!") else ""
            version = hash_json([mode, shebang, ast.dump(module)])
            return File(version, _find_words(" ".join(_iter_names(module))))
        if path.suffix == ".toml":
            values = ascii(tomllib.loads(text))
            return File(hash_json([mode, values]), _find_words(values))
    except (SyntaxError, ValueError, RecursionError):
        pass  # it may be for another Python, so each of its bytes counts
    return File(entry, _find_words(text))


def hash_tree(files: Mapping[str, File], data: Collection[str]) -> str:
    """Hashes a tree, without the documents that are neither `data` nor named in code.

    Code names a document by its name, by one of its folders, or by its suffix.
    """
    documents = {name for name in files if _is_document(name) and name not in data}
    code = [
        name for name in files.keys() - documents if not _TOOL_SETTINGS.fullmatch(name)
    ]
    while code:  # a script among the documents may name others
        words = frozenset().union(*(files[name].words for name in code))
        code = [name for name in documents if _is_named(name, words)]
        documents -= set(code)
    return hash_json({ascii(n): files[n].version for n in files if n not in documents})


def _is_document(name: str) -> bool:
    path = PurePosixPath(name)
    if untracked.is_usual_input(str(path.parent)):
        return False
    return path.suffix in _PROSE_SUFFIXES or path.parts[0] in _DOCUMENT_FOLDERS


def _is_named(name: str, words: frozenset[str]) -> bool:
    path = PurePosixPath(name)
    is_globbed = path.suffix in _PROSE_SUFFIXES and path.suffix in words
    return is_globbed or not words.isdisjoint(path.parts)


def _iter_names(module: ast.Module) -> Iterator[str]:
    """Yields a module's imports, and its strings that are no docstrings."""
    nodes = list(ast.walk(module))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and node not in docstrings:
            yield str(node.value)
        elif isinstance(node, ast.alias):
            yield from node.name.split(".")
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from node.module.split(".")


def _find_words(text: str) -> frozenset[str]:
    return frozenset(_WORD.findall(_URL.sub("", text)))
