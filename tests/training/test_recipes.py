"""The trainer's recipes against float64 loops that are written from their sources."""

import dataclasses
import inspect
import math
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxlab import config, data
from jaxlab.cli import run_command
from jaxlab.errors import ConfigError
from jaxlab.parallel import make_mesh
from jaxlab.parallel.host_batch import batch_sharding
from jaxlab.training import build_program, run_info
from tests.strategies.support.gradients import close, make_batch
from tests.support.cases import campaign
from tests.training.support.options import Bigram
from tests.training.support.reference import unstack

VOCAB = 64
STEPS = 12
NAMES = ("head", "hidden/bias", "hidden/kernel", "table")
"""The leaves of `Bigram`, in order."""


def build(**fields):
    run = config.Run(**{"model": Bigram(), "steps": STEPS, "seq_len": 16} | fields)
    count = math.prod(max(size, 1) for size in run.mesh.axes().values())
    mesh = make_mesh(run.mesh, devices=jax.devices()[:count])
    return build_program(dataclasses.replace(run, batch_size=4), VOCAB, mesh=mesh)


def run_trainer(**fields):
    """Returns the first weights, and those that the trainer hands over at the end."""
    program = build(**fields)
    with jax.set_mesh(program.mesh):
        state = program.init()
        first = jax.tree.map(np.array, state.params)
        for step in range(STEPS):
            state, _ = program.step(state, make_batch(seed=step))
        return first, jax.tree.leaves(jax.device_get(program.weights(state)))


def mean_nll(logits_btv, batch):
    targets_bt = batch.targets_abt[0]
    nll_bt = optax.softmax_cross_entropy_with_integer_labels(logits_btv, targets_bt)
    return jnp.average(nll_bt, weights=batch.mask_abt[0])


@jax.jit
@jax.grad
def bigram_gradient(weights, batch):
    return mean_nll(Bigram().build(VOCAB)[1](weights, batch.inputs_abt[0]), batch)


def run_reference(first, update, clip=None, ema=None):
    """Trains with `update(name, weight, gradient, memory, t)`, the next weight."""
    leaves, tree = jax.tree.flatten(first)
    weights = average = [np.float64(x) for x in leaves]
    memories = [{"m": 0.0, "v": 0.0} for _ in weights]
    for t in range(1, STEPS + 1):
        params = tree.unflatten(map(np.float32, weights))
        gradient = jax.tree.leaves(bigram_gradient(params, make_batch(seed=t - 1)))
        gradient = [np.float64(g) for g in gradient]
        if clip:  # Pascanu et al., arXiv 1211.5063, algorithm 1
            norm = math.sqrt(sum(np.sum(g**2) for g in gradient))
            gradient = [g * min(1, clip / norm) for g in gradient]
        rows = zip(NAMES, weights, gradient, memories, strict=True)
        weights = [update(*row, t) for row in rows]
        if ema:  # tf.train.ExponentialMovingAverage, with num_updates
            decay = min(ema, (1 + t) / (10 + t))
            pairs = zip(average, weights, strict=True)
            average = [decay * a + (1 - decay) * w for a, w in pairs]
    return average if ema else weights


def adamw(name, w, g, memory, t, *, lr, b2, decay, nesterov=False, b1=0.9):
    """Loshchilov and Hutter, arXiv 1711.05101, algorithm 2; NAdam as in Dozat 2016."""
    memory["m"] = b1 * memory["m"] + (1 - b1) * g
    memory["v"] = b2 * memory["v"] + (1 - b2) * g**2
    m = memory["m"] / (1 - b1**t)
    if nesterov:
        m = b1 * memory["m"] / (1 - b1 ** (t + 1)) + (1 - b1) * g / (1 - b1**t)
    direction = m / (np.sqrt(memory["v"] / (1 - b2**t)) + 1e-8)
    return w - lr * (direction + (0 if name.endswith("bias") else decay) * w)


CONSTANT = {"lr": 0.05, "schedule": "constant", "warmup": 0}


@pytest.mark.parametrize(("clip", "ema"), [(0.3, 0.55), (0.0, None)])
def test_adamw_with_clipping_weight_decay_and_ema(clip, ema):
    optimizer = config.AdamW(weight_decay=0.5, clip=clip, **CONSTANT)
    first, weights = run_trainer(optimizer=optimizer, ema=ema)
    update = partial(adamw, lr=0.05, b2=0.95, decay=0.5)
    close(weights, run_reference(first, update, clip, ema), 1e-4)


def muon(name, w, g, memory, t, *, lr, decay, beta=0.95):
    """Jordan et al. 2024, with the scale and decay of Liu et al., arXiv 2502.16982."""
    if name != "hidden/kernel":
        return adamw(name, w, g, memory, t, lr=lr, b2=0.999, decay=0, nesterov=True)
    memory["m"] = beta * memory["m"] + (1 - beta) * g
    # optax corrects the bias of both terms, which the source does not.
    x = beta * memory["m"] / (1 - beta ** (t + 1)) + (1 - beta) * g / (1 - beta**t)
    x = x.T / np.linalg.norm(x)
    for _ in range(5):
        gram = x @ x.T
        x = 3.4445 * x + (-4.7750 * gram + 2.0315 * gram @ gram) @ x
    return w - lr * (0.2 * math.sqrt(max(w.shape)) * x.T + decay * w)


HAS_SCALED_MUON = "consistent_rms" in inspect.signature(optax.contrib.muon).parameters


def test_option_that_optax_lacks_names_its_version():
    optimizer = config.Optax("contrib.muon", {"later_option": 1})
    with pytest.raises(ConfigError, match=f"later_option.*optax {optax.__version__}"):
        optimizer.build(10)


def test_muon_names_the_optax_release_that_it_needs(monkeypatch, capsys):
    monkeypatch.setattr(optax.contrib, "muon", lambda learning_rate, weight_decay: None)
    arguments = ["gpt_tiny", "--optimizer", "muon"]
    with pytest.raises(ConfigError, match=r"pip install 'optax>=0\.2\.7'") as caught:
        config.parse(arguments).optimizer.build(10)
    assert "consistent_rms" not in str(caught.value)
    run_command(["train", *arguments, "--dry-run"])
    assert capsys.readouterr().err == f"warning: {caught.value}\n"


@pytest.mark.slow
@pytest.mark.skipif(not HAS_SCALED_MUON, reason="needs optax 0.2.7")
def test_muon_orthogonalizes_only_the_hidden_matrix():
    options = {"consistent_rms": 0.2, "weight_decay": 0.5}
    optimizer = config.Optax("contrib.muon", options, clip=0.3, **CONSTANT)
    first, weights = run_trainer(optimizer=optimizer)
    update = partial(muon, lr=0.05, decay=0.5)
    close(weights, run_reference(first, update, clip=0.3), 1e-4)


MIXTURE = config.GPT(layers=2, width=16, heads=2, mlp=16, tied=False, experts=3)


@pytest.mark.parametrize(
    ("model", "rank", "expected"),
    [
        (MIXTURE, 0, "q k v out router gate up down"),
        (dataclasses.replace(MIXTURE, scan=True), 2, "q k v out gate up down"),
    ],
)
def test_muon_takes_the_matrices_of_each_layer_and_expert(model, rank, expected):
    optimizer = config.Optax("contrib.muon")
    program = build(model=model, optimizer=optimizer, lora=config.LoRA(rank))
    paths = [
        jax.tree_util.keystr(path, simple=True, separator="/")
        for path, _ in jax.tree.leaves_with_path(program.abstract.opt_state)
    ]
    weights = [x.partition("/mu/")[2] for x in paths if "/muon/" in x and "/mu/" in x]
    assert all(name.startswith("layer") for name in weights)
    assert {name.split("/")[2] for name in weights} == set(expected.split())


def compute_rate(schedule, t, steps=100, warmup=10, decay=30, end=0.1):
    """Returns the fraction of the peak rate in step `t`, counted from 0."""
    if t < warmup:  # nanoGPT's, whose first step is not wasted on a rate of 0
        return (t + 1) / (warmup + 1)
    remaining = {
        "constant": 1,
        "cosine": (1 + math.cos(math.pi * (t - warmup) / (steps - warmup))) / 2,
        "wsd": min(1, (steps - t) / decay),
    }
    return end + (1 - end) * remaining[schedule]


@pytest.mark.parametrize("schedule", ["constant", "cosine", "wsd"])
def test_schedule_has_its_closed_form(schedule):
    optimizer = config.AdamW(2.0, schedule=schedule, warmup=10, decay_fraction=0.3)
    rates = jax.jit(jax.vmap(optimizer.learning_rate(100)))(np.arange(101))
    expected = [2 * compute_rate(schedule, t) for t in range(101)]
    np.testing.assert_allclose(rates, expected, rtol=1e-5)


@pytest.mark.parametrize(
    ("steps", "report"),
    [(100, "never decays"), (200, "only 100 of the decay's 120 steps"), (250, None)],
)
def test_warmup_that_outlasts_the_run_or_delays_the_decay_is_reported(steps, report):
    run = dataclasses.replace(config.load("gpt_tiny"), steps=steps)
    lines = list(run_info._format_short_schedule(run))
    assert [report in line for line in lines] == ([True] if report else [])


@pytest.mark.parametrize(
    "fields",
    [
        {"clip": -1.0},
        {"lr": -0.1},
        {"b2": 1.0},
        {"warmup": -1},
        {"decay_fraction": 2.0},
    ],
)
def test_number_that_cannot_train_is_rejected(fields):
    with pytest.raises(ConfigError, match=f"optimizer.{[*fields][0]} is"):
        config.AdamW(**fields).build(10)


# ------------------------------------------------------------------ experts


def switch_layer(weights, x_btd, per_token):
    """Returns a dense mixture's output, and each sequence's load and probabilities.

    Switch Transformer, arXiv 2101.03961, equations 1 to 6; Mixtral renormalizes two.
    """
    prob_btn = jax.nn.softmax(x_btd @ weights["router"]["kernel"])
    chosen_btn = prob_btn >= jnp.sort(prob_btn)[..., -per_token, None]
    gate_btn = prob_btn * chosen_btn
    if per_token > 1:
        gate_btn /= gate_btn.sum(-1, keepdims=True)
    h_btnf = jax.nn.silu(jnp.einsum("btd,ndf->btnf", x_btd, weights["gate"]))
    h_btnf *= jnp.einsum("btd,ndf->btnf", x_btd, weights["up"])
    y_btd = jnp.einsum("btnf,nfd,btn->btd", h_btnf, weights["down"], gate_btn)
    return y_btd, chosen_btn.mean(1) / per_token, prob_btn.mean(1)


def switch_loss(weights, batch, per_token):
    """Returns the objective of a model without attention, and its expert load."""

    def normalize(x_btd, norm):
        rms_bt1 = jnp.sqrt(jnp.mean(x_btd**2, -1, keepdims=True) + 1e-5)
        return x_btd / rms_bt1 * norm["scale"][None, None]

    tokens_b = batch.mask_abt[0].sum(1)
    x_btd = weights["embedding"][batch.inputs_abt[0]]
    balance = load = 0.0
    for layer in weights["layer_0"], weights["layer_1"]:
        normed_btd = normalize(x_btd, layer["mlp_norm"])
        y_btd, f_bn, p_bn = switch_layer(layer["mlp"], normed_btd, per_token)
        x_btd += y_btd
        balance += 3 * jnp.average((f_bn * p_bn).sum(1), weights=tokens_b)
        load = jnp.maximum(load, 3 * jnp.average(f_bn, 0, weights=tokens_b).max())
    logits_btv = normalize(x_btd, weights["norm"]) @ weights["output"]
    return mean_nll(logits_btv, batch) + 0.01 * balance, load


def silence_attention(path, x):
    return 0 * x if "['out']" in jax.tree_util.keystr(path) else x


STACKED = {"scan": True, "remat": "block"}
RING = {"mesh": config.MeshShape(data=2, tensor=2), "parallel": config.Parallel("ring")}
STAGES = {"mesh": config.MeshShape(stage=2), "grad_accum_steps": 2}
ONE_REPLICA = {"optimizer": config.NoLoCo(config.Optax("sgd", clip=None, **CONSTANT))}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("per_token", "layers", "fields"),
    [
        (1, {}, {}),
        (2, STACKED, RING),
        (2, STACKED, STAGES | ONE_REPLICA),
        campaign(1, STACKED, {"mesh": config.MeshShape(data=2, fsdp=2, tensor=2)}),
    ],
)
def test_router_learns_from_the_tokens_and_the_balancing_loss(
    per_token, layers, fields
):
    model = dataclasses.replace(MIXTURE, experts_per_token=per_token, **layers)
    sgd = config.Optax("sgd", clip=None, **CONSTANT)
    program = build(**{"model": model, "optimizer": sgd} | fields)
    rng = np.random.default_rng(0)
    weights = jax.tree.map(
        lambda x: rng.normal(0, 0.5, x.shape).astype(x.dtype), program.weight_shapes
    )
    weights = jax.tree.map_with_path(silence_attention, weights)
    batch = make_batch()
    accumulate = program.run.grad_accum_steps
    split = data.Batch(*(x.reshape(accumulate, -1, 16) for x in batch[:3]), None)
    with jax.set_mesh(program.mesh):
        split = jax.device_put(split, batch_sharding(program.mesh))
        state, metrics = program.step(program.from_params(weights), split)
        after = unstack(program.weights(state))
    before = unstack(weights)
    reference = jax.jit(jax.grad(switch_loss, has_aux=True), static_argnums=2)
    gradient, load = reference(before, batch, per_token)
    for name in "layer_0", "layer_1":
        old, new = before[name]["mlp"], after[name]["mlp"]
        moved = jax.tree.map(lambda a, b: (a - b) / 0.05, old, new)
        close(moved, gradient[name]["mlp"], 5e-4)  # the difference rounds the weights
    scalars = run_info.step_scalars(jax.device_get(metrics))
    assert scalars["train/expert_load"] == pytest.approx(float(load), rel=1e-5)


def test_loss_of_replicas_is_the_mean_over_their_tokens():
    values = dict.fromkeys(
        ["grad_norm", "param_norm", "correct", "skipped"], np.zeros(3)
    )
    values |= {"loss": np.array([2.0, 4.0, 0.0]), "tokens": np.array([3.0, 1.0, 0.0])}
    assert run_info.step_scalars(values)["train/loss"] == 2.5
