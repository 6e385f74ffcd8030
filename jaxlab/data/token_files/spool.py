"""Caches rendered conversations on disk, so that tokenizing parses each only once."""

import json
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from jaxlab import storage
from jaxlab.data.chat import Conversation
from jaxlab.data.documents import Document
from jaxlab.data.id_columns import TokenIds


def write_through(
    path: storage.AnyPath, documents: Iterable[Document]
) -> Iterator[Document]:
    """Yields the documents, and stores them atomically after the last one."""
    work = path.parent if isinstance(path, Path) else None
    with tempfile.TemporaryDirectory(dir=work, ignore_cleanup_errors=True) as folder:
        temporary = Path(folder, path.name)
        with temporary.open("w", encoding="ascii") as file:
            for document in documents:
                file.write(json.dumps([document.name, _to_json(document.text)]) + "\n")
                yield document
        storage.copy_file(temporary, path)


def read_documents(path: storage.AnyPath) -> Iterator[Document]:
    """Yields the documents that `write_through` stored."""
    with path.open("rb") as file:
        for name, value in map(json.loads, file):
            yield Document(name, _from_json(value))


def _to_json(text: str) -> Any:
    if isinstance(text, Conversation):
        return {"text": text, "answers": text.answers, "plain": text.plain}
    if isinstance(text, TokenIds):
        mask = [] if text.in_loss is None else text.in_loss.tolist()
        return {"ids": text.ids.tolist(), "in_loss": mask}
    return text


def _from_json(value: Any) -> str:
    if isinstance(value, str):
        return value
    if "ids" in value:
        mask = np.array(value["in_loss"]) if value["in_loss"] else None
        return TokenIds(np.array(value["ids"], np.int64), mask)
    text = Conversation(value["text"])
    text.answers = tuple((start, stop) for start, stop in value["answers"])
    text.plain = value["plain"]
    return text
