"""Tests the policies that act by element, and their text encoder."""

import dataclasses
import pickle
from random import Random

import gymnasium
import jax
import numpy as np
import pytest
import threadpoolctl

from benchmarks.rl.support.cloning import clone_policy
from benchmarks.rl.support.rollouts import run_rollouts
from jaxlab.config import AdamW
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import (
    Cloning,
    ElementPolicy,
    Envs,
    PointerPolicy,
    RLRun,
    VLMPolicy,
    resolve_defaults,
    validate,
)
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import collate, decode, encode
from jaxlab.rl.env_cluster.factory import wrap_with_tokenizer
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs.api import action_space, observation_space
from jaxlab.rl.envs.elements import (
    KINDS,
    Element,
    Page,
    decode_page,
    encode_page,
    hash_problem,
    list_actions,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element import actions, features, matching
from jaxlab.rl.policies.element.text_encoder import SentenceEncoder
from jaxlab.rl.policies.vlm import element_format
from tests.rl.support.feature_cache import assert_cache_keeps_features
from tests.rl.support.policies import SMALL, random_params
from tests.support.cases import campaign

SCORER = ElementPolicy(text_encoder=None, hidden_size=16)
FIRST_SCORER = dataclasses.replace(SCORER, version=1)
VLM = VLMPolicy(
    **vars(SMALL) | dict(action_format="element", history_length=1, max_new_tokens=21)
)


def make_page(seed):
    """Returns a page with equal buttons and non-ASCII text, and its solution."""
    rng = Random(seed)
    users = [f"Zoë{number}x" for number in rng.sample(range(1000), 10)]
    row, city = rng.randrange(10), rng.randrange(2)
    cities = "東京", "Köln"
    elements = (
        *(Element(i, "button", "Edit", context=x) for i, x in enumerate(users)),
        Element(10, "textbox", "City", ("editable",)),
        Element(11, "combobox", "Office", options=cities),
    )
    values = users[row], cities[city]
    page = Page('Move "{}" to "{}"'.format(*values), elements, values, "", KINDS[4:5])
    solution = ("click", row), ("type", 10, 1), ("select", 11, city)
    return page, [ElementAction(*action) for action in solution]


class Wizard(gymnasium.Env):
    """Shows `make_page` for three steps, and rewards its solution."""

    observation_space = observation_space(32, 32, 8, words=1, characters=10**4)
    action_space = action_space(8)

    def reset(self, *, seed=None, options=None):
        (self.page, self.solution), self.taken = make_page(seed), []
        return self.observe(), {}

    def step(self, action):
        text = resolve_text(self.page, action)
        if action.span and text in self.page.values:
            action = ElementAction("type", action.element, self.page.values.index(text))
        self.taken.append(action)
        reward = float(self.taken == self.solution)
        return self.observe(), reward, len(self.taken) == 3, False, {}

    def observe(self):
        history = tuple((x.kind, x.element) for x in self.taken)
        text = encode_page(self.page._replace(history=history))
        return {"image": np.zeros((32, 32, 3), np.uint8), "text": text}

    def oracle_action(self):
        return self.solution[len(self.taken)]


def build(config):
    run = resolve_defaults(RLRun(policy=config, envs=Envs(tokens=37, max_actions=20)))
    validate(run)
    env = wrap_with_tokenizer(Wizard(), run.envs)
    space = pickle.loads(pickle.dumps(env.observation_space))  # as workers get it
    return config.build(space), env


def list_specs(seeds):
    return [EpisodeSpec(seed, "move", seed) for seed in seeds]


@pytest.mark.slow
@pytest.mark.parametrize(
    "config",
    [FIRST_SCORER, VLM, dataclasses.replace(VLM, responses_per_prompt=2)],
)
def test_decoding_and_scoring_have_the_same_constraint(config):
    policy, env = build(config)
    params = jax.device_put(random_params(policy))
    key, specs = jax.random.key(0), list_specs(range(6))
    rollouts = run_rollouts(policy, params, env, specs, key, temperature=2.0)
    rollouts = [decode(encode(x)) for x in rollouts]
    for rollout in rollouts:
        valid = list_actions(decode_page(rollout.text))
        assert all(policy.action(tokens) in valid for tokens in rollout.tokens)

    @jax.jit
    def score(images, instruction, tokens, mask):
        if policy.score_shared is None:
            return policy.score(params, images, instruction, tokens, mask, 2.0).logp
        responses = tokens[:, None], mask[:, None]
        return policy.score_shared(params, images, instruction, *responses, 2.0)[0][
            :, 0
        ]

    batch = collate([rollouts], 0)
    logp = np.where(batch.mask, score(*batch[:4]), 0)
    np.testing.assert_allclose(logp, batch.logp, atol=1e-4)  # float32 rounding

    tokens = np.stack([policy.tokens(x) for x in (*valid, ElementAction("click", 77))])
    instruction = np.repeat(batch.instruction[-1:], len(tokens), 0)
    logp = score(batch.images, instruction, tokens, tokens >= 0)
    logp = np.where(tokens >= 0, logp, 0).sum(1)
    np.testing.assert_allclose(np.exp(logp[:-1]).sum(), 1, atol=1e-4)
    assert logp[-1] > -100  # an unlisted demonstration does not ruin the loss


@pytest.mark.slow
@pytest.mark.parametrize("config", [SCORER, campaign(FIRST_SCORER)])
def test_cloning_pooled_demonstrations_solves_unseen_problems(config, tmp_path):
    policy, env = build(config)
    with Store(tmp_path) as store:
        for demo in run_expert(policy, env, list_specs(range(16))):
            store.add_experience(demo)
        demos = [store.load(entry) for entry in store.experience("move")]
        seen = {x for (x,) in store.database.query("SELECT hash FROM problem")}
    assert seen == {hash_problem(x.text, x.images[0]) for x in demos}
    key, cloning = jax.random.key(0), Cloning(150, 32, optimizer=AdamW(lr=2e-2))
    *_, (params, _) = clone_policy(cloning, policy, policy.init(key), demos, 0)
    specs = list_specs(range(100, 110))
    for episode in run_rollouts(policy, params, env, specs, key, temperature=0.0):
        assert hash_problem(episode.text, episode.images[0]) not in seen
        assert episode.reward == 1


def test_actions_round_trip_through_text():
    rng = Random(0)
    sizes = [(rng.randrange(16000), rng.randrange(16000)) for _ in range(200)]
    large = [ElementAction("select", *size) for size in sizes]
    for action in list_actions(make_page(0)[0]) + large:
        text = element_format.format_response(action)
        assert element_format.parse_response(text) == action
        assert len(text) < element_format.RESPONSE_TOKENS
    for text in ("", "click x", "click 1 2 3", "click ²", "click " + "9" * 5000):
        assert element_format.parse_response(text) == ElementAction("click")


def test_a_long_list_loses_its_unmentioned_options_first(caplog):
    years = Element(0, "combobox", "Year", options=tuple(map(str, range(1900, 2030))))
    page = Page("Choose 2024", (years, Element(1, "button", "Save")))
    kept = actions.list_candidates(page, 3)
    assert kept[1:] == [ElementAction("select", 0, 124), ElementAction("click", 1)]
    assert "envs.max_actions 3" in caplog.text


def test_prompt_distinguishes_equal_buttons():
    page = make_page(0)[0]
    prompt = element_format.format_prompt(page)
    assert f'[3] button "Edit" near "{page.elements[3].context}"' in prompt
    assert 'options: 0 "東京", 1 "Köln"' in prompt


def test_texts_are_compared_by_words_and_numbers():
    assert matching.contains_phrase("Greet ANN LEE.", "Ann  Lee")
    assert not matching.contains_phrase("Greet Joanna", "ann")
    assert matching.contains_phrase("東京へ行く", "東京")
    assert matching.parse_numbers("-3, 2nd of March, 2016-05 x7") == (-3, 2, 3, 2016, 5)
    assert matching.compare_numbers("5 4 3", "4") == np.eye(3).ravel().tolist()


def test_any_text_gives_the_same_features_with_and_without_the_cache(monkeypatch):
    assert_cache_keeps_features(features, monkeypatch)


@pytest.mark.parametrize(
    "policy, envs, message",
    [
        (PointerPolicy(), Envs(elements=True), "envs.elements True requires"),
        (
            PointerPolicy(),
            Envs(screenshots="marked"),
            "envs.screenshots marked requires",
        ),
        (VLM, Envs(screenshots="none"), "a VLM policy needs them"),
        (SCORER, Envs(tokenizer="other"), "envs.tokenizer is other"),
        (SCORER, Envs(max_actions=1), "envs.max_actions is 1"),
    ],
)
def test_conflicting_settings_are_rejected(policy, envs, message):
    with pytest.raises(ConfigError, match=message):
        validate(resolve_defaults(RLRun(policy=policy, envs=envs)))


def test_an_unusable_encoder_is_reported(tmp_path):
    with pytest.raises(UserError, match="cannot load policy.text_encoder"):
        SentenceEncoder(str(tmp_path))
    (tmp_path / "config.json").write_text('{"model_type": "mpnet"}')
    with pytest.raises(ConfigError, match="has model_type mpnet"):
        SentenceEncoder(str(tmp_path))


@pytest.mark.slow
def test_encoder_uses_one_blas_thread_and_restores_the_callers(monkeypatch):
    blas = threadpoolctl.ThreadpoolController().select(user_api="blas")
    encoder = SentenceEncoder(ElementPolicy().text_encoder)
    project = encoder._project
    counts = set()

    def count_threads():
        return {pool["num_threads"] for pool in blas.info()}

    def record_threads(name, x):
        counts.update(count_threads())
        return project(name, x)

    monkeypatch.setattr(encoder, "_project", record_threads)
    with blas.limit(limits=2):
        encoder.embed(["Submit"])
        assert count_threads() == {2}
    assert counts == {1}


@pytest.mark.slow
@pytest.mark.requires("torch", "transformers")
def test_embeddings_match_transformers():
    import transformers

    name = ElementPolicy().text_encoder
    texts = ["Submit", "", "Zoë flies to 東京 on 12/05.", "long text " * 100]
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModel.from_pretrained(name)
    for text, ours in zip(texts, SentenceEncoder(name).embed(texts), strict=True):
        inputs = tokenizer(text, truncation=True, max_length=128, return_tensors="pt")
        mean = model(**inputs).last_hidden_state[0].mean(0).detach().numpy()
        # GELU's tanh approximation; a typical entry is 0.05.
        np.testing.assert_allclose(ours, mean / np.linalg.norm(mean), atol=1e-3)
