"""Finds a program's scorer and its data, which a try may not change.

All other code that the scorer imports or reads, such as the model, is the try's.
"""

import ast
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

DATA_SUFFIXES = (
    *(".csv", ".tsv", ".jsonl", ".gz", ".parquet", ".arrow", ".feather"),
    *(".npy", ".npz", ".h5", ".hdf5", ".tfrecord", ".xlsx", ".arff"),
)


def find_scorer_files(
    folder: Path, command: Sequence[str], scoring: Sequence[str]
) -> list[str]:
    """Returns the files in `folder` that only the scoring commands use.

    `command` has the words of the training command, and `scoring` those of the scoring
    commands. A path counts if `scoring` names it and `command` does not. For such a
    folder, the result has the data files in it. For such a Python script, it has the
    script and the data files whose paths occur in the script.
    """
    trained = set(_iter_named(folder, command))
    names = set()
    for name in set(_iter_named(folder, scoring)) - trained:
        if (folder / name).is_file():
            names.add(name)
        if name.endswith(".py"):
            names.update(_iter_data_in_script(folder, name))
        else:
            names.update(_iter_data(folder, name))
    return sorted(names)


def _iter_named(folder: Path, words: Sequence[str]) -> Iterator[str]:
    """Yields the existing paths in a command, and the file behind `-m MODULE`."""
    for previous, word in zip(["", *words], words, strict=False):
        names = [word.rpartition("=")[2]]
        if previous == "-m":
            stem = word.replace(".", "/")
            names = [
                f"{source}{stem}{end}"
                for source in ("", "src/")
                for end in (".py", "/__main__.py")
            ]
        for name in filter(None, names):
            if not os.path.isabs(name) and os.path.exists(folder / name):
                yield os.path.normpath(name)


def _iter_data(folder: Path, name: str) -> Iterator[str]:
    """Yields the data files that a subfolder holds directly."""
    if (folder / name).is_dir() and Path(name).name not in ("", ".."):
        for path in (folder / name).iterdir():
            if path.name.endswith(DATA_SUFFIXES):
                yield f"{name}/{path.name}"


def _iter_data_in_script(folder: Path, script: str) -> Iterator[str]:
    """Yields the data files whose paths are strings in a script."""
    try:
        module = ast.parse((folder / script).read_bytes())
    except OSError, SyntaxError, ValueError:  # the baseline will fail
        return
    for node in ast.walk(module):
        if not isinstance(node, ast.Constant) or not isinstance(node.value, str):
            continue
        if not node.value.endswith(DATA_SUFFIXES) or os.path.isabs(node.value):
            continue
        for base in ("", os.path.dirname(script), "data"):
            name = os.path.normpath(os.path.join(base, node.value))
            if os.path.isfile(folder / name):
                yield name
