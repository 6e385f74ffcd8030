"""Finds the files that a program uses, by following names from its config.

It reads imports and strings, so it misses a file whose name the program computes.
"""

import ast
import contextlib
import fnmatch
import re
import warnings
from collections.abc import Collection, Iterator
from pathlib import PurePosixPath

from jaxlab.research.patching import outputs
from jaxlab.research.patching.repository import Entries, Repository

MAX_SOURCE_BYTES = 2**20
"""A larger file is data, which names no code."""
_PATH = re.compile(r"[\w./*-]+")
_MANIFESTS = {"make": "Makefile", "cargo": "src", "npm": "package.json"}
"""The file or folder that a build tool reads unasked."""
_INERT = ".md", ".rst", ".txt", ".log", ".csv", ".tsv", ".jsonl", ".npy", ".npz", ".pt"


def select_used(
    repository: Repository, tree: Entries, names: Collection[str], start: str
) -> set[str]:
    """Returns those of `names` that the text `start` leads to, in the files `tree`."""
    wanted = tree.keys() & set(names)
    unused = set(tree)
    words = set(_PATH.findall(start))
    reached: set[str] = set()
    while words and wanted & unused:
        named = _select_named(tree, words)
        reached = unused & _drop_namesakes(named, words | reached)
        unused -= reached
        words = set()
        for name in reached if wanted & unused else ():
            if not name.endswith(_INERT):
                words.update(_iter_words(name, repository.read_blob(tree[name])))
    return wanted - unused


def _drop_namesakes(names: set[str], mentions: Collection[str]) -> set[str]:
    """Of modules with one name, keeps those whose folders are mentioned, if any are.

    `mentions` are the words that led to `names`, and the files that hold those words.
    """
    folders = {"src", *(part for x in mentions for part in re.split(r"[./]", x))}
    paths = {PurePosixPath(name) for name in names}
    modules = {p for p in paths if p.suffix == ".py" and p.stem != "__init__"}
    located = {path for path in modules if folders.issuperset(path.parent.parts)}
    taken = {path.name for path in located}
    return names - {str(path) for path in modules - located if path.name in taken}


def _select_named(names: Collection[str], words: Collection[str]) -> set[str]:
    """Returns the files that words denote, as a path, module, folder or pattern."""
    leaves = {PurePosixPath(word.rstrip(".")).name for word in words}
    leaves |= {_MANIFESTS[word] for word in words if word in _MANIFESTS}
    modules = {part for word in leaves for part in word.split(".")}
    # A bare "*.py" lists a project's files, for a backup or a hash.
    patterns = [w for w in words if "*" in w and w.strip("*/.") not in ("", "py")]
    selected = set()
    for name in names:
        path = PurePosixPath(name)
        module = path.parent.name if path.stem == "__init__" else path.stem
        stems = modules if name.endswith(outputs.SOURCES) else leaves
        is_named = module in stems or not leaves.isdisjoint(path.parts)
        if is_named or any(fnmatch.fnmatchcase(name, f"*{p}") for p in patterns):
            selected.add(name)
    return selected


def _iter_words(name: str, source: bytes) -> Iterator[str]:
    """Yields the words of a file that may denote other files."""
    if len(source) > MAX_SOURCE_BYTES or b"\0" in source:
        return
    if name.endswith(".py"):
        with contextlib.suppress(SyntaxError, ValueError, RecursionError):
            with warnings.catch_warnings(action="ignore"):  # as of an invalid escape
                module = ast.parse(source)
            yield from _iter_python_words(module)
            return
    text = source.decode(errors="replace")
    yield from _PATH.findall(re.sub(r"(?m)(^|\s)# .*", "", text))


def _iter_python_words(module: ast.Module) -> Iterator[str]:
    docstrings = {node.value for node in ast.walk(module) if isinstance(node, ast.Expr)}
    for node in ast.walk(module):
        match node:
            case ast.alias(name=name) | ast.ImportFrom(module=str(name)):
                yield f"{name}.py"  # importing a package does not import its folder
            case ast.Constant(value=str(text)) if node not in docstrings:
                words = _PATH.findall(text)
                if " " in text:  # a message or a command, in which only paths count
                    words = [word for word in words if re.search(r"\w[./]\w", word)]
                yield from (text, *words)
