"""Tokenizes documents into train and eval token files.

The documents are streamed, so only one has to fit in memory.
"""

import contextlib
import hashlib
import itertools
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from jaxlab.data.chat import Conversation
from jaxlab.data.documents import Document, has_loss_mask
from jaxlab.data.id_columns import TokenIds
from jaxlab.data.report import DOCUMENT_START, IN_LOSS, PAIR_ROW_START
from jaxlab.data.tokenizer import ChatText, Tokenizer, bos_ids, train_bpe
from jaxlab.errors import UserError

# Characters per chunk, and per batch of chunks that are tokenized in parallel.
_CHUNK_CHARACTERS = 2**18
_BATCH_CHARACTERS = 2**22
_BPE_CHARACTERS = 2**28  # training on more text costs time and changes few merges


class _Chunk(NamedTuple):
    """A part of a document that is tokenized in one call."""

    split: str
    text: str
    first: bool  # starts its document, so the tokenizer's BOS precedes it
    last: bool  # ends its document, so EOS follows
    in_loss: bool = True
    in_conversation: bool = False  # so that BOS is not in the loss
    start_flag: int = DOCUMENT_START  # of the first token, if `first`


def describe_tokenizer(tokenizer: Tokenizer) -> dict[str, Any]:
    """Returns the fields of meta.json that depend only on the tokenizer."""
    return {
        "tokenizer": {
            "fingerprint": tokenizer.fingerprint,
            "vocab_size": tokenizer.vocab_size,
            "eos": tokenizer.eos,
        },
        "dtype": "uint16" if tokenizer.vocab_size <= 2**16 else "uint32",
    }


def fit_bpe(
    documents: Iterable[tuple[str | None, Document]],
    fraction: float,
    characters: int,
    vocab: int,
) -> Tokenizer:
    """Trains BPE on the training split of a corpus of that many `characters`.

    `documents` and `fraction` are as in `write_documents`.
    """
    chunks = _chunk_documents(documents, fraction)
    texts = (chunk.text for chunk in chunks if chunk.split == "train")
    stride = -(-characters // _BPE_CHARACTERS)
    return train_bpe(itertools.islice(texts, 0, None, stride), vocab)


def write_documents(
    folder: Path,
    documents: Iterable[tuple[str | None, Document]],
    fraction: float,
    tokenizer: Tokenizer,
    with_flags: bool,
) -> dict[str, Any]:
    """Writes train.bin and eval.bin, and train.flags and eval.flags if requested.

    A document's tokens do not depend on the other documents, so the files of
    consecutive parts of a corpus concatenate to those of the entire corpus.

    Args:
        folder: the output folder.
        documents: each with its split: "train", "eval", or None to hold out the
            last `fraction` of its characters.
        fraction: see `documents`.
        tokenizer: the tokenizer.
        with_flags: whether any document of the corpus has a loss mask.

    Returns:
        Counts of special tokens in plain text, and each split's document count, token
            count and SHA-256 of ids and flags.
    """
    dtype = np.dtype(describe_tokenizer(tokenizer)["dtype"])
    with contextlib.ExitStack() as stack:

        def create(name: str) -> BinaryIO:
            file = stack.enter_context(open(folder / name, "wb"))
            stack.callback(os.fsync, file)
            stack.callback(file.flush)
            return file

        sinks = {}
        for name in ("train", "eval"):
            sinks[name] = _TokenWriter(create(f"{name}.bin"))
            sinks[name].flags = create(f"{name}.flags") if with_flags else None
        chunks = _chunk_documents(_check_ids(documents, tokenizer.vocab_size), fraction)
        special = _write_chunks(chunks, tokenizer, dtype, sinks)
    return {
        "special": dict(special),
        "documents": {name: sink.documents for name, sink in sinks.items()},
        "tokens": {name: sink.tokens for name, sink in sinks.items()},
        "sha256": {name: sink.digest.hexdigest() for name, sink in sinks.items()},
        "flags_sha256": {name: s.flags_digest.hexdigest() for name, s in sinks.items()},
    }


def _write_chunks(
    chunks: Iterable[_Chunk],
    tokenizer: Tokenizer,
    dtype: np.dtype,
    sinks: dict[str, _TokenWriter],
) -> Counter[str]:
    """Tokenizes and writes chunks; returns counts of special tokens in plain text."""
    start = np.array(bos_ids(tokenizer), dtype)
    special_in = getattr(tokenizer, "special_in", lambda text: None)
    special: Counter[str] = Counter()
    for batch in _batch_chunks(chunks):
        texts = [chunk for chunk in batch if not isinstance(chunk.text, TokenIds)]
        encoded = iter(_encode_chunks(tokenizer, texts))
        for chunk in batch:
            sink = sinks[chunk.split]
            text = chunk.text
            sink.documents += chunk.last and chunk.start_flag != PAIR_ROW_START
            if isinstance(text, TokenIds):  # stored as given, without BOS or EOS
                in_loss = True if text.in_loss is None else text.in_loss
                sink.write(text.ids.astype(dtype), in_loss, chunk.start_flag)
                continue
            ids = next(encoded)
            chat = isinstance(text, ChatText)
            if not chat and (note := special_in(text)):
                special[note] += 1
            # Chat-formatted text brings its own BOS and EOS.
            has_bos = chat or ids[: start.size].tolist() == start.tolist()
            if chunk.first and not has_bos:
                sink.write(start, not chunk.in_conversation, chunk.start_flag)
            start_flag = chunk.start_flag if chunk.first and has_bos else 0
            sink.write(ids.astype(dtype), chunk.in_loss, start_flag)
            if chunk.last and not chat and ids[-1:].tolist() != [tokenizer.eos]:
                sink.write(np.array([tokenizer.eos], dtype), chunk.in_loss)
    return special


def _encode_chunks(tokenizer: Tokenizer, chunks: list[_Chunk]) -> list[np.ndarray]:
    """Tokenizes chunks as they would be tokenized inside their documents.

    Some tokenizers, such as Llama 2's, prepend a space to every text. Continuation
    chunks are then encoded after a newline, whose tokens are removed again.
    """
    newline = tokenizer.encode("\n")
    joint = tokenizer.encode("\na")
    separate = [*newline, *tokenizer.encode("a")]
    if joint.tolist() == separate or joint[: newline.size].tolist() != newline.tolist():
        return tokenizer.encode_batch([chunk.text for chunk in chunks])
    texts = [
        chunk.text if chunk.first else type(chunk.text)("\n" + chunk.text)
        for chunk in chunks
    ]
    encoded = tokenizer.encode_batch(texts)
    for i, chunk in enumerate(chunks):
        if chunk.first:
            continue
        separable = encoded[i][: newline.size].tolist() == newline.tolist()
        ids = encoded[i][newline.size :] if separable else tokenizer.encode(chunk.text)
        encoded[i] = ids
    return encoded


class _TokenWriter:
    """Writes one token file, counting and hashing its contents."""

    def __init__(self, file: BinaryIO):
        self.file = file
        self.documents = 0
        self.tokens = 0
        self.digest = hashlib.sha256()
        self.flags: BinaryIO | None = None
        self.flags_digest = hashlib.sha256()

    def write(
        self, ids: np.ndarray, in_loss: bool | np.ndarray = True, start_flag: int = 0
    ) -> None:
        self.file.write(ids.data)
        if self.flags is not None:
            if isinstance(in_loss, bool):  # NumPy is slow for the few tokens of a turn
                flags = bytearray([IN_LOSS * in_loss]) * ids.size
            else:
                flags = bytearray((IN_LOSS * in_loss).astype(np.uint8).data)
            if flags:
                flags[0] |= start_flag
            self.flags.write(flags)
            self.flags_digest.update(flags)
        self.digest.update(ids.data)
        self.tokens += ids.size


def _check_ids(
    documents: Iterable[tuple[str | None, Document]], vocab: int
) -> Iterator[tuple[str | None, Document]]:
    """Passes documents on, unless one holds token ids outside the vocabulary."""
    for split, document in documents:
        if isinstance(text := document.text, TokenIds):
            if len(outside := text.ids[(text.ids < 0) | (text.ids >= vocab)]):
                raise UserError(
                    f"{document.name} has the token id {outside[0]}, but the vocabulary"
                    f" has {vocab} ids: pass the tokenizer that wrote it with"
                    " --data.tokenizer"
                )
        yield split, document


def _chunk_documents(
    documents: Iterable[tuple[str | None, Document]], fraction: float
) -> Iterator[_Chunk]:
    for split, (_, text) in documents:
        if split is None and has_loss_mask(text):
            raise UserError(
                "a single conversation, or copies of one, cannot be split for "
                "evaluation: pass an evaluation corpus with --data.validation"
            )
        if split is None:
            head = min(round(len(text) * (1 - fraction)), len(text) - 1)
            yield from _chunk_text("train", text, 0, head)
            yield from _chunk_text("eval", text, head, len(text))
        else:
            yield from _chunk_text(split, text, 0, len(text))


def _chunk_text(split: str, text: str, start: int, stop: int) -> Iterator[_Chunk]:
    """Chunks a long text at line ends, where tokenization is least affected."""
    if isinstance(text, Conversation):
        if text.rejected is None:
            yield from _chunk_conversation(split, text, DOCUMENT_START)
            return
        yield from _chunk_conversation(split, text, DOCUMENT_START | PAIR_ROW_START)
        yield from _chunk_conversation(split, text.rejected, PAIR_ROW_START)
        return
    if isinstance(text, TokenIds):
        yield _Chunk(split, TokenIds(text.ids[start:stop], text.in_loss), True, True)
        return
    begin = start
    while start < stop:
        end = min(start + _CHUNK_CHARACTERS, stop)
        if end < stop:
            end = text.rfind("\n", start + _CHUNK_CHARACTERS // 2, end) + 1 or end
        yield _Chunk(split, text[start:end], start == begin, last=end == stop)
        start = end


def _chunk_conversation(split: str, text: Conversation, flag: int) -> Iterator[_Chunk]:
    """Chunks a conversation at the boundaries of the assistant's turns.

    A response then follows the same prompt tokens as at inference time. Tokenized
    together, a newline before a word may get another id than at the end of a prompt.
    """
    boundaries = sorted({0, len(text), *itertools.chain(*text.answers)})
    answers = {start for start, _ in text.answers}
    for start, stop in itertools.pairwise(boundaries):
        part = text[start:stop] if text.plain else ChatText(text[start:stop])
        is_last = stop == len(text)
        yield _Chunk(split, part, start == 0, is_last, start in answers, True, flag)


def _batch_chunks(chunks: Iterable[_Chunk]) -> Iterator[list[_Chunk]]:
    batch = []
    characters = 0
    for chunk in chunks:
        batch.append(chunk)
        characters += len(chunk.text)
        if characters >= _BATCH_CHARACTERS:
            yield batch
            batch = []
            characters = 0
    if batch:
        yield batch
