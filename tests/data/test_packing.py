"""Sequence packing of conversations."""

import re
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.data import eval_batches, train_batches
from jaxlab.data.encode import DOCUMENT_START, IN_LOSS
from jaxlab.data.packing import pack
from jaxlab.errors import UserError

quick = settings(max_examples=25)
conversation_sizes = st.lists(st.integers(1, 40), min_size=1, max_size=60).filter(
    lambda sizes: max(sizes) > 1
)


def token_file(sizes, seed=0):
    """Returns tokens equal to their offsets, and flags, for these lengths."""
    flags = np.random.default_rng(seed).choice([0, IN_LOSS], sum(sizes))
    flags[np.cumsum(sizes) - sizes] |= DOCUMENT_START
    return np.arange(len(flags), dtype=np.uint32), flags.astype(np.uint8)


def rows_of(batch):
    """Iterates over (inputs, targets, mask, segments) of each sequence."""
    length = batch.inputs_abt.shape[-1]
    return zip(*(array.reshape(-1, length) for array in batch), strict=True)


def reference_best_fit(sizes, length):
    """Returns each sequence's free space under naive best-fit decreasing."""
    free_spaces = []
    for size in sorted(sizes, reverse=True):
        fitting = [free for free in free_spaces if free >= size]
        if fitting:
            free_spaces.remove(min(fitting))
        free_spaces.append(min(fitting, default=length) - size)
    return sorted(free_spaces)


@given(sizes=conversation_sizes, length=st.integers(1, 50))
@quick
def test_packing_is_best_fit_decreasing(sizes, length):
    packing = pack(token_file(sizes)[1], length)
    chunks = [
        min(length, left) for n in sizes for left in range(n - 1, 0, -length) if n > 1
    ]
    assert sorted(packing.sizes.tolist()) == sorted(chunks)
    used = np.add.reduceat(packing.sizes, packing.bounds[:-1])
    assert sorted((length - used).tolist()) == reference_best_fit(chunks, length)
    assert packing.cut == sum(n - 1 > length for n in sizes)


@pytest.mark.slow
@given(sizes=conversation_sizes, length=st.integers(1, 50), batch=st.integers(1, 5))
@quick
def test_evaluation_covers_each_target_once_and_isolates_conversations(
    sizes, length, batch
):
    tokens, flags = token_file(sizes)
    conversation_of = np.repeat(np.arange(len(sizes)), sizes)
    all_targets, loss_targets, sequences_of = [], [], {}
    batches = eval_batches(tokens, length=length, batch=batch, eos=0, flags=flags)
    rows = [row for one in batches for row in rows_of(one)]
    for number, (inputs, targets, mask, segments) in enumerate(rows):
        valid = segments > 0
        assert not mask[~valid].any() and not inputs[~valid].any()
        all_targets += targets[valid].tolist()
        loss_targets += targets[mask > 0].tolist()
        assert np.array_equal(targets[valid], inputs[valid] + 1)
        conversations = conversation_of[inputs[valid]]
        assert np.array_equal(conversations, conversation_of[targets[valid]])
        # A segment is a conversation, or a chunk of a longer one.
        new_segment = np.diff(segments[valid]) > 0
        assert (new_segment >= (np.diff(conversations) != 0)).all()
        for conversation in set(conversations.tolist()):
            sequences_of.setdefault(conversation, set()).add(number)
    starts_set = set((np.cumsum(sizes) - sizes).tolist())
    assert sorted(all_targets) == [i for i in range(len(tokens)) if i not in starts_set]
    assert sorted(loss_targets) == [
        i for i in sorted(all_targets) if flags[i] & IN_LOSS
    ]
    for conversation, sequences in sequences_of.items():
        assert len(sequences) == 1 or sizes[conversation] - 1 > length


@pytest.mark.slow
@given(sizes=conversation_sizes, length=st.integers(4, 50), seed=st.integers(0, 99))
@settings(quick, max_examples=10)
def test_epoch_has_each_conversation_once(sizes, length, seed):
    tokens, flags = token_file(sizes)
    count = pack(flags, length).sequences
    options = {"length": length, "batch": count, "seed": seed, "flags": flags}
    options["overlong"] = "split"
    dataset = train_batches(tokens, **options)
    starts_set = set((np.cumsum(sizes) - sizes).tolist())
    loss_targets = [
        i for i, f in enumerate(flags) if f & IN_LOSS and i not in starts_set
    ]
    for epoch in 0, 3:
        batch = dataset[epoch]
        assert batch.segments_abt is None  # no eos, so no segment ids
        assert sorted(batch.targets_abt[batch.mask_abt > 0].tolist()) == loss_targets
    local = train_batches(tokens, **options, eos=0, rows=[count - 1])[3]
    assert np.array_equal(local.inputs_abt[0, 0], batch.inputs_abt[0, -1])


@pytest.mark.slow
def test_padding_is_negligible():
    """Uses realistic lengths: many short conversations and some long ones."""
    sizes = np.random.default_rng(0).lognormal(np.log(400), 1, 10_000).astype(int) + 2
    packing = pack(token_file(sizes)[1], 2048)
    assert packing.padding < 0.001
    assert str(packing) == (
        f"packed into {packing.sequences:,} sequences, 0.0% padding; "
        f"{packing.cut:,} longer than 2048 tokens are split"
    )


def test_packing_is_stable_across_versions():
    """A change would give a resumed run different data than an uninterrupted one."""
    packing = pack(token_file([9, 3, 25, 6, 4, 8, 2, 10])[1], 10)
    sequences = np.split(packing.starts, packing.bounds[1:-1])
    assert [starts.tolist() for starts in sequences] == [
        [0, 9],
        [12],
        [22],
        [32, 37],
        [43, 47],
        [55, 57],
    ]


def parse_flags(documents):
    """Returns flags for documents such as "..xx.", where x is in the loss."""
    return np.array(
        [
            IN_LOSS * (mark == "x") + DOCUMENT_START * (i == 0)
            for document in documents
            for i, mark in enumerate(document)
        ],
        np.uint8,
    )


def reference_fit(document, length, overlong):
    """Returns the part of a document that is trained on."""
    if "." in document and len(document) > length + 1:
        ends = [m.end() for m in re.finditer("x+", document) if m.end() <= length + 1]
        document = document[: max(ends, default=0) if overlong == "truncate" else 0]
    return document if "x" in document[1:] else ""


@pytest.mark.slow
@given(
    documents=st.lists(st.text(".x", min_size=1, max_size=14), min_size=1, max_size=12),
    length=st.integers(1, 9),
    overlong=st.sampled_from(["truncate", "drop"]),
    scan_size=st.sampled_from([1, 5, 1000]),
)
@settings(quick, max_examples=60)
def test_overlong_conversations_keep_their_prompts(
    documents, length, overlong, scan_size
):
    with mock.patch("jaxlab.data.packing._SCAN_SIZE", scan_size):
        packing = pack(parse_flags(documents), length, overlong)
    kept = [reference_fit(document, length, overlong) for document in documents]
    starts = np.cumsum([0, *map(len, documents)]).tolist()
    chunks = [
        (start + offset, min(length, len(part) - 1 - offset))
        for start, part in zip(starts, kept, strict=False)
        for offset in range(0, len(part) - 1, length)
    ]
    assert sorted(zip(packing.starts, packing.sizes, strict=True)) == chunks
    before, after = ([d[1:].count("x") for d in x] for x in (documents, kept))
    assert packing.lost_targets == sum(before) - sum(after)
    assert packing.without_loss == before.count(0)
    assert packing.dropped == after.count(0) - before.count(0)
    assert packing.truncated == sum(
        "" != part != whole for part, whole in zip(kept, documents, strict=True)
    )


def test_losses_are_reported_and_no_fitting_conversation_raises():
    flags = parse_flags(["..x..xx", "......x", "...", ".x"])
    assert str(pack(flags, 4, "truncate")) == (
        "packed into 1 sequences, 25.0% padding; of those longer than 4 tokens, 1 are"
        " truncated at a turn and 1 dropped, with 3 response tokens; 1 with nothing in"
        " the loss are dropped"
    )
    flags = parse_flags(["......x"] * 3)
    tokens, options = np.arange(21), {"length": 4, "batch": 1, "flags": flags}
    with pytest.raises(UserError, match="fits into sequence length 4.*raise --seq-len"):
        train_batches(tokens, seed=0, **options)
    held_out = eval_batches(tokens, overlong="truncate", **options)
    assert sum(batch.mask_abt.sum() for batch in held_out) == 3
