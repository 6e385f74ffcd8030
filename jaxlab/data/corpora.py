"""Finds a corpus by name, path or URL, and lists its files.

A corpus is one of:

- `stdlib`: the running interpreter's standard library, without tests and codecs;
- `pydocs`, `linuxdocs`: the reStructuredText sources of the Python and Linux manuals,
  from their Debian or Ubuntu packages;
- a folder (its text files, by suffix), a glob (every match) or a file, on disk or in a
  bucket. Files in `readers.RECORD_SUFFIXES` (`.jsonl`, `.csv`, `.parquet`, ...) hold
  one document per record; any other file is one document. Files may be compressed;
- a dataset on the Hugging Face Hub (see `hf_datasets`).

A built-in name takes precedence over a folder; write `./stdlib` for the folder.

Files are read in sorted order, so the stream is the same on every machine. A document's
name is its path relative to the corpus, plus a 1-based `:line` (JSON) or `:row`
(tables), so it survives moving the corpus. A JSON record whose line's number is taken
gets the next free one. Empty documents are skipped.
"""

from __future__ import annotations

import glob
import gzip
import hashlib
import os
import platform
import re
import sysconfig
from collections.abc import Sequence, Set
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.data import hf_datasets
from jaxlab.data.documents import CorpusFile
from jaxlab.data.documents import Document as Document
from jaxlab.data.documents import ReadOptions as ReadOptions
from jaxlab.data.documents import read_file as read_file
from jaxlab.data.readers import RECORD_SUFFIXES, format_suffix, wrap_read_errors
from jaxlab.data.report import Report
from jaxlab.data.splits import assign_files
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, as_path, is_url
from jaxlab.system.files import absolute_path

BUILTIN_CORPORA = ("stdlib", "pydocs", "linuxdocs")
TEXT_SUFFIXES = frozenset(
    ".txt .text .md .rst .org .tex .html .htm .xml .py .pyi .c .h .cc .cpp"
    " .hpp .cu .java .js .ts .go .rs .jl .r .rb .lua .sh .sql .css".split()
)
"""Suffixes that are read from a folder, in addition to `RECORD_SUFFIXES`."""

METADATA_FILES = ("dataset_info.json", "dataset_dict.json", "state.json")
"""Metadata files that `datasets` writes next to the data."""

TABLE_SUFFIXES = (".json", ".csv", ".tsv")
"""A folder may also have files with these suffixes for other purposes."""

READER_VERSION = 6
"""Stored with token files; raising it has cached conversations tokenized again."""

DEBIAN_DOCS = Path("/usr/share/doc")


class CorpusListing(NamedTuple):
    """The files of a corpus, and the version that `corpus_version` describes."""

    version: str
    root: AnyPath  # document names are relative to it
    files: Sequence[AnyPath]
    ignored: Sequence[AnyPath] = ()  # in a saved dataset's folder, but not part of it

    @property
    def names(self) -> list[str]:
        """The files' paths relative to `root`."""
        return [_relative_name(file, self.root) for file in self.files]


def list_files(corpus: str, validation: str | None = None) -> list[CorpusFile]:
    """Returns the files of a corpus and its validation corpus, with their splits.

    A file of `validation` is never also a training file. If `validation` is given, the
    files of `corpus` that are named as a validation split are not used. If `corpus` and
    `validation` are the same, as in `jaxlab eval`, all files are held out.

    Raises:
        UserError: a corpus is missing, or no file is left to train on.
    """
    files = _describe_files(corpus, find_corpus(corpus))
    if validation is not None:
        if absolute_name(validation) == absolute_name(corpus):
            return [file._replace(split="eval") for file in files]
        held_out = _describe_files(validation, find_corpus(validation))
        held_out = [f for f in held_out if f.split == "eval"] or held_out
        taken = {_identify(file.path) for file in held_out}
        files = [
            file._replace(split="train" if file.split in (None, "train") else "test")
            for file in files
            if _identify(file.path) not in taken
        ] + [file._replace(split="eval") for file in held_out]
    if not any(file.split in (None, "train") for file in files):
        raise UserError(
            f"the corpus {corpus} has only validation and test files, which are never"
            " trained on: name a training file, and another one for --data.validation"
        )
    return files


def _describe_files(corpus: str, source: CorpusListing) -> list[CorpusFile]:
    names = source.names
    splits = [None] * len(names) if corpus in BUILTIN_CORPORA else assign_files(names)
    return [
        CorpusFile(
            file, name, split, len(names) > 1 and format_suffix(file) in TABLE_SUFFIXES
        )
        for file, name, split in zip(source.files, names, splits, strict=True)
    ]


def _identify(file: AnyPath) -> object:
    """Returns a value that is equal for all paths and links to one file."""
    if not isinstance(file, Path):
        return str(file)
    with wrap_read_errors(file):
        status = file.stat()
    return (status.st_dev, status.st_ino) if status.st_ino else file.resolve()


def is_hub_dataset(corpus: str) -> bool:
    """Returns whether a corpus is on the Hub; `data/typo.csv` is a missing file."""
    path = Path(corpus)
    is_file = _is_text(path) or path.suffix == ".bin"
    return not is_file and hf_datasets.is_hub_dataset(corpus)


def describe_ignored_files(corpus: str) -> list[str]:
    """Returns a line for each file that is beside a saved dataset, and is not read."""
    files = () if corpus in BUILTIN_CORPORA else find_corpus(corpus).ignored
    return [f"left out: {file} is not part of the saved dataset" for file in files]


def absolute_name(corpus: str) -> str:
    """Returns a corpus's name in a form that is independent of the working folder."""
    if corpus in BUILTIN_CORPORA or is_url(corpus) or is_hub_dataset(corpus):
        return corpus
    return str(absolute_path(corpus))


def empty_error(corpus: str, report: Report) -> UserError:
    """Returns the error for a corpus that gave no document, with the likely reason."""
    if report.count("dropped") > report.count("dropped row: no text"):
        return UserError(
            f"no conversation has a response to train on in {corpus}: "
            + "; ".join(report.lines())
        )
    if report.skipped_files:
        return UserError(report.skipped_files[0].removeprefix("left out: "))
    return UserError(f'the corpus "{corpus}" is empty: its files contain no text')


def corpus_version(corpus: str) -> str:
    """Returns a string that changes when the corpus does.

    It is the interpreter or package version for a built-in corpus, the commit of a Hub
    dataset, and otherwise a digest of file names, sizes and modification times (in a
    bucket, entity tags).

    Raises:
        UserError: the corpus is missing.
    """
    return find_corpus(corpus).version


def has_records(corpus: str) -> bool:
    """Returns whether any file of the corpus holds one document per record."""
    return corpus not in BUILTIN_CORPORA and any(
        format_suffix(file) in RECORD_SUFFIXES for file in find_corpus(corpus).files
    )


def find_corpus(corpus: str) -> CorpusListing:
    """Returns a corpus's files and version; raises UserError if it is missing."""
    if corpus == "stdlib":
        return _find_stdlib()
    if corpus == "pydocs":
        return _find_debian_docs(corpus, "python3.*-doc/html/_sources", "python3-doc")
    if corpus == "linuxdocs":
        return _find_debian_docs(corpus, "linux-doc*/Documentation", apt="linux-doc")
    path = as_path(corpus)
    commit = None
    if is_hub_dataset(corpus):
        path, commit = hf_datasets.fetch_dataset(corpus)
    with wrap_read_errors(path):
        root, matches = _find_files(corpus, path)
        files = matches
        if commit is None and matches != [path]:
            files = hf_datasets.select_files(root, matches, whole=root == path)
    ignored = sorted({*matches} - {*files}, key=str)
    return CorpusListing(commit or _digest(root, files), root, files, ignored)


def _find_files(corpus: str, path: AnyPath) -> tuple[AnyPath, Sequence[AnyPath]]:
    """Returns the root folder and the files of a corpus given by path."""
    if path.is_dir():
        found = _walk(path) if isinstance(path, Path) else _walk_bucket(path)
        files = [file for file in found if _is_text(file)]
        if not files:
            raise UserError(
                f"no text files in the folder {corpus}: the supported suffixes are"
                f" {', '.join([*RECORD_SUFFIXES, *sorted(TEXT_SUFFIXES)])}; use a glob"
                f" such as '{corpus}/**/*' to read any file"
            )
        return path, files
    if path.exists():
        return path.parent, [path]
    files = _match_glob(path)
    if not files:
        raise UserError(
            f'no corpus "{corpus}": it is not a file, a folder, a matching glob'
            f" or one of {', '.join(BUILTIN_CORPORA)}"
        )
    folders = os.path.commonprefix([str(file.parent).split("/") for file in files])
    return as_path("/".join(folders) or ("/" if folders else ".")), files


def _match_glob(pattern: AnyPath) -> list[AnyPath]:
    """Returns the sorted files that match; wildcards skip hidden files."""
    if isinstance(pattern, Path):
        matches = map(Path, sorted(glob.glob(str(pattern), recursive=True)))
        return [match for match in matches if match.is_file()]
    if (wildcard := re.search(r"/[^/]*[*?[]", str(pattern))) is None:
        return []
    root = as_path(str(pattern)[: wildcard.start()])
    rest = re.sub(r"\*\*$", "**/*", str(pattern)[wildcard.start() + 1 :])
    return [
        file
        for file in sorted(root.glob(rest), key=str)
        if file.is_file()
        and (_is_hidden(rest) or not _is_hidden(_relative_name(file, root)))
    ]


def _walk_bucket(root: AnyPath) -> list[AnyPath]:
    """Returns the non-hidden objects under a URL, in the order of `_walk`."""
    return _match_glob(root / "**/*")


def _is_hidden(name: str) -> bool:
    return "/." in f"/{name}"


def _relative_name(file: Any, root: AnyPath) -> str:
    return file.relative_to(root).as_posix()


def _find_stdlib() -> CorpusListing:
    root = Path(sysconfig.get_path("stdlib"))
    # Skip third-party packages, tests and codec tables.
    skip = {"site-packages", "dist-packages", "test", "tests", "idle_test", "encodings"}
    files = [
        file
        for file in _walk(root, skip)
        if file.suffix == ".py"
        # Generated at build time, so they differ between machines.
        and not file.name.startswith("_sysconfigdata")
        and not file.parent.name.startswith("config-")
    ]
    if not files:
        raise UserError(f"the corpus stdlib is empty: no Python source below {root}")
    version = f"{platform.python_implementation()} {platform.python_version()}"
    return CorpusListing(version, root, files)


def _find_debian_docs(corpus: str, pattern: str, apt: str) -> CorpusListing:
    """Returns the .rst files of the newest installed version of a doc package."""
    roots = [root for root in DEBIAN_DOCS.glob(pattern) if root.is_dir()]
    if not roots:
        raise UserError(
            f"the corpus {corpus} is not installed; run: sudo apt install {apt}"
        )
    root = max(roots, key=lambda root: [int(n) for n in re.findall(r"\d+", str(root))])
    is_rst = re.compile(r"\.rst(\.txt)?(\.gz)?$").search
    files = [file for file in _walk(root, {"translations"}) if is_rst(file.name)]
    if not files:
        raise UserError(f"the corpus {corpus} is empty: no .rst files below {root}")
    package = root.relative_to(DEBIAN_DOCS).parts[0]
    version = _package_version(package) or _digest(root, files)
    return CorpusListing(f"{package} {version}", root, files)


def _package_version(package: str) -> str | None:
    """Parses the changelog's first line, such as `linux (6.1.192-2) stable; ...`."""
    changelog = DEBIAN_DOCS / package / "changelog.Debian.gz"
    if not changelog.exists():
        return None
    with (
        wrap_read_errors(changelog),
        gzip.open(changelog, "rt", encoding="utf-8") as file,
    ):
        match = re.search(r"\((\S+)\)", file.readline())
    return match and match[1]


def _walk(root: Path, skip: Set[str] = frozenset()) -> list[Path]:
    """Returns the non-hidden files under `root`, sorted by relative path."""

    def reraise(error: OSError) -> None:  # os.walk ignores errors by default
        raise error

    paths = []
    for folder, folders, files in os.walk(root, onerror=reraise):
        folders[:] = [f for f in folders if f not in skip and not f.startswith(".")]
        paths += [Path(folder, file) for file in files if not file.startswith(".")]
    return sorted(paths, key=lambda file: file.relative_to(root).as_posix())


def _is_text(file: AnyPath) -> bool:
    suffixes = {*TEXT_SUFFIXES, *RECORD_SUFFIXES}
    return format_suffix(file) in suffixes and file.name not in METADATA_FILES


def _digest(root: AnyPath, files: Sequence[AnyPath]) -> str:
    digest = hashlib.sha256()
    for file in files:
        with wrap_read_errors(file):
            status = file.stat()
        name = _relative_name(file, root)
        # A bucket's times have whole seconds, but its entity tags follow the content.
        changed = getattr(status, "etag", None) or status.st_mtime_ns
        digest.update(os.fsencode(f"{name}\0{status.st_size}\0{changed}\0"))
    return digest.hexdigest()[:16]
