"""Tests of the VLM policy: prompts, histories and response decoding."""

import dataclasses
import json
import subprocess
import sys

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors.numpy import load_file

from benchmarks.rl.support.cloning import clone_policy
from benchmarks.rl.support.rollouts import run_rollouts
from jaxlab.config import LoRA
from jaxlab.data import bpe
from jaxlab.data.tokenizer import load_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.models.vlm import hf_checkpoint
from jaxlab.models.vlm import model as vlm_model
from jaxlab.models.vlm.image_processing import (
    ImageConfig,
    preprocess_images,
    smart_resize,
)
from jaxlab.optimizers import AdamW
from jaxlab.rl.config import (
    Cloning,
    Curation,
    Envs,
    Objective,
    RLRun,
    Rollout,
    VLMPolicy,
)
from jaxlab.rl.data_manager.schema import TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import collate, decode, encode, gather_history
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs import gestures as g
from jaxlab.rl.envs.action_conversion import (
    gesture_to_action,
    pack_action,
    unpack_action,
)
from jaxlab.rl.envs.api import KEYS, Action, Kind
from jaxlab.rl.envs.base import action_to_gesture
from jaxlab.rl.envs.desktop import tasks
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.envs.pix.render import THEMES
from jaxlab.rl.envs.pix.tasks import VOCABULARY
from jaxlab.rl.evaluation.evaluate import evaluate_run
from jaxlab.rl.policies.action_formats.parsing import ACTION_FORMATS
from jaxlab.rl.policies.api import build_image_input, stack_image_inputs
from jaxlab.rl.policies.vlm import policy as vlm_policy
from jaxlab.rl.policies.vlm.config import VLMSizes
from jaxlab.rl.policies.vlm.prompts import NO_OP, ResponseCodec, build_piece_tokenizer
from tests.models.support.vlm import ARCHITECTURES
from tests.rl.support.policies import SMALL, random_params
from tests.rl.support.requirements import programs
from tests.rl.support.runs import train_forked
from tests.support.cases import campaign


@pytest.fixture(scope="module")
def small():
    """Returns a policy with history, its random parameters and its environment."""
    env = PixEnv()
    policy = vlm_policy.build(SMALL, env.observation_space)
    shapes = jax.eval_shape(policy.init, jax.random.key(0))
    rng = np.random.default_rng(0)
    params = jax.tree.map(
        lambda x: 1.0 * (len(x.shape) < 2) + rng.normal(0, 0.2, x.shape), shapes
    )
    return policy, jax.tree.map(np.float32, params), env


@pytest.fixture(scope="module")
def score(small):
    """The policy's jitted `score`; the tests share its program for three examples."""
    return jax.jit(small[0].score)


def observations():
    """Returns examples with 0, 1 and 2 earlier screens, and ragged instructions."""
    rng = np.random.default_rng(0)
    screens = rng.integers(0, 256, (3, 3, 64, 64, 3), np.uint8)
    answer = np.array([5, 9, 0, -1, -1, -1, -1, -1], np.int32)
    instruction = rng.integers(1, len(VOCABULARY), (3, 16)).astype(np.int32)
    instruction[0, 5:] = 0
    histories = [
        [(screen, answer) for screen in row[:i]] for i, row in enumerate(screens)
    ]
    return screens[:, -1], histories, instruction


@pytest.mark.slow
def test_act_and_score_agree(small, score):
    policy, params, _ = small
    images, histories, instruction = observations()
    keys = jax.random.split(jax.random.key(2), 3)
    history = stack_image_inputs(
        [build_image_input(policy, *row) for row in zip(images, histories, strict=True)]
    )
    act = jax.jit(policy.act)
    sampled = act(params, history, instruction, keys, 1.0)
    mask = sampled.tokens >= 0
    assert mask[:, 0].all()
    scored = score(params, history, instruction, sampled.tokens, mask)
    for name in ("logp", "entropy"):
        pair = (jnp.where(mask, getattr(x, name), 0) for x in (sampled, scored))
        np.testing.assert_allclose(*pair, atol=2e-5)

    # Batch order and the content of padding screens make no difference.
    order = np.array([2, 0, 1])
    permuted = jax.tree.map(lambda x: x[order], history)
    permuted = permuted._replace(screens=np.array(permuted.screens))
    permuted.screens[1, :2] = 0
    again = act(params, permuted, instruction[order], keys[order], 1.0)
    np.testing.assert_array_equal(again.tokens, sampled.tokens[order])
    np.testing.assert_allclose(again.logp, sampled.logp[order], atol=2e-5)


@pytest.mark.slow
def test_learner_inputs_match_rollout_inputs(small, score):
    policy, params, env = small
    jobs = [EpisodeSpec(i, "enter", i, limit=4) for i in range(2)]
    rollouts = list(run_rollouts(policy, params, env, jobs, jax.random.key(0)))
    rollouts = [decode(encode(trajectory)) for trajectory in rollouts]
    batch = collate([rollouts], 0, steps=9, screens=3)
    assert batch.images.shape == (9, 64, 64, 3)
    gathered = gather_history(batch, batch)
    index = 0
    for trajectory in rollouts:
        steps = list(zip(trajectory.images, trajectory.tokens, strict=True))
        for t, (image, _) in enumerate(steps):
            history = build_image_input(policy, image, steps[:t])
            has_action = (history.answers >= 0).any(1)
            np.testing.assert_array_equal(
                gathered.images.answers[index], history.answers
            )
            valid = np.append(has_action, True)
            np.testing.assert_array_equal(
                gathered.images.screens[index][valid], history.screens[valid]
            )
            index += 1
    args = gathered.images, gathered.instruction, gathered.tokens, gathered.mask
    for rows in np.arange(9).reshape(3, 3):
        scored = score(params, *jax.tree.map(lambda x, i=rows: np.asarray(x)[i], args))
        np.testing.assert_allclose(
            np.where(batch.mask[rows], scored.logp, 0), batch.logp[rows], atol=2e-5
        )
    assert collate([rollouts], 0).seen is None


@pytest.mark.campaign
@pytest.mark.slow
def test_behavior_cloning_lowers_the_loss(small):
    """CI clones a VLM in test_element_name.py, and in the training run below."""
    policy, params, env = small
    jobs = [EpisodeSpec(i, "color", i, limit=4) for i in range(6)]
    demonstrations = list(run_expert(policy, env, jobs))
    assert [trajectory.reward for trajectory in demonstrations] == [1.0] * 6
    fast = AdamW(lr=1e-2, weight_decay=0.0, warmup=1, schedule="constant")
    config = Cloning(updates=8, batch_size=8, optimizer=fast)
    losses = [
        float(metrics["loss"])
        for _, metrics in clone_policy(config, policy, params, demonstrations, 0)
    ]
    assert losses[-1] < 0.8 * losses[0]


@pytest.mark.parametrize("grammar", ACTION_FORMATS)
def test_expert_actions_round_trip_in_every_format(grammar):
    relative = ACTION_FORMATS[grammar].model_size((64, 64)) == (1000, 1000)
    codec = ResponseCodec(grammar, (64, 64), None if relative else (64, 64))
    tokenizer = build_piece_tokenizer(codec)
    text = 'TYPE "CAT" IN PET'
    actions = [
        Action(Kind.CLICK, (10 / 64, 30 / 64)),
        Action(Kind.TYPE_FIELD, field=0),
        Action(Kind.TYPE, token=VOCABULARY.index("DOG")),
        *(Action(Kind.KEY, key=key) for key in range(len(KEYS))),
        Action(Kind.WAIT),
        Action(Kind.DONE),
    ]
    for action in actions:
        response = codec.format(action_to_gesture(action, text, 64, 64, VOCABULARY))
        tokens = tokenizer.encode(response)
        assert len(tokens) < 8
        gesture = codec.parse(tokenizer.decode(tokens))
        assert unpack_action(json.loads(json.dumps(pack_action(gesture)))) == gesture
        back = gesture_to_action(gesture, text, 64, 64, VOCABULARY)
        assert back.kind is action.kind
        np.testing.assert_allclose(back.xy, action.xy, atol=1 / 64)
        assert back._replace(xy=action.xy) == action


def test_unparseable_response_is_a_no_op(small):
    policy, _, _ = small
    for tokens in ([-1] * 8, [1] * 8, [0, -1, -1, -1, -1, -1, -1, -1]):
        gesture = policy.action(np.array(tokens))
        assert gesture == g.Invalid(NO_OP.seconds, gesture.reason)
        assert ("policy.max_new_tokens 8" in gesture.reason) == (tokens[-1] > 0)
    assert gesture_to_action(NO_OP, "", 64, 64, ()).kind is Kind.WAIT
    assert (
        gesture_to_action(g.Press(("Control_L", "c")), "", 64, 64, ()).kind is Kind.WAIT
    )


def test_too_short_response_limit_raises():
    space = PixEnv().observation_space
    policy = vlm_policy.build(dataclasses.replace(SMALL, max_new_tokens=4), space)
    with pytest.raises(ConfigError, match="policy.max_new_tokens is 4"):
        policy.tokens(g.Click(g.Point(3, 4)))


@pytest.fixture
def folder(tmp_path):
    """A Qwen3-VL folder without weights, which a traced `init` does not need."""
    special_tokens = [
        "<|im_start|>",
        "<|vision_start|>",
        "<|vision_end|>",
        "<|image_pad|>",
    ]
    words = json.loads(bpe.byte_tokenizer_json("<|im_end|>"))
    end = words["added_tokens"][0]
    words["added_tokens"] += [
        {**end, "id": 257 + i, "content": mark} for i, mark in enumerate(special_tokens)
    ]
    (tmp_path / "tokenizer.json").write_text(json.dumps(words))
    end_only = {"eos_token": "<|im_end|>", "chat_template": "<|im_start|>"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(end_only))
    text, vision = ARCHITECTURES["Qwen3VL"]
    config = {
        "architectures": ["Qwen3VLForConditionalGeneration"],
        "model_type": "qwen3_vl",
        "image_token_id": 260,
        "text_config": {**text, "model_type": "qwen3_vl_text", "vocab_size": 264},
        "vision_config": vision,
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    normalization = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}
    sides = {"patch_size": 4, "merge_size": 2, "temporal_patch_size": 2}
    pixels = {"min_pixels": 64, "max_pixels": 4096}
    (tmp_path / "preprocessor_config.json").write_text(
        json.dumps(normalization | sides | pixels)
    )
    return tmp_path


@pytest.mark.slow
def test_pretrained_prompt_uses_chatml(folder):
    config = VLMSizes(
        model=str(folder),
        action_format="qwen3-vl",
        history_length=3,
        max_new_tokens=16,
        pixels=256,
    )
    space = dict(PixEnv().observation_space.items())
    policy = vlm_policy.build(config, space)
    spec = policy.score.args[0]
    assert spec.size == (16, 16)
    image, response = np.zeros((64, 64, 3), np.uint8), np.full(16, -1, np.int32)
    response[:3] = *b"hi", spec.eos
    words = np.frombuffer(b"go!\0\0", np.uint8).astype(np.int32)
    words = np.array([[*(i + 1 for i in words[:3]), 0, 0]], np.int32)
    history = stack_image_inputs(
        [build_image_input(policy, image, [(image, response)])]
    )
    prompt = jax.jit(lambda *x: vlm_policy.build_prompts(spec, *x)[:2])(
        history, jnp.asarray(words)
    )
    length = int(prompt[1][0])
    text = load_tokenizer(folder).spelled(prompt[0][0, :length])
    image_tokens = f"<|vision_start|>{4 * '<|image_pad|>'}<|vision_end|><|im_end|>\n"
    turn = f"{image_tokens}<|im_start|>assistant\n"
    assert text.startswith("<|im_start|>system\nYou use a computer.")
    assert text.endswith(
        f"<|im_end|>\n<|im_start|>user\ngo!{turn}hi<|im_end|>\n<|im_start|>user\n{turn}"
    )
    shapes = jax.eval_shape(policy.init, jax.random.key(0))
    assert shapes["text"]["embedding"].shape == (264, 32)


@pytest.mark.slow
def test_bonus_of_a_label_is_the_mean_over_the_listed_ones(folder):
    config = VLMSizes(
        model=str(folder), action_format="label", max_new_tokens=1, pixels=256
    )
    policy = vlm_policy.build(config, dict(PixEnv().observation_space.items()))
    tokenizer = load_tokenizer(folder)
    instruction = np.stack([tokenizer.encode("Go. Buttons: a, b.") + 1] * 2)
    tokens = tokenizer.encode("ab")[:, None]
    images = np.zeros((2, 64, 64, 3), np.uint8)
    inputs = images, instruction, tokens, tokens >= 0
    scores = jax.jit(policy.score)(random_params(policy), *inputs)
    np.testing.assert_allclose(scores.bonus, np.mean(scores.logp), atol=2e-5)


@pytest.mark.slow
def test_pretrained_weights_are_loaded(folder, tmp_path_factory):
    out = tmp_path_factory.mktemp("model")
    model = hf_checkpoint.load_config(folder)
    shapes = jax.eval_shape(lambda: vlm_model.init_params(model, jax.random.key(0)))
    rng = np.random.default_rng(0)
    params = jax.tree.map(lambda x: rng.random(x.shape, np.float32), shapes)
    hf_checkpoint.save(out, model, params, folder, dtype="float32")
    config = VLMSizes(model=str(out), action_format="qwen3-vl", pixels=256)
    policy = vlm_policy.build(config, dict(PixEnv().observation_space.items()))
    chex.assert_trees_all_equal(policy.init(jax.random.key(0)), params)


@pytest.mark.slow
@programs
@pytest.mark.campaign
def test_gui_vlm_trains_a_pretrained_model_on_the_desktop(folder, tmp_path_factory):
    """CI runs `test_training_run_and_evaluation`, and the test above."""
    out = tmp_path_factory.mktemp("gui_vlm")
    model = hf_checkpoint.load_config(folder)
    params = jax.jit(lambda key: vlm_model.init_params(model, key))(jax.random.key(0))
    hf_checkpoint.save(out / "model", model, params, folder, dtype="float32")

    def jaxlab(arguments):
        command = [sys.executable, "-m", "jaxlab", *arguments.split()]
        result = subprocess.run(command, cwd=out, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr

    task = next(iter(tasks.DESKTOP_TASKS))
    jaxlab(f"""train gui_vlm --policy.model model --out run --steps 1 --groups 1
        --policy.pixels 256 --envs.tokens 16
        --policy.max-new-tokens 4 --policy.history-length 2 --envs.tasks {task}
        --envs.max-steps 2 --envs.hosts 1 --envs.slots 1 --rollout.workers 1
        --rollout.buckets 1 --curation.n-max 2 --curation.keep-uninformative""")
    first, last = map(load_file, sorted(out.glob("run/weights/[0-9]*.safetensors")))
    (table,) = (x for name, x in first.items() if "embedding" in name)
    assert np.array_equal(table, params["text"]["embedding"])
    assert all(np.isfinite(x).all() for x in last.values())
    jaxlab("eval run --actors shuffled --seeds 1000000:1000001")


@pytest.mark.slow
def test_light_background_normalizes_to_zero(small):
    spec = small[0].score.args[0]
    background = np.full((1, 64, 64, 3), THEMES[0][0], np.uint8)
    assert (
        np.abs(vlm_policy.patchify(background, spec.preprocessing, spec.size)).max()
        < 0.1
    )


@pytest.mark.parametrize("size", [(64, 64), (100, 52)])
def test_patchify_matches_host_preprocessing(size):
    image = np.random.default_rng(0).integers(0, 256, (*size, 3), np.uint8)
    smooth = np.kron(image[::4, ::4], np.ones((4, 4, 1), np.uint8))[: size[0]]
    preprocessing = ImageConfig(
        patch=8, merge=2, frames=2, min_pixels=64, max_pixels=4096
    )
    fit = jax.jit(
        lambda x: vlm_policy.patchify(
            x, preprocessing, smart_resize(*size, preprocessing)
        )
    )
    ours = fit(smooth[None])
    theirs = preprocess_images([smooth], preprocessing)
    # Pillow rounds between its two passes, so allow two steps of 1/255.
    assert np.abs(ours - theirs.patches_nc).max() <= 2.1 * 2 / 255
    assert np.abs(ours - theirs.patches_nc).mean() <= 0.2 * 2 / 255


@pytest.mark.slow
@pytest.mark.parametrize("rank", [2, campaign(0)])
def test_training_run_and_evaluation(tmp_path, rank):
    sizes = vars(dataclasses.replace(SMALL, history_length=2, lora=LoRA(rank)))
    run = RLRun(
        out=str(tmp_path / "run"),
        steps=2,
        groups=2,
        policy=VLMPolicy(**sizes),
        cloning=Cloning(updates=2, batch_size=4, episodes=6),
        envs=Envs(tasks=("slider",), hosts=1, slots=2, max_steps=3),
        rollout=Rollout(workers=1, max_lag=0, buckets=(2,)),
        curation=Curation(n_max=2, keep_uninformative=True),
        objective=Objective(beta=0.0),  # compiles no pass of the reference policy
    )
    train_forked(run, lambda line: None)
    assert "rl/invalid" in (tmp_path / "run/metrics.jsonl").read_text()
    with Store(run.out) as store:
        paths = store.database.query("SELECT path, sha256 FROM trajectory")
        stored = [store.load(TrajectoryRef(0, 0.0, 0, *row)) for row in paths]
    assert len(stored) >= 8 and all(
        trajectory.tokens.shape[1] == 8 for trajectory in stored
    )
    history = collate([stored], 0, screens=2).seen
    assert history is not None and (history >= 0).all(1).any()
    report = evaluate_run(run.out, (), range(10**6, 10**6 + 2), ("policy",))
    assert set(report["success"]) == {"policy"}
    files = sorted((tmp_path / "run/weights").glob("[0-9]*.safetensors"))
    first, last = load_file(files[0]), load_file(files[-1])
    changed = [name for name in first if (first[name] != last[name]).any()]
    assert {".adapter." in name for name in changed} == {rank > 0}
