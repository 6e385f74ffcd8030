"""A model with its own prompt sees DART-GUI's conversation, and its actions arrive."""

import dataclasses
import functools
import itertools
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import chex
import jax
import numpy as np
import pytest
from PIL import Image

from benchmarks.rl.support.rollouts import run_rollouts
from jaxlab.data import bpe
from jaxlab.data.tokenizer import ChatText, load_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.models.vlm.bicubic import resize_bicubic
from jaxlab.rl import messages
from jaxlab.rl.config import Envs, RLRun, VLMPolicy, resolve_defaults
from jaxlab.rl.data_manager.trajectory import collate, gather_history
from jaxlab.rl.env_cluster import host
from jaxlab.rl.env_cluster.factory import prepare_env
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec
from jaxlab.rl.envs import action_conversion
from jaxlab.rl.envs import gestures as g
from jaxlab.rl.envs.action_conversion import (
    pack_action,
    to_env_action,
    to_gesture,
    unpack_action,
)
from jaxlab.rl.envs.base import GestureEnv, ImageGesture
from jaxlab.rl.envs.desktop.display import to_xdotool_args
from jaxlab.rl.envs.desktop.pyautogui_code import to_commands
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.policies.api import SampledActions, build_image_input, stack_image_inputs
from jaxlab.rl.policies.vlm.own_prompt import load_prompt
from jaxlab.rl.policies.vlm.policy import build_prompts
from jaxlab.rl.rollout_service.weight_store import save_weights
from jaxlab.rl.rollout_service.worker import PolicyServer, WorkerSpec
from jaxlab.system import logs
from tests.models.support.vlm import ARCHITECTURES, random_images, requires_transformers
from tests.rl.support.coordinator import FakeCoordinator, rollout_request
from tests.rl.support.policies import random_params
from tests.support.waiting import PATIENCE_S

INSTRUCTION = "Écris “你好” {language}\n  in A1. " + "Then save it. " * 20 + "Thanks."
PROMPT = "Point with <|box_start|>, and think in {language}.\n{instruction}\n"
MARKERS = "im_start vision_start vision_end image_pad video_pad box_start box_end"
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{% for part in m.content %}"
    "{{ part.text or '<|vision_start|><|image_pad|><|vision_end|>' }}{% endfor %}"
    "<|im_end|>\n{% endfor %}<|im_start|>assistant\n"
)
MAX_TOKENS = 96
AT = g.Point(8, 15)  # (8,16) on the screen of 30 x 42 pixels, resized to 32 x 40
SHIFT = ("Shift_L",)
SCRIPT = {
    "Thought: 好\nAction: right_single(start_box='<|box_start|>(8,16)<|box_end|>')": (
        g.Click(AT, "right")
    ),
    "x" * MAX_TOKENS: g.Invalid(0.2, "it was truncated at policy.max_new_tokens 96"),
    r"Action: type(content='=IF(A1<5,1,0) é\n')": g.Type("=IF(A1<5,1,0) é\n"),
    "Action: press(key='shift')\n\nclick(point='8 16')\n\nrelease(key='shift')": (
        g.Series((g.KeyDown(SHIFT), g.Click(AT), g.KeyUp(SHIFT)))
    ),
    "Thought: Go. Action: press(key='enter')": g.Press(("Return",)),
    "Action: hotkey(key='ctrl s')\n\nfinished()": (
        g.Series((g.Press(("Control_L", "s")), g.Done()))
    ),
}
SCREENS = random_images(*[(30, 42)] * (len(SCRIPT) + 1))


class RecordingEnv(GestureEnv):
    """Shows `SCREENS`, and records the gestures."""

    def __init__(self):
        super().__init__("task", None, None, (30, 42))
        self.text = INSTRUCTION
        self.gestures = []

    def reset(self, *, seed=None, options=None):
        self._start_episode(seed)
        self._image = SCREENS[0]
        return self._observation(), {}

    def step(self, action):
        self.gestures.append(self._to_gesture(action, 42, 30)[0])
        self._count_step()
        self._image = SCREENS[self.actions]
        return self._finish_step(False, len(SCRIPT), False)


@pytest.fixture
def run(tmp_path):
    """A run of a tiny Qwen2.5-VL without weights, with two screenshots in a prompt."""
    tokenizer = json.loads(bpe.byte_tokenizer_json("<|im_end|>"))
    # As in Qwen's vocabulary, a full stop and a line break are one token.
    tokenizer["model"]["vocab"] |= {"<|im_end|>": 256, ".Ċ": 257}
    tokenizer["model"]["merges"] = [[".", "Ċ"]]
    tokenizer["pre_tokenizer"]["use_regex"] = False
    tokenizer["added_tokens"] += [
        tokenizer["added_tokens"][0] | {"id": i, "content": f"<|{name}|>"}
        for i, name in enumerate(MARKERS.split(), 258)
    ]
    text, vision = ARCHITECTURES["Qwen2_5_VL"]
    files = {
        "tokenizer": tokenizer,
        "tokenizer_config": {"eos_token": "<|im_end|>", "chat_template": CHATML},
        "preprocessor_config": {"patch_size": 4, "min_pixels": 64, "max_pixels": 4096},
        "config": {
            "architectures": ["Qwen2_5_VLForConditionalGeneration"],
            "model_type": "qwen2_5_vl",
            "image_token_id": 261,
            "text_config": text | {"vocab_size": 272},
            "vision_config": vision,
        },
    }
    for name, content in files.items():
        (tmp_path / f"{name}.json").write_text(json.dumps(content))
    (tmp_path / "prompt.txt").write_text(PROMPT)
    policy = VLMPolicy(
        model=str(tmp_path),
        action_format="ui-tars-1.5",
        prompt=str(tmp_path / "prompt.txt"),
        history_length=2,
        history_responses=4,
        max_new_tokens=MAX_TOKENS,
    )
    return resolve_defaults(RLRun(policy=policy, envs=Envs(tokens=400)))


def script_responses(run, inputs):
    """Returns an `act` that generates `SCRIPT`, and appends its inputs to `inputs`."""
    tokenizer = load_tokenizer(run.policy.model)

    def act(params, images, instruction, *_):
        ids = tokenizer.encode(ChatText([*SCRIPT][len(inputs)] + "<|im_end|>"))
        tokens = np.pad(ids, (0, MAX_TOKENS), constant_values=-1)[None, :MAX_TOKENS]
        inputs.append((images, instruction))
        zeros = np.zeros(tokens.shape, np.float32)
        return SampledActions(tokens, zeros, zeros)

    return act


def roll_out(run):
    env = prepare_env(RecordingEnv(), run.envs)
    policy = run.policy.build(env.observation_space)
    inputs = []
    act = script_responses(run, inputs)
    specs = [EpisodeSpec(0, "task", 0)]
    (trajectory,) = run_rollouts(policy, {}, env, specs, jax.random.key(0), act=act)
    return SimpleNamespace(env=env, policy=policy, inputs=inputs, trajectory=trajectory)


def build_conversation(step):
    """Returns the messages of a step by DART-GUI's rules, for the limits of `run`."""
    prompt = PROMPT.format(language="English", instruction=INSTRUCTION)
    turns = [("system", ["You are a helpful assistant."]), ("user", [prompt])]
    if step < 2:
        turns[1][1].append(None)
    for i, response in enumerate([*SCRIPT][:step], 1):
        if step - i < 4:
            turns.append(("assistant", [response]))
        if step - i < 2:
            turns.append(("user", [None]))
    return [
        {
            "role": role,
            "content": [{"type": "text" if x else "image", "text": x} for x in parts],
        }
        for role, parts in turns
    ]


@pytest.mark.slow
@requires_transformers
def test_token_ids_and_pixels_equal_those_of_transformers(run):
    import transformers
    from transformers.models.qwen2_vl import image_processing_pil_qwen2_vl as qwen

    class Processor(transformers.Qwen2_5_VLProcessor):
        def check_argument_for_proper_class(self, *_):
            """Accepts that there is no video processor, which needs torchvision."""

    processor = Processor(
        qwen.Qwen2VLImageProcessorPil.from_pretrained(run.policy.model),
        transformers.PreTrainedTokenizerFast.from_pretrained(run.policy.model),
        chat_template=CHATML + "\n",  # Jinja drops the last line break
    )
    rollout = roll_out(run)
    build = jax.jit(lambda *x: build_prompts(rollout.policy.score.args[0], *x)[:3])
    batch = collate([[rollout.trajectory]], 0, screens=rollout.policy.history_length)
    for step, acted_on in enumerate(rollout.inputs):
        text = processor.apply_chat_template(build_conversation(step))
        screens = SCREENS[: step + 1][-2:]
        expected = processor(text=[text], images=screens, return_tensors="np")
        assert 257 in expected["input_ids"]
        example = jax.tree.map(lambda x, i=step: x[i : i + 1], batch)
        trained_on = gather_history(example, batch)[:2]
        for inputs in acted_on, trained_on:
            tokens, (length,), patches = jax.device_get(build(*inputs))
            np.testing.assert_array_equal(tokens[:, :length], expected["input_ids"])
            pixels = expected["pixel_values"]
            np.testing.assert_allclose(patches[: len(pixels)], pixels, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("size", [(1092, 1932), (308, 560)])
def test_full_hd_screen_is_resized_as_by_pillow(size):
    (image,) = random_images((1080, 1920))
    expected = Image.fromarray(image).resize(size[::-1], Image.Resampling.BICUBIC)
    resized = jax.jit(resize_bicubic, static_argnums=1)(image[None], size)
    np.testing.assert_array_equal(resized[0], expected)


def test_every_action_reaches_the_environment(run):
    rollout = roll_out(run)
    assert rollout.env.unwrapped.gestures == [*SCRIPT.values()]
    history, _ = rollout.inputs[-1]
    np.testing.assert_array_equal(history.screens[0], SCREENS[4:6])
    np.testing.assert_array_equal(history.answers[0], rollout.trajectory.tokens[1:5])
    for gesture in SCRIPT.values():
        message = messages.unpack(messages.pack(pack_action(gesture)))
        assert unpack_action(message) == gesture


@pytest.mark.slow
def test_host_and_worker_agree_with_a_local_rollout(run, tmp_path, monkeypatch):
    local = roll_out(run)
    env = prepare_env(RecordingEnv(), run.envs)
    monkeypatch.setattr(host, "make_env", lambda envs: env)
    keys = messages.new_keys()
    server = PolicyServer(WorkerSpec("worker", 0, keys, run, env.observation_space))
    inputs = []
    server._act = script_responses(run, inputs)
    history = local.policy.history_length, local.policy.max_screens
    screens_sent = []

    @functools.cache  # a host repeats a request if the answer takes long
    def serve(message):
        request = messages.unpack(message)
        screens_sent.append(sum(x is not None for x, _ in request["before"]))
        return server({}, [request], 0)[0]

    with messages.listen(keys) as channel:
        coordinator = FakeCoordinator(channel, [rollout_request(0, "task", cap=9)])
        coordinator.answer = lambda body: serve(messages.pack(body))
        spec = host.HostSpec("host", keys, run.envs, str(tmp_path), *history)
        slot = host.EnvSlot(spec, 0)
        try:
            coordinator.run(until=bool)
        finally:
            slot.abandoned.set()
            slot.thread.join(PATIENCE_S)
    assert env.unwrapped.gestures == [*SCRIPT.values()]
    assert max(screens_sent) == 1
    chex.assert_trees_all_equal(inputs, local.inputs)


def test_responses_that_become_waits_are_counted_and_reported(monkeypatch):
    monkeypatch.setattr(action_conversion, "_unexecuted", itertools.count(1))
    invalid = g.Invalid(reason="no action")
    lines = []
    with logs.forward_to(lines.append):
        for gesture in g.Wait(), g.Click(AT), g.Click(AT, "right"), *[invalid] * 3:
            to_env_action(PixEnv(), gesture, "")
    assert len(lines) == 3
    assert "no action for Click" in lines[0]
    assert "(4 so far in this process): no action" in lines[2]


def test_series_is_scaled_and_converted():
    series = g.Series((g.KeyDown(SHIFT), g.Move(AT), g.Type("A1<5"), g.Done()))
    env = GestureEnv("task", None, None, size=(100, 100))
    code, ending = to_commands(to_gesture(env, ImageGesture(series), 200, 200))
    pyautogui = mock.Mock()
    exec(code, {"pyautogui": pyautogui, "time": mock.Mock()})
    assert [(name, *args) for name, args, _ in pyautogui.mock_calls] == [
        ("keyDown", "shift"),
        ("moveTo", 17, 31),
        ("write", "A1"),
        ("hotkey", "shift", ","),
        ("write", "5"),
    ]
    assert ending == "DONE"
    assert to_xdotool_args(g.KeyUp(SHIFT)) == ["keyup", "Shift_L"]


def test_prompt_is_never_truncated(run):
    env = prepare_env(RecordingEnv(), dataclasses.replace(run.envs, tokens=300))
    with pytest.raises(ConfigError, match="envs.tokens is 300, but"):
        env.reset(seed=0)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"prompt": "absent.txt"}, "cannot read policy.prompt"),
        ({"prompt": json.__file__}, "lacks {instruction}"),
        ({"prompt": "ui-tars"}, "pip install"),
        ({"prompt": None}, "requires policy.prompt"),
        ({"model": None}, "requires a Qwen-VL"),
        ({"thoughts": False}, "policy.thoughts is off"),
        ({"history_responses": 0}, "at least 1"),
    ],
)
def test_invalid_prompt_settings_are_rejected(run, change, message, monkeypatch):
    monkeypatch.setitem(sys.modules, "ui_tars.prompt", None)
    with pytest.raises(ConfigError, match=message):
        dataclasses.replace(run.policy, **change).build(PixEnv().observation_space)


@pytest.mark.requires("ui_tars")
def test_prompt_comes_from_the_makers_package():
    template = pytest.importorskip("ui_tars.prompt").COMPUTER_USE_DOUBAO
    expected = template.format(language="English", instruction="{instruction}")
    assert load_prompt("ui-tars") == expected


@pytest.mark.slow
def test_workers_encode_a_screenshot_once_for_each_version(run, tmp_path):
    run = dataclasses.replace(run, out=str(tmp_path / "run"))
    env = prepare_env(RecordingEnv(), run.envs)
    spec = WorkerSpec("worker", 0, None, run, env.observation_space)
    plain, *workers = (PolicyServer(spec) for _ in range(3))
    encode = mock.Mock(wraps=plain.policy.encode_version)
    for worker in workers:
        worker.policy = worker.policy._replace(encode_version=encode)
        worker.warm_up = lambda params: None
    workers[1]._act = workers[0]._act
    instruction = env.reset(seed=0)[0]["instruction"]
    params = random_params(plain.policy)
    for version in range(2):
        params = jax.tree.map(lambda x: 0.9 * x, params)
        path = f"{version}.safetensors"
        sha256 = save_weights(tmp_path / path, params)
        for worker in workers:
            worker.load({"version": version, "path": path, "sha256": sha256}, tmp_path)
        before = []
        for t, screen in enumerate(SCREENS[:3]):
            request = {"rollout": 0, "t": t, "image": screen, "before": before}
            request["instruction"] = instruction
            worker = workers[t % 2]
            (found,) = worker(worker.params, [request], version)
            (expected,) = plain(params, [request], version)
            np.testing.assert_array_equal(found["tokens"], expected["tokens"])
            np.testing.assert_allclose(found["logp"], expected["logp"], atol=1e-4)
            before = [*before, (screen, found["tokens"])]
        assert encode.call_count == 3 * (version + 1)


@pytest.mark.slow
def test_every_stop_token_of_the_model_ends_a_response(run):
    stops = [*range(128, 257)]
    path = Path(run.policy.model) / "generation_config.json"
    path.write_text(json.dumps({"eos_token_id": stops}))
    env = prepare_env(RecordingEnv(), run.envs)
    policy = run.policy.build(env.observation_space)
    observation = env.reset(seed=0)[0]
    images = stack_image_inputs([build_image_input(policy, observation["image"], [])])
    instruction = observation["instruction"][None]
    keys = jax.random.split(jax.random.key(0), 1)
    sampled = jax.jit(policy.act)(random_params(policy), images, instruction, keys, 1.0)
    *text, stop = (token for token in sampled.tokens[0].tolist() if token >= 0)
    assert stop in stops[:-1]
    assert not set(text) & set(stops)

    def build_next_prompt(stop):
        answers = images.answers.copy()
        answers[0, -1, :2] = 65, stop
        history = images._replace(answers=answers)
        return build_prompts(policy.score.args[0], history, instruction).tokens_bt

    np.testing.assert_array_equal(build_next_prompt(stop), build_next_prompt(256))
