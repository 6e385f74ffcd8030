"""Tokenizes a corpus in parts, each a group of consecutive files.

One pass over the parts plans the split, a second trains BPE if that was requested, and
a third encodes. A task's result depends only on the corpus and is stored atomically in
a work folder. Any number of processes can thus run the same job, and resume it.

Conversations are rendered, and a bucket's small files downloaded, in the first pass
only. It stores their documents for the others, in one spool for each part.
"""

import contextlib
import hashlib
import itertools
import json
import os
import shutil
import tempfile
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import numpy as np

from jaxlab import storage
from jaxlab.data import corpora, encode, splits
from jaxlab.data.chat import Conversation, Renderer, get_chat_template
from jaxlab.data.documents import (
    CorpusFile,
    Document,
    ReadOptions,
    has_loss_mask,
    hash_content,
    read_file,
)
from jaxlab.data.id_columns import TokenIds
from jaxlab.data.readers import MAX_RECORD_CHARACTERS, RECORD_SUFFIXES, format_suffix
from jaxlab.data.report import Report
from jaxlab.data.splits import RowHash, SplitRule
from jaxlab.data.token_files import fetch, spool
from jaxlab.data.token_files import folder as layout
from jaxlab.data.token_files.earlier_readers import EARLIER_READER
from jaxlab.data.token_files.workers import (
    RunTasks,
    Workers,
    open_progress_bar,
    open_workers,
)
from jaxlab.data.tokenizer import Tokenizer, load_tokenizer
from jaxlab.errors import UserError
from jaxlab.system.files import absolute_path

_PART_BYTES = 2**25  # of source files; it determines the content hash, not the tokens
_WORK_FORMAT = 5  # of the intermediate results
_TRAINED_SPLITS = (None, "train")
_UNUSED_SPLITS = ("test", "reserved")
_LARGE_TEXT_CHARACTERS = 2**21  # BPE takes a second, and likely fills its vocabulary


class _AlreadyCompleteError(Exception):
    """Another process has completed the folder."""


class _Job(NamedTuple):
    """The inputs of every task."""

    folder: storage.AnyPath
    key: dict[str, Any]
    columns: tuple[str, ...]
    split_by: str  # "content"; or the name of a document's "record" or JSON "line"
    parts: list[list[CorpusFile]]
    tokenizer: Tokenizer | None  # None until BPE is trained
    reader: int
    # Known after the first pass:
    rule: SplitRule = SplitRule()
    with_flags: bool = False
    spooled: Sequence[frozenset[int]] = ()  # for each part, indices of its files

    @property
    def work(self) -> storage.AnyPath:
        """The folder of intermediate results, which no other reader shares."""
        reader = f"{self.reader}.{self.split_by}"
        name = f".{self.folder.name}.{reader}.{_WORK_FORMAT}.work"
        return self.folder.with_name(name)

    def has_files(self, *names: str | None) -> bool:
        """Returns whether any file is in one of these splits."""
        return any(file.split in names for part in self.parts for file in part)

    def locate(self, number: int, name: str) -> storage.AnyPath:
        """Returns the path of one of a part's intermediate results."""
        return self.work / layout.format_part_name(number, name)


def is_complete(folder: storage.AnyPath) -> bool:
    """Returns whether token files were committed, by a rename or their meta.json."""
    if isinstance(folder, Path):
        return os.path.exists(folder)
    return (folder / "meta.json").is_file()


def write_folder(
    folder: storage.AnyPath,
    key: dict[str, Any],
    files: Sequence[CorpusFile],
    tokenizer: Tokenizer | int,
    columns: tuple[str, ...],
    split_by: str,
    workers: Workers,
    reader: int,
) -> None:
    """Writes the token files of a corpus's `files`, which the cache `key` describes."""
    parts = _group_files(files)
    folder = absolute_path(folder) if isinstance(folder, Path) else folder
    given = None if isinstance(tokenizer, int) else tokenizer
    job = _Job(folder, key, columns, split_by, parts, given, reader)
    # Callers wait for the first, unless they share the work and lock only to commit.
    alone = workers.hosts == 1 or len(parts) == 1
    folder.parent.mkdir(parents=True, exist_ok=True)
    with _lock(folder, alone), open_workers(workers) as run_tasks:
        try:
            job.work.mkdir(exist_ok=True)
            job, meta = _run_passes(job, run_tasks, workers.before_bpe)
            with _lock(folder, not alone):
                _commit(job, meta)
        except OSError, UserError, _AlreadyCompleteError:
            # Whoever completes the folder deletes the work folder under the others.
            if not is_complete(folder):
                if len(parts) == 1:  # there is nothing to resume
                    _remove_work(job)
                raise
        _remove_work(job)


def _lock(folder: storage.AnyPath, needed: bool) -> contextlib.AbstractContextManager:
    if needed and isinstance(folder, Path):
        return storage.locked_file(folder.with_name(f".{folder.name}.lock"))
    return contextlib.nullcontext()


def _remove_work(job: _Job) -> None:
    if not isinstance(job.folder, Path):
        storage.remove_tree(job.work)
        return
    for path in job.folder.parent.glob(f".{job.folder.name}.*"):  # also a release's
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)


def _group_files(files: Sequence[CorpusFile]) -> list[list[CorpusFile]]:
    parts = []
    size = _PART_BYTES
    for file in files:
        if size >= _PART_BYTES:
            parts.append([])
            size = 0
        parts[-1].append(file)
        size += file.size
    return parts


def _run_passes(
    job: _Job, run_tasks: RunTasks, before_bpe: Callable[[int], None] | None
) -> tuple[_Job, dict[str, Any]]:
    """Encodes all parts; returns the job with its tokenizer, and meta.json."""
    num_parts = len(job.parts)
    scan_part = partial(_run_once, job, "scan", _scan_part)
    scans = run_tasks(scan_part, num_parts, "reading")
    report = Report()
    totals = Counter()
    for scan in scans:
        report.merge(Report.from_json(scan["report"]))
        totals.update(scan["counts"])

    corpus = job.key["corpus"]
    # A corpus without training files serves only for evaluation.
    if not totals["train" if job.has_files(*_TRAINED_SPLITS) else "eval"]:
        raise corpora.empty_error(corpus, report)
    if 0 < totals["pairs"] < totals["train"] + totals["eval"]:
        raise UserError(
            f"{corpus} and its validation data have both preference pairs and other"
            " rows, which need another loss: name the files of one kind"
        )

    rule = _choose_rule(job, scans)
    split_method = "position" if rule.cutoff is None else "document"
    if job.has_files("eval"):
        split_method = "files"
    job = job._replace(
        rule=rule,
        with_flags=totals["conversations"] > 0,
        spooled=[frozenset(scan["spooled"]) for scan in scans],
    )

    tokenizer = job.tokenizer
    if tokenizer is None:
        is_large = totals["characters"] >= _LARGE_TEXT_CHARACTERS
        if before_bpe and is_large and not job.with_flags:
            before_bpe(job.key["tokenizer"])
        tokenizer = _run_bpe_pass(job, totals)
        job = job._replace(tokenizer=tokenizer)

    encode_part = partial(_run_once, job, "part", _encode_part)
    parts = run_tasks(encode_part, num_parts, "encoding")
    special = Counter()
    for part in parts:
        # meta.json lists the parts, but has only the total of these counts.
        special += Counter(part.pop("special"))
    documents = _sum_by_split(parts, "documents")
    left_out = {}
    if copies := sum(part.pop("copies") for part in parts):
        left_out["copies"] = copies
    if copies and not documents["train"]:
        raise UserError(
            f"every training row of {corpus} is also in the validation data, so none is"
            " left to train on: validate on other rows, or omit --data.validation"
        )
    if totals["test"]:
        left_out["test"] = totals["test"]
    left_out["files"] = report.skipped_files
    return job, job.key | {
        "split": split_method,
        "split_by": job.split_by,
        "split_rule": _identify_rule(job),
        "rule": [rule.cutoff, sorted(rule.common_prompts)],
        "left_out": left_out,
        **encode.describe_tokenizer(tokenizer),
        "conversations": totals["conversations"],
        "special": dict(special.most_common(3)),
        "documents": documents,
        "tokens": _sum_by_split(parts, "tokens"),
        "content": layout.hash_parts(parts, job.with_flags),
        "report": report.to_json(),
        "reader": job.reader,
        "parts": parts,
    }


def _run_bpe_pass(job: _Job, totals: Counter[str]) -> Tokenizer:
    """Trains BPE on the whole corpus, given the counts of the first pass."""
    if totals["tokenized"]:
        raise UserError(
            f"{job.key['corpus']} holds token ids, so BPE cannot be trained on it:"
            " pass the tokenizer that wrote them with --data.tokenizer"
        )
    path = job.work / "tokenizer.json"

    def train(job: _Job, _: int) -> None:
        documents = _read_labeled(job, range(len(job.parts)), "training BPE", Counter())
        fraction = job.key["eval_fraction"]
        vocab = job.key["tokenizer"]
        encode.fit_bpe(documents, fraction, totals["characters"], vocab).save(path)

    _run_once(job, "trained", train, number=0)
    return load_tokenizer(path)


def _sum_by_split(parts: Sequence[dict[str, Any]], field: str) -> dict[str, int]:
    return {split: sum(part[field][split] for part in parts) for split in layout.SPLITS}


def _run_once(
    job: _Job, kind: str, compute: Callable[[_Job, int], Any], number: int
) -> Any:
    """Returns a task's stored result, after computing and storing it if necessary."""
    path = job.locate(number, f"{kind}.json")
    with contextlib.suppress(FileNotFoundError):
        return json.loads(path.read_bytes())
    if is_complete(job.folder):
        raise _AlreadyCompleteError
    if isinstance(path, Path) and not path.parent.is_dir():
        raise UserError(
            f"a worker cannot see the cache {job.folder.parent}: pass a shared folder"
            " or a bucket with --cache"
        )
    result = compute(job, number)
    storage.write_text(path, json.dumps(result))
    return result


def _make_read_options(job: _Job) -> ReadOptions:
    is_earlier = job.reader <= EARLIER_READER
    render = None
    if job.tokenizer is not None and get_chat_template(job.tokenizer):
        render = Renderer(job.tokenizer, is_earlier, ends_answers=not is_earlier)
    options = ReadOptions(
        text_field=job.key["text_field"],
        encoding=job.key.get("encoding"),
        render=render,
        columns=job.columns,
        split_by_line=job.split_by == "line",
        joins_string_pairs=is_earlier,
        keeps_padded_arguments=is_earlier,
    )
    if is_earlier:
        return options._replace(max_message_characters=MAX_RECORD_CHARACTERS)
    return options


def _hash_document(job: _Job, document: Document) -> RowHash:
    if job.split_by == "content":
        return hash_content(document.text)
    name = splits.hash_text(document.name)
    return RowHash(name, name)


def _scan_part(job: _Job, number: int) -> dict[str, Any]:
    """Counts a part's documents, and collects the hashes that `_choose_rule` needs."""
    options = _make_read_options(job)
    report = Report()
    counts = Counter()
    samples: dict[str, set[RowHash]] = {"sample": set(), "fallback": set()}
    validation = array("Q")  # a set would take over ten times the memory
    reserves_rows = job.split_by == "content" and job.has_files(*_TRAINED_SPLITS)
    spooled: list[int] = []

    def open_file(index: int, file: CorpusFile, output: TextIO) -> Iterator[Document]:
        if file.split in _UNUSED_SPLITS:
            return read_file(file, options)
        documents = read_file(file, options, report)
        first = list(itertools.islice(documents, 1))
        documents = itertools.chain(first, documents)
        has_conversations = any(isinstance(x.text, Conversation) for x in first)
        if not (has_conversations or fetch.is_small_object(file)):
            return documents  # it is read again as fast as a copy would be
        spooled.append(index)
        return spool.write_through(output, documents)

    with (
        spool.create(job.locate(number, "spool.jsonl")) as output,
        open_progress_bar("reading", "characters", unit_scale=True) as bar,
    ):
        for index, file in enumerate(fetch.fetch_ahead(job.parts[number])):
            is_used = file.split not in _UNUSED_SPLITS
            sample = samples[_choose_sample(job, file)]
            for document in open_file(index, file, output):
                counts[file.split or "train"] += 1
                counts["characters"] += len(document.text)
                counts["conversations"] += is_used and has_loss_mask(document.text)
                is_pair = bool(getattr(document.text, "rejected", ""))
                counts["pairs"] += is_used and is_pair
                counts["tokenized"] += is_used and isinstance(document.text, TokenIds)
                if file.split in _TRAINED_SPLITS:
                    sample.add(_hash_document(job, document))
                elif reserves_rows and file.split != "test":
                    validation.extend(hash_content(document.text))
                if len(sample) > 8 * splits.SAMPLE_ROWS:
                    sample &= splits.sample_rows(sample)
                bar.update(len(document.text))
    if validation:
        storage.write_bytes(job.locate(number, "validation"), memoryview(validation))
    return {
        "counts": counts,
        **{name: sorted(splits.sample_rows(rows)) for name, rows in samples.items()},
        "has_validation": bool(validation),
        "report": report.to_json(),
        "spooled": spooled,
    }


def _choose_sample(job: _Job, file: CorpusFile) -> str:
    """Returns "fallback" for a file whose hashes count only if there are no others.

    In the split by name, that is a training file with a name such as `test.jsonl`.
    """
    is_misnamed = splits.split_from_name(file.name) in ("eval", "test")
    return "fallback" if is_misnamed and job.split_by != "content" else "sample"


def _choose_rule(job: _Job, scans: Sequence[dict[str, Any]]) -> SplitRule:
    """Returns `splits.choose_rule` for the hashes that the first pass has collected."""
    rows = {RowHash(*hashes) for scan in scans for hashes in scan["sample"]}
    if not rows:
        rows = {RowHash(*hashes) for scan in scans for hashes in scan["fallback"]}
    packed = b"".join(
        job.locate(number, "validation").read_bytes()
        for number, scan in enumerate(scans)
        if scan["has_validation"]
    )
    validation = np.frombuffer(packed, np.uint64).reshape(-1, 2)
    fraction = None if job.has_files("eval") else job.key["eval_fraction"]
    rule = splits.choose_rule(splits.sample_rows(rows), validation, fraction)
    if rule.cutoff is None or "main_rule" not in job.key:
        return rule
    cutoff, common_prompts = job.key["main_rule"]
    # Without its own, a corpus with a single prompt would be all in one split.
    common_prompts = rule.common_prompts.union(common_prompts)
    return rule._replace(cutoff=cutoff, common_prompts=common_prompts)


def _identify_rule(job: _Job) -> str | None:
    """Returns a name for the rule, if a row's split does not depend on other rows."""
    files = itertools.chain(*job.parts)
    has_line_numbers = any(format_suffix(x.path) in RECORD_SUFFIXES for x in files)
    if job.rule.cutoff is None or (job.split_by != "content" and has_line_numbers):
        return None
    rule = [job.split_by, job.rule.cutoff, sorted(job.rule.common_prompts)]
    return layout.hash_json(rule)[:16]


def _read_part(job: _Job, number: int) -> Iterator[tuple[str | None, Document]]:
    """Yields a part's used documents after the first pass, with their files' splits."""
    options = _make_read_options(job)
    spooled = job.spooled[number]
    with contextlib.ExitStack() as stack:
        lines = iter(())
        if spooled:
            lines = stack.enter_context(job.locate(number, "spool.jsonl").open("rb"))
        for index, file in enumerate(job.parts[number]):
            if file.split in _UNUSED_SPLITS:
                continue
            if index in spooled:
                documents = spool.read_next_file(lines)
            else:
                documents = read_file(file, options)
            yield from ((file.split, document) for document in documents)


def _read_labeled(
    job: _Job, numbers: Iterable[int], label: str, counts: Counter[str]
) -> Iterator[tuple[str | None, Document]]:
    """Yields these parts' documents with their splits, for `encode.write_documents`.

    A copy of a validation row is left out, and added to `counts["copies"]`.
    """
    documents = (x for number in numbers for x in _read_part(job, number))
    with open_progress_bar(label, "characters", unit_scale=True) as bar:
        for split, document in documents:
            hashes = _hash_document(job, document)
            if split != "eval" and job.rule.is_reserved(hashes):
                counts["copies"] += 1
            elif split is None and job.rule.cutoff is not None:
                is_held_out = job.rule.get_key(hashes) < job.rule.cutoff
                yield "eval" if is_held_out else "train", document
            else:
                yield split, document
            bar.update(len(document.text))


def _encode_part(job: _Job, number: int) -> dict[str, Any]:
    """Stores a part's token files, and returns their counts and checksums."""
    assert job.tokenizer is not None
    counts = Counter()
    documents = _read_labeled(job, [number], "encoding", counts)
    work = job.work if isinstance(job.work, Path) else None
    with tempfile.TemporaryDirectory(dir=work, ignore_cleanup_errors=True) as temporary:
        stats = encode.write_documents(
            Path(temporary),
            documents,
            job.key["eval_fraction"],
            job.tokenizer,
            job.with_flags,
        )
        for file in sorted(Path(temporary).iterdir()):
            name = layout.format_part_name(number, file.name)
            if work is not None:
                file.replace(work / name)
            elif file.stat().st_size:
                storage.copy_file(file, job.folder / "parts" / name)
    return stats | {"copies": counts["copies"]}


def _commit(job: _Job, meta: dict[str, Any]) -> None:
    """Completes the folder; in a local one, each split's parts become one file."""
    assert job.tokenizer is not None
    if is_complete(job.folder):
        return
    if not isinstance(job.folder, Path):
        job.tokenizer.save(job.folder / "tokenizer.json")
        _write_meta(job.folder, meta | {"format": layout.IN_PARTS})
        return
    del meta["parts"]
    temporary = Path(tempfile.mkdtemp(dir=str(job.work)))
    try:
        job.tokenizer.save(temporary / "tokenizer.json")
        kinds = {"bin": "sha256"}
        if job.with_flags:
            kinds["flags"] = "flags_sha256"
        for suffix, checksums in kinds.items():
            meta[checksums] = {
                split: _concatenate(job, temporary / f"{split}.{suffix}")
                for split in layout.SPLITS
            }
        _write_meta(temporary, meta)
        temporary.chmod(0o755)
        temporary.replace(job.folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _concatenate(job: _Job, target: Path) -> str:
    """Writes the parts of `target` end to end, and returns the SHA-256."""
    digest = hashlib.sha256()
    with target.open("wb") as output:
        for number in range(len(job.parts)):
            with job.locate(number, target.name).open("rb") as part:
                while block := part.read(2**20):
                    digest.update(block)
                    output.write(block)
        output.flush()
        os.fsync(output.fileno())
    return digest.hexdigest()


def _write_meta(folder: storage.AnyPath, meta: dict[str, Any]) -> None:
    storage.write_text(folder / "meta.json", json.dumps(meta, indent=2) + "\n")
