"""Gives a batch with a long row a shape of its own, so that the others stay short.

A *long row* is a conversation or pair that exceeds the usual length of a sequence. It
has a longer sequence to itself. The other sequences of its batch are then concatenated
to that length, and each micro-batch has one sequence for each device. No sequence moves
to another device, so the loss and the gradient are those of the separate sequences.

Shape suffixes: a micro-batches, b examples per micro-batch, s shards, n the examples of
a shard, t sequence positions.
"""

from collections.abc import Callable, Sequence

import numpy as np

from jaxlab.data.packing import fit_best
from jaxlab.data.prefixes import PrefixTree
from jaxlab.data.sequences import Batch, Format, PairTargets, Selection, join_arrays

GAP = 1
"""The padding between concatenated sequences, without which equal ids would join."""


def gather_batch(
    form: Format,
    select: Callable[[np.ndarray], Selection],
    examples_ab: np.ndarray,
    rows: Sequence[int] | np.ndarray | None,
    shards: int,
) -> Batch:
    """Returns a host's part of a batch, whose shape is the same on all hosts.

    Args:
        form: the format of the sequences.
        select: maps the numbers of examples to their sequences.
        examples_ab: the numbers of the global batch.
        rows: the rows of each micro-batch that this host loads; None: all.
        shards: the equal parts into which the devices divide those rows.
    """
    usual = form.usual_length
    width = examples_ab.shape[1]
    rows = np.arange(width) if rows is None else np.asarray(rows)
    examples_sn = np.reshape(np.split(examples_ab, shards, axis=1), (shards, -1))
    lengths_sn = select(examples_sn).measure() if usual < form.length else None
    if lengths_sn is None or lengths_sn.max() == usual:
        return select(examples_ab[:, rows]).gather()

    length = int(lengths_sn.max())
    slots_sn = np.array([assign_micro_batches(x, usual, length) for x in lengths_sn])
    micro_batches = int(slots_sn.max()) + 1
    local_shards = np.unique(rows // (width // shards))
    sequences = []
    for shard in local_shards:
        pieces = [select(example).gather() for example in examples_sn[shard, :, None]]
        for slot in range(micro_batches):
            members = [pieces[i] for i in np.flatnonzero(slots_sn[shard] == slot)]
            sequences.append(_concatenate(members, _make_padding(pieces[0], length)))
    shape_sat = len(local_shards), micro_batches, length
    return join_arrays(sequences, lambda x: np.reshape(x, shape_sat).swapaxes(0, 1))


def assign_micro_batches(lengths_n: np.ndarray, usual: int, length: int) -> np.ndarray:
    """Returns the micro-batch of each of a device's sequences, in a batch of `length`.

    Every long row takes a whole one, so that few shapes occur.
    """
    return fit_best(np.where(lengths_n > usual, length, usual + GAP), length)


def _make_padding(like: Batch, length: int) -> Batch:
    """Returns one sequence of padding, with the fields of `like`."""
    padding = join_arrays([like], lambda arrays: np.zeros(length, arrays[0].dtype))
    if isinstance(padding.targets_abt, PairTargets):
        padding.targets_abt.pairs[:] = -1
    if isinstance(padding.segments_abt, PrefixTree):
        padding.segments_abt.stops[:] = np.arange(1, length + 1)
    return padding


def _concatenate(pieces: Sequence[Batch], sequence: Batch) -> Batch:
    """Writes sequences one after another into `sequence`, which is all padding."""
    start = 0

    def write(arrays: tuple[np.ndarray, np.ndarray]) -> np.ndarray:
        target_t, piece_1t = arrays
        target_t[start : start + piece_1t.size] = piece_1t[0]
        return target_t

    for piece in pieces:
        if isinstance(tree := piece.segments_abt, PrefixTree):
            piece = piece._replace(segments_abt=tree._replace(stops=tree.stops + start))
        join_arrays([sequence, piece], write)
        start += piece.inputs_abt.size + GAP
    if isinstance(ids_t := sequence.segments_abt, np.ndarray):
        ids_t[:] = np.cumsum(np.diff(ids_t, prepend=-1) != 0)  # one id for each run
    return sequence
