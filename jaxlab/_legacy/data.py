"""Reading and tokenizing a corpus as one stream, which `token_files.job` replaced."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.data import corpora
from jaxlab.data.corpora import _describe_files, empty_error, find_corpus
from jaxlab.data.documents import CorpusFile, Document, ReadOptions, read_file
from jaxlab.data.encode import (
    describe_tokenizer,
    fit_bpe,
    show_progress,
    write_documents,
)
from jaxlab.data.report import Report
from jaxlab.data.splits import SPLIT_KEYWORDS, name_hash, split_from_name
from jaxlab.data.token_files import earlier_readers
from jaxlab.data.tokenizer import Tokenizer
from jaxlab.system.logs import Sink


class Split(NamedTuple):
    """A plan for splitting a corpus, and the corpus's size.

    A document is held out if its `name_hash` is below `cutoff`. A single document has
    no cutoff and is split by position instead.
    """

    fraction: float
    cutoff: int | None
    documents: int
    characters: int
    named: dict[str, int] = {}
    """Document counts per split if file names define the splits, else empty."""
    conversations: int = 0
    """The number of documents that are conversations."""

    @property
    def by_position(self) -> bool:
        """Whether the end of the only document is held out."""
        return self.cutoff is None and "eval" not in self.named

    def assign(self, name: str) -> str:
        """Returns a document's split: "train", "eval" or "test" (which is unused)."""
        split = split_from_name(name) or "train" if self.named else "train"
        if split != "train" or self.cutoff is None or "eval" in self.named:
            return split
        return "eval" if name_hash(name) < self.cutoff else "train"


def plan_split(documents: Iterable[tuple[str, str]], fraction: float) -> Split:
    """Plans to hold out about `fraction` of the documents.

    If some files are named as a training split, those named as a validation split are
    held out instead, and a test split is ignored.

    The cutoff is `fraction * 2**64`, clamped so that the document with the lowest hash
    is held out and the one with the highest is not.
    """
    chats = 0
    count = 0
    characters = 0
    lowest = 2**64
    highest = 0
    named: Counter[str] = Counter()
    for name, text in documents:
        count += 1
        characters += len(text)
        chats += hasattr(text, "answers")
        split = split_from_name(name)
        named[split or ""] += 1
        if split in (None, "train"):
            lowest = min(lowest, name_hash(name))
            highest = max(highest, name_hash(name))
    cutoff = min(max(round(fraction * 2**64), lowest + 1), highest)
    splits = {split: named[split] for split in SPLIT_KEYWORDS if named[split]}
    if len(splits) < 2 or "train" not in splits:
        splits = {}
    single = lowest == highest
    return Split(fraction, None if single else cutoff, count, characters, splits, chats)


def has_rows(corpus: str) -> bool:
    """Returns whether any file of the corpus holds one document per record."""
    is_builtin = corpus in corpora.BUILTIN_CORPORA
    return not is_builtin and corpora.has_records(find_corpus(corpus))


def read_otherwise(corpus: str) -> bool:
    """Returns whether the first version of the reader produced other documents."""
    if corpus in corpora.BUILTIN_CORPORA:
        return False
    return earlier_readers.differs_from_v1_reader(find_corpus(corpus))


def read_documents(
    corpus: str,
    text_field: str = "text",
    encoding: str | None = None,
    log: Sink | None = None,
    render: Callable[[Any], str] | None = None,
    columns: Sequence[str] = (),
    report: Report | None = None,
) -> Iterator[Document]:
    """Streams the documents of a corpus.

    Args:
        corpus: a name, path or URL, as in `corpora`. A built-in name takes
            precedence over a folder; write `./stdlib` for the folder.
        text_field: the record field that holds the text; may be nested
            (`message.text`).
        encoding: a Python codec name; None: detect by byte-order mark, else UTF-8.
        log: called with a message for each skipped file.
        render: renders the messages of records without `text_field` (see
            `chat.make_renderer`); None: only prompt and response pairs are accepted.
        columns: a column mapping, such as `("prompt=Frage", "response=Antwort")`.
        report: receives the counts of what was used and dropped.

    Raises:
        UserError: the corpus is missing (raised immediately), or, during iteration, it
            is empty, or a file is unreadable, corrupt, in another encoding or lacks the
            text field.
    """
    options = ReadOptions(text_field, encoding, render, tuple(columns))
    files = _describe_files(find_corpus(corpus))
    return _read_corpus(corpus, files, options, log, report or Report())


def _read_corpus(
    corpus: str,
    files: list[CorpusFile],
    options: ReadOptions,
    log: Sink | None,
    report: Report,
) -> Iterator[Document]:
    empty = True
    for file in files:
        known = len(report.skipped_files)
        for document in read_file(file, options, report):
            empty = False
            yield document
        if log and len(report.skipped_files) > known:
            log(report.skipped_files[-1])
    if empty:
        raise empty_error(corpus, report)


def write_tokens(
    folder: Path,
    read: Callable[[], Iterator[Document]],
    tokenizer: Tokenizer | int,
    fraction: float,
    validation: Callable[[], Iterator[Document]] | None = None,
) -> dict[str, Any]:
    """Writes train.bin, eval.bin and tokenizer.json from one stream of documents.

    `prepare` instead splits the work by file, with `write_documents`.

    Args:
        folder: an empty output folder.
        read: starts a pass over the corpus.
        tokenizer: a tokenizer, or the vocabulary size of a BPE tokenizer to train on
            the training split.
        fraction: fraction of the documents to hold out.
        validation: starts a pass over a separate evaluation corpus. If given, nothing
            else is held out.

    Returns:
        Metadata: the split method, the tokenizer, the dtype of the ids, and each
            split's document count, token count and SHA-256.
    """
    split: Split = plan_split(show_progress(read(), "reading"), fraction)

    def read_labeled(task: str) -> Iterator[tuple[str | None, Document]]:
        for document in show_progress(read(), task, split.characters):
            name = document.name
            if validation is None:
                yield None if split.by_position else split.assign(name), document
            elif split.named.get("train", 0) == 0 or split_from_name(name) == "train":
                yield "train", document
        for document in validation() if validation else ():
            yield "eval", document

    if isinstance(tokenizer, int):
        documents = read_labeled("training BPE")
        tokenizer = fit_bpe(documents, fraction, split.characters, tokenizer)
    tokenizer.save(folder / "tokenizer.json")
    stats = write_documents(
        folder, read_labeled("encoding"), fraction, tokenizer, split.conversations > 0
    )
    method = "position" if split.by_position else "document"
    return stats | {
        "split": "files" if validation or "eval" in split.named else method,
        "left_out": {"test": split.named["test"]} if "test" in split.named else {},
        **describe_tokenizer(tokenizer),
        "conversations": split.conversations,
        "special": dict(Counter(stats["special"]).most_common(3)),
    }
