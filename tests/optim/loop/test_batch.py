"""Each replica matches the plain step on its examples, or the user is warned."""

import inspect
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab.optim import noloco, replicate_state, replicate_step
from tests.optim.support.replicas import make_mesh
from tests.support.cases import campaign

REPLICAS = 2
BATCH = 8
INNER = optax.sgd(0.1)
# Before the first exchange, each replica takes exactly the plain optimizer's steps.
OUTER = noloco(INNER, axis_size=REPLICAS, inner_steps=100)


def classify(table, x, y):
    logits = x[:, None] @ jnp.exp(table).T
    return optax.softmax_cross_entropy_with_integer_labels(logits, y)


def accumulate(table, x, y):
    return x * jax.lax.map(lambda y: table[y, :], y.reshape(2, -1)).ravel()


def sample(table, x, y):
    times = jax.random.randint(jax.random.key(0), x.shape, 0, len(table))
    return x * jnp.cumprod(table, axis=0)[times].ravel()


LOOKUPS = {
    "class weights": lambda table, x, y: x * table[y].ravel(),
    "embedding": lambda table, x, y: x * jnp.take(table, y, axis=0).ravel(),
    "schedule": lambda table, x, y: x * jnp.sqrt(1 + table)[y[0]],
    "vmap": lambda table, x, y: x * jax.vmap(lambda i: table[i])(y).ravel(),
    "remat": jax.checkpoint(lambda table, x, y: x * table[y].ravel()),
    "histogram": lambda table, x, y: x * table.at[y].add(1).max(),
    "frozen head": classify,
    "micro-batches": accumulate,
}
USES = LOOKUPS | {
    "noise schedule": sample,
    "frequencies": lambda table, x, y: jnp.sin(table * x[None]).sum(0),
    "one-hot": lambda table, x, y: x * (jax.nn.one_hot(y, 6) @ table[:6]).ravel(),
}
ORDERS = [" ".join(x) for x in itertools.permutations(["w", "s", "batch", "table"])]


def make_step(tx, order, use):
    def step(*args):
        given = dict(zip(order.split(), args, strict=True))
        x, y = given["batch"]

        def compute_loss(w):
            return use(given.get("table"), x @ w["kernel"] + w["bias"], y).mean()

        grads = jax.grad(compute_loss)(given["w"])
        updates, opt_state = tx.update(grads, given["s"], given["w"])
        return optax.apply_updates(given["w"], updates), opt_state

    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    parameters = [inspect.Parameter(name, kind) for name in order.split()]
    step.__signature__ = inspect.Signature(parameters)
    return jax.jit(step)


def make_values(tx, length=BATCH, share=slice(None)):
    rng = np.random.default_rng(0)
    w = {"kernel": np.ones(3, "f"), "bias": np.zeros((), "f")}
    x = rng.random((BATCH, 3), "f")
    y = rng.integers(length, size=BATCH, dtype="i")
    table = rng.random((length, 1), "f")
    return {"w": w, "s": tx.init(w), "batch": (x[share], y[share]), "table": table}


def replicate(step, **options):
    return replicate_step(step, make_mesh(replica=REPLICAS), **options)


def train(step, order, values):
    for _ in range(2):
        values["w"], values["s"] = step(*map(values.get, order.split()))
    return values["w"]["kernel"]


def matches_plain_step(order, use, length, **options):
    step = replicate(make_step(OUTER, order, use), **options)
    kernels = train(step, order, make_values(OUTER, length)).stacked
    plain = make_step(INNER, order, use)
    shares = np.arange(BATCH).reshape(REPLICAS, -1)
    expected = [train(plain, order, make_values(INNER, length, x)) for x in shares]
    return np.allclose(kernels, expected, atol=1e-6)


@pytest.mark.parametrize("use", LOOKUPS)
@pytest.mark.parametrize(
    ("order", "length"),
    [("w batch s table", 6), ("w s batch table", BATCH)],
)
def test_a_table_is_not_divided(order, length, use):
    with pytest.raises(ValueError, match="argument table would be .* shared_args"):
        matches_plain_step(order, USES[use], length)


def test_a_table_in_the_batch_is_named_also_for_bare_arrays():
    w = jnp.ones(3)
    state = replicate_state((w, OUTER.init(w)), make_mesh(replica=REPLICAS))
    step = replicate(lambda w, s, batch: batch["weights"][batch["y"]])
    with pytest.raises(ValueError, match=r"argument batch\['weights'\] would be"):
        step(*state, {"weights": np.ones(REPLICAS), "y": np.arange(REPLICAS)})


def test_only_an_error_that_the_batch_may_cause_names_its_arrays():
    def step(w, state, b):
        updates, state = OUTER.update(b[0].mean(0) + b[1].mean(0), state, w)
        return w + updates, state

    w = jnp.ones(3)
    x = np.ones((BATCH, 3))
    with pytest.raises((TypeError, ValueError), match=r"divide b\[0\], b\[1\] as the"):
        replicate_step(step, REPLICAS)(w, OUTER.init(w), (x, x[:, :2]))
    with pytest.raises(ValueError, match="pass axis_size=4") as caught:
        replicate_step(step, 4)(w, OUTER.init(w), (x, x))
    assert "batch" not in "".join(getattr(caught.value, "__notes__", ()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("order", "use", "length"),
    [
        ("w batch s table", "frequencies", 6),
        ("w batch s table", "one-hot", 6),
        ("w s batch table", "noise schedule", BATCH),
        *(
            campaign(order, use, length)
            for order, use in zip(ORDERS, itertools.cycle([*LOOKUPS, "noise schedule"]))
            for length in (7, BATCH)
        ),
    ],
)
def test_no_result_is_silently_wrong_and_the_remedy_works(order, use, length, caplog):
    assert matches_plain_step(order, USES[use], length, shared_args=["table"])
    assert not caplog.text
    try:
        is_right = matches_plain_step(order, USES[use], length)
    except (TypeError, ValueError) as error:
        assert "shared_args" in f"{error} {getattr(error, '__notes__', '')}"
    else:
        assert is_right or "shared_args" in caplog.text


@pytest.mark.slow
def test_a_table_before_the_optimizer_must_be_declared():
    case = "w table s batch", USES["class weights"], 6
    with pytest.raises(ValueError, match="each receives all of table"):
        matches_plain_step(*case)
    assert matches_plain_step(*case, shared_args=[1])


def test_a_batch_may_be_indexed_by_computed_positions(caplog):
    def step(w, stats, opt_state, x, y, key):
        positions = jnp.arange(len(x))
        return (
            x[jax.random.permutation(key, len(x))],
            x[positions, y],
            x[jnp.argsort(y)],
            x[y[0] % len(x)],
            x.T[y],
            jnp.take_along_axis(x @ w, y[:, None], axis=1),
            jax.ops.segment_sum(x, y, len(x))[y],
            jax.lax.map(lambda example: example[y], x),
            jax.lax.map(lambda i: x[i], positions),
            x[0, y],
            jax.vmap(lambda i: x[:, i])(y),
            w[y],
        )

    # All axes have the length of a replica's share, so no size identifies one.
    share = BATCH // REPLICAS
    w = jnp.ones((share, share))
    step = replicate(step)
    state = step.replicate((w, jnp.ones(share), OUTER.init(w)))
    batch = np.ones((BATCH, share)), np.zeros(BATCH, int)
    jax.eval_shape(step, *state, *batch, jax.random.key(0))
    assert not caplog.text


def test_a_batch_with_the_shapes_of_the_model_needs_the_state_declared():
    w = jnp.ones((BATCH, 3)), jnp.ones(BATCH)

    def trace(**options):
        step = replicate(lambda w, opt_state, batch: batch[1], **options)
        return jax.eval_shape(step, *step.replicate((w, OUTER.init(w))), w)

    with pytest.raises(ValueError, match="each receives all of batch"):
        trace()
    assert trace(state_args=["w"]).stacked.size == BATCH
