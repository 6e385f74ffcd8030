"""Tests that a flipped bit in a replica is detected and attributed to its device."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.health import find_replica_mismatch, fingerprint, make_replica_comparator
from jaxlab.health.detectors.silent_corruption import MAX_ARRAYS_PER_PROGRAM

DTYPES = """float32 bfloat16 float16 float8_e4m3fn float8_e5m2 int4 uint4 int8 int32
uint16 bool complex64""".split()


@pytest.fixture(scope="module")
def mesh():
    return jax.make_mesh((4, 2), ("data", "model"), axis_types=(AxisType.Auto,) * 2)


def with_flipped_bit(x, device, bit):
    """Returns the array with one bit flipped in one device's shard."""
    shards = []
    for shard in x.addressable_shards:
        data = np.array(shard.data)
        if shard.device.id == device:
            flat = data.reshape(-1).view(np.uint8)
            flat[bit // 8 % flat.size] ^= np.uint8(1 << bit % 8)
        shards.append(jax.device_put(data, shard.device))
    return jax.make_array_from_single_device_arrays(x.shape, x.sharding, shards)


def reference(x):
    """Hashes a NumPy array of 32-bit elements with Python integers."""
    total = 0
    for index, word in enumerate(x.reshape(-1).view(np.uint32).tolist()):
        h = word ^ index * 0x9E3779B1 % 2**32
        h = (h ^ h >> 16) * 0x85EBCA6B % 2**32
        h = (h ^ h >> 13) * 0xC2B2AE35 % 2**32
        total += h ^ h >> 16
    return total % 2**32


def test_hash_matches_reference_for_any_sharding(mesh):
    x = np.random.default_rng(0).normal(size=(8, 6, 2)).astype(np.float32)
    for spec in (P(), P("data"), P(None, "model"), P(("model", "data"))):
        placed = jax.device_put(x, NamedSharding(mesh, spec))
        assert int(jax.jit(fingerprint)(placed)) == reference(x)


@pytest.mark.parametrize("dtype", DTYPES)
def test_hash_depends_on_values_and_positions(dtype):
    rows = ["01101", "10110", "10101", "01100", "11101"]
    arrays = np.array([[int(x) for x in row] for row in rows]).astype(jnp.dtype(dtype))
    assert len(np.unique(jax.jit(jax.vmap(fingerprint))(arrays))) == len(rows)


@pytest.mark.slow
def test_hash_distinguishes_signed_zeros_and_nan_payloads():
    bits = [0, 0x80000000, 0x7FC00000, 0x7FC00001, 0xFFC00000]
    numbers = np.array(bits, np.uint32).view(np.float32)
    assert len({int(jax.jit(fingerprint)(x)) for x in numbers}) == len(bits)
    assert int(fingerprint({})) != int(fingerprint([np.zeros(1), np.zeros(1)]))


@pytest.fixture(scope="module")
def state(mesh):
    """A tree of replicated and sharded arrays, and its comparator."""
    rng = np.random.default_rng(0)

    def put(x, *spec):
        return jax.device_put(x, NamedSharding(mesh, P(*spec)))

    tree = {
        "replicated": put(rng.normal(size=(5, 3)).astype(np.float32)),
        "half": put(jnp.asarray(rng.normal(size=(4, 6)), jnp.bfloat16), None, "model"),
        "sharded": put(
            np.arange(8), ("data", "model")
        ),  # fully sharded, so not comparable
        "key": put(jax.random.key(0)),
    }
    return tree, make_replica_comparator(tree)


@settings(max_examples=40)
@given(st.sampled_from(["replicated", "half"]), st.integers(0, 7), st.integers(0, 479))
def test_flipped_bit_is_attributed_to_its_device(state, name, device, bit):
    tree, comparator = state
    bad = tree | {name: with_flipped_bit(tree[name], device, bit)}
    mismatch = comparator.find_mismatch(comparator.hash_shards(bad))
    assert [d.id for d in mismatch.devices] == [device]
    assert mismatch.known and mismatch.arrays == (name,) and mismatch.processes == (0,)
    assert str(mismatch) == f"device {device}: {name} differs from the other replicas"


def test_equal_replicas_and_unreplicated_arrays_pass(state):
    tree, comparator = state
    assert comparator.find_mismatch(comparator.hash_shards(tree)) is None
    own = with_flipped_bit(tree["sharded"], 3, 0)
    assert find_replica_mismatch({"sharded": own, "host": np.ones(3)}) is None
    assert find_replica_mismatch(tree | {"sharded": own}) is None


@pytest.mark.slow
def test_large_trees_are_hashed_per_array(mesh):
    x = jax.device_put(np.ones(3, np.float32), NamedSharding(mesh, P()))
    mismatch = find_replica_mismatch(
        [x] * MAX_ARRAYS_PER_PROGRAM + [with_flipped_bit(x, 6, 40)]
    )
    assert str(mismatch) == "device 6: 64 differs from the other replicas"


def test_two_replicas_have_no_majority(mesh):
    x = jax.device_put(np.ones((4, 4), np.float32), NamedSharding(mesh, P("data")))
    mismatch = find_replica_mismatch([with_flipped_bit(x, 5, 9), x])
    assert mismatch is not None and not mismatch.known and mismatch.share == 0.5
    assert (
        str(mismatch)
        == "devices 4, 5: the replicas of 0 differ, and there is no majority"
    )
