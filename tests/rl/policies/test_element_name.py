"""The VLM's action format `element-name`: its prompt, its response tree and spans."""

import dataclasses
import pickle
from random import Random

import gymnasium
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from benchmarks.rl.support.cloning import clone_policy
from benchmarks.rl.support.rollouts import run_rollouts
from jaxlab.commands import env as env_command
from jaxlab.config import AdamW, LoRA
from jaxlab.data.tokenizer import byte_tokenizer
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import Cloning, Envs, RLRun, VLMPolicy, resolve_defaults, validate
from jaxlab.rl.env_cluster.factory import wrap_with_tokenizer
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs import elements
from jaxlab.rl.envs.api import action_space, observation_space
from jaxlab.rl.envs.elements import Element, Page, PastAction
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.notices import warn_once
from jaxlab.rl.policies.vlm import element_format, name_format
from jaxlab.rl.policies.vlm import policy as vlm_policy
from jaxlab.rl.policies.vlm.response_tree import ROOT, build_tree
from tests.rl.support.policies import SMALL, random_params

VLM = dataclasses.replace(
    VLMPolicy(**vars(SMALL)),
    action_format="element-name",
    history_length=1,
    max_new_tokens=VLMPolicy().max_new_tokens,
    responses_per_prompt=2,
)
PAGE = Page(
    'Add "tea" for Zoë Li.',
    (
        Element(
            0, "textbox", "", ("editable", "focused"), "x", context="To", hint="to"
        ),
        Element(1, "button", "Edit", ("hoverable",), context="A"),
        Element(2, "button", "Edit", ("double_clickable",), context="B"),
        Element(3, "combobox", "Size", options=("S", "SM", "S")),
    ),
    values=("tea",),
    text="Two left",
    history=(PastAction("click", 1, "button", "Edit"),),
)
SOLUTION = (
    ElementAction("type", 0, span=elements.find_span(PAGE, "Zoë Li")),
    ElementAction("hover", 1),
)
IMAGE = np.random.default_rng(0).integers(0, 256, (32, 32, 3), np.uint8)


class Form(gymnasium.Env):
    """Shows `PAGE` for two steps, and rewards `SOLUTION`."""

    observation_space = observation_space(32, 32, 8, words=1, characters=10**4)
    action_space = action_space(8)

    def reset(self, *, seed=None, options=None):
        self.taken = ()
        return self.observe(), {}

    def step(self, action):
        self.taken += (action,)
        reward = float(self.taken == SOLUTION)
        return self.observe(), reward, len(self.taken) == 2, False, {}

    def observe(self):
        history = tuple(PastAction(action.kind) for action in self.taken)
        text = elements.encode_page(PAGE._replace(history=history))
        return {"image": IMAGE, "text": text}

    def oracle_action(self):
        return SOLUTION[len(self.taken)]


def make_env(config=VLM, **settings):
    envs = Envs(**{"tokens": 240, "max_actions": 24} | settings)
    run = resolve_defaults(RLRun(policy=config, envs=envs))
    validate(run)
    return wrap_with_tokenizer(Form(), run.envs)


def encode(env, *pages):
    observations = ({"text": elements.encode_page(page)} for page in pages)
    return np.stack([env.observation(x)["instruction"] for x in observations])


def list_offered(env, page):
    pages = env.observation_space["instruction"].unpack(encode(env, page))
    return [name_format.decode_action(x) for x in pages.actions_bn2[0] if x[0] >= 0]


def test_prompt_has_the_page_and_responses_name_its_elements():
    assert name_format.format_prompt(PAGE).splitlines() == [
        'Add "tea" for Zoë Li.',
        "textbox to near To = x",
        "button Edit #1 near A",
        "button Edit #2 near B",
        "combobox Size (S, SM, S)",
        "Text: Two left",
        "Done: click Edit #1",
    ]
    assert "Text:" not in name_format.format_prompt(PAGE._replace(text="size To"))
    names = name_format.name_elements(PAGE)
    actions = list_offered(make_env(), PAGE)
    assert set(actions) == set(elements.list_actions(PAGE))
    responses = {name_format.format_response(PAGE, names, x) for x in actions}
    assert responses > {" hover Edit #1", " double_click Edit #2", " select Size: SM"}
    assert responses > {' type to "tea"', " finish"}


def test_tree_has_only_the_tokens_before_a_branch():
    tree = build_tree([(1, 2, 3, 9, 0), (1, 2, 4, 0), (5, 6, 0)])
    assert tree.nodes_m2.tolist() == [[1, 2], [2, 2]]
    branches = [[ROOT, 1, 0, 2], [1, 3, 0, 1], [1, 4, 1, 2], [ROOT, 5, 2, 3]]
    assert tree.branches_e4.tolist() == branches


def test_every_span_of_whole_words_can_be_typed():
    actions = list_offered(make_env(span_words=99, max_actions=40, tokens=400), PAGE)
    assert all(elements.is_valid(PAGE, action) for action in actions)
    typed = [elements.resolve_text(PAGE, x) for x in actions if x.kind == "type"]
    assert len(set(typed)) == len(typed) == 5 * 6 // 2
    assert {"Li", "for Zoë Li", 'Add "tea" for Zoë Li'} < set(typed)
    short = list_offered(make_env(span_words=1), PAGE)
    typed = {elements.resolve_text(PAGE, x) for x in short if x.kind == "type"}
    assert typed == {"Add", "tea", "for", "Zoë", "Li"}


def test_actions_round_trip_or_are_rejected():
    largest = ElementAction("type", 1022, span=(1023, 1150))
    for action in (*elements.list_actions(PAGE), *SOLUTION, largest):
        tokens = name_format.encode_demonstration(action)
        assert name_format.decode_action(tokens) == action
    for fields in ({"element": 1023}, {"span": (0, 128)}, {"span": (1024, 1025)}):
        with pytest.raises(ConfigError, match="cannot express"):
            name_format.encode_demonstration(dataclasses.replace(largest, **fields))


def test_numbered_format_has_the_new_kinds_and_rejects_spans():
    for action in (*elements.list_actions(PAGE), ElementAction("double_click", 9999)):
        text = element_format.format_response(action)
        assert element_format.parse_response(text) == action
        assert len(text) < element_format.RESPONSE_TOKENS
    with pytest.raises(ConfigError, match="use element-name"):
        element_format.format_response(SOLUTION[0])


@pytest.mark.slow
def test_any_page_fits_and_overflow_is_reported(caplog):
    warn_once.cache_clear()
    rng = Random(0)
    pieces = "", " ", "a", "ab", "東", "\ud83d", '"', "\n", " #1"
    for length in (1, 9, 40):
        env = make_env(tokens=length, max_actions=6, span_words=2)
        space = env.observation_space["instruction"]
        for _ in range(30):
            a, b, c = ("".join(rng.choices(pieces, k=3)) for _ in range(3))
            field = Element(0, "textbox", a, ("editable",))
            menu = Element(1, "combobox", b, options=(c, c, a))
            page = Page(a + b + c, (field, menu)[: rng.randrange(3)], (c,), b)
            instruction = encode(env, page)
            assert instruction[0] in space
            prompt, _, tree = space.unpack(instruction)
            assert (prompt > 0).sum() + (tree.nodes_m2[..., 0] >= 0).sum() <= length
            assert ElementAction("finish") in list_offered(env, page)
    assert "do not all fit in envs.max_actions 6" in caplog.text
    assert "longer than envs.tokens 9" in caplog.text


@pytest.mark.parametrize(
    "fields, settings, message",
    [
        ({"history_length": 2}, {}, "policy.history_length is 2"),
        ({"max_new_tokens": 8}, {}, "policy.max_new_tokens is 8"),
        ({"action_format": "element"}, {"span_words": 2}, "envs.span_words 2 requires"),
        ({}, {"span_words": -1}, "envs.span_words is -1"),
        ({}, {"screenshots": "none"}, "a VLM policy needs them"),
    ],
)
def test_conflicting_settings_are_rejected(fields, settings, message):
    config = dataclasses.replace(VLM, **fields)
    with pytest.raises(ConfigError, match=message):
        config.build(make_env(config, **settings).observation_space)


def test_env_check_accepts_a_config_with_spans(tmp_path, capsys):
    path = tmp_path / "spans.py"
    path.write_text(
        "from jaxlab.rl.config import Envs, RLRun, VLMPolicy\n"
        "def config():\n"
        "    envs = Envs(span_words=2)\n"
        "    return RLRun(policy=VLMPolicy(action_format='element-name'), envs=envs)\n"
    )
    # The settings pass validation, so the default environment is the first obstacle.
    with pytest.raises(UserError) as error:
        env_command.main(["check", str(path), "--render-dir", ""])
    assert "no actions by element" in str(error.value) + capsys.readouterr().out


def decode_separately(spec, params, prompt, responses):
    """Returns the log-probabilities of constrained decoding, a sequence at a time."""
    tokens = np.full((len(responses), max(map(len, responses))), -1, np.int32)
    for row, response in zip(tokens, responses, strict=True):
        row[: len(response)] = response

    def compute_logits(images, prompts):
        batch = vlm_policy.build_prompts(spec, images, prompts, jnp.asarray(tokens))
        positions = (batch.length_b - (tokens >= 0).sum(1) - 1)[:, None]
        positions += np.arange(tokens.shape[1])[None]
        return vlm_policy._compute_logits_at(spec, params, batch, positions)

    inputs = (np.stack([x] * len(responses)) for x in (IMAGE, prompt))
    logits = np.asarray(jax.jit(compute_logits)(*inputs))
    logp = np.zeros(len(responses))
    for row, response in enumerate(responses):
        for i, token in enumerate(response):
            allowed = [*{x[i] for x in responses if x[:i] == response[:i]}]
            logp[row] += logits[row, i, token]
            logp[row] -= np.logaddexp.reduce(logits[row, i, allowed])
    return logp


@pytest.mark.slow
@pytest.mark.parametrize("mrope", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_one_pass_gives_the_probabilities_of_constrained_decoding(mrope):
    env = make_env(span_words=1)
    space = env.observation_space["instruction"]
    config = dataclasses.replace(VLM, layers=2)  # the second reads masked features
    params = jax.device_put(random_params(config.build(env.observation_space)))
    tokenizer = byte_tokenizer()
    spec = vlm_policy._configure_random(config, (32, 32), tokenizer.vocab_size)[0]
    if not mrope:  # as SmolVLM
        spec = spec._replace(model=dataclasses.replace(spec.model, sections=()))
    menu = PAGE.elements[3]._replace(options=("S", "SM"))
    page = PAGE._replace(elements=(*PAGE.elements[:3], menu))
    instruction = encode(env, Page("Other", PAGE.elements[:1]), page)
    score = jax.jit(lambda *inputs: vlm_policy.score_actions(spec, space, *inputs))
    choices = score(params, np.stack([IMAGE, IMAGE]), instruction)

    names = name_format.name_elements(page)
    texts = (
        name_format.format_response(page, names, x) for x in list_offered(env, page)
    )
    responses = [[*tokenizer.encode(text), tokenizer.eos] for text in texts]
    prompt = space.unpack(instruction).prompt_bl[1]
    expected = decode_separately(spec, params, prompt, responses)
    actual = choices.logits_bn[1, : len(responses)]
    np.testing.assert_allclose(actual, expected, atol=2e-5)  # float32 rounding


@pytest.mark.slow
def test_sampling_and_both_ways_of_scoring_agree():
    env = make_env()
    config = dataclasses.replace(VLM, lora=LoRA(2), cache_features=True)
    policy = config.build(pickle.loads(pickle.dumps(env.observation_space)))
    params = jax.device_put(random_params(policy))
    actions = list_offered(env, PAGE)
    as_span = ElementAction("type", 0, span=elements.find_span(PAGE, "tea"))
    tokens = np.stack([policy.tokens(x) for x in (*actions, as_span, SOLUTION[0])])
    features = policy.encode(params, IMAGE[None])
    instruction = encode(env, PAGE)
    responses = tokens[None], tokens[None] >= 0
    shared = jax.jit(policy.score_shared)(
        params, features, instruction, *responses, 2.0
    )
    *logp, span_logp, unlisted_logp = np.asarray(shared.logp).ravel()
    assert np.exp(logp).sum() == pytest.approx(1, abs=1e-5)
    assert span_logp == logp[actions.index(ElementAction("type", 0, 0))]
    assert unlisted_logp == 0

    inputs = params, np.stack([IMAGE] * 8), instruction.repeat(8, 0)
    act = jax.jit(policy.act)
    keys = jax.random.split(jax.random.key(0), 8)
    sampled = act(*inputs, keys, 2.0)
    indices = [actions.index(policy.action(x)) for x in np.asarray(sampled.tokens)]
    assert len(set(indices)) > 2
    scores = jax.jit(policy.score)(*inputs, sampled.tokens, sampled.tokens >= 0, 2.0)
    for result in (sampled, scores):
        np.testing.assert_allclose(result.logp[:, 0], np.take(logp, indices), atol=2e-5)
        np.testing.assert_allclose(result.entropy, shared.entropy[0, :8], atol=2e-5)
    greedy = jax.device_get(act(*inputs, keys, 0.0))
    assert {policy.action(x) for x in greedy.tokens} == {actions[np.argmax(logp)]}


@pytest.mark.slow
def test_cloning_learns_to_type_a_span_and_to_hover():
    env = make_env(span_words=2)
    policy = VLM.build(env.observation_space)
    specs = [EpisodeSpec(0, "form", 0)]
    demos = list(run_expert(policy, env, specs))
    optimizer = AdamW(lr=1e-2, schedule="constant", warmup=0)
    cloning = Cloning(updates=60, batch_size=4, optimizer=optimizer)
    *_, (params, _) = clone_policy(cloning, policy, random_params(policy), demos, 0)
    key = jax.random.key(0)
    (episode,) = run_rollouts(policy, params, env, specs, key, temperature=0.0)
    assert episode.reward == 1
