"""Packing of rows that share prefixes."""

from collections import Counter

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.data import train_batches
from jaxlab.data.packing import pack
from jaxlab.data.prefixes import pack_examples
from tests.data.support.rows import draw_ids, draw_rows, write_tokens


def read_epochs(rows, length, epochs=1, pairs=False, seed=0):
    """Returns the sequences of some epochs, each as a batch of one."""
    ids, flags = write_tokens(rows, pairs)
    count = pack_examples(ids, flags, length, "drop", True)[1].sequences
    options = dict(flags=flags, eos=0, overlong="drop", share_prefixes=True)
    batches = train_batches(ids, length=length, batch=1, seed=seed, **options)
    return [batches[i] for i in range(epochs * count)]


def list_contexts(batch):
    """Returns each target in the loss after its context, and its weight."""
    tree = batch.segments_abt
    targets = getattr(batch.targets_abt, "tokens", batch.targets_abt)[0, 0]
    contexts = []
    for t in np.flatnonzero(batch.mask_abt):
        visible = np.flatnonzero(tree.stops[0, 0, : t + 1] > t)
        assert tree.positions[0, 0, visible].tolist() == [*range(len(visible))]
        ids = *batch.inputs_abt[0, 0, visible].tolist(), int(targets[t])
        contexts.append((ids, batch.mask_abt[0, 0, t]))
    return contexts


@given(st.integers(0, 10**6), st.integers(1, 30), st.integers(75, 200), st.booleans())
@settings(max_examples=40)
def test_each_epoch_has_each_target_once_in_its_context(seed, count, length, pairs):
    rows = draw_rows(seed, count, pairs=pairs)
    expected = Counter(
        ((*prompt, *answer[: i + 1]), -1 if pairs and number % 2 else 1)
        for number, (prompt, answer) in enumerate(rows)
        for i in range(not prompt, len(answer))
    )
    sequences = read_epochs(rows, length, epochs=2, pairs=pairs)
    for epoch in np.array_split(np.arange(len(sequences)), 2):
        assert (
            Counter(x for i in epoch for x in list_contexts(sequences[i])) == expected
        )


@given(st.integers(0, 10**6), st.integers(1, 200), st.integers(30, 200))
@settings(max_examples=25)
def test_sharing_takes_no_further_sequence(seed, count, length):
    ids, flags = write_tokens(draw_rows(seed, count))
    shared = pack_examples(ids, flags, length, "split", True)[1]
    separate = pack(flags, length, "split")
    # Best-fit decreasing is a heuristic, so smaller chunks can cost one sequence.
    assert shared.sequences <= separate.sequences + 1
    assert shared.sizes.sum() == separate.sizes.sum()


def make_labelled(systems, count=240):
    """Returns rows with long system prompts, sorted by a label that starts the rest."""
    rng = np.random.default_rng(0)
    prompts = [[100 + i, *draw_ids(rng, 40)] for i in range(systems)]
    return [
        ([*prompts[i % systems], *[1 + 2 * i // count] * 3], [1 + 2 * i // count] * 7)
        for i in range(count)
    ]


def test_rows_are_grouped_by_their_system_prompts():
    ids, flags = write_tokens(make_labelled(systems=3))
    packing = pack_examples(ids, flags, 41 + 8 * 9, "drop", True)[1]
    assert (packing.sequences, packing.padding) == (30, 0)
    assert "shared prefixes save 71.8% of the tokens" in str(packing)


def test_the_order_of_an_epoch_follows_neither_file_nor_prefix():
    sequences = read_epochs(make_labelled(systems=3), 41 + 8 * 9, epochs=8)
    labels = np.array([x.targets_abt[x.mask_abt > 0].mean() - 1 for x in sequences])
    # Eight rows drawn at random have one label once in 128 sequences.
    assert np.isin(labels, (0, 1)).mean() < 0.05
    systems = np.array([x.inputs_abt[0, 0, 0] for x in sequences]).reshape(8, -1)
    for system in 100, 101, 102:
        steps = np.nonzero(systems == system)[1]
        assert abs(steps.mean() - 14.5) < 3  # three standard errors
    assert (systems[:, 1:] == systems[:, :-1]).mean() < 0.45


def test_a_pair_that_does_not_fit_is_counted():
    rows = [([1] * 5, [2] * size) for size in (3, 3, 3, 30)]
    ids, flags = write_tokens(rows, pairs=True)
    for share, length in (True, 10), (False, 14):
        packing = pack_examples(ids, flags, length, "split", share)[1]
        assert (packing.sequences, packing.dropped, packing.padding) == (1, 1, 0)
        assert packing.lost_targets == 33
        assert not pack_examples(ids, flags, length - 1, "split", share)[1].sequences
