"""Reads the character vocabulary in nanoGPT's `meta.pkl`, without unpickling it.

nanoGPT (data/shakespeare_char/prepare.py) pickles a dict whose entry `itos` maps each
id to its character, and whose entry `stoi` is the inverse.
"""

import itertools
import json
import pickletools
from collections.abc import Iterator

from jaxlab.data import bpe
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath

META_FILE = "meta.pkl"


def has_vocabulary(path: AnyPath) -> bool:
    """Returns whether a `meta.pkl` exists, and gives the ids a meaning of their own."""
    return path.is_file() and any(x in path.read_bytes() for x in (b"itos", b"stoi"))


def read_tokenizer_json(path: AnyPath, eos: str) -> str:
    """Returns a `tokenizer.json` with the characters of a `meta.pkl`, at their ids.

    After them come the 256 bytes, which spell any other character, and `eos`.

    Raises:
        UserError: the file is unreadable, or does not have one character for each id.
    """
    try:
        characters = _parse_characters(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UserError(
            f"cannot read the vocabulary in {path}: {error}; pass the tokenizer.json of"
            " the ids with --data.tokenizer, or move that file away if they are bytes"
        ) from None
    names = [*characters, *(f"<0x{byte:02X}>" for byte in range(256)), eos]
    vocab = {name: i for i, name in enumerate(names)}
    spec = json.loads(bpe.to_tokenizer_json(vocab, [], eos))
    spec["pre_tokenizer"] = None
    spec["model"]["byte_fallback"] = True
    decoders = [{"type": "ByteFallback"}, {"type": "Fuse"}]
    spec["decoder"] = {"type": "Sequence", "decoders": decoders}
    return json.dumps(spec)


def _parse_characters(pickled: bytes) -> list[str]:
    """Returns the characters of `itos` by id; raises `ValueError` if it has others."""
    literals = _list_literals(pickled)
    entries = itertools.dropwhile(lambda literal: literal != "itos", literals)
    pairs = itertools.batched(itertools.islice(entries, 1, None), 2, strict=False)
    rows = itertools.takewhile(lambda pair: isinstance(pair[0], int), pairs)
    table = {i: character for i, character in rows}
    characters = [table.get(i) for i in range(len(table))]
    distinct = {x for x in characters if isinstance(x, str) and len(x) == 1}
    if not table or len(distinct) != len(table):
        raise ValueError("itos does not map each id from 0 on to its own character")
    return [str(character) for character in characters]


def _list_literals(pickled: bytes) -> Iterator[int | str]:
    """Yields the integers and strings of a pickle in order.

    A repeated string is stored as its index in the pickle's memo, and is looked up.
    """
    memo: dict[int | None, int | str | None] = {}
    literal = None
    for opcode, argument, _ in pickletools.genops(pickled):
        if opcode.name in ("MEMOIZE", "BINPUT", "LONG_BINPUT"):
            memo[len(memo)] = literal
            continue
        if opcode.name == "FRAME":  # may come between any two others
            continue
        literal = None
        if opcode.name in ("BINGET", "LONG_BINGET"):
            literal = memo.get(argument)
        elif opcode.stack_after in ([pickletools.pyint], [pickletools.pyunicode]):
            literal = argument
        if literal is not None:
            yield literal
