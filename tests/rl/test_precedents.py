"""A named call reaches the record that it names, or none."""

from random import Random
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from benchmarks.rl.support.cloning import clone_policy
from jaxlab.config import AdamW
from jaxlab.rl import acting, precedents
from jaxlab.rl.config import Cloning, ElementPolicy, Envs, RLRun, resolve_defaults
from jaxlab.rl.env_cluster.factory import prepare_env
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs.elements import (
    Element,
    Page,
    encode_page,
    extract_values,
    find_span,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.evaluation.evaluate import build_actor
from jaxlab.rl.policies.element import table
from jaxlab.rl.policies.element.stand_ins import StandIns
from tests.rl.support.simulated_list import SimulatedList

ENVS = Envs("own:make", ("delete",), max_actions=12, max_steps=4, screenshots="none")
RUN = resolve_defaults(RLRun(policy=ElementPolicy(text_encoder=None), envs=ENVS))
TWINS = [
    ('read "Dune"', "read Dune"),
    ('order 27" monitor', "order 27"),
    ("Ben", "Ben Lee"),
    ("Ben", "ben"),
    ("Zoë", "Zoe"),
    ("desk lamp shade", "desk lamp"),
    ("rice", "rice 2"),
    ("東京", "東京都"),
    ("42", "42.5"),
    ("C++", "C"),
    ("a", "the list"),
    ("?!", "?"),
]
TWINS += [(b, a) for a, b in TWINS]


@pytest.fixture(scope="module")
def trained():
    env = prepare_env(SimulatedList(), RUN.envs)
    policy = RUN.policy.build({})
    specs = [EpisodeSpec(0, "delete", seed) for seed in range(6)]
    demonstrations = list(run_expert(policy, env, specs))
    routine = precedents.Routine(list(map(precedents._read_episode, demonstrations)))
    return SimpleNamespace(
        env=env, policy=policy, demonstrations=demonstrations, routine=routine
    )


@pytest.fixture(scope="module")
def actor(trained):
    cloning = Cloning(200, 16, optimizer=AdamW(lr=5e-3, weight_decay=0.0))
    params = trained.policy.init(jax.random.key(0))
    updates = clone_policy(cloning, trained.policy, params, trained.demonstrations, 0)
    *_, (params, _) = updates
    return build_actor(trained.policy, params)


def delete(trained, actor, title, items):
    """Calls the task, and returns the items that are gone."""
    env = trained.env
    instruction = f'Delete "{title}"'
    env.unwrapped.prepare(items, instruction)
    observation, _ = env.reset(seed=0)
    caller = precedents.CallActor(actor, env, 4, trained.routine, instruction, [title])
    acting._run_agent(env, caller, observation, None, [], [])
    return [x for x in items if x not in env.unwrapped.items]


@pytest.mark.slow
@pytest.mark.parametrize("title, other", TWINS)
def test_a_call_deletes_the_record_that_it_names(title, other, trained, actor):
    for items in [title, other, "soap"], ["soap", other, title]:
        assert delete(trained, actor, title, items) == [title]


@pytest.mark.seeds(0)
def test_no_policy_can_delete_another_record(seed, trained):
    rng = Random(seed)

    def click_anything(observation):
        tokens = table.split_rows(observation["instruction"], 4).actions[:, 0]
        actions = [table.decode_action(np.array([x, -1])) for x in tokens if x]
        clicks = [x for x in actions if x.kind == "click"]
        return rng.choice(clicks or [ElementAction("finish")])

    actor = SimpleNamespace(act=click_anything)
    for title, other in TWINS:
        assert delete(trained, actor, title, [other, title, "soap"]) == [title]
        assert delete(trained, actor, title, [other, "soap"]) == []
        assert delete(trained, actor, title, [other]) == []
    assert delete(trained, actor, "Delete", ["soap", "tea"]) == []


def make_episode(instruction, *steps):
    """Each step is a page's elements, and an action on them."""
    values = extract_values(instruction)
    pages = [Page(instruction, elements, values) for elements, _ in steps]
    tokens = [table.encode_action(action) for _, action in steps]
    return precedents.Episode(pages, tokens, (8, 8), True)


def list_links(*names):
    return tuple(Element(i, "link", x) for i, x in enumerate(names))


FIRST = ElementAction("click", 0)


def test_a_link_must_bear_the_name_itself_and_other_tasks_controls_are_barred():
    episodes = [
        make_episode(f"Open {x}", (list_links("Users"), FIRST), (list_links(x), FIRST))
        for x in ("ada", "bo", "cy")
    ]
    routine = precedents.Routine(episodes)
    namesake = Element(4, "link", "eve", context="eve\tdan")
    page = Page("", (*list_links("Users", "dan", "ada", "Delete"), namesake))
    clicks = [ElementAction("click", x.id) for x in page.elements]
    assert [x.element for x in clicks if routine.allows(page, x, {"dan"})] == [0, 1]


def list_posts(*rows):
    return tuple(Element(i, "link", "Edit", context=x) for i, x in enumerate(rows))


FORM = (
    Element(0, "textbox", "Title", ("editable",)),
    Element(1, "textbox", "Body", ("editable",)),
    Element(2, "button", "Save"),
)
SAVE = ElementAction("click", 2)


def make_edit(old, new, body):
    return f'Give "{old}" the title "{new}" and the body "{body}".'


@pytest.fixture(scope="module")
def editing():
    episodes = []
    for old, new, body in ["ada", "bo", "cy"], ["dan", "eve", "fay"]:
        instruction = make_edit(old, new, body)
        spans = [find_span(Page(instruction), x) for x in (new, body)]
        typing = [(FORM, ElementAction("type", i, span=x)) for i, x in enumerate(spans)]
        steps = (list_posts(f"{old}\tsome text"), FIRST), *typing, (FORM, SAVE)
        episodes.append(make_episode(instruction, *steps))
    return precedents.Routine(episodes)


def follow(trained, routine, values, steps):
    """Returns what a call makes of a policy that tries each step, and else finishes."""
    instruction, choices, results = make_edit(*values), [], []
    actor = SimpleNamespace(act=lambda _: choices.pop())
    caller = precedents.CallActor(actor, trained.env, 4, routine, instruction, values)
    observation, _ = trained.env.reset(seed=0)
    for elements, action in steps:
        choices[:] = ElementAction("finish"), action
        page = Page(instruction, elements)
        action = caller.act(observation | {"text": encode_page(page)})
        results.append(resolve_text(page, action) or action.kind)
    return results


@pytest.mark.parametrize(
    "values", [("Tea", '12" vinyl', '12"'), ("Tea", "the post", "the"), ("7", "a", "A")]
)
def test_each_value_goes_into_its_own_field(values, trained, editing):
    steps = [(list_posts(f"{values[0]}\thello"), FIRST)]
    steps += [(FORM, ElementAction("type", i, span=(0, 4))) for i in (0, 1)]
    results = follow(trained, editing, values, [*steps, (FORM, SAVE)])
    assert results == ["click", *values[1:], "click"]


@pytest.mark.parametrize(
    "step",
    [
        (FORM, SAVE),  # the form of whichever record was open at the start
        (list_posts("Drinks\tTea"), FIRST),  # the name is in another column
        (list_posts("Coffee\thello"), FIRST),  # this is the new title, not the old one
    ],
)
def test_a_call_acts_only_through_the_record_that_it_names(step, trained, editing):
    assert follow(trained, editing, ("Tea", "Coffee", "hot"), [step]) != ["click"]


def test_a_record_that_most_demonstrations_name_by_chance_is_no_label():
    episodes = [
        make_episode(f"Edit {x}", (list_posts(x), FIRST), (FORM, SAVE))
        for x in ("ada", "ada", "bo", "cy", "dan")
    ]
    episodes[3:] = [x._replace(is_demonstration=False) for x in episodes[3:]]
    routine = precedents.Routine(episodes)
    assert routine.labels == {"Edit", "Save"}
    assert not routine.allows(Page("", FORM), SAVE, {"eve"})


def test_a_record_that_no_instruction_names_is_left_to_the_policy():
    episodes = [
        make_episode("Open the cheapest", (list_links(x), FIRST))
        for x in ("ada", "bo", "cy")
    ]
    assert precedents.Routine(episodes).allows(Page("", list_links("dan")), FIRST, ())


def test_a_value_whose_meaning_counts_gets_no_stand_in():
    episodes = [
        make_episode(f'Make it "{size}"', (list_links(label), FIRST))
        for size, label in (("large", "XL"), ("small", "S"))
    ]
    routine = precedents.Routine(episodes)
    values = "large", "12", "March 5, 2027", "2027-03-05", "Ben", "room 12", '12"'
    assert list(filter(routine.is_literal, values)) == ["Ben", "room 12", '12"']


def test_a_value_that_the_task_types_in_parts_gets_no_stand_in():
    fields = tuple(Element(i, "textbox", x, ("editable",)) for i, x in enumerate("AB"))
    spans = (5, 8), (9, 12)
    steps = [(fields, ElementAction("type", i, span=x)) for i, x in enumerate(spans)]
    routine = precedents.Routine([make_episode('Add "Ada Lee"', *steps)])
    assert not routine.is_literal("Bo Li")


def test_a_value_inside_a_label_is_replaced_unless_it_is_another_records():
    stand_ins = StandIns('Delete the item "item".', ["item"])
    assert stand_ins.instruction == 'Delete the item "marlowe".'
    rows = tuple(
        Element(i, "button", f"Delete {x}", context=f"{x}\tDelete")
        for i, x in enumerate(["item 2", "item"])
    )
    names = [x.name for x in stand_ins.disguise(Page("", rows)).elements]
    assert names == ["Delete item 2", "Delete marlowe"]
    # Once the record is gone, the other one does not take its place.
    assert stand_ins.disguise(Page("", rows[:1])).elements == rows[:1]


def test_other_records_do_not_make_a_page_unfamiliar():
    episodes = [
        make_episode("Open it", (list_links("Home", "Users", *names), FIRST))
        for names in ("abc", "def", "ghi")
    ]
    pages = list_links("Home", "Users", *"uvwxyz"), list_links("Home", "Log in")
    assert [precedents.is_familiar(Page("", x), [episodes]) for x in pages] == [1, 0]
