"""A long row changes the shape of its own batch, and nothing that a row attends to."""

import collections

import numpy as np
import pytest

from jaxlab import data
from jaxlab.data.report import DOCUMENT_START, IN_LOSS, PAIR_ROW_START

LENGTH = 400
PACK_LEN = 30


def draw_corpus(seed, has_pairs):
    """Returns the ids and flags of rows with a common prefix, a tenth of them long."""
    rng = np.random.default_rng(seed)
    ids, flags = [], []
    for _ in range(40):
        prompt = [1, 2, 3, *rng.integers(4, 999, rng.integers(1, 4))]
        for row in range(1 + has_pairs):
            longest = rng.choice([8, 180], p=[0.9, 0.1])
            answer = [*rng.integers(4, 999, rng.integers(2, longest)), 0]
            start = DOCUMENT_START * (row == 0) | PAIR_ROW_START * has_pairs
            ids += prompt + answer
            flags += [start] + [0] * (len(prompt) - 1) + [IN_LOSS] * len(answer)
    return np.array(ids, np.uint16), np.array(flags, np.uint8)


def list_predictions(batch):
    """Yields each target in the loss, with its weight and the tokens that it sees."""
    has_pairs = isinstance(batch.targets_abt, data.PairTargets)
    targets = batch.targets_abt.tokens if has_pairs else batch.targets_abt
    for a, b, t in np.argwhere(batch.mask_abt):
        if isinstance(tree := batch.segments_abt, data.PrefixTree):
            seen = np.flatnonzero(tree.stops[a, b, : t + 1] > t)
            assert tree.positions[a, b, seen].tolist() == list(range(len(seen)))
        else:
            ids = batch.segments_abt[a, b, : t + 1]
            seen = np.flatnonzero(ids == ids[-1])
        pair = batch.targets_abt.pairs[a, b, t] if has_pairs else None
        context = tuple(batch.inputs_abt[a, b, seen].tolist())
        yield context, targets[a, b, t], batch.mask_abt[a, b, t], pair


def count_predictions(batches):
    return collections.Counter(x for batch in batches for x in list_predictions(batch))


@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize("has_pairs", [False, True])
@pytest.mark.parametrize("shards, accumulate", [(1, 1), (2, 2), (8, 1)])
def test_an_epoch_has_the_predictions_of_ordinary_packing(
    share, has_pairs, shards, accumulate
):
    ids, flags = draw_corpus(shards, has_pairs)
    options = dict(length=LENGTH, batch=8, flags=flags, eos=0, share_prefixes=share)
    expected = count_predictions(data.eval_batches(ids, **options))
    options |= dict(pack_len=PACK_LEN, shards=shards)
    assert count_predictions(data.eval_batches(ids, **options)) == expected
    training = data.train_batches(
        ids, seed=0, accumulate=accumulate, epochs=1.0, **options
    )
    batches = [training[step] for step in range(6)]
    assert count_predictions(batches) == expected
    lengths = {batch.inputs_abt.shape[2] for batch in batches}
    assert {32} < lengths <= {32, 64, 112, 208, LENGTH}


def test_each_host_gets_its_own_rows_of_the_global_batch():
    ids, flags = draw_corpus(0, has_pairs=False)
    options = dict(length=LENGTH, batch=16, seed=0, accumulate=2, flags=flags, eos=0)
    options |= dict(pack_len=PACK_LEN, shards=4)
    whole = data.train_batches(ids, **options)
    hosts = [data.train_batches(ids, rows=x, **options) for x in np.split(np.r_[:8], 2)]
    for step in range(4):
        for field, *parts in zip(whole[step], *(x[step] for x in hosts), strict=True):
            np.testing.assert_array_equal(field, np.concatenate(parts, axis=1))


def test_the_short_sequences_of_a_step_with_a_long_row_share_one_micro_batch():
    sizes = [20] * 7 + [390]
    flags = np.concatenate([[DOCUMENT_START] + [IN_LOSS] * size for size in sizes])
    ids = np.ones(len(flags), np.uint16)
    options = dict(length=LENGTH, batch=8, seed=0, eos=0, pack_len=20)
    batch = data.train_batches(ids, flags=flags.astype(np.uint8), **options)[0]
    assert batch.inputs_abt.shape == (2, 1, LENGTH)


def test_a_sample_of_the_held_out_rows_does_not_depend_on_the_pack_length():
    ids, flags = draw_corpus(0, has_pairs=False)
    options = dict(length=200, batch=2, flags=flags, eos=0, max_sequences=2)
    sample = count_predictions(data.eval_batches(ids, **options))
    assert count_predictions(data.eval_batches(ids, pack_len=20, **options)) == sample
