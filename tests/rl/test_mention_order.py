"""The element policy distinguishes two records that an instruction names."""

import json

import jax
import numpy as np
import pytest

from benchmarks.rl.support.cloning import clone_policy
from jaxlab import config
from jaxlab.config import AdamW
from jaxlab.rl import acting, precedents
from jaxlab.rl.config import Cloning, ElementPolicy, Envs, RLRun, resolve_defaults
from jaxlab.rl.env_cluster.factory import prepare_env
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs import WebProblem
from jaxlab.rl.envs.elements import Element, Page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.evaluation.evaluate import build_actor
from jaxlab.rl.policies.element import policy as network
from jaxlab.rl.policies.element import table
from jaxlab.rl.policies.element.features import PageEncoder
from jaxlab.rl.policies.element.mention_order import describe_order
from jaxlab.rl.policies.element.naming import find_namings
from jaxlab.rl.stored_settings import adopt_stored_settings
from tests.rl.support.simulated_list import NAMES, SimulatedList

ITEMS = ("tea", "jam", "green tea", "soap")
FIRST, SECOND, NEITHER = (False, True), (True, False), (False, False)
LINKS = tuple(Element(i, "link", x) for i, x in enumerate(ITEMS))
ROWS = tuple(
    Element(i, "button", "Go", context=f"{x}\tGo") for i, x in enumerate(ITEMS)
)
LIST = (Element(0, "combobox", "Shelf", options=ITEMS),)
CLICKS = [ElementAction("click", i) for i in range(len(ITEMS))]
SELECTIONS = [ElementAction("select", 0, i) for i in range(len(ITEMS))]


@pytest.mark.parametrize(
    "elements, actions, start",
    [(LINKS, CLICKS, 0), (ROWS, CLICKS, 2), (LIST, SELECTIONS, 4)],
)
@pytest.mark.parametrize(
    "instruction, expected",
    [
        ('Merge "soap" into "jam".', [NEITHER, SECOND, NEITHER, FIRST]),
        ("Merge jam into soap", [NEITHER, FIRST, NEITHER, SECOND]),
        ('Merge "green tea" into "bread"', [NEITHER] * 4),
    ],
)
def test_links_rows_and_options_have_an_order(
    elements, actions, start, instruction, expected
):
    namings = find_namings(instruction, elements)
    features = describe_order(Page(instruction, elements), actions, namings)
    assert [x[start : start + 2] for x in features] == expected


def test_a_new_policy_scores_one_record_as_version_3_does():
    page = Page('Open "jam"', LINKS)
    scores = []
    for version in 3, 4:
        inputs = PageEncoder(None, version).encode(page, 8)[None]
        params = network.init_params(8, jax.random.key(0), version)
        rows = table.split_rows(jax.numpy.asarray(inputs), version)
        scores.append(network.score_targets(params, rows, 1.0)[0].logp)
    np.testing.assert_allclose(*scores, rtol=1e-6)


def make_run(version=None, **fields):
    envs = Envs("own:make", ("merge",), max_actions=8, max_steps=4, screenshots="none")
    policy = ElementPolicy(text_encoder=None, version=version)
    return RLRun(policy=policy, envs=envs, **fields)


def test_a_stored_run_of_version_3_keeps_it(tmp_path):
    stored = config.to_json(resolve_defaults(make_run(version=3)))
    rerun = make_run(out=str(tmp_path))
    assert resolve_defaults(rerun).envs.features_version == 4
    (tmp_path / "config.json").write_text(json.dumps(stored))
    assert resolve_defaults(adopt_stored_settings(rerun)).envs.features_version == 3


class TwoRecords(SimulatedList):
    """Asks to click the buttons of two rows, in the order of the instruction."""

    names = NAMES
    wordings = ('Merge "{}" into "{}".', "Please make {} a part of {}")

    def make_problem(self, task, rng):
        self.items = rng.sample(self.names, rng.randint(3, 5))
        self.clicked = []
        pair = rng.sample(self.items, 2)
        instruction = rng.choice(self.wordings).format(*pair)
        solution = [("click", "Delete", name) for name in pair]
        return WebProblem(instruction, lambda: self.clicked == pair, solution)

    def _execute(self, action):
        if action.kind == "click":
            self.clicked.append(self.items[action.element])


@pytest.mark.slow
def test_five_demonstrations_teach_the_order_of_two_records():
    run = resolve_defaults(make_run(seed=1))
    policy = run.policy.build({})
    app = TwoRecords()
    env = prepare_env(app, run.envs)
    specs = [EpisodeSpec(0, "merge", seed) for seed in range(10, 15)]
    demonstrations = list(run_expert(policy, env, specs))
    cloning = Cloning(600, 32, optimizer=AdamW(lr=5e-3, weight_decay=0.0))
    params = policy.init(jax.random.key(0))
    *_, (params, _) = clone_policy(cloning, policy, params, demonstrations, 0)
    actor = build_actor(policy, params)
    app.names = ["Black Friday", "tin cups", "nails", "Oslo 2", "wool", "garden hose"]
    app.wordings = app.wordings[:1]
    routine = precedents.Routine(list(map(precedents._read_episode, demonstrations)))
    for seed in range(20):
        observation, _ = env.reset(seed=seed)
        call = routine, app.page.instruction, app.page.values
        caller = precedents.CallActor(actor, env, 4, *call)
        acting._run_agent(env, caller, observation, None, [], [])
        assert app.is_solved(), (app.page.instruction, app.clicked)
