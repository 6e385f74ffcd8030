"""Describes a tokenized corpus: its start, its loss mask, and what is not used."""

from collections.abc import Iterator

import numpy as np

from jaxlab.data.packing import Overlong, choose_usual_length, find_spans
from jaxlab.data.prefixes import has_pairs, pack_examples
from jaxlab.data.report import Report, format_example
from jaxlab.data.token_files.folder import Tokens
from jaxlab.errors import UserError


def describe_corpus(
    tokens: Tokens,
    length: int | None = None,
    overlong: Overlong = "truncate",
    share_prefixes: bool = False,
    pack_len: int | None = None,
) -> Iterator[str]:
    """Yields summary lines: how the corpus starts, and which data was skipped.

    With a sequence `length`, they include how conversations are packed, and what
    `overlong` and `share_prefixes` remove; see `train_batches`.
    """
    ids = tokens.train[:96]
    ends = np.flatnonzero(ids[1:] == tokens.tokenizer.eos)  # llm.c puts EOS first
    yield f"starts with: {_preview(tokens, ids[: ends[0] + 1] if len(ends) else ids)}"
    if has_pairs(tokens.flags("train")):
        yield "preference pairs, for DPO: each has its chosen row first"
    yield from _describe_loss_mask(tokens)
    yield from tokens.meta.get("manifest", ())
    for note, count in tokens.meta.get("special", {}).items():
        yield f"{note}, in {count:,} texts"
    if tokens.meta["split"] == "files":
        yield "held out: the files of the validation split"
    left_out = tokens.meta.get("left_out", {})
    if "copies" in left_out:
        count = left_out["copies"]
        yield f"not used: {count:,} documents with a validation row's text or prompt"
    if "test" in left_out:
        yield f"not used: {left_out['test']:,} documents of the test split"
    if "report" in tokens.meta:
        yield from Report.from_json(tokens.meta["report"]).lines()
    else:
        yield from Report(skipped_files=left_out.get("files", [])).lines()
    yield from tokens.meta.get("notes", ())
    if length is not None:
        yield from _describe_packing(tokens, length, overlong, share_prefixes, pack_len)
    for name, fraction, other in tokens.mix:
        yield (
            f"mixed with {name}: {100 * float(fraction):g}% of the sequences, from"
            f" {len(other.train):,} tokens"
        )
        lines = describe_corpus(other, length, overlong, share_prefixes, pack_len)
        yield from (f"  {line}" for line in lines)


def first_eval_prompt(tokens: Tokens) -> np.ndarray | None:
    """Returns the prompt ids of the first held-out conversation, or None."""
    flags = tokens.flags("eval")
    if flags is None:
        return None
    starts, answers, _ = find_spans(flags)
    answers = np.setdiff1d(answers, starts, assume_unique=True)  # not plain text
    if not len(answers):
        return None
    return tokens.eval[starts[np.searchsorted(starts, answers[0]) - 1] : answers[0]]


def _preview(tokens: Tokens, ids: np.ndarray) -> str:
    """Returns a one-line preview of the ids' text, special tokens included."""
    decode = getattr(tokens.tokenizer, "spelled", tokens.tokenizer.decode)
    text = decode(ids).strip()
    return repr(text if len(text) <= 72 else text[:71] + "\u2026")


def _describe_loss_mask(tokens: Tokens) -> Iterator[str]:
    """Yields an example with its mask, and the count of those without a response."""
    flags = tokens.flags("train")
    if flags is None or not len(flags):
        return
    starts, answers, _ = find_spans(flags)
    if not len(answers):
        raise UserError(
            "no conversation has a response to train on: no message has the role"
            " assistant, or the chat template renders responses in an unsupported way"
        )
    documents = np.searchsorted(starts, answers, "right") - 1
    bounds = np.append(starts, [len(flags)])
    for document in documents[starts[documents] < answers][:1]:
        example = slice(*bounds[document : document + 2])
        yield from format_example(
            tokens.tokenizer, tokens.train[example], flags[example]
        )
    if count := len(starts) - len(np.unique(documents)):
        yield f"without a response to train on: {count:,} conversations"


def _describe_packing(
    tokens: Tokens, length: int, overlong: Overlong, share: bool, pack_len: int | None
) -> Iterator[str]:
    if (flags := tokens.flags("train")) is not None:
        _, packing = pack_examples(
            tokens.train, flags, length, overlong, share, pack_len
        )
        yield str(packing)
        usual = choose_usual_length(length, pack_len)
        if count := int((packing.lengths > usual).sum()):
            yield f"rows over {usual} tokens, which lengthen their steps: {count:,}"
    if (flags := tokens.flags("eval")) is not None and len(flags):
        share = share and has_pairs(flags)
        _, packing = pack_examples(tokens.eval, flags, length, overlong, share)
        if not (packing.sequences or has_pairs(flags)):
            yield f"held out: no response fits into {length} tokens, so they are split"
        elif packing.lost_targets:
            yield f"held out: {packing}"
