"""Loads any corpus as tokens: text, a folder of token files, shards, or a mixture."""

import functools
import json
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

from jaxlab import storage
from jaxlab.data import corpora, nanogpt
from jaxlab.data.chat import get_chat_template
from jaxlab.data.manifest import (
    MIXED_IN,
    NOT_A_SHARD,
    OTHER_SPLIT,
    Manifest,
    format_totals,
)
from jaxlab.data.readers import wrap_read_errors
from jaxlab.data.token_files import bin_files
from jaxlab.data.token_files.cache import (
    CacheEntry,
    Options,
    check_eval_fraction,
    read_meta,
    resolve_tokenizer,
)
from jaxlab.data.token_files.folder import MixedCorpus, Tokens, hash_json, open_tokens
from jaxlab.data.token_files.workers import Workers
from jaxlab.data.tokenizer import Tokenizer, bos_ids
from jaxlab.data.walk import describe_file
from jaxlab.errors import ConfigError, UserError
from jaxlab.system import releases


class _Source(NamedTuple):
    """A corpus that has been found; with neither field set, a folder of token files."""

    corpus: str
    text: Manifest | None = None
    shards: Manifest | None = None


def load(
    corpus: str,
    tokenizer: str = "bytes",
    *,
    eval_fraction: float = 0.01,
    text_field: str = "text",
    cache: str | storage.AnyPath | None = None,
    encoding: str | None = None,
    validation: str | None = None,
    columns: Sequence[str] = (),
    mix: Sequence[str] = (),
    hosts: tuple[int, int] = (0, 1),
    ray: str | None = None,
    verify: bool = False,
    keep_outdated: bool = False,
    before_bpe: Callable[[int], None] | None = None,
    split_by_line: bool = False,
    release: str = releases.CURRENT,
) -> Tokens:
    """Opens a corpus as tokens, and tokenizes it first if it is text.

    Args:
        corpus: anything that `prepare` accepts, a folder that it returned, or a file,
            folder or glob of llm.c or nanoGPT `.bin` shards; local or in a bucket.
        tokenizer: as in `prepare`. A tokenizer.json, or nanoGPT's meta.pkl, beside
            token files replaces the default.
        eval_fraction: as in `prepare`. Of shards without a validation split, this
            fraction of the tokens is held out at the end.
        text_field: as in `prepare`.
        cache: as in `prepare`.
        encoding: as in `prepare`.
        validation: a separate evaluation corpus, of any of these kinds.
        columns: as in `prepare`.
        mix: "CORPUS=FRACTION" for each further corpus, which supplies that fraction of
            the training sequences (see `train_batches`). All use `corpus`'s tokenizer.
        hosts: as in `prepare`.
        ray: as in `prepare`.
        verify: as in `open_tokens`.
        keep_outdated: use the cached token files of jaxlab 0.2 even if their records
            would now be read differently, as a run that began with them must.
        before_bpe: called with the requested vocabulary size before BPE is trained on
            a large text, to start work for the cores that this leaves idle.
        split_by_line: put all JSON records of one line into the same split, as a run
            that began with jaxlab 0.7 or earlier must.
        release: read and split the files as this release of jaxlab did, such as "0.8",
            as a run that began with it must.

    Raises:
        UserError: a corpus cannot be read, or was written with another tokenizer.

    Examples:
        >>> import numpy as np
        >>> from jaxlab import data
        >>> np.frombuffer(b"to be " * 50, np.uint8).astype("uint16").tofile("train.bin")
        >>> tokens = data.load("train.bin", eval_fraction=0.1)
        >>> len(tokens.train), tokens.tokenizer.decode(tokens.eval[:5])
        (270, 'to be')
    """
    check_eval_fraction(eval_fraction)
    fractions = _parse_mix(mix)
    options = Options(
        eval_fraction=eval_fraction,
        text_field=text_field,
        encoding=encoding,
        columns=tuple(columns),
        cache=cache,
        workers=Workers(*hosts, ray, before_bpe),
        verify=verify,
        keep_outdated=keep_outdated,
        split_by_line=split_by_line,
        release=release,
    )
    find_source = functools.cache(lambda name: _find_source(name, release))
    others = [find_source(name) for name, _ in fractions]
    source = _mark_mixed_in(find_source(corpus), others)
    held_out = None if validation is None else find_source(validation)
    tokens = _load_corpus(source, tokenizer, held_out, options)
    if held_out is None:
        options = options._replace(main=source.text, main_rule=_get_rule(tokens))
    mixed = []
    for other, (name, fraction) in zip(others, fractions, strict=True):
        loaded = _load_alike(other, tokens, options, held_out)
        mixed.append(MixedCorpus(name, fraction, loaded))
    if not mixed:
        return tokens
    return tokens._replace(meta=tokens.meta | {"mix": tuple(mixed)})


def _get_rule(tokens: Tokens) -> Any:
    """Returns the rule by which today's reader has split a corpus of conversations."""
    meta = tokens.meta
    is_current = meta.get("reader") == corpora.READER_VERSION
    is_by_rule = meta.get("split") == "document" and meta.get("split_by") == "content"
    has_rule = is_current and is_by_rule and meta["conversations"]
    return meta.get("rule") if has_rule else None


def _parse_mix(mix: Sequence[str]) -> list[tuple[str, Fraction]]:
    fractions = []
    for entry in mix:
        name, _, text = entry.rpartition("=")
        try:
            fraction = Fraction(str(float(text)))
        except ValueError:
            fraction = Fraction(0)
        if not name or not 0 < fraction < 1:
            raise ConfigError(
                f'--data.mix has "{entry}"; write CORPUS=FRACTION with a fraction'
                " between 0 and 1, such as code=0.2"
            )
        fractions.append((name, fraction))
    if (total := sum(fraction for _, fraction in fractions)) >= 1:
        raise ConfigError(
            f"the fractions of --data.mix add up to {float(total):g}; they must stay"
            " below 1, since --data.corpus gets the rest"
        )
    return fractions


def _find_source(corpus: str, release: str) -> _Source:
    """Walks a corpus once, and decides whether it holds text or tokens."""
    if _is_token_folder(corpus):
        return _Source(corpus)
    manifest = corpora.list_entries(corpus, release)
    with wrap_read_errors(manifest.root):
        shards = _select_shards(manifest)
    if shards is not None:
        return _Source(corpus, shards=shards)
    return _Source(corpus, text=corpora.select_text(manifest, release))


def _mark_mixed_in(source: _Source, others: Sequence[_Source]) -> _Source:
    """Gives the skipped files that other corpora of the mixture read that reason."""
    paths = {entry.path for x in others if x.text for entry in x.text.used}
    if source.text is None or not paths:
        return source
    entries = [
        entry._replace(skipped=MIXED_IN)
        if entry.skipped and entry.path in paths
        else entry
        for entry in source.text.entries
    ]
    return source._replace(text=source.text._replace(entries=entries))


def _load_corpus(
    source: _Source, tokenizer: str, validation: _Source | None, options: Options
) -> Tokens:
    if source.shards is not None:
        tokens = _open_shards(source.shards, validation, tokenizer, options)
        if validation is not None and validation.shards is not None:
            return tokens
    elif source.text is None:
        tokens = _open_folder(source.corpus, tokenizer, options)
    elif validation is not None and validation.text is not None:
        return _tokenize(source.text, tokenizer, validation.text, options)
    else:
        tokens = _tokenize(source.text, tokenizer, None, options)
    return tokens if validation is None else _replace_eval(tokens, validation, options)


def _load_alike(
    source: _Source, main: Tokens, options: Options, validation: _Source | None = None
) -> Tokens:
    """Loads a further corpus with the tokenizer of `main`."""
    tokenizer = main.meta.get("tokenizer_source", main.meta["location"])
    tokens = _load_corpus(source, tokenizer, validation, options)
    if tokens.tokenizer.fingerprint != main.tokenizer.fingerprint:
        raise UserError(
            f"{source.corpus} was tokenized with another tokenizer than"
            f" {main.meta['location']}: tokenize both with the same one"
        )
    return tokens


def _tokenize(
    manifest: Manifest, tokenizer: str, validation: Manifest | None, options: Options
) -> Tokens:
    entry = CacheEntry(manifest, tokenizer, validation, options)
    tokens = open_tokens(entry.fill(), verify=options.verify)
    tokens.meta["manifest"] = entry.account_for_files(tokens.meta)
    if isinstance(entry.tokenizer, int):  # BPE that was trained on this corpus
        return tokens
    # The cache labels further corpora by it.
    tokens.meta["tokenizer_source"] = tokenizer
    # The folder's copy has the settings of whichever model filled the cache.
    return tokens._replace(tokenizer=entry.tokenizer)


def _is_token_folder(corpus: str) -> bool:
    if corpus in corpora.BUILTIN_CORPORA:
        return False
    meta = read_meta(storage.as_path(corpus))
    return {"format", "tokenizer", "tokens"} <= meta.keys()


def _open_folder(corpus: str, tokenizer: str, options: Options) -> Tokens:
    """Opens the result of `prepare`, and checks that the options agree with it."""
    tokens = open_tokens(storage.as_path(corpus), verify=options.verify)
    stored = tokens.tokenizer
    requested = stored if tokenizer == "bytes" else resolve_tokenizer(tokenizer)
    if (
        stored.vocab_size > requested
        if isinstance(requested, int)
        else stored.fingerprint != requested.fingerprint
    ):
        raise UserError(
            f"the token files in {corpus} were not written with the tokenizer"
            f" {tokenizer}: omit --data.tokenizer, or tokenize the text again with it"
        )
    names = "eval_fraction", "text_field", "encoding", "columns"
    tokens.meta["notes"] = _list_unused(options, names, tokens.meta)
    if isinstance(requested, int):
        return tokens
    if setting := _find_conflict(tokens, requested):
        tokens.meta["notes"].append(
            f"warning: the tokens have another {setting} than {tokenizer}, so the model"
            " gets the token folder's tokenizer; to keep its own, train on the text"
        )
        return tokens
    return tokens._replace(tokenizer=requested)


def _find_conflict(tokens: Tokens, tokenizer: Tokenizer) -> str | None:
    """Returns a setting with which `tokenizer` would have written other tokens."""
    stored = tokens.tokenizer
    if bos_ids(stored) != bos_ids(tokenizer):
        return "BOS token"
    has_conversations = tokens.flags("train") is not None
    if has_conversations and get_chat_template(stored) != get_chat_template(tokenizer):
        return "chat template"
    return None


def _list_unused(
    options: Options, names: Sequence[str], applied: dict[str, Any]
) -> list[str]:
    """Returns a note for each option that has no effect on an already tokenized corpus.

    Only the options in `names` are checked. An option gets no note if it has its
    default, or the value in `applied`, which holds the options with which the corpus
    was tokenized.
    """
    values = {name: getattr(options, name) for name in names}
    return [
        f"--data.{name.replace('_', '-')} has no effect on a tokenized corpus"
        for name, value in values.items()
        if value != Options._field_defaults[name]
        and json.dumps(value) != json.dumps(applied.get(name))
    ]


def _select_shards(manifest: Manifest) -> Manifest | None:
    """Returns a manifest that uses only `.bin` shards; None for a corpus of text."""
    if manifest.kind == "folder":
        shards = bin_files.find_in_folder(manifest)
    elif manifest.kind in ("file", "glob"):
        bin_files.check_suffix(storage.as_path(manifest.corpus))
        shards = [entry.path for entry in manifest.used]
        if any(file.suffix != ".bin" for file in shards):
            return None
    else:
        return None
    if not shards:
        return None
    # A split's folder may be a link that the walk has not followed.
    entries = {entry.path: entry for entry in manifest.entries}
    used = [describe_file(file, manifest.root) for file in shards]
    for file in shards:
        entries.pop(file, None)
        entries.pop(file.parent, None)
    others = manifest._replace(entries=[*entries.values()]).skip(lambda _: NOT_A_SHARD)
    return manifest._replace(entries=[*used, *others.entries])


def _open_shards(
    manifest: Manifest, validation: _Source | None, tokenizer: str, options: Options
) -> Tokens:
    """Opens `.bin` shards, which are split by their names or else by position."""
    corpus = manifest.corpus
    files = [entry.path for entry in manifest.used]
    validation_files = []
    if validation is not None and validation.shards is not None:
        validation_files = [entry.path for entry in validation.shards.used]
    parent = files[0].parent
    if files[0].with_suffix(".flags").exists():
        raise UserError(
            f"{files[0]} has a loss mask beside it: pass the folder {parent}, which"
            " must have its meta.json"
        )
    if tokenizer == "bytes":
        tokenizer = _find_tokenizer([parent, storage.as_path(corpus)], options.release)
    resolved = resolve_tokenizer(tokenizer)
    if isinstance(resolved, int):
        raise ConfigError(
            f"{corpus} holds token ids, so {tokenizer} cannot be trained on it: pass"
            " the tokenizer that wrote them with --data.tokenizer"
        )
    train_files, eval_files = _split_shards(files, validation_files)
    if not train_files and not eval_files:
        raise UserError(
            f"{corpus} has only test shards, which are never trained on: to evaluate on"
            " them, pass them with --data.validation"
        )
    with wrap_read_errors(storage.as_path(corpus)):
        train = bin_files.open_shards(train_files, resolved.vocab_size)
        held_out = bin_files.open_shards(eval_files, resolved.vocab_size)
    by_files = bool(eval_files or validation)
    if not by_files:
        size = max(round(len(train) * options.eval_fraction), 2)
        held_out = train.select([(len(train) - size, len(train))])
        train = train.select([(0, len(train) - size)])
    notes = _list_unused(options, ("text_field", "encoding", "columns"), {})
    used = {*train_files, *eval_files}
    manifest = manifest.skip(lambda x: "" if x.path.resolve() in used else OTHER_SPLIT)
    splits = {"train": train, "eval": held_out}
    meta = {
        "location": corpus,
        "tokenizer_source": tokenizer,
        "split": "files" if by_files else "position",
        "tokens": {split: len(ids) for split, ids in splits.items()},
        "shards": {split: len(ids.shards) for split, ids in splits.items()},
        "content": {split: bin_files.hash_ids(ids) for split, ids in splits.items()},
        "manifest": list(format_totals(manifest)),
        "notes": notes,
    }
    return Tokens(train, held_out, resolved, meta)


def _find_tokenizer(folders: Sequence[storage.AnyPath], release: str) -> str:
    """Returns the path of the tokenizer that is stored with shards, or else "bytes"."""
    for path in (folder / "tokenizer.json" for folder in folders):
        if path.is_file():
            return str(path)
    for path in (folder / nanogpt.META_FILE for folder in folders):
        if not releases.is_before(release, "0.10") and nanogpt.has_vocabulary(path):
            return str(path)
    return "bytes"


def _split_shards(
    files: Sequence[storage.AnyPath], validation: Sequence[storage.AnyPath]
) -> tuple[list[storage.AnyPath], list[storage.AnyPath]]:
    """Returns the resolved paths of the shards to train on, and to evaluate on."""
    splits = {file.resolve(): bin_files.get_split(file) or "train" for file in files}
    named = [file for file in validation if bin_files.get_split(file) == "eval"]
    held_out = [file.resolve() for file in named or validation]
    held_out = held_out or [file for file, split in splits.items() if split == "eval"]
    train = [f for f, split in splits.items() if split == "train" and f not in held_out]
    return train, held_out


def _replace_eval(tokens: Tokens, validation: _Source, options: Options) -> Tokens:
    """Evaluates on all of another corpus, which is read into memory."""
    other = _load_alike(validation, tokens, options)
    if other.meta["content"]["train"] == tokens.meta["content"]["train"]:
        return tokens  # the same corpus, which has its own held-out split
    ids = np.concatenate([other.train[:], other.eval[:]])
    parts = [f[:] for f in map(other.flags, ("train", "eval")) if f is not None]
    flags = np.concatenate(parts) if parts else None
    meta: dict[str, Any] = tokens.meta | {"split": "files", "split_rule": None}
    meta["flags"] = {"train": tokens.flags("train"), "eval": flags}
    meta["content"] = meta["content"] | {"eval": hash_json(other.meta["content"])}
    meta["tokens"] = {"train": len(tokens.train), "eval": len(ids)}
    totals = [f"validation {line}" for line in other.meta.get("manifest", ())[:1]]
    details = other.meta.get("manifest", ())[1:]
    meta["manifest"] = [*meta.get("manifest", ()), *totals, *details]
    for unit in {"documents", "shards"} & meta.keys():
        meta[unit] = {"train": meta[unit]["train"]}
    if len(tokens.eval):
        note = f"not used: the corpus's own {len(tokens.eval):,} held-out tokens"
        meta["notes"] = [*meta.get("notes", ()), note]
    return Tokens(tokens.train, ids, tokens.tokenizer, meta)
