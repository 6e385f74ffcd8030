"""Tokenizes a corpus ahead of time; training otherwise does so on first use.

jaxlab data stdlib
jaxlab data book.txt --tokenizer bpe:4096
jaxlab data 'shards/*.parquet' --text-field content
jaxlab data s3://bucket/text --cache s3://bucket/tokens --ray auto
"""

from dataclasses import dataclass
from typing import Annotated, Literal

import tyro

from jaxlab import data
from jaxlab.errors import ConfigError
from jaxlab.system.flags import parse_options, program_name


@dataclass(frozen=True)
class Arguments:
    """Tokenizes a corpus into token files, unless they are already cached."""

    corpus: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="CORPUS")]
    """corpus to tokenize: stdlib (Python's standard library), pydocs or linuxdocs
    (Debian packages), or a folder, glob or file: plain text, or .jsonl, .json, .csv,
    .tsv, .parquet, .arrow with one document per record; may be compressed. Token files
    and .bin shards are checked and described. May be an s3:// or gs:// URL, a folder
    that `datasets` saved, or a Hub dataset: OWNER/NAME[@REVISION][:CONFIG[:SPLIT]]
    """
    tokenizer: str = "bytes"
    """bytes; bpe:4096 (trains BPE with that vocabulary size on the corpus); the path
    of a tokenizer.json; or a Hub name
    """
    eval_fraction: float = 0.01
    """fraction of the documents held out for evaluation"""
    text_field: str = "text"
    """field or column with a record's text or ids; may be nested: message.text"""
    encoding: str | None = None
    """text encoding, such as cp1252; None: by byte-order mark, else UTF-8"""
    validation: str | None = None
    """separate evaluation corpus; None: the validation split if files are named train
    and validation, else a fraction of the documents
    """
    cache: str | None = None
    """folder or bucket URL for token files; None: $JAXLAB_CACHE, or ~/.cache/jaxlab"""
    verify: bool = False
    """also verify the checksums of files over 1 GiB (smaller ones always are)"""
    columns: tuple[str, ...] = ()
    """ROLE=COLUMN for columns with unusual names, such as prompt=Frage"""
    mix: tuple[str, ...] = ()
    """further corpora to tokenize with the same tokenizer, each as CORPUS=FRACTION"""
    seq_len: int | None = None
    """sequence length: also report how conversations are packed, truncated and dropped
    """
    overlong: Literal["truncate", "drop", "split"] = "truncate"
    """conversations longer than --seq-len: truncate at a turn, drop, or split"""
    hosts: int = 1
    """number of hosts that run this command and share the work through --cache"""
    host: int = 0
    """this host's index, from 0"""
    ray: str | None = None
    """tokenize on a Ray cluster: HOST:PORT, auto, or local (starts one)"""


def main(arguments: list[str]) -> None:
    """Prepares and verifies the token files, and prints a summary."""
    args = parse_options(Arguments, arguments, program_name("data"))
    if args.seq_len is not None and args.seq_len < 1:
        raise ConfigError(f"--seq-len is {args.seq_len}; it must be at least 1")
    if args.seq_len is None and args.overlong != "truncate":
        raise ConfigError(f"--overlong {args.overlong} needs --seq-len")
    tokens = data.load(
        args.corpus,
        args.tokenizer,
        eval_fraction=args.eval_fraction,
        text_field=args.text_field,
        cache=args.cache,
        encoding=args.encoding,
        validation=args.validation,
        columns=args.columns,
        mix=args.mix,
        hosts=(args.host, args.hosts),
        ray=args.ray,
        verify=args.verify,
    )
    print(tokens.meta["location"])
    unit = "documents" if "documents" in tokens.meta else "shards"
    for split in ("train", "eval"):
        count = tokens.meta[unit].get(split)
        noun = unit.removesuffix("s") if count == 1 else unit
        within = "" if count is None else f" in {count:,} {noun}"
        print(f"{split}: {tokens.meta['tokens'][split]:,} tokens{within}")
    print(f"vocabulary: {tokens.tokenizer.vocab_size:,}")
    for line in data.describe_corpus(tokens, args.seq_len, args.overlong, True):
        print(line)
