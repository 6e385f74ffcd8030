"""A restart restores what the same program saved, or the first such save has warned.

The twin of a restarted loop is the state that the loop held, and orbax's reading of it.
"""

import gc
import random
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx

from jaxlab import checkpoint, optim
from jaxlab.errors import UserError
from tests.checkpoint.support.leaves import Pair, Tied, assert_same

WARNING = "a restart will reject"


def put(value, dtype="float32"):
    return jax.device_put(np.asarray(value, jnp.dtype(dtype)))


def shard(value, dtype="float32"):
    mesh = jax.make_mesh((2,), ("x",), axis_types=(jax.sharding.AxisType.Auto,))
    return jax.device_put(put(value, dtype), jax.NamedSharding(mesh, jax.P("x")))


# Each function returns an initial node, and what it has become at step `n`.
RESTORED = {
    "same": lambda n: (put([0, 0]), put([n, 1])),
    "wider": lambda n: (put([0, 0], "bfloat16"), put([n + 1e-3, 1])),
    "narrower": lambda n: (put([0, 0]), put([n, 1], "bfloat16")),
    "sum": lambda n: (jnp.array(0), put(n + 0.5)),
    "broadcast": lambda n: (0, put([n, 1, 2])),
    "buffer": lambda n: (put([]), put(range(n))),
    "sharded": lambda n: (shard([0, 0], "int32"), shard(np.arange(2 * n) / 3)),
    "float64": lambda n: (np.zeros(2, np.float32), np.full(2, n + 0.1)),
    "numpy scalar": lambda n: (np.int32(0), np.float32(n)),
    "large count": lambda n: (put(0, "int32"), 2**40 + n),
    "python float": lambda n: (put(0), n + 0.1),
    "string": lambda n: (0, f"step {n}"),
    "placeholder": lambda n: (None, {"a": (put(n), None), "b": {3: np.ones(n)}}),
    "history": lambda n: ([], [x / 3 for x in range(n)]),
    "new key": lambda n: ({"a": Pair(0, None)}, {"a": Pair(n, True), "b": put(n)}),
}
WARNED = {
    "device axis": lambda n: (put([0, 0]), put(np.full((8, 2), n))),
    "scalar's device axis": lambda n: (put(0), put([n] * jax.local_device_count())),
    "lost axis": lambda n: (put(np.zeros((8, 2))), put([n, n])),
    "lost key": lambda n: ({"a": 0, "b": 0}, {"a": n}),
    "lost leaf": lambda n: (put(0), None),
    "new class": lambda n: (None, Pair(n, n)),
    "new sharded array": lambda n: (None, shard([n, n])),
    "unfit sharding": lambda n: (shard([0, 0]), put([n, n, n])),
    "typed key": lambda n: (put([0, 0], "uint32"), {"key": jax.random.key(n)}),
}
CONTAINERS = [lambda a, b: {"a": a, "b": b}, lambda a, b: [a, b], Pair]


def draw_program(rng, drifts):
    """Returns the state as a function of the step; each node drifts from some step."""
    starts = [rng.randint(1, 4) for _ in drifts]
    joins = [rng.choice(CONTAINERS) for _ in drifts]

    def make_state(step):
        tree = put([step, 1])
        for drift, start, join in zip(drifts, starts, joins, strict=True):
            tree = join(tree, drift(max(step, 1))[step >= start])
        return {"w": put([step] * 3), "rest": tree}

    return make_state, starts


def save_once(folder, initial, state, step=1):
    _, _, save = checkpoint.resume(folder, initial, log=len)
    save(step, state)
    save.wait()


@pytest.mark.seeds(0, 1)
def test_drawn_drifts_survive_restarts(tmp_path, caplog, seed):
    rng = random.Random(seed)
    drifts = rng.sample(list(RESTORED.values()), len(RESTORED))
    make_state, _ = draw_program(rng, drifts)
    item = "default" if seed % 2 else "state"
    previous = 0
    for step in (2, 3, 5, 6):
        donate = rng.random() < 0.5
        state, _, save = checkpoint.resume(
            tmp_path, make_state(0), donate=donate, orbax_layout=item == "default"
        )
        assert_same(state, make_state(previous))
        save(step, make_state(step))
        save.wait()
        previous = step
    assert WARNING not in caplog.text
    with ocp.PyTreeCheckpointer() as orbax:
        kinds = jax.tree.map(
            lambda x: ocp.RestoreArgs(None if isinstance(x, str) else np.ndarray),
            make_state(6),
        )
        twin = orbax.restore(tmp_path / "6" / item, make_state(6), restore_args=kinds)
    restored = checkpoint.resume(tmp_path, make_state(0)).state
    np.testing.assert_equal(
        *jax.device_get([jax.tree.leaves(x) for x in (restored, twin)])
    )
    # A program that starts with the final types is the same model, but no other is.
    assert_same(checkpoint.resume(tmp_path, make_state(6)).state, make_state(6))
    for other in ({"w": put([0] * 4)}, {"w": put([0] * 3, "bfloat16")}, {"x": 0}):
        with pytest.raises(UserError, match=f"state.{min(other)} is"):
            checkpoint.resume(tmp_path, make_state(0) | other)


@pytest.mark.slow
@pytest.mark.parametrize("name", WARNED)
@pytest.mark.seeds(0)
def test_other_drifts_are_saved_with_one_warning(tmp_path, caplog, seed, name):
    rng = random.Random(f"{seed} {name}")
    drifts = [WARNED[name], rng.choice(list(RESTORED.values()))]
    make_state, (start, _) = draw_program(rng, drifts)
    _, _, save = checkpoint.resume(tmp_path, make_state(0))
    for step in range(max(start - 1, 1), start + 2):
        assert save(step, make_state(step))
        assert caplog.text.count(WARNING) == (step >= start)
    save.wait()
    with pytest.raises(UserError, match="here but"):
        checkpoint.resume(tmp_path, make_state(0))
    remedy = make_state(start + 1)
    assert_same(checkpoint.resume(tmp_path, remedy).state, remedy)


def test_another_initial_type_of_a_drifted_leaf_is_another_model(tmp_path):
    save_once(tmp_path, [put([0, 0], "bfloat16")], [put([1, 2, 3])])
    for other in ([put([0, 0])], [put([0], "bfloat16")], []):
        with pytest.raises(UserError, match=r"but float32\[3\]"):
            checkpoint.resume(tmp_path, other)


def test_another_node_in_place_of_none_is_another_model(tmp_path):
    save_once(tmp_path, {"a": None, "b": None}, {"a": 1, "b": {"x": 2}})
    for other in ({"a": {"y": 0}}, {"b": {"y": 0}}, {"b": 0}):
        with pytest.raises(UserError, match="here but absent"):
            checkpoint.resume(tmp_path, {"a": None, "b": None} | other)


def test_target_still_decides_the_kind_of_a_leaf_that_it_can_hold(tmp_path):
    initial = [0, put(0, "int32"), np.zeros(2), put([0, 0]), shard([0, 0], "int32")]
    state = [put(1, "int32"), 2, put([3, 3]), np.full(2, 4.0), np.ones(2, np.float32)]
    save_once(tmp_path, initial, state)
    expected = [1, put(2, "int32"), np.full(2, 3.0), put([4, 4]), shard([1, 1])]
    assert_same(checkpoint.resume(tmp_path, initial).state, expected)


def test_nnx_objects_drift_in_place(tmp_path, caplog):
    model = Tied(1)
    _, _, save = checkpoint.resume(tmp_path, {"model": model, "losses": []})
    model.first.set_value(put([0.5, 1, 2], "bfloat16"))
    save(1, {"model": model, "losses": [0.25]})
    save.wait()
    fresh = Tied(2)
    state = checkpoint.resume(tmp_path, {"model": fresh, "losses": []}).state
    assert state["model"] is fresh and state["losses"] == [0.25]
    assert_same(nnx.state(fresh), nnx.state(model))
    assert fresh.first is fresh.second and WARNING not in caplog.text


def test_replicating_after_resume_is_no_drift(tmp_path, caplog):
    params = {"w": put([1, 2])}
    initial = params, optax.sgd(0.1).init(params), {"replica_std": put(0)}
    state = jax.tree.map(lambda x: optim.Replicas(put([x, x])), initial)
    save_once(tmp_path, initial, state)
    assert WARNING not in caplog.text
    restored = checkpoint.resume(tmp_path, initial).state
    assert restored[0]["w"].stacked.tolist() == [[1, 2]] * 2


def test_initial_arrays_are_not_kept_alive(tmp_path):
    state = [put([1, 2]), np.ones(2)]
    references = [weakref.ref(x) for x in state]
    save = checkpoint.resume(tmp_path, state).save
    del state
    gc.collect()
    assert [x() for x in references] == [None, None] and save.checkpoints.initial


def test_correcting_one_initial_type_leaves_the_other_changes_restorable(tmp_path):
    _, _, save = checkpoint.resume(tmp_path, {"sum": jnp.array(0), "history": []})
    save(1, {"sum": jnp.array(0.5), "history": [1.0]})
    save.wait()
    for history in [], [0.0]:
        initial = {"sum": jnp.array(0.0), "history": history}
        assert checkpoint.resume(tmp_path, initial).state == {
            "sum": 0.5,
            "history": [1],
        }
