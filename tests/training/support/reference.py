"""A run as a plain loop on one device: no mesh, no scan, and exchanges in NumPy."""

import dataclasses
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab import config, data, optim
from jaxlab.core import LowRank
from jaxlab.optim.pairing import neighbor_table
from jaxlab.optimizers import get_inner, is_muon
from jaxlab.parallel import make_mesh
from jaxlab.training import build_program, load_tokens
from tests.optim.support import gossip_reference
from tests.optim.support.steering_reference import SteeredPair


class Result(NamedTuple):
    """The final weights, with replicas averaged and adapters merged, and their loss."""

    weights: dict
    eval_loss: float


def unstack(weights):
    """Splits `layers` into `layer_0`, `layer_1`, ..."""
    weights = dict(jax.device_get(weights))
    if (stack := weights.pop("layers", None)) is not None:
        for i in range(len(jax.tree.leaves(stack)[0])):
            weights[f"layer_{i}"] = jax.tree.map(lambda x, i=i: x[i], stack)
    return weights


def merge_adapters(params, frozen):
    """Returns the dense weights."""

    def merge(base, x):
        return base if x is None else base + x.scale * x.a @ x.b

    is_leaf = lambda x: x is None or isinstance(x, LowRank)  # noqa: E731
    return jax.tree.map(merge, frozen, params, is_leaf=is_leaf) if frozen else params


@functools.cache
def build_model(model, lora, vocab):
    """Returns the initial weights, and `(params, batch) -> (loss, gradient)`."""
    mesh = make_mesh(config.MeshShape(), devices=jax.devices()[:1])
    program = build_program(config.Run(model=model, lora=lora), vocab, mesh=mesh)
    state = program.init()
    params, frozen = unstack(state.params), state.frozen and unstack(state.frozen)
    is_gpt = isinstance(model, config.GPT)
    apply = (dataclasses.replace(model, scan=False) if is_gpt else model).build(vocab)[
        1
    ]

    def loss(params, batch):
        weights = jax.tree.map(jnp.asarray, merge_adapters(params, frozen))
        if not is_gpt:
            layers = [weights.pop(x) for x in sorted(weights) if x.startswith("layer_")]
            weights["layers"] = jax.tree.map(lambda *x: jnp.stack(x), *layers)
        logits = apply(weights, batch.inputs_abt[0])
        nll = optax.softmax_cross_entropy_with_integer_labels(
            logits, batch.targets_abt[0]
        )
        return jnp.average(nll, weights=batch.mask_abt[0])

    return params, frozen, jax.jit(jax.value_and_grad(loss))


def exchange(outer, partner, fast, slow, momentum):
    """Returns the new slow weights and momentum; arrays are [replica, ...]."""
    gamma = outer.outer_lr if outer.gamma is None else outer.gamma

    def find_update(theta, phi):
        delta = theta - phi
        return (
            outer.outer_lr * (delta + delta[partner]) - gamma * (phi - phi[partner])
        ) / 2

    def accumulate(momentum):
        return jax.tree.map(lambda m, u: outer.momentum * m + u, momentum, update)

    update = jax.tree.map(find_update, fast, slow)
    momentum = accumulate(momentum)
    step = accumulate(momentum) if outer.nesterov else momentum
    return jax.tree.map(np.add, slow, step), momentum


def mix(gossip, start, *updates):
    """Returns a weight after compressed gossip of these inner updates."""
    flat = [np.float64(x).reshape(len(x), -1) for x in (start, *updates)]
    names = "bits", "momentum", "direct", "overlap"
    given = {name: getattr(gossip, name) for name in names}
    settings = {"momentum": 0.8, "direct": 0.25}  # for an optimizer without momentum
    settings |= {name: x for name, x in given.items() if x is not None}
    table = neighbor_table(len(start))
    weights = gossip_reference.train(flat[0], flat[1:], table, **settings)
    return np.float32(weights).reshape(start.shape)


def steer(gossip, pairs, initial, history, steered):
    """Advances each array's `SteeredPair` by the last step of the history."""
    key = jax.random.fold_in(jax.random.key(0), len(history) - 1)
    rank = max(x.ndim - 1 for x in jax.tree.leaves(initial))
    random = np.asarray(jax.random.bits(key, (rank, 256), jnp.uint32))
    find_target = functools.partial(mix, dataclasses.replace(gossip, direct=1.0))

    def advance(pair, gradient, start, *updates):
        change = find_target(start, *updates) - find_target(start, *updates[:-1])
        pair.advance(gradient, updates[-1], change - updates[-1], random)

    jax.tree.map(advance, pairs, steered, initial, *history)


def build_optimizer(optimizer, steps):
    """Gives Muon the matrices of the layers only."""

    def find(path, x):
        is_hidden = x.ndim == 2 and path[0].key.startswith("layer")
        return optax.contrib.MuonDimensionNumbers() if is_hidden else None

    if not is_muon(optimizer):
        return optimizer.build(steps)
    hidden = functools.partial(jax.tree.map_with_path, find)
    return optimizer.build(steps, muon_weight_dimension_numbers=hidden)


def train(run):
    """Trains with the algorithm of a config; an island has no peers."""
    tokens = load_tokens(run.data, run.data.corpus)
    params, frozen, gradient = build_model(
        run.model, run.lora, tokens.tokenizer.vocab_size
    )
    noloco = run.optimizer if isinstance(run.optimizer, config.NoLoCo) else None
    count = run.mesh.replica if noloco else 1
    gossip = run.optimizer if isinstance(run.optimizer, config.Gossip) else None
    count = run.mesh.replica if gossip else count
    tx = build_optimizer(get_inner(run.optimizer), run.steps)

    @jax.jit
    def update(params, state, grads, gains):
        shrink = functools.partial(optax.tree.div, tree_y=gains)
        updates, state = tx.update(shrink(grads), state, shrink(params))
        return optax.apply_updates(params, optax.tree.mul(gains, updates)), state

    def stack(trees):
        return jax.tree.map(lambda *x: np.stack(x), *trees)

    fast, states = stack([params] * count), [jax.jit(tx.init)(params)] * count
    slow, momentum = fast, jax.tree.map(np.zeros_like, fast)
    initial, history = fast, []
    pairs = jax.tree.map(SteeredPair, initial)  # neutral unless they advance
    sizes = {"length": run.seq_len, "batch": run.batch_size}
    starts = tokens.find_short_documents(run.seq_len)
    batches = data.train_batches(tokens.train, **sizes, seed=run.seed, documents=starts)
    owner_b = np.arange(run.batch_size) // (run.batch_size // count)
    for step in range(1, run.steps + 1):
        batch, replicas, steered = batches[step - 1], [], []
        gains = jax.tree.map(lambda x: np.float32(x.gain), pairs)
        for i in range(count):
            own = batch._replace(
                mask_abt=batch.mask_abt * (owner_b == i)[None, :, None]
            )
            params = jax.tree.map(lambda x, i=i: x[i], fast)
            control = jax.tree.map(lambda x, i=i: np.float32(x.control[i]), pairs)
            steered.append(jax.tree.map(np.add, gradient(params, own)[1], control))
            params, states[i] = update(params, states[i], steered[i], gains)
            replicas.append(params)
        history.append(jax.tree.map(np.subtract, stack(replicas), fast))
        fast = stack(replicas)
        if gossip:
            fast = jax.tree.map(functools.partial(mix, gossip), initial, *history)
        if gossip and gossip.steer:
            steer(gossip, pairs, initial, history, stack(steered))
        if noloco and step % noloco.inner_steps == 0:
            index = step // noloco.inner_steps - 1
            partner = optim.partners("round_robin", count, run.seed, index)
            slow, momentum = exchange(noloco, partner, fast, slow, momentum)
            fast = slow
    params = jax.tree.map(lambda x: x.mean(0), fast)
    sequences = 16 * run.evaluate.batches
    held_out = data.eval_batches(tokens.eval, **sizes, max_sequences=sequences)
    losses = [gradient(params, held_out[i])[0] for i in range(len(held_out))]
    counts = [batch.mask_abt.sum() for batch in held_out]
    loss = float(np.average(losses, weights=counts))
    return Result(merge_adapters(params, frozen), loss)
