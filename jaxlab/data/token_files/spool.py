"""Stores documents during tokenizing, so that costly files are read only once.

A spool has a JSON line for each document of some files, and an empty line after each
file's last one.
"""

import contextlib
import itertools
import json
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, TextIO

import numpy as np

from jaxlab import storage
from jaxlab.data.chat import Conversation
from jaxlab.data.documents import Document
from jaxlab.data.id_columns import TokenIds


@contextlib.contextmanager
def create(path: storage.AnyPath) -> Iterator[TextIO]:
    """Yields a new spool, and stores it atomically at the end unless it is empty."""
    work = path.parent if isinstance(path, Path) else None
    with tempfile.TemporaryDirectory(dir=work, ignore_cleanup_errors=True) as folder:
        temporary = Path(folder, path.name)
        with temporary.open("w", encoding="ascii", newline="\n") as spool:
            yield spool
        if temporary.stat().st_size:
            storage.copy_file(temporary, path)


def write_through(spool: TextIO, documents: Iterable[Document]) -> Iterator[Document]:
    """Yields the documents of one file, and appends them to a spool."""
    for document in documents:
        spool.write(json.dumps([document.name, _to_json(document.text)]) + "\n")
        yield document
    spool.write("\n")


def read_next_file(spool: Iterator[bytes]) -> Iterator[Document]:
    """Yields the documents of the next file, given the lines of an open spool."""
    for line in itertools.takewhile(lambda line: line != b"\n", spool):
        name, value = json.loads(line)
        yield Document(name, _from_json(value))


def _to_json(text: str) -> Any:
    if isinstance(text, Conversation):
        fields = {"answers": text.answers, "plain": text.plain, "hashes": text.hashes}
        return {"text": text, "rejected": _to_json(text.rejected or ""), **fields}
    if isinstance(text, TokenIds):
        mask = [] if text.in_loss is None else text.in_loss.tolist()
        return {"ids": text.ids.tolist(), "in_loss": mask}
    return text


def _from_json(value: Any) -> Any:
    if isinstance(value, str):
        return value
    if "ids" in value:
        mask = np.array(value["in_loss"]) if value["in_loss"] else None
        return TokenIds(np.array(value["ids"], np.int64), mask)
    text = Conversation(value["text"])
    text.answers = tuple((start, stop) for start, stop in value["answers"])
    text.plain = value["plain"]
    text.hashes = tuple(value["hashes"])
    text.rejected = _from_json(value["rejected"]) or None
    return text
