"""Tests of trajectory serialization, malformed blobs and batch collation."""

import json
import zlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import save

from jaxlab.rl.data_manager.trajectory import (
    collate,
    decode,
    encode,
    max_storable_steps,
    padded_size,
)
from tests.rl.support.store import example, same


@pytest.mark.slow
@given(st.integers(1, 5), st.integers(0, 99), st.booleans(), st.floats(0, 1))
def test_blob_round_trip(steps, seed, capped, reward):
    traj = example(steps, seed, cap_truncated=capped, reward=reward, source="human")
    decoded = decode(encode(traj))
    assert same(traj, decoded)
    assert decoded.length == steps
    assert encode(decoded) == encode(traj)


def test_per_step_inputs_survive_and_are_collated():
    ids = np.arange(6, dtype=np.int32).reshape(2, 3)
    temperature = np.array([0.5, 1], np.float32)
    traj = example(2, texts=("a", "b"), instructions=ids, temperature=temperature)
    assert same(traj, decode(encode(traj)))
    batch = collate([[example(1), traj]], 9, 4)
    assert batch.instruction[:3].tolist() == [[3, 1, 0], *ids.tolist()]
    assert batch.temperature.tolist() == [1, 0.5, 1, 1]
    with pytest.raises(ValueError, match="one string per step"):
        decode(encode(traj._replace(texts=("a",))))


def test_unknown_log_probabilities_survive():
    traj = example()._replace(logp=np.full((3, 4), np.nan, np.float32))
    assert np.isnan(decode(encode(traj)).logp).all()


@given(st.binary(max_size=200))
def test_garbage_is_rejected(blob):
    for data in (blob, zlib.compress(blob)):
        with pytest.raises(ValueError, match="trajectory blob"):
            decode(data)


@given(st.data())
def test_bit_flip_is_rejected_or_only_changes_values(data):
    blob = bytearray(encode(example()))
    index = data.draw(st.integers(0, len(blob) - 1))
    blob[index] ^= 1 << data.draw(st.integers(0, 7))
    try:
        decoded = decode(bytes(blob))
    except ValueError:
        return
    assert decoded.images.dtype == np.uint8


def test_decompression_bomb_is_rejected():
    bomb = zlib.compress(bytes(10**7), 9)
    with pytest.raises(ValueError, match="more than 1000000 bytes"):
        decode(bomb, 10**6)


@pytest.mark.parametrize(
    ("change", "match"),
    [
        ({"logp": np.zeros((2, 4), np.float32)}, "logp has shape"),
        ({"version": np.zeros(3, np.int64)}, "version is int64"),
        ({"images": np.zeros((3, 8, 6, 4), np.uint8)}, "images has shape"),
    ],
)
def test_inconsistent_arrays_are_rejected(change, match):
    fields = decode(encode(example()))._asdict() | change
    arrays = {k: v for k, v in fields.items() if isinstance(v, np.ndarray)}
    scalars = {k: v for k, v in fields.items() if k not in arrays and v is not None}
    blob = save(arrays, {"trajectory": json.dumps(scalars)})
    with pytest.raises(ValueError, match=match):
        decode(zlib.compress(blob))


def test_out_of_range_reward_is_rejected():
    with pytest.raises(ValueError, match="reward 1.5"):
        decode(encode(example(reward=1.5)))


def test_collate_pads_and_keeps_each_step():
    groups = [[example(2, 1), example(3, 2, reward=1.0)], [example(1, 3, reward=0.0)]]
    batch = collate(groups, version=9, steps=8)
    assert batch.group.tolist() == [0, 0, 0, 0, 0, 1, -1, -1]
    assert batch.reward.tolist() == [0.5, 0.5, 1, 1, 1, 0, 0, 0]
    assert batch.lag.tolist() == [4, 3, 4, 3, 2, 4, 0, 0]
    assert not batch.mask[6:].any() and batch.mask[:6].any(1).all()
    flat = [traj for group in groups for traj in group]
    np.testing.assert_array_equal(
        batch.images[:6], np.concatenate([o.images for o in flat])
    )
    masks = np.concatenate([o.mask for o in flat])
    np.testing.assert_array_equal(batch.mask[:6], masks)
    for row, traj in ((0, flat[0]), (5, flat[2])):
        chosen = traj.mask[0]
        np.testing.assert_allclose(
            batch.entropy[row], traj.entropy[0][chosen].mean(), rtol=1e-6
        )
        np.testing.assert_array_equal(batch.logp[row][chosen], traj.logp[0][chosen])
    with pytest.raises(ValueError, match="6 steps do not fit in a batch of 5"):
        collate(groups, 9, 5)


@given(st.integers(1, 5000))
def test_padding_is_less_than_half(steps):
    size = padded_size(steps)
    assert size >= steps
    assert size == 32 or size < 2 * steps


@pytest.mark.parametrize("side", [8, 64])
def test_max_storable_steps_fit_in_a_blob(side):
    image, max_bytes = np.zeros((side, side, 3), np.uint8), 200_000
    steps = max_storable_steps(image, max_bytes)
    traj = example(steps)._replace(
        images=np.zeros((steps, *image.shape), np.uint8), final=image
    )
    assert decode(encode(traj), max_bytes).length == steps
    assert (steps + 3) * (image.nbytes + 1024) > 0.9 * max_bytes


def test_demonstrations_have_zero_staleness():
    traj = example()._replace(version=np.full(3, -1, np.int32))
    assert collate([[traj]], version=9).lag.tolist() == [0, 0, 0]
