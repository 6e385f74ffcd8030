"""Sizes the steps of a run whose batch size is open, by the rows of its corpus.

A small file gets a step for every eight rows, as in TRL. A larger one gets the config's
number of sequences, which are as long as nearly all of its rows. So in both cases the
longest row does not decide the number of steps; see `data.long_rows`.
"""

import bisect
import dataclasses
import math
from typing import Any

import jax
import numpy as np

from jaxlab import config, data
from jaxlab.core.model import build_model
from jaxlab.data.packing import LENGTH_UNIT, round_up
from jaxlab.system.auto import is_auto
from jaxlab.training import resume
from jaxlab.training.inputs import resolve, rows

ROWS_PER_STEP = 8
AMPLE_STEPS = 200
"""An epoch of this many steps may have more rows in each."""
TOLERANCE = 0.95
"""The fraction of the target's steps that is enough."""
RARE_ROWS = 2
RARE_FRACTION = 0.001
"""The longest rows, in this number and this fraction, do not decide the length."""
LONG_FACTOR = 2
"""In a small file, a shape of their own repays its compilation only for rows that are
so many times as long as the others."""


def resolve_step(
    run: config.Run, tokens: data.Tokens, device: Any, resumes: bool
) -> config.Run:
    """Resolves the lengths, the sharing of prefixes and the batch size.

    Raises:
        UserError: as `resolve.resolve_seq_len` does.
    """
    text_length = run.seq_len
    has_text = any(x.flags("train") is None for x in rows.list_corpora(tokens))
    may_lengthen = is_auto(run, "seq_len") and run.init.path and not has_text
    context = resolve.read_context(run.init) if may_lengthen else 0
    run = resolve.resolve_seq_len(run, tokens)
    if not resumes:
        run = rows.choose_sharing(run, tokens, device)

    is_open = is_auto(run, "batch_size") and not run.island  # peers have other rows
    if (stored := resume.read_resumed_json(run)) is not None:
        pack_len = run.data.pack_len or stored["data"].get("pack_len")
        return _with_step(run, stored["batch"] if is_open else run.batch_size, pack_len)
    if not is_open:
        return run
    shortest = min(text_length, run.seq_len) if has_text else 1
    longest = max(context - context % LENGTH_UNIT, run.seq_len)
    return _fit_step(run, tokens, range(shortest, longest + 1))


def _fit_step(run: config.Run, tokens: data.Tokens, lengths: range) -> config.Run:
    """Chooses the batch size, and a `pack_len` among the `lengths`."""
    corpora = [rows.measure_rows(run, x) for x in rows.list_corpora(tokens)]
    corpora = [np.sort(sizes) for sizes in corpora]
    fraction = 1 - sum(other.fraction for other in tokens.mix)
    target = min(float(len(corpora[0]) / fraction) / ROWS_PER_STEP, AMPLE_STEPS)
    # A user's model may need one length, and a tensor-parallel one a divisible length.
    is_flexible = (
        isinstance(run.model, config.GPT) and not LENGTH_UNIT % run.mesh.tensor
    )
    if run.data.pack_len or not is_flexible:
        return _halve_batch(run, tokens, target)

    common = max(lengths[0], *map(_find_common_length, corpora))
    rounded = round_up(common, resolve.LENGTH_MULTIPLE)
    large = _with_step(run, run.batch_size, rounded if rounded < run.seq_len else None)
    large = _halve_batch(large, tokens, target=0.0)
    if not target or _count_steps(large, tokens) >= AMPLE_STEPS:
        return large

    all_sizes = np.concatenate(corpora)
    least = max(common, int(all_sizes[all_sizes <= LONG_FACTOR * common].max()))
    sizes = _list_batch_sizes(run)
    candidates = [
        _lengthen(candidate, tokens, target, range(least, lengths.stop))
        for candidate in (_with_step(run, size, least) for size in sizes)
        if _count_steps(candidate, tokens) >= TOLERANCE * target
    ]
    if candidates:
        return min(candidates, key=lambda x: _rank(x, tokens, target))
    smallest = _with_step(run, sizes[-1], least)
    return _shorten(smallest, tokens, target, range(lengths.start, least + 1))


def _find_common_length(sizes: np.ndarray) -> int:
    """Returns the greatest of ascending sizes, apart from the rare ones; 0 for none."""
    rare = RARE_ROWS + int(RARE_FRACTION * len(sizes))
    return int(sizes[max(len(sizes) - 1 - rare, len(sizes) // 2)]) if len(sizes) else 0


def _list_batch_sizes(run: config.Run) -> list[int]:
    """Returns the run's batch size, and its halvings that the devices can divide."""
    smallest = jax.device_count() * max(run.grad_accum_steps, 1)
    sizes = [int(run.batch_size)]
    while sizes[-1] % (2 * smallest) == 0:
        sizes.append(sizes[-1] // 2)
    return sizes


def _halve_batch(run: config.Run, tokens: data.Tokens, target: float) -> config.Run:
    """Gives an epoch `target` steps, and about those that it has without sharing."""
    sequences = rows.count_sequences(run, tokens)
    steps = TOLERANCE * target
    if rows.shares_prefixes(run, tokens) and not rows.has_pairs(tokens):
        options = dataclasses.replace(run.data, share_prefixes=False)
        separate = _count_steps(dataclasses.replace(run, data=options), tokens)
        steps = max(steps, separate / 2**0.5)
    sizes = _list_batch_sizes(run)
    size = next((x for x in sizes if sequences >= x * steps), sizes[-1])
    return dataclasses.replace(run, batch_size=size)


def _lengthen(
    run: config.Run, tokens: data.Tokens, target: float, lengths: range
) -> config.Run:
    """Takes the first length that gives at most about `target` steps, or the last."""

    def count_steps(length: int) -> float:
        return _count_steps(_fill_to(run, length), tokens)

    lengths = lengths[: ROWS_PER_STEP * lengths.start]
    limit = math.ceil(target)
    index = bisect.bisect(lengths, False, key=lambda x: count_steps(x) <= limit)
    if index == len(lengths) or count_steps(lengths[index]) < TOLERANCE * target:
        index -= 1  # rows of equal size leave gaps between the numbers of steps
    return _fill_to(run, lengths[index])


def _shorten(
    run: config.Run, tokens: data.Tokens, target: float, lengths: range
) -> config.Run:
    """Takes the last length that gives about `target` steps, or as many as any does."""

    def count_steps(length: int) -> float:
        return _count_steps(_fill_to(run, length), tokens)

    enough = TOLERANCE * min(target, count_steps(lengths[0]))
    index = bisect.bisect(lengths, False, key=lambda x: count_steps(x) < enough)
    return _fill_to(run, lengths[index - 1])


def _with_step(run: config.Run, batch_size: int, pack_len: int | None) -> config.Run:
    options = dataclasses.replace(run.data, pack_len=pack_len)
    return dataclasses.replace(run, batch_size=batch_size, data=options)


def _fill_to(run: config.Run, length: int) -> config.Run:
    """Returns the run with that `pack_len`, and a `seq_len` with room for it."""
    if length > run.seq_len:
        run = dataclasses.replace(run, seq_len=round_up(length))
    return _with_step(run, run.batch_size, length)


def _count_steps(run: config.Run, tokens: data.Tokens) -> float:
    return rows.count_sequences(run, tokens) / run.batch_size


def _rank(run: config.Run, tokens: data.Tokens, target: float) -> tuple[float, float]:
    """Returns an epoch's steps beyond about `target`, and its FLOPs with padding."""
    steps = _count_steps(run, tokens)
    length = rows.get_usual_length(run)
    flops = build_model(run.model, tokens.tokenizer.vocab_size).flops
    tokens_per_epoch = steps * run.batch_size * length
    excess = max(TOLERANCE * steps - math.ceil(target), 0.0)
    return excess, tokens_per_epoch * (flops(length) if flops else 1)
