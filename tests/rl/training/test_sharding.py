"""Tests of the trainer on a mesh: updates, versions, checkpoints and batch layout."""

import dataclasses
import threading
from functools import partial
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors import safe_open

from jaxlab import checkpoint
from jaxlab.config import LoRA, MeshShape, describe
from jaxlab.core.param_types import AdaptedMatrix, LowRank
from jaxlab.errors import ConfigError, UserError
from jaxlab.optimizers import AdamW, Optax
from jaxlab.rl import messages
from jaxlab.rl.config import (
    Curation,
    Objective,
    RLRun,
    Rollout,
    TinyPolicy,
    VLMPolicy,
    validate,
)
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Batch
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.policies.api import ActionScores, Policy
from jaxlab.rl.rollout_service import weight_store
from jaxlab.rl.runtime.ray_backend import plan_gpus
from jaxlab.rl.training import sharding, update
from jaxlab.rl.training.trainer import Trainer, TrainerSpec

WIDTH, TOKENS, CHOICES, STEPS = 12, 2, 8, 19
SGD = Optax("sgd", lr=0.5, schedule="constant", warmup=0)


def encode(params, images):
    return np.asarray(images, np.float32).reshape(len(images), -1) / 255


def score(params, images, instruction, tokens, mask, temperature=None):
    """Scores by a matrix on the sum of the screens, shifted by all other inputs."""
    screens, answers = images
    if screens.dtype == jnp.uint8:
        screens = screens.reshape(*screens.shape[:2], -1) / 255
    seen = jnp.pad((answers >= 0).any(2), ((0, 0), (0, 1)), constant_values=True)
    x = (screens * seen[..., None]).sum(1) + 0.1 * (instruction + answers[:, 0, :1])
    logits = x @ params["head"].astype(jnp.float32) + params["bias"][None]
    if temperature is not None:
        logits /= temperature[:, None]
    logs = jax.nn.log_softmax(logits.reshape(-1, TOKENS, CHOICES))
    logp = jnp.take_along_axis(logs, tokens[..., None], 2)[..., 0]
    return ActionScores(logp, -jnp.sum(jnp.exp(logs) * logs, 2))


def score_shared(params, images, instruction, *answers):
    one = partial(score, params, images, instruction)
    return jax.vmap(one, in_axes=1, out_axes=1)(*answers)


@dataclasses.dataclass(frozen=True)
class Adapted(TinyPolicy):
    """A policy of one frozen matrix with an adapter, which sees two screens."""

    dtype: str = "float32"

    def build(self, space):
        def init(key):
            def draw(*shape):
                return jnp.sin(7.0 * jnp.arange(np.prod(shape))).reshape(shape)

            size = TOKENS * CHOICES
            adapter = LowRank(draw(WIDTH, 2), draw(2, size), 0.5)
            head = AdaptedMatrix(draw(WIDTH, size), adapter)
            return {"head": head, "bias": draw(size)}

        return Policy(
            init, score, score, score, score, history_length=2, micro_batch_size=1
        )


POLICY = Adapted().build(None)


def example() -> Batch:
    """Episodes of two steps on three screens, in three groups; the last is padding."""
    rng = np.random.default_rng(0)
    step = np.arange(STEPS, dtype=np.int32)
    real = step < STEPS - 1
    mask = (np.arange(TOKENS)[None] <= rng.integers(0, 2, (STEPS, 1))) & real[:, None]
    screens = rng.integers(0, 256, (3, 2, 2, 3), np.uint8)
    return Batch(
        images=screens[step // 6 % 3],
        instruction=(step[:, None] // 4 % 2),
        tokens=rng.integers(0, 2, mask.shape, np.int32) * mask,
        mask=mask,
        logp=-2 * rng.random(mask.shape, np.float32),
        entropy=rng.random(STEPS, np.float32),
        reward=(step // 2 % 2).astype(np.float32),
        group=np.where(real, step // 6, -1),
        lag=step % 2,
        seen=np.stack([np.where(step % 2, step - 1, -1), step], 1),
        temperature=np.where(step % 3, 0.5, 2).astype(np.float32),
    )


RUN = RLRun(policy=Adapted(), optimizer=SGD, objective=Objective(beta=0.1, entropy=0.1))


def take_update(run=RUN, policy=POLICY, batch=None):
    learner = update.build_learner(run, policy)
    state = learner.init(policy.init(None))
    return learner.update(state, example() if batch is None else batch)


@pytest.fixture(scope="module")
def expected():
    state, metrics = jax.device_get(take_update())
    assert np.abs(state.train.params["head"].a - state.reference["head"].a).max() > 1e-3
    return state, metrics


@pytest.mark.slow
def test_fsdp_update_equals_that_of_one_device(expected):
    run = dataclasses.replace(RUN, mesh=MeshShape(data=2, fsdp=2))
    with jax.set_mesh(sharding.make_trainer_mesh(run)):
        state, metrics = take_update(run)
    chex.assert_trees_all_close(jax.device_get((state, metrics)), expected, atol=1e-5)
    for x in jax.tree.leaves(state):
        assert x.addressable_data(0).size == x.size // (2 if x.ndim > 1 else 1)


@pytest.mark.slow
@pytest.mark.parametrize("rank", [2, 0])
@pytest.mark.campaign
def test_fsdp_update_of_a_vlm_equals_that_of_one_device(rank):
    """Repeats `test_fsdp_update_equals_that_of_one_device` with a larger policy."""
    space = PixEnv("color").observation_space
    sizes = {
        "layers": 1,
        "width": 24,
        "heads": 2,
        "vision_layers": 1,
        "vision_width": 16,
    }
    sizes |= {
        "vision_heads": 2,
        "patch": 16,
        "history_length": 2,
        "max_new_tokens": TOKENS,
        "micro_batch_size": 1,
    }
    config = VLMPolicy(**sizes, lora=LoRA(rank))
    objective = Objective(beta=0.0, entropy=0.1)
    run = RLRun(
        policy=config, optimizer=SGD, objective=objective, mesh=MeshShape(fsdp=4)
    )
    policy, rng = config.build(space), np.random.default_rng(0)
    batch = example()._replace(
        images=rng.integers(0, 256, (STEPS, 64, 64, 3), np.uint8),
        instruction=rng.integers(0, 9, (STEPS, 4), np.int32),
    )
    params = jax.jit(policy.init)(jax.random.key(0))
    learner = update.build_learner(run, policy)
    expected = jax.device_get(learner.update(learner.init(params), batch))
    with jax.set_mesh(sharding.make_trainer_mesh(run)):
        got = learner.update(learner.init(sharding.place_weights(params)), batch)
    assert expected[1]["grad_norm"] > 0.01
    chex.assert_trees_all_close(jax.device_get(got), expected, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_cached_features_and_shared_prompts_give_the_same_update(expected):
    encoded = []

    def counting_encode(params, images):
        encoded.append(len(images))
        return encode(params, images)

    policy = POLICY._replace(
        encode=counting_encode, responses_per_prompt=2, score_shared=score_shared
    )
    got = jax.device_get(take_update(policy=policy))
    chex.assert_trees_all_close(got, expected, atol=1e-5)
    assert encoded == [3]


@pytest.mark.slow
def test_mismatch_is_zero_without_staleness_and_logged_without_correction():
    batch = example()
    seen = update.gather_history(batch, batch)
    inputs = seen.images, batch.instruction, batch.tokens, batch.mask, batch.temperature
    logp = jax.jit(score)(POLICY.init(None), *inputs).logp + 0.25 * batch.lag[:, None]
    curation = Curation(importance_cap=None, entropy_quantile=0.0)
    run = dataclasses.replace(RUN, curation=curation)
    _, metrics = take_update(run, batch=batch._replace(logp=np.asarray(logp)))
    names = "mismatch_fresh", "mismatch", "mismatch_max", "weight"
    got = [float(metrics[name]) for name in names]
    assert got == pytest.approx([0, 0.125, 0.25, 1], abs=1e-5)


# ------------------------------------------------------- versions and checkpoints


def start(out, **fields) -> Trainer:
    """Returns a trainer that has restored or initialized, published and saved."""
    defaults = {"steps": 0, "policy": Adapted(dtype="bfloat16"), "optimizer": AdamW()}
    run = RLRun(out=str(out), monitor=False, **(defaults | fields))
    keys = messages.new_keys()
    with Store(out) as store, messages.listen(keys), messages.connect(keys) as channel:
        spec = TrainerSpec("learner", keys, run, None)
        trainer = Trainer(spec, channel, store, threading.Event())
        trainer.train()
    return trainer


def load_latest(out, **options):
    with Store(out) as store:
        latest = queries.latest_version(store.database)
    path, shapes = Path(out, latest.path), jax.eval_shape(POLICY.init, None)
    return weight_store.load_weights(path, latest.sha256, shapes, **options)


def stored_dtypes(path) -> dict:
    with safe_open(path, "numpy") as file:
        return {name: file.get_slice(name).get_dtype() for name in file.keys()}  # noqa: SIM118


@pytest.mark.slow
def test_frozen_weights_are_stored_once_and_restored_on_another_mesh(tmp_path):
    first = start(tmp_path, mesh=MeshShape(fsdp=2))
    assert stored_dtypes(tmp_path / "weights/0.safetensors") == {
        "['head'].adapter.a": "F32",
        "['head'].adapter.b": "F32",
    }
    frozen = tmp_path / "weights/frozen.safetensors"
    assert stored_dtypes(frozen) == {"['head'].base": "BF16", "['bias']": "F32"}
    assert (
        "train/frozen"
        not in (tmp_path / "checkpoints/0/description/metadata").read_text()
    )
    state, cache, inode = jax.device_get(first.state), {}, frozen.stat().st_ino
    loaded = load_latest(tmp_path, cache=cache)
    chex.assert_trees_all_equal(loaded, state.params, strict=True)

    second = start(tmp_path, mesh=MeshShape(fsdp=4), rollout=Rollout(dtype="bfloat16"))
    chex.assert_trees_all_equal(jax.device_get(second.state), state, strict=True)
    assert second.state.train.frozen["head"].addressable_data(0).shape == (12, 4)
    assert frozen.stat().st_ino == inode
    again = load_latest(tmp_path, cache=cache)
    assert again["head"].base is loaded["head"].base
    assert again["head"].adapter.a.dtype == jnp.bfloat16
    with pytest.raises(UserError, match="frozen_dtype is float32 here"):
        start(tmp_path, frozen_dtype="float32")


@pytest.mark.slow
def test_lost_frozen_weights_are_recreated_unless_they_differ(tmp_path, monkeypatch):
    state = start(tmp_path).state
    frozen = tmp_path / "weights/frozen.safetensors"
    frozen.write_bytes(frozen.read_bytes()[:-1])
    with pytest.raises(ValueError, match="frozen.safetensors are corrupt"):
        load_latest(tmp_path)
    chex.assert_trees_all_equal(start(tmp_path).state, state)
    chex.assert_trees_all_equal(load_latest(tmp_path), state.params)
    frozen.unlink()
    monkeypatch.setattr(jnp, "sin", jnp.cos)
    with pytest.raises(UserError, match="no longer those of this run"):
        start(tmp_path)


def test_checkpoint_with_float32_frozen_weights_resumes_unchanged(tmp_path):
    """This is the layout of 0.2.0."""
    learner = update.build_learner(RLRun(optimizer=AdamW()), POLICY)
    state = learner.init(jax.tree.map(lambda x: x / 3, POLICY.init(None)))
    with checkpoint.open_checkpoints(tmp_path / "checkpoints") as checkpoints:
        description = {"model": {"type": "Adapted", "width": 8, "dtype": "bfloat16"}}
        checkpoint.save(checkpoints, 0, state, description)
    resumed = jax.device_get(start(tmp_path, mesh=MeshShape(fsdp=2)).state)
    chex.assert_trees_all_equal(resumed, jax.device_get(state), strict=True)
    chex.assert_trees_all_equal(load_latest(tmp_path), state.params, strict=True)


def test_large_versions_are_sharded_verified_and_pruned(tmp_path, monkeypatch):
    monkeypatch.setattr(weight_store, "MAX_SHARD_BYTES", 64)
    params = {
        "a": np.ones((3, 4), np.float32).T,
        "b": np.int32(7),
        "c": np.ones(99, bool),
    }
    paths = [tmp_path / f"{version}.safetensors" for version in (9, 10)]
    sha256, _ = (weight_store.save_weights(path, params) for path in paths)
    chex.assert_trees_all_equal(
        weight_store.load_weights(paths[0], sha256, params), params
    )
    first, second = sorted(tmp_path.glob("9.shards/*"))
    second.write_bytes(first.read_bytes())
    with pytest.raises(ValueError, match="1.safetensors are corrupt"):
        weight_store.load_weights(paths[0], sha256, params)
    weight_store.prune_weights(tmp_path, 1)
    assert {x.name for x in tmp_path.iterdir()} == {"10.safetensors", "10.shards"}


# ---------------------------------------------------------------------- settings


def test_later_fields_at_their_defaults_are_left_out_of_a_description():
    assert not {"mesh", "trainers", "monitor"} & set(describe(RLRun())["config"])
    assert "mesh" in describe(RLRun(mesh=MeshShape(fsdp=2)))["config"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"mesh": MeshShape(tensor=2)}, "--mesh.tensor is 2"),
        ({"mesh": MeshShape(data=1, fsdp=-1)}, "mesh.fsdp is -1"),
        ({"mesh": MeshShape(data=0)}, "mesh.data is 0"),
        ({"mesh": MeshShape(data=1, fsdp=3), "trainers": 2}, "trainers 2 must divide"),
        ({"frozen_dtype": "bfloat16"}, "no weights are frozen"),
        ({"rollout": Rollout(temperature=0.0)}, "must be positive"),
    ],
)
def test_invalid_settings_are_rejected(fields, message):
    with pytest.raises(ConfigError, match=message):
        validate(RLRun(**fields))


def test_mesh_larger_than_the_machine_is_rejected():
    with pytest.raises(ConfigError, match="needs 64 devices"):
        sharding.make_trainer_mesh(RLRun(mesh=MeshShape(fsdp=64)))


def test_ray_workers_get_the_gpus_that_the_trainers_leave():
    run = RLRun(mesh=MeshShape(fsdp=8), trainers=2, rollout=Rollout(workers=6))
    assert plan_gpus(run, [0, 0]) == (0, 0)
    assert plan_gpus(run, [8, 8]) == (4, 1)
    assert plan_gpus(run, [4, 4, 2]) == (4, 0.3333)
    assert plan_gpus(run, [8]) == (4, 0)
    with pytest.raises(UserError, match=r"need 4 GPUs each .* have \[6, 3\]"):
        plan_gpus(run, [6, 3, 0])
