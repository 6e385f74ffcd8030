"""Finds a corpus by name, path or URL, and decides which of its files are read.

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

import contextlib
import gzip
import hashlib
import itertools
import os
import platform
import re
import sysconfig
from collections.abc import Callable, Sequence, Set
from pathlib import Path

from jaxlab.data import hf_datasets, walk
from jaxlab.data import manifest as reasons
from jaxlab.data.chat import Conversation
from jaxlab.data.documents import CorpusFile, ReadOptions, has_loss_mask, read_file
from jaxlab.data.manifest import Entry, Manifest
from jaxlab.data.readers import RECORD_SUFFIXES, format_suffix, wrap_read_errors
from jaxlab.data.report import Report
from jaxlab.data.sharded_array import map_files
from jaxlab.data.splits import assign_files, split_from_name
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, as_path, is_url
from jaxlab.system import releases
from jaxlab.system.files import absolute_path

BUILTIN_CORPORA = ("stdlib", "pydocs", "linuxdocs")
SUFFIXES_SINCE_0_9 = frozenset(
    # Prose
    ".adoc .asc .asciidoc .creole .dbk .dita .dj .docbook .latex .ltx .markdown .mdoc"
    " .mdown .mdx .mediawiki .mkd .myst .pod .qmd .rdoc .rest .rmd .sgml .texi .texinfo"
    " .textile .typ .wiki .xhtml"
    # Source code
    " .bash .cjs .clj .cs .cuh .cxx .dart .erl .ex .exs .f90 .hh .hs .jsx .kt .mjs .ml"
    " .php .pl .pm .ps1 .scala .scss .svelte .swift .tsx .vue .zig .zsh".split()
)
"""Suffixes that are skipped when a run begun before 0.9 resumes."""
TEXT_SUFFIXES = SUFFIXES_SINCE_0_9 | frozenset(
    ".txt .text .md .rst .org .tex .html .htm .xml .py .pyi .c .h .cc .cpp"
    " .hpp .cu .java .js .ts .go .rs .jl .r .rb .lua .sh .sql .css".split()
)
"""Suffixes that are read from a folder, in addition to `RECORD_SUFFIXES`."""

METADATA_FILES = ("dataset_info.json", "dataset_dict.json", "state.json")
"""Metadata files that `datasets` writes next to the data."""

TABLE_SUFFIXES = (".json", ".csv", ".tsv")
"""A folder may also have files with these suffixes for other purposes."""

RUN_MARKERS = (
    ("versions.json", "lock"),
    ("versions.json", "checkpoints"),
    ("lock", "monitor"),  # while the run starts
    ("lock", "health"),
)
"""A folder that has one of these pairs of entries is the folder of a run."""

_SCRIPT_BYTES = 2**16
"""Text up to this size accompanies a data set, however few its conversations are."""

READER_VERSION = 7
"""Stored with token files; raising it has cached conversations tokenized again."""

DEBIAN_DOCS = Path("/usr/share/doc")


def find_corpus(corpus: str, release: str = releases.CURRENT) -> Manifest:
    """Returns the manifest of a corpus of text, as a run of `release` reads it."""
    return select_text(list_entries(corpus, release), release)


def list_entries(corpus: str, release: str) -> Manifest:
    """Walks a corpus once, whatever its files hold; raises UserError if it is missing.

    The manifest skips only what is hidden or no readable file.
    """
    if corpus == "stdlib":
        return _find_stdlib()
    if corpus == "pydocs":
        return _find_debian_docs(corpus, "python3.*-doc/html/_sources", "python3-doc")
    if corpus == "linuxdocs":
        return _find_debian_docs(corpus, "linux-doc*/Documentation", apt="linux-doc")
    if is_hub_dataset(corpus):
        folder, commit = hf_datasets.fetch_dataset(corpus)
        entries = walk.walk_folder(folder, follow_links=False)
        return Manifest(corpus, folder, entries, "hub", commit)
    path = as_path(corpus)
    with wrap_read_errors(path):
        return _list_path(corpus, path, release)


def _list_path(corpus: str, path: AnyPath, release: str) -> Manifest:
    is_earlier = releases.is_before(release, "0.9")
    if isinstance(path, Path):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            path.stat()  # `is_dir` and `exists` hide every other error
        if path.is_dir():
            entries = walk.walk_folder(path, follow_links=not is_earlier)
            return Manifest(corpus, path, entries, "folder")
    elif (entries := walk.walk_bucket(path)) or not path.key:
        return Manifest(corpus, path, entries, "folder")
    # A local file may also be a pipe or a device.
    if path.exists() if isinstance(path, Path) else path.is_file():
        entry = walk.describe_file(path, path.parent)
        return Manifest(corpus, path.parent, [entry], "file")
    if matches := walk.match_glob(path, repeat_folders=is_earlier):
        return Manifest(corpus, *matches, "glob")
    raise UserError(
        f'no corpus "{corpus}": it is not a file, a folder, a matching glob'
        f" or one of {', '.join(BUILTIN_CORPORA)}"
    )


def select_text(manifest: Manifest, release: str) -> Manifest:
    """Skips the entries of `list_entries` that a run of `release` reads no text from.

    Raises:
        UserError: a subfolder is unreadable, or no file is left.
    """
    if manifest.kind in ("folder", "glob") and not releases.is_before(release, "0.10"):
        manifest = _skip_runs(manifest)
    if manifest.kind in ("folder", "hub"):
        # A clone often has links to files that are yet to be built.
        _check_readable([entry for entry in manifest.entries if entry.is_folder])
        is_earlier = releases.is_before(release, "0.9")
        manifest = manifest.skip(lambda entry: _check_name(entry.path, is_earlier))
        if not manifest.used:
            raise _explain_no_text(manifest)
    if manifest.kind not in ("folder", "glob"):
        return manifest
    files = [entry.path for entry in manifest.used]
    with wrap_read_errors(manifest.root):
        is_whole = manifest.kind == "folder"
        kept = set(hf_datasets.select_files(manifest.root, files, is_whole))
    return manifest.skip(lambda x: "" if x.path in kept else reasons.OUTSIDE_DATASET)


def _skip_runs(manifest: Manifest) -> Manifest:
    """Skips the files in the folders of runs, which grow while they train."""
    names = {f"/{entry.name}" for entry in manifest.entries}
    folders = {name[: x.start()] for name in names for x in re.finditer("/", name)}

    def exists(folder: str, child: str) -> bool:
        name = f"{folder}/{child}"
        if manifest.kind == "folder":
            return name in names or name in folders
        # A glob lists only its matches, and may name files of a run on purpose.
        return bool(folder) and (manifest.root / name[1:]).exists()

    def is_run(folder: str) -> bool:
        return any(exists(folder, a) and exists(folder, b) for a, b in RUN_MARKERS)

    verdicts = map_files(is_run, folders, is_url(manifest.root))
    runs = tuple(f"{folder}/" for folder in itertools.compress(folders, verdicts))
    return manifest.skip(
        lambda x: reasons.RUN_FOLDER if f"/{x.name}".startswith(runs) else ""
    )


def select_conversations(manifest: Manifest, options: ReadOptions) -> Manifest:
    """Skips the README, scripts and other plain text of a folder of conversations.

    Of a glob's matches, only READMEs are skipped. A few records in a corpus of text,
    such as the fixtures of a repository, do not make it one of conversations.

    Raises:
        UserError: the folder has more plain text than conversations.
    """
    records = {x for x in manifest.used if format_suffix(x.path) in RECORD_SUFFIXES}
    texts = set(manifest.used) - records
    readmes = {x for x in texts if x.path.name.lower().startswith("readme")}
    skipped = texts if manifest.kind == "folder" else readmes
    record_bytes = sum(x.size for x in records)
    text_bytes = sum(x.size for x in skipped - readmes)
    if not skipped or text_bytes > 100 * record_bytes:
        return manifest
    largest = sorted(records, key=lambda x: (-x.size, x.name))[:4]
    chats = next((x for x in largest if _has_conversations(x, options)), None)
    if chats is None:
        return manifest
    if text_bytes > max(record_bytes, _SCRIPT_BYTES):
        raise UserError(
            f"{manifest.corpus} has conversations, in {chats.name}, but more plain text"
            f" ({text_bytes:,} bytes): name the files to train on with a glob, such as"
            f" '{manifest.root / '**' / f'*{chats.path.suffix}'}'"
        )
    return manifest.skip(lambda x: reasons.NO_CONVERSATIONS if x in skipped else "")


def _has_conversations(entry: Entry, options: ReadOptions) -> bool:
    """Returns whether a file's first document is one; tokenizing reports any error."""
    options = options._replace(render=lambda messages, notes: [Conversation("any")])
    with contextlib.suppress(UserError):
        for document in read_file(CorpusFile(entry.path, entry.name), options):
            return has_loss_mask(document.text)
    return False


def _check_name(file: AnyPath, is_earlier_release: bool) -> str:
    """Returns the reason to skip a folder's file of this name; "" to read it."""
    suffix = format_suffix(file)
    if file.name in METADATA_FILES:
        return reasons.METADATA
    if suffix not in TEXT_SUFFIXES and suffix not in RECORD_SUFFIXES:
        return reasons.OTHER_SUFFIX
    if is_earlier_release and suffix in SUFFIXES_SINCE_0_9:
        return reasons.LATER_SUFFIX
    return ""


def _check_readable(entries: Sequence[Entry]) -> None:
    for entry in entries:
        if entry.error:
            raise UserError(f"cannot read {entry.path}: {entry.error}")


def _explain_no_text(manifest: Manifest) -> UserError:
    skipped = [line.strip() for line in reasons.format_totals(manifest)][1:]
    return UserError(
        f"no text files in the folder {manifest.corpus}: "
        f"{'; '.join(skipped) or 'it is empty'}; use a glob such as"
        f" '{manifest.root / '**/*'}' to read files of any suffix"
    )


def corpus_version(corpus: str, release: str = releases.CURRENT) -> str:
    """Returns `compute_version` of a corpus; raises UserError if it is missing."""
    return compute_version(find_corpus(corpus, release))


def compute_version(manifest: Manifest) -> str:
    """Returns a string that changes when the used files of a corpus do.

    It is the interpreter or package version for a built-in corpus, the commit of a Hub
    dataset, and otherwise a digest of file names, sizes and modification times (in a
    bucket, entity tags).
    """
    if manifest.origin is not None:
        return manifest.origin
    digest = hashlib.sha256()
    for entry in manifest.used:
        digest.update(os.fsencode(f"{entry.name}\0{entry.size}\0{entry.stamp}\0"))
    return digest.hexdigest()[:16]


def has_records(manifest: Manifest) -> bool:
    """Returns whether any used file holds one document per record."""
    return any(format_suffix(entry.path) in RECORD_SUFFIXES for entry in manifest.used)


def list_files(
    manifest: Manifest, validation: Manifest | None = None
) -> list[CorpusFile]:
    """Returns the used files of a corpus and its validation corpus, with their splits.

    A file of `validation` is never also a training file. If `validation` is given, the
    files of the corpus that are named as a validation split are not used. If both are
    the same corpus, as in `jaxlab eval`, all files are held out.

    Raises:
        UserError: no file is left to train on.
    """
    files = _describe_files(manifest)
    if validation is not None:
        if absolute_name(validation.corpus) == absolute_name(manifest.corpus):
            return [file._replace(split="eval") for file in files]
        held_out = _describe_files(validation)
        held_out = [f for f in held_out if f.split == "eval"] or held_out
        taken = {_identify(file.path) for file in held_out}
        files = [
            file._replace(split="train" if file.split in (None, "train") else "test")
            for file in files
            if _identify(file.path) not in taken
        ] + [file._replace(split="eval") for file in held_out]
    if not any(file.split in (None, "train") for file in files):
        raise UserError(
            f"the corpus {manifest.corpus} has only validation and test files, which"
            " are never trained on: name a training file, and another one for"
            " --data.validation"
        )
    return files


def list_reserved(manifest: Manifest) -> list[CorpusFile]:
    """Returns a corpus's validation files, for the corpora that are mixed with it."""
    files = _describe_files(manifest)
    return [x._replace(split="reserved") for x in files if x.split == "eval"]


def _describe_files(manifest: Manifest) -> list[CorpusFile]:
    entries = manifest.used
    splits: list[str | None] = [None] * len(entries)
    if manifest.kind != "built-in":
        splits = assign_files([entry.name for entry in entries])
    total = sum(entry.size for entry in entries)

    def is_optional(entry: Entry, is_split: bool) -> bool:
        """Returns whether a file may be there for another purpose, such as a test."""
        suffix = format_suffix(entry.path)
        if suffix in TABLE_SUFFIXES:
            return len(entries) > 1
        if suffix in RECORD_SUFFIXES and (entry.size > _SCRIPT_BYTES or is_split):
            return False
        return manifest.kind == "folder" and entry.size < total / 2

    return [
        CorpusFile(
            path=entry.path,
            name=entry.name,
            split=split,
            optional=is_optional(entry, is_split=bool(split_from_name(entry.name))),
            size=entry.size,
        )
        for entry, split in zip(entries, splits, strict=True)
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
    # With the later suffixes, a name such as OWNER/wikipedia.pl would stop working.
    is_text = not _check_name(path, is_earlier_release=True)
    is_file = is_text or path.suffix == ".bin"
    return not is_file and hf_datasets.is_hub_dataset(corpus)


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


def _find_stdlib() -> Manifest:
    root = Path(sysconfig.get_path("stdlib"))
    # Skip third-party packages, tests and codec tables.
    skip = {"site-packages", "dist-packages", "test", "tests", "idle_test", "encodings"}

    def is_source(file: AnyPath) -> bool:
        # Generated at build time, so they differ between machines.
        is_generated = file.name.startswith("_sysconfigdata")
        is_generated |= file.parent.name.startswith("config-")
        return file.suffix == ".py" and not is_generated

    entries = _list_builtin(root, skip | {"__pycache__"}, is_source)
    if not entries:
        raise UserError(f"the corpus stdlib is empty: no Python source below {root}")
    version = f"{platform.python_implementation()} {platform.python_version()}"
    return Manifest("stdlib", root, entries, "built-in", version)


def _find_debian_docs(corpus: str, pattern: str, apt: str) -> Manifest:
    """Returns the .rst files of the newest installed version of a doc package."""
    roots = [root for root in DEBIAN_DOCS.glob(pattern) if root.is_dir()]
    if not roots:
        raise UserError(
            f"the corpus {corpus} is not installed; run: sudo apt install {apt}"
        )
    root = max(roots, key=lambda root: [int(n) for n in re.findall(r"\d+", str(root))])
    rst = re.compile(r"\.rst(\.txt)?(\.gz)?$")
    entries = _list_builtin(root, {"translations"}, lambda x: bool(rst.search(x.name)))
    if not entries:
        raise UserError(f"the corpus {corpus} is empty: no .rst files below {root}")
    manifest = Manifest(corpus, root, entries, "built-in")
    package = root.relative_to(DEBIAN_DOCS).parts[0]
    version = _package_version(package) or compute_version(manifest)
    return manifest._replace(origin=f"{package} {version}")


def _list_builtin(
    root: Path, excluded: Set[str], is_member: Callable[[AnyPath], bool]
) -> list[Entry]:
    """Returns the files that define a built-in corpus; the others are no part of it."""
    entries = walk.walk_folder(root, follow_links=False, excluded=excluded)
    entries = [x for x in entries if x.is_folder or is_member(x.path)]
    _check_readable(entries)
    return [entry for entry in entries if not entry.skipped]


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
