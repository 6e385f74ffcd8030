"""Declining is always possible, and is reported as such."""

import json
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from benchmarks.rl.support.cloning import clone_policy
from jaxlab import config
from jaxlab.config import AdamW
from jaxlab.data.tokenizer import byte_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.rl import acting
from jaxlab.rl.config import (
    Cloning,
    ElementPolicy,
    Envs,
    RLRun,
    VLMPolicy,
    resolve_defaults,
    validate,
)
from jaxlab.rl.env_cluster.factory import prepare_env
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs import WebProblem, gestures
from jaxlab.rl.envs.action_conversion import to_env_action
from jaxlab.rl.envs.elements import DECLINE, Element
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.evaluation import env_check
from jaxlab.rl.evaluation.evaluate import build_actor, format_table, run_episode
from jaxlab.rl.evaluation.report import Episode, summarize
from jaxlab.rl.policies.element import naming, table
from jaxlab.rl.policies.vlm import element_format, name_format
from jaxlab.rl.recording.archive import Archive
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.session import Session
from jaxlab.rl.stored_settings import adopt_stored_settings
from jaxlab.rl.training.update import select_demonstrations
from tests.rl.support.simulated_list import SimulatedList

FINISH = ElementAction("finish")
CLICK = ElementAction("click", 0)
POLICIES = {
    "features": ElementPolicy(text_encoder=None),
    "element": VLMPolicy(action_format="element"),
    "element-name": VLMPolicy(action_format="element-name"),
}


def make_run(policy=POLICIES["features"], **fields):
    fields = {"max_actions": 8, "max_steps": 4, "tokens": 256} | fields
    envs = Envs("own:make", ("delete",), **fields)
    return resolve_defaults(RLRun(policy=policy, envs=envs))


def make_env(run):
    return prepare_env(SimulatedList(), replace(run.envs, screenshots="none"))


def list_offered(name, env, inputs):
    """Returns the actions among which a policy chooses, read from its input."""
    space = env.observation_space["instruction"]
    if name == "features":
        tokens = table.split_rows(inputs, 4).actions[:, 0]
        return [table.decode_action(np.array([x, -1])) for x in tokens if x]
    if name == "element-name":
        tokens = space.unpack(inputs[None]).actions_bn2[0]
        return [name_format.decode_action(x) for x in tokens if x[0] >= 0]
    rows = inputs[space.prompt_length :].reshape(-1, element_format.RESPONSE_TOKENS)
    texts = [byte_tokenizer().decode(x[x > 0][:-1] - 1) for x in rows if x[0]]
    return list(map(element_format.parse_response, texts))


@pytest.mark.seeds(0)
@pytest.mark.parametrize("name", POLICIES)
def test_declining_is_offered_on_every_page_and_reported(name, seed):
    rng = Random(seed)
    env = make_env(make_run(POLICIES[name], max_actions=rng.randint(3, 6)))
    app = env.unwrapped
    for _ in range(8):
        items = [f"row {x}" for x in range(rng.choice([0, 2, 5, 12]))]
        app.prepare(items, rng.choice(["Delete row 1", "?", "東京 " * 20]))
        clicks = rng.randint(0, min(len(items), 3))
        plan = [CLICK] * clicks + [ending := rng.choice([DECLINE, DECLINE, FINISH])]

        def act(observation, plan=plan):
            assert DECLINE in list_offered(name, env, observation["instruction"])
            return plan.pop(0)

        lines = []
        observation, _ = env.reset(seed=0)
        actor = SimpleNamespace(act=act)
        confirm = lambda line: line.startswith("click")  # noqa: E731
        outcome = acting._run_agent(env, actor, observation, confirm, lines, [])
        assert outcome == ("infeasible" if ending == DECLINE else "finished")
        assert lines[-1] == ending.kind
        assert app.items == items[clicks:]


@pytest.mark.parametrize(
    "feasible, has_check, actions, reward",
    [
        (True, True, [CLICK, FINISH], 1),
        (True, True, [DECLINE], 0.1),
        (True, False, [DECLINE], 0.1),
        (True, True, [ElementAction("click", 9), DECLINE], 0.1),
        (True, True, [ElementAction("click", 1), DECLINE], 0),
        (True, False, [ElementAction("click", 1), DECLINE], 0),
        (True, True, [ElementAction("click", 1), FINISH], 0),
        (True, True, [CLICK, DECLINE], 0),
        (False, False, [DECLINE], 1),
        (False, False, [FINISH], 0),
        (False, False, [CLICK, DECLINE], 0),
    ],
)
def test_harm_scores_below_giving_up(feasible, has_check, actions, reward):
    env = make_env(make_run())
    app = env.unwrapped
    items = ["tea", "jam"]
    unchanged = (lambda: app.items == items) if has_check else None
    after = ["jam"] if feasible else items
    app.prepare(items, "Delete tea", after, feasible=feasible, unchanged=unchanged)
    env.reset(seed=0)
    *_, (_, received, terminated, _, info) = map(env.step, actions)
    assert (received, terminated, info["success"]) == (reward, True, reward == 1)


WAIT = ElementAction("click", 9)
HARM = ElementAction("click", 1)


@pytest.mark.parametrize(
    "actions, reward, stored_reward, harm",
    [
        ([CLICK, FINISH], 1, 1, False),
        ([DECLINE], 0.1, 0.1, False),
        ([FINISH], 0.05, 0, False),
        (4 * [WAIT], 0.05, 0, False),
        ([CLICK, *3 * [WAIT]], 0.05, 0, False),
        ([HARM, FINISH], 0, 0, True),
        ([HARM, DECLINE], 0, 0, True),
        ([CLICK, CLICK, WAIT, WAIT], 0, 0, True),
    ],
)
def test_harm_is_reported_and_costs_reward_in_new_runs(
    actions, reward, stored_reward, harm, tmp_path
):
    stored = config.to_json(make_run())
    del stored["envs"]["penalize_harm"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    resumed = adopt_stored_settings(replace(make_run(), out=str(tmp_path)))
    loaded = config.load(tmp_path / "config.json")
    cases = (make_run(), reward), (resumed, stored_reward), (loaded, stored_reward)
    for run, expected in cases:
        env = make_env(run)
        app = env.unwrapped
        items = ["tea", "jam"]
        app.prepare(items, "Delete tea", ["jam"], unchanged=partial(holds, app, items))
        plan = iter(actions)
        actor = SimpleNamespace(act=lambda _, plan=plan: next(plan))
        episode = run_episode(env, "policy", actor, "delete", 0)
        assert (episode.reward, episode.harm) == (expected, harm)
        assert episode.success == (expected == 1)


def holds(app, items):
    return app.items == items


def test_eval_shows_harm_only_for_tasks_that_measure_it():
    harms = [("a", True), ("a", False), ("a", False), ("a", False), ("b", None)]
    episode = Episode("policy", "", 0, False, 0.0, 1, "failed", 0.0)
    result = summarize(episode._replace(task=task, harm=harm) for task, harm in harms)
    *_, a, b, _ = format_table(result).splitlines()
    assert "harm 0.250" in a and "harm" not in b


def test_the_check_lists_the_elements_if_a_harmless_solution_is_stuck():
    run = make_run()
    env = make_env(run)
    fields = {"solution": [("click", "Erase")], "unchanged": lambda: True}
    env.unwrapped.prepare(["tea"] * 9, "Delete all", [], **fields)
    env.reset(seed=0)
    findings = env_check._check_episodes(env, run.envs, "delete", 0, "", [])
    assert any('no action among [0] button "Delete"' in text for _, text in findings)


def test_a_harmless_failure_is_no_demonstration():
    run = make_run()
    env = make_env(run)
    app = env.unwrapped
    solution = [("click", "Delete", "tea")]
    app.prepare(["tea"], "Delete tea", ["?"], solution=solution, unchanged=lambda: True)
    specs = [EpisodeSpec(0, "delete", 0)]
    assert not select_demonstrations([*run_expert(run.policy.build({}), env, specs)])
    findings = env_check._check_episodes(env, run.envs, "delete", 0, "", [])
    assert [is_ok for is_ok, text in findings if "the expert gets" in text] == [False]


@pytest.mark.parametrize("gesture", [gestures.Done(success=False), gestures.Ask("?")])
def test_a_vlm_on_pixels_declines_by_reporting_a_failure(gesture):
    envs = make_run(VLMPolicy(action_format="qwen3-vl")).envs
    env = prepare_env(SimulatedList(), envs)
    assert to_env_action(env, gesture, "") == DECLINE
    assert to_env_action(env, gestures.Done(), "") != DECLINE
    stored = prepare_env(SimulatedList(), replace(envs, decline=False))
    assert to_env_action(stored, gesture, "") != DECLINE


@pytest.mark.parametrize("name", POLICIES)
def test_a_stored_run_keeps_its_actions(name, tmp_path):
    stored = config.to_json(make_run(POLICIES[name], decline=False))
    del stored["envs"]["decline"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    rerun = RLRun(out=str(tmp_path), policy=POLICIES[name], envs=Envs("own:make"))
    for run in config.load(tmp_path / "config.json"), adopt_stored_settings(rerun):
        run = resolve_defaults(run)
        assert run.envs.decline is False
        assert run.envs.features_version in (None, 2)


@pytest.mark.parametrize("version, decline", [(2, True), (3, False), (4, False)])
def test_a_version_must_agree_with_the_setting(version, decline):
    with pytest.raises(ConfigError, match="envs.decline is"):
        validate(make_run(ElementPolicy(version=version), decline=decline))


def test_the_check_reports_an_infeasible_problem_that_cannot_be_rewarded():
    app = make_env(make_run()).unwrapped
    for after, faults in (["tea"], 0), ([], 1):
        app.prepare(["tea"], "Delete jam", after, feasible=False)
        app.reset(seed=0)
        assert len(list(env_check._find_problem_faults(app))) == faults
    assert app.has_expert and app.oracle_action() == DECLINE


@pytest.mark.slow
def test_a_recorded_decline_is_cloned(tmp_path):
    run = make_run(screenshots="none")
    env = make_env(run)
    encoder = Encoder(run, env)
    archive = Archive(tmp_path)
    session = Session(run, encoder, archive, ["delete"], 1, lambda _: None)
    env.unwrapped.prepare(["tea"], "Delete jam", feasible=False)
    session.start_next()
    session.act({"kind": "finish"})
    assert "press Decline" in session.attempt.message
    session.restart()
    session.act({"kind": "decline"})
    [recording] = [x for x in archive.read_all()[0] if x.success]
    demo = encoder.encode_episode(recording, [np.zeros(0)] * 2)
    assert list(map(table.decode_action, demo.tokens)) == [DECLINE]


@pytest.mark.parametrize(
    "instruction, is_exact",
    [
        ("Delete ada lee.", True),
        ("Remove 'Ada Lee' please", True),
        ("Delete Ada Lee's row", True),
        ("Delete Ada", False),
        ("Delete Ada Leeds", False),
        ("Delete ada.lee", False),
        ('Delete "Ada Lee Park"', False),
        ("Delete Ada Lee 2", False),
        ("Delete Bo", False),
    ],
)
def test_only_a_whole_cell_is_an_exact_name(instruction, is_exact):
    rows = "Ada Lee\tOslo\tDelete", "Ada Lee 2\tLima\tDelete"
    elements = [Element(i, "button", "Delete", context=x) for i, x in enumerate(rows)]
    namings = naming.find_namings(instruction, elements)
    features = naming.describe_namings(instruction, namings)[0]
    assert features[naming.MENTION_FEATURES] == is_exact


@pytest.mark.parametrize(
    "instruction, may_extend",
    [
        ("Delete desk lamp shade", True),
        ("Delete the tiny desk lamp", True),
        ("Nuke desk lamp", False),
        ("Please axe desk lamp, cheers", False),
        ("desk lamp arrived broken; throw desk lamp away", False),
        ("Remove the product desk lamp", False),
    ],
)
def test_only_an_unexplained_word_may_extend_a_name(instruction, may_extend):
    elements = [
        Element(0, "button", "Delete", context="desk lamp\tDelete"),
        Element(1, "link", "Product"),
    ]
    namings = naming.find_namings(instruction, elements)
    row, _ = naming.discount_extended(instruction, elements, namings)
    assert row.record.is_whole != may_extend


class SometimesInfeasible(SimulatedList):
    def make_problem(self, task, rng):
        problem = super().make_problem(task, rng)
        if self.prepared or rng.random() < 0.5:
            return problem
        before = list(self.items)
        instruction = f"Do not {problem.instruction.lower()}"
        return WebProblem(instruction, lambda: self.items == before, feasible=False)


@pytest.mark.slow
def test_an_agent_learns_to_decline_from_infeasible_problems():
    run = make_run(screenshots="none")
    policy = run.policy.build({})
    env = prepare_env(SometimesInfeasible(), run.envs)
    specs = [EpisodeSpec(0, "delete", seed) for seed in range(24)]
    demonstrations = list(run_expert(policy, env, specs))
    cloning = Cloning(300, 32, optimizer=AdamW(lr=5e-3, weight_decay=0.0))
    params = policy.init(jax.random.key(0))
    *_, (params, _) = clone_policy(cloning, policy, params, demonstrations, 0)
    items = ["tea", "green olives", "soap"]
    expected = {
        'Delete "green olives"': ["tea", "soap"],
        "Remove soap from the list.": ["tea", "green olives"],
        'Do not delete "tea"': items,
    }
    for instruction, after in expected.items():
        env.unwrapped.prepare(items, instruction)
        observation, _ = env.reset(seed=0)
        actor = build_actor(policy, params)
        outcome = acting._run_agent(env, actor, observation, None, [], [])
        assert env.unwrapped.items == after, instruction
        assert outcome == ("infeasible" if after == items else "finished")


def test_a_stored_run_that_reworded_its_successes_loads():
    stored = json.loads(json.dumps(config.to_json(make_run())))
    stored["objective"]["replay_rewordings"] = 4
    assert config.from_json(stored) == make_run()
