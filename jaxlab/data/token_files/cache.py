"""Finds a corpus's token files in the cache, and has missing ones written."""

import json
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab import storage
from jaxlab.data import corpora, hub
from jaxlab.data import manifest as reasons
from jaxlab.data.chat import get_chat_template
from jaxlab.data.documents import ReadOptions
from jaxlab.data.manifest import Entry, Manifest, describe_skipped_text, format_totals
from jaxlab.data.report import find_left_out
from jaxlab.data.token_files.earlier_readers import (
    choose_reader,
    is_outdated,
    reading_key,
    split_key,
)
from jaxlab.data.token_files.folder import hash_json
from jaxlab.data.token_files.job import is_complete, write_folder
from jaxlab.data.token_files.workers import Workers
from jaxlab.data.tokenizer import Tokenizer, bos_ids, byte_tokenizer, load_tokenizer
from jaxlab.errors import ConfigError, UserError
from jaxlab.system import logs, releases
from jaxlab.system.files import absolute_path

logger = logs.get_logger(__name__)

_KEY_FORMAT = 1  # changing it invalidates all token files


class Options(NamedTuple):
    """The arguments of `load` that apply to every corpus."""

    eval_fraction: float = 0.01
    text_field: str = "text"
    encoding: str | None = None
    columns: tuple[str, ...] = ()
    cache: str | storage.AnyPath | None = None
    workers: Workers = Workers()
    verify: bool = False
    keep_outdated: bool = False
    split_by_line: bool = False
    release: str = releases.CURRENT
    main: Manifest | None = None
    """A mixture's main corpus, whose validation rows the others must not train on."""
    main_rule: Any = None
    """The `rule` in that corpus's meta.json, by which the others are split too."""


def prepare(
    corpus: str,
    tokenizer: str = "bytes",
    *,
    eval_fraction: float = 0.01,
    text_field: str = "text",
    cache: str | storage.AnyPath | None = None,
    encoding: str | None = None,
    validation: str | None = None,
    columns: Sequence[str] = (),
    hosts: tuple[int, int] = (0, 1),
    ray: str | None = None,
) -> storage.AnyPath:
    """Tokenizes a corpus into a folder of token files, unless it is already cached.

    A document is held out if the hash of its text, or of a conversation's prompt, is
    below `eval_fraction` when scaled to [0, 1). Copies thus share a split, whatever the
    order of the rows. Each split gets at least one document; of a single document, the
    last `eval_fraction` of the characters is held out. If files are named as `train`,
    `validation` and `test` splits, `validation` is held out instead, its rows are left
    out of the other files, and `test` is ignored.

    The work is split by file and resumes after a kill; the tokens are the same however
    it was split. The folder is complete once it has a meta.json. Its name depends on
    the corpus, its version, the tokenizer and the split.

    Args:
        corpus: "stdlib", "pydocs", "linuxdocs"; a file, folder or glob; or a Hub
            dataset, `OWNER/NAME[@REVISION][:CONFIG[:SPLIT]]`.
        tokenizer: "bytes", "bpe:N" (trains BPE with N ids on the training split), or a
            path or Hub name for `load_tokenizer`.
        eval_fraction: fraction to hold out, strictly between 0 and 1.
        text_field: the field or column that holds a record's text or token ids.
        cache: the cache folder or bucket URL; None: `$JAXLAB_CACHE`, else
            `~/.cache/jaxlab`.
        encoding: the text encoding; None: detect by byte-order mark, else UTF-8.
        validation: a separate evaluation corpus; None: hold out part of `corpus`.
        columns: "role=column" for columns that have none of the usual names.
        hosts: this host's index and the number of hosts that make the same call. Those
            that share the cache share the work.
        ray: the address of a Ray cluster to tokenize on, "auto" or "local".

    Returns:
        The folder, for `open_tokens`. A local one holds train.bin, eval.bin,
            tokenizer.json and meta.json. Models whose tokenizers give the same tokens
            share it, so only `load` returns the settings of this very `tokenizer`.

    Raises:
        ConfigError: the tokenizer or the fraction is invalid.
        UserError: the corpus cannot be read, or the cache cannot be written.

    Examples:
        >>> from pathlib import Path
        >>> from jaxlab import data
        >>> _ = Path("book.txt").write_text("to be or not to be. " * 50)
        >>> tokens = data.open_tokens(data.prepare("book.txt", cache="cache"))
        >>> tokens.tokenizer.decode(tokens.train[:12])
        'to be or not'
    """
    check_eval_fraction(eval_fraction)
    options = Options(
        eval_fraction, text_field, encoding, tuple(columns), cache, Workers(*hosts, ray)
    )
    manifest = corpora.find_corpus(corpus)
    held_out = None if validation is None else corpora.find_corpus(validation)
    entry = CacheEntry(manifest, tokenizer, held_out, options)
    folder = entry.fill()
    entry.account_for_files(read_meta(folder))
    return folder


class CacheEntry:
    """The place of a corpus in the cache; the arguments are those of `load`."""

    def __init__(
        self,
        manifest: Manifest,
        tokenizer: str,
        validation: Manifest | None,
        options: Options,
    ):
        self.tokenizer = resolve_tokenizer(tokenizer)
        self._options = options
        is_earlier = releases.is_before(options.release, "0.10")
        if not is_earlier:
            reading = ReadOptions(
                options.text_field, options.encoding, columns=options.columns
            )
            manifest = corpora.select_conversations(manifest, reading)
            if validation is not None:
                validation = corpora.select_conversations(validation, reading)
        self._manifests = {"files": manifest}
        if validation is not None and validation.corpus != manifest.corpus:
            self._manifests["validation files"] = validation
        files = corpora.list_files(manifest, validation)
        key = self._make_key(manifest, validation, [file.split for file in files])
        by_name = options.split_by_line or is_earlier
        main = None if by_name else options.main
        if main is not None and (reserved := corpora.list_reserved(main)):
            files += reserved
            key["reserved"] = [main.corpus, corpora.compute_version(main)]
        elif manifest.kind == "built-in" and validation is None:
            by_name = True  # so that all models are compared on the same files
        # Ray's workers have another working directory.
        self._files = [file._replace(path=_to_absolute(file.path)) for file in files]
        name = f"{Path(manifest.corpus).name} {Path(tokenizer).stem}"
        self._label = re.sub(r"\W+", "-", name).strip("-")[-64:]
        root = options.cache or os.environ.get("JAXLAB_CACHE") or "~/.cache/jaxlab"
        self._root = storage.as_path(root)
        if by_name:
            self._split_by = "line" if options.split_by_line else "record"
            key |= split_key(read_meta(self._locate(key)), files, self._split_by)
        else:
            self._split_by = key["split_by"] = "content"
            if options.main_rule is not None:
                key["main_rule"] = options.main_rule
        self._key = key

    def _make_key(
        self, manifest: Manifest, validation: Manifest | None, splits: list[str | None]
    ) -> dict[str, Any]:
        """Returns all that the tokens depend on, apart from the rule of the split."""
        options = self._options
        tokenizer = self.tokenizer
        key = {
            "format": _KEY_FORMAT,
            "corpus": corpora.absolute_name(manifest.corpus),
            "version": corpora.compute_version(manifest),
            "tokenizer": getattr(tokenizer, "fingerprint", tokenizer),
            "eval_fraction": options.eval_fraction,
            "text_field": options.text_field,
        }
        key |= reading_key(manifest, validation, splits, options.columns)
        if not isinstance(tokenizer, int) and (start := bos_ids(tokenizer)):
            key["start"] = start
        if template := get_chat_template(tokenizer):
            if corpora.has_records(manifest):  # which may be conversations
                key["template"] = hash_json(template)
        if options.encoding is not None:
            key["encoding"] = options.encoding
        if validation is not None:
            key["validation"] = [validation.corpus, corpora.compute_version(validation)]
        return key

    def fill(self) -> storage.AnyPath:
        """Returns the folder of token files, after writing it if necessary.

        The cached folder may come from a reader that renders the same records
        differently. A new folder is then written beside it. With `keep_outdated`, a
        folder of jaxlab 0.2 is used as it is, since a run that began with it needs the
        same tokens.
        """
        reader = choose_reader(self._options.release)
        folder = self._write_once(self._key, reader)
        meta = read_meta(folder)
        is_kept = self._options.keep_outdated and "report" not in meta
        if is_kept or not is_outdated(meta, reader):
            return folder
        return self._write_once(self._key | {"renewed": reader}, reader)

    def _write_once(self, key: dict[str, Any], reader: int) -> storage.AnyPath:
        folder = self._locate(key)
        try:
            if not is_complete(folder):
                write_folder(
                    folder,
                    key,
                    self._files,
                    self.tokenizer,
                    self._options.columns,
                    self._split_by,
                    self._options.workers,
                    reader,
                )
        except OSError as error:
            raise UserError(
                f"cannot write token files into {folder.parent}:"
                f" {error.strerror or error}; choose another folder with --cache or"
                " $JAXLAB_CACHE"
            ) from error
        return folder

    def account_for_files(self, meta: Mapping[str, Any]) -> list[str]:
        """Returns the manifests' totals, and warns if most of their text is skipped.

        `meta` is the filled folder's meta.json, which names the files that held no
        text. All else comes from the listing, and so is current for cached tokens too.
        """
        read = {str(file.path) for file in self._files if file.split != "test"}
        left_out = find_left_out(meta.get("left_out", {}).get("files", ()), read)

        def find_reason(entry: Entry) -> str:
            path = str(_to_absolute(entry.path))
            if path not in read:
                return reasons.OTHER_SPLIT
            if path in left_out:
                return reasons.LEFT_OUT
            return "" if entry.size else reasons.EMPTY

        lines = []
        for label, manifest in self._manifests.items():
            manifest = manifest.skip(find_reason)
            lines += format_totals(manifest, label)
            if message := describe_skipped_text(manifest):
                logger.warning(f"warning: {message}")
        return lines

    def _locate(self, key: dict[str, Any]) -> storage.AnyPath:
        return self._root / f"{self._label}-{hash_json(key)[:12]}"


def _to_absolute(path: storage.AnyPath) -> storage.AnyPath:
    if isinstance(path, Path) and not path.is_absolute():
        return absolute_path(path)
    return path


def read_meta(folder: storage.AnyPath) -> dict[str, Any]:
    """Returns meta.json; empty if it is unreadable, which `open_tokens` reports."""
    try:
        return dict(json.loads((folder / "meta.json").read_bytes()))
    except OSError, ValueError, TypeError:
        return {}


def check_eval_fraction(fraction: float) -> None:
    """Raises `ConfigError` unless both splits get a part of the corpus."""
    if not 0 < fraction < 1:
        raise ConfigError(
            f"the eval fraction is {fraction}; it must be between 0 and 1"
        )


def resolve_tokenizer(name: str) -> Tokenizer | int:
    """Returns the tokenizer, or the vocabulary size of a BPE tokenizer to train."""
    if name == "bytes":
        return byte_tokenizer()
    if match := re.fullmatch(r"bpe:(\d+)", name):
        return int(match[1])
    is_remote = storage.is_url(name) or hub.is_hub_name(name)
    if not is_remote and not storage.as_path(name).exists():
        raise ConfigError(
            f'no tokenizer "{name}": use bytes, bpe:4096 (trains BPE with that'
            " vocabulary size), the path of a tokenizer.json, or a Hub name OWNER/NAME"
        )
    return load_tokenizer(name)
