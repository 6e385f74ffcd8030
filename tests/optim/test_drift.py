"""`correct_drift` against its float64 reference, and against data parallelism."""

import contextlib
import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jaxlab import checkpoint, optim
from jaxlab.optim.compressed_exchange import message_bytes
from jaxlab.optim.loop import own_data
from jaxlab.optim.pairing import neighbor_table
from jaxlab.overlap.analysis.hlo_collectives import collectives
from jaxlab.system import logs
from tests.optim.support import drift_reference
from tests.optim.support.gossip_steps import normal


def correct(gradients, every=2):
    """Returns the corrected gradients, [steps, replicas, elements], and the state."""
    tx = optim.correct_drift(axis_size=gradients.shape[1], every=every)

    def run(own):
        step = lambda state, gradient: tx.update(gradient, state)[::-1]  # noqa: E731
        return jax.lax.scan(step, tx.init(own[0]), own)

    state, corrected = jax.jit(jax.vmap(run, 1, (0, 1), axis_name="replica"))(gradients)
    return np.asarray(corrected), state


def draw_gradients(steps, replicas):
    """Returns noise around a mean of each replica's own, of very different sizes."""
    rng = np.random.default_rng(1)
    means = rng.normal(size=(replicas, 300)) * np.arange(1, replicas + 1)[:, None] ** 2
    return np.float32(means + 0.1 * normal(steps, replicas, 300))


@pytest.mark.parametrize(("replicas", "every"), [(4, 3), (5, 1), (1, 2)])
def test_matches_the_reference(replicas, every):
    gradients = draw_gradients(10, replicas)
    gradients[4, 0] *= 20  # an outlier
    table = neighbor_table(replicas)
    expected = drift_reference.correct(np.float64(gradients), table, every)
    np.testing.assert_allclose(correct(gradients, every)[0], expected, atol=1e-4)


@pytest.mark.slow
def test_gradients_come_to_agree_and_keep_their_mean():
    gradients = draw_gradients(200, 4)
    gradients -= gradients.mean((0, 1))  # as at a minimum, where the signs differ
    corrected, _ = correct(gradients)
    np.testing.assert_allclose(corrected.mean(1), gradients.mean(1), atol=1e-4)
    assert corrected[-1].std(0).mean() < gradients[-1].std(0).mean() / 20


@pytest.mark.slow
def test_noise_moves_the_variates_less_than_a_lasting_difference_of_its_size():
    noise = np.float32(normal(10, 2, 300))
    lasting = np.broadcast_to(noise.mean(0), noise.shape)
    moved = [
        np.abs(correct(x, 10)[1].variates.control).mean() for x in (noise, lasting)
    ]
    assert moved[0] < moved[1] / 2


@pytest.mark.slow
def test_a_replica_that_fits_its_data_still_learns_of_its_partner():
    gradients = np.float32(normal(1, 2, 300) * [[1e-3], [1]]).repeat(40, axis=0)
    corrected, _ = correct(gradients)
    assert np.linalg.norm(corrected[-1, 0]) > np.linalg.norm(gradients[-1, 1]) / 4


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e4])
def test_bad_batch_is_passed_on_and_spoils_no_later_gradient(value):
    gradients = np.float32(normal(200, 4, 300))
    gradients[10, 0] = value
    corrected, _ = correct(gradients)
    np.testing.assert_allclose(corrected[10, 0], value, rtol=1e-3)
    assert np.abs(corrected[11:]).max() < 8
    np.testing.assert_allclose(
        corrected[11:].mean(1), gradients[11:].mean(1), atol=1e-4
    )


CLASSES = 32
MEANS = normal(CLASSES, 64).astype("float32") / 2


def draw_batch(step, labels=None):
    labels = np.arange(CLASSES) if labels is None else labels
    noise = np.random.default_rng(step).standard_normal((len(labels), 64), "float32")
    return MEANS[labels] + noise, labels


def compute_loss(weight, x, y):
    return optax.softmax_cross_entropy_with_integer_labels(x @ weight, y).mean()


def replicate(step, replicas=4):
    """Leaves half of XLA's eight threads free, for the two concurrent exchanges."""
    mesh = jax.sharding.Mesh(jax.devices()[:replicas], ("replica",))
    return optim.replicate_step(step, mesh)


def make_step(tx):
    def step(weight, state, x, y):
        updates, state = tx.update(jax.grad(compute_loss)(weight, x, y), state, weight)
        return weight + updates, state

    return step


def train(tx, step, state=None, steps=range(200)):
    weight = jnp.zeros((64, CLASSES))
    state = state or (weight, tx.init(weight))
    for number in steps:
        state = jax.block_until_ready(step(*state, *draw_batch(number)))
    return state


def score(weight):
    return float(compute_loss(weight, *draw_batch(999, np.arange(2048) % CLASSES)))


def with_correction(inner, replicas=4):
    gossip = optim.compressed_gossip(inner, axis_size=replicas)
    return optax.chain(optim.correct_drift(axis_size=replicas), gossip)


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap",
    [
        lambda wrap, inner: wrap(inner),
        lambda wrap, inner: wrap(optax.chain(optax.clip_by_global_norm(0.1), inner)),
        lambda wrap, inner: optax.MultiSteps(wrap(inner), 2),
    ],
    ids=["plain", "clipped", "accumulated"],
)
def test_own_classes_are_learned_as_by_data_parallelism(wrap):
    inner = optax.adamw(optax.cosine_decay_schedule(0.02, 400))
    steps = range(400)
    twin = wrap(lambda tx: tx, inner)
    expected = score(train(twin, jax.jit(make_step(twin)), steps=steps)[0])

    def run(tx):
        weights, _ = train(tx, replicate(make_step(tx)), steps=steps)
        return score(optim.merge_replicas(weights))

    assert run(wrap(with_correction, inner)) < expected + 0.05
    gossip = functools.partial(optim.compressed_gossip, axis_size=4)
    assert run(wrap(gossip, inner)) < expected + 0.05

    def correct_unsteered(inner):
        return optax.chain(optim.correct_drift(axis_size=4), gossip(inner, steer=False))

    assert run(wrap(correct_unsteered, inner)) < expected + 0.05


def read_control(state):
    return np.asarray(optim.mean_params(state[1][0].variates.control))


@pytest.mark.slow
def test_resume_is_exact_and_other_replicas_start_without_a_bias(tmp_path):
    tx = with_correction(optax.adamw(0.02))
    step = replicate(make_step(tx))
    middle = train(tx, step, steps=range(15))
    assert np.abs(middle[1][0].variates.control.stacked).max() > 1e-3
    initial = train(tx, step, steps=())
    save = checkpoint.resume(tmp_path, initial)[2]
    save(15, middle)
    save.wait()
    restored = checkpoint.resume(tmp_path, initial)[0]
    ends = [train(tx, step, x, range(15, 25)) for x in (middle, restored)]
    chex.assert_trees_all_equal(*map(jax.tree.leaves, ends))

    healthy = train(tx, step, optim.select_replica(middle, 1), range(15, 25))
    np.testing.assert_allclose(read_control(healthy), 0, atol=1e-6)
    tx = with_correction(optax.adamw(0.02), 2)
    step = replicate(make_step(tx), 2)
    restored = checkpoint.resume(tmp_path, train(tx, step, steps=()))[0]
    fewer = train(tx, step, restored, range(15, 25))
    np.testing.assert_allclose(read_control(fewer), 0, atol=1e-6)


@pytest.mark.parametrize("is_inside", [False, True])
def test_correction_after_or_inside_gossip_is_rejected(is_inside):
    correction = optim.correct_drift(axis_size=4)
    gossip = functools.partial(optim.compressed_gossip, axis_size=4)
    tx = optax.chain(gossip(optax.sgd(0.1)), correction)
    if is_inside:
        tx = gossip(optax.chain(correction, optax.sgd(0.1)))
    with pytest.raises(ValueError, match="must get the gradients first"):
        train(tx, replicate(make_step(tx)))


@pytest.mark.slow
def test_resize_leaves_no_bias():
    _, state = correct(draw_gradients(10, 4))
    state = state._replace(count=state.count[0])
    assert np.abs(state.variates.control[:2].sum(0)).max() > 1
    assert not np.any(optim.resize(state, 2).variates.control)


@pytest.mark.slow
def test_nnx_optimizer_takes_it():
    model = nnx.Linear(64, CLASSES, use_bias=False, rngs=nnx.Rngs(0))
    tx = with_correction(optax.adamw(0.02))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)

    def step(model, optimizer, x, y):
        optimizer.update(
            model, nnx.grad(lambda m: compute_loss(m.kernel[...], x, y))(model)
        )

    step = replicate(step)
    lines = []
    with logs.forward_to(lines.append):
        for number in range(200):
            step(model, optimizer, *draw_batch(number))
    assert score(optim.merge_replicas(model).kernel[...]) < 1 and not lines


@pytest.mark.slow
def test_step_sends_one_bit_by_permutes_in_a_conditional():
    tx = optax.chain(
        optim.correct_drift(axis_size=8),
        optim.compressed_gossip(optax.sgd(0.1), axis_size=8, bits=8, inner_steps=2),
    )
    weight = jnp.zeros((64, CLASSES))
    step = optim.replicate_step(make_step(tx), 8)
    lowered = step.lower(weight, tx.init(weight), *draw_batch(0))
    sent = collectives(lowered.compile().as_text())
    assert {(x.kind, x.conditional, x.bytes) for x in sent} == {
        ("collective-permute", True, message_bytes(weight, 8, 1, steer=False)),
        ("collective-permute", True, message_bytes(weight, 8, 8, inner_steps=2)),
    }


def test_frozen_and_integer_leaves_pass_unchanged():
    tx = optim.correct_drift(axis_size=1)
    params = {"frozen": jnp.ones(2), "ids": jnp.arange(2), "w": jnp.ones(2, "bfloat16")}
    grads = params | {"frozen": None, "ids": np.zeros(2, jax.dtypes.float0)}
    updates, _ = tx.update(grads, tx.init(params))
    assert updates["frozen"] is None and updates["ids"] is grads["ids"]
    assert updates["w"].dtype == jnp.bfloat16


@pytest.mark.parametrize(
    "options", [{"axis_size": 0}, {"axis_size": 2, "every": True}], ids=str
)
def test_invalid_counts_are_rejected(options):
    with pytest.raises(ValueError, match="must be an integer of at least 1"):
        optim.correct_drift(**options)


# ------------------------------------------------------------------ the refusal


@pytest.mark.parametrize("classes", [2, 10, 1000])
@pytest.mark.parametrize(("replicas", "examples"), [(2, 64), (4, 256), (16, 128)])
def test_only_labels_that_differ_by_replica_are_noticed(classes, replicas, examples):
    rng = np.random.default_rng(0)
    weights = 1 / np.arange(1, classes + 1)
    shape = replicas, examples
    for _ in range(50):
        labels = rng.choice(classes, shape, p=weights / weights.sum())
        assert not own_data.differs_by_replica(labels)
    assert not own_data.differs_by_replica(np.arange(labels.size).reshape(shape))
    assert not own_data.differs_by_replica(np.zeros(shape, int))
    if labels.size >= 2 * classes:
        assert own_data.differs_by_replica(np.sort(labels, axis=None).reshape(shape))


@pytest.mark.parametrize(
    ("encode", "count"),
    [
        (lambda y: y, 1),
        (lambda y: y[:, None], 1),
        (lambda y: np.eye(4, dtype="float32")[y], 1),
        (lambda y: jax.nn.one_hot(y, 4, dtype="bfloat16"), 1),
        (lambda y: np.eye(4, dtype=bool)[y], 1),
        (lambda y: np.eye(4)[y] + 0.5, 0),  # features
        (lambda y: jax.random.split(jax.random.key(0), len(y)), 0),
    ],
)
def test_labels_are_noticed_as_a_vector_a_column_or_one_hot(encode, count):
    watcher = own_data.LabelWatcher(4)
    with expect_refusal(bool(count)):
        for _ in range(own_data.CALLS):
            watcher.observe({0: "y"}, [encode(np.arange(64) // 16)])
    assert watcher.is_open == bool(count)


def expect_refusal(is_refused):
    if not is_refused:
        return contextlib.nullcontext()
    return pytest.raises(ValueError, match=r"own data.*correct_drift\(axis_size=4\)")


def correct_noloco(inner, axis_size):
    noloco = optim.noloco(inner, axis_size=axis_size)
    return optax.chain(optim.correct_drift(axis_size=axis_size), noloco)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrap", "is_shuffled", "is_refused"),
    [
        (optim.noloco, False, True),
        (optim.diloco, False, True),
        (functools.partial(optim.compressed_gossip, steer=False), False, True),
        (optim.compressed_gossip, False, False),
        (correct_noloco, False, False),
        (optim.noloco, True, False),
    ],
)
def test_own_labels_are_refused_unless_they_are_corrected(
    wrap, is_shuffled, is_refused
):
    tx = wrap(optax.sgd(0.1), axis_size=4)
    step = replicate(make_step(tx))
    state = train(tx, step, steps=())
    order = np.random.default_rng(0).permutation if is_shuffled else np.arange
    with expect_refusal(is_refused):
        for number in range(20):
            batch = draw_batch(number, order(CLASSES))
            state = jax.block_until_ready(step(*state, *batch))
    assert np.any(optim.merge_replicas(state[0]))
