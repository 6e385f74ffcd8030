"""Tests of Pix: the gymnasium API, rendering, widgets, tasks and the expert."""

import hashlib
import json
import math
import subprocess
import sys
from collections import Counter
from random import Random

import gymnasium
import numpy as np
import pytest
from gymnasium.envs.registration import EnvSpec
from gymnasium.utils.env_checker import check_env
from hypothesis import given, settings
from hypothesis import strategies as st

import jaxlab.rl.envs  # noqa: F401  (registers)
from jaxlab.rl.envs.api import (
    ARGUMENTS,
    KEYS,
    MAX_FIELDS,
    UNKNOWN,
    Action,
    Kind,
    encode_instruction,
    parse_action,
    split_words,
)
from jaxlab.rl.envs.pix.env import (
    Episode,
    PixEnv,
    next_action,
    render_episode,
    start_episode,
    step_episode,
)
from jaxlab.rl.envs.pix.expert import plan_next_action
from jaxlab.rl.envs.pix.render import draw_screen, text_mask, upscale_frame
from jaxlab.rl.envs.pix.tasks import (
    INSTRUCTION_CHARACTERS,
    INSTRUCTION_WORDS,
    TASKS,
    VOCABULARY,
    SetValue,
)
from jaxlab.rl.envs.pix.widgets import (
    CELL,
    CLOSE,
    DONE,
    END,
    SIZE,
    STATIC_TYPES,
    TEXT_LIMIT,
    Page,
    Screen,
    Widget,
    WidgetType,
    apply_action,
    stop_x,
    visible_rows,
)
from tests.support import ROOT
from tests.support.cases import slow_after

WORDS = {word: index for index, word in enumerate(VOCABULARY)}
ALL_TASKS = pytest.mark.parametrize("task", TASKS)


def run_expert(
    episode: Episode, rng: Random | None = None
) -> tuple[float, list[Action]]:
    """Rolls out the expert; returns the episode's return and its actions."""
    reward, actions = 0.0, []
    while not episode.outcome:
        action = next_action(episode, rng)
        assert action is not None
        actions.append(action)
        reward += step_episode(episode, action)
    return reward, actions


def observations_equal(a: dict, b: dict) -> bool:
    return (
        np.array_equal(a["image"], b["image"])
        and np.array_equal(a["instruction"], b["instruction"])
        and a["text"] == b["text"]
    )


# -------------------------------------------------------------- the gymnasium API


@pytest.mark.slow
@ALL_TASKS
def test_passes_gymnasium_env_checker(task):
    env = gymnasium.make("jaxlab/Pix-v0", task=task)
    check_env(env.unwrapped)
    assert env.unwrapped.spec.id == "jaxlab/Pix-v0"


@pytest.mark.slow
def test_importing_registers_and_needs_no_jax():
    program = """
import sys, gymnasium
env = gymnasium.make("jaxlab.rl.envs:jaxlab/Pix-v0", task="form")
env.reset(seed=0)
print("jax" in sys.modules, "flax" in sys.modules, env.unwrapped.task)
"""
    output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT)
    assert output.decode().split() == ["False", "False", "form"]


def test_the_entry_point_loads():
    spec = EnvSpec("Pix-v0", entry_point="jaxlab.rl.envs.pix.env:PixEnv")
    assert type(gymnasium.make(spec).unwrapped) is PixEnv


def test_spaces_are_the_same_for_all_tasks():
    spaces = {
        (str(e.observation_space), str(e.action_space)) for e in map(PixEnv, TASKS)
    }
    assert len(spaces) == 1


def test_instruction_ids_match_the_text():
    env = PixEnv("form")
    observation, info = env.reset(seed=3)
    assert env.observation_space.contains(observation)
    ids = [i for i in observation["instruction"] if i]
    assert [VOCABULARY[i] for i in ids] == split_words(observation["text"])
    assert info == {
        "task": "form",
        "seed": 3,
        "success": False,
        "clipped": False,
        "outcome": "",
    }


def test_long_and_unknown_instructions_are_encoded():
    ids = encode_instruction("PRESS XYLOPHONE, CAT", {"PRESS": 2, "CAT": 3}, 3)
    assert ids.tolist() == [2, UNKNOWN, UNKNOWN] and ids.dtype == np.int32
    assert encode_instruction("", {}, 2).tolist() == [0, 0]


def test_options_change_the_task():
    env = PixEnv("click")
    _, info = env.reset(seed=1, options={"task": "order"})
    assert info["task"] == "order"
    _, info = env.reset()
    assert info["task"] == "order" and info["seed"] != 1
    with pytest.raises(ValueError, match="no option 'tasks'; use task or shuffled"):
        env.reset(options={"tasks": "click"})


def test_invalid_arguments_get_suggestions():
    with pytest.raises(ValueError, match="no task 'clik'.*did you mean 'click'"):
        PixEnv("clik")
    with pytest.raises(ValueError, match="no task 'zz'.*one of click, color"):
        PixEnv().reset(options={"task": "zz"})
    with pytest.raises(ValueError, match="render_mode 'human'"):
        PixEnv(render_mode="human")
    with pytest.raises(ValueError, match="max_steps 0"):
        PixEnv(max_steps=0)


def test_reward_is_given_once_at_termination():
    env = PixEnv("form")
    env.reset(seed=5)
    rewards, ended = [], False
    while not ended:
        _, reward, terminated, truncated, info = env.step(env.oracle_action())
        rewards.append(reward)
        ended = terminated or truncated
    assert rewards == [0.0] * (len(rewards) - 1) + [1.0]
    assert terminated and not truncated
    assert info["success"] and info["outcome"] == "solved"
    assert env.oracle_action() is None
    with pytest.raises(gymnasium.error.ResetNeeded, match="form/5 is over .solved."):
        env.step(Action(Kind.WAIT).to_dict())


@ALL_TASKS
def test_limit_truncates(task):
    env = PixEnv(task)
    env.reset(seed=0)
    ends = []
    for _ in range(TASKS[task].limit):
        _, reward, terminated, truncated, info = env.step(Action(Kind.WAIT).to_dict())
        assert reward == 0 and not terminated
        ends.append(truncated)
    assert ends == [False] * (len(ends) - 1) + [True] and info["outcome"] == "limit"


def test_solving_on_the_last_step_is_not_truncation():
    env = PixEnv("click", max_steps=1)
    env.reset(seed=0)
    _, reward, terminated, truncated, _ = env.step(env.oracle_action())
    assert (reward, terminated, truncated) == (1.0, True, False)


def test_observations_do_not_share_memory():
    env = PixEnv("check")
    first, _ = env.reset(seed=2)
    copies = {name: np.copy(first[name]) for name in ("image", "instruction")}
    second, *_ = env.step(env.oracle_action())
    assert np.array_equal(first["image"], copies["image"])
    assert not np.array_equal(first["image"], second["image"])
    for name in copies:
        assert not np.shares_memory(first[name], second[name])
        second[name][:] = 0
    third, *_ = env.step(Action(Kind.WAIT).to_dict())
    assert third["image"].any() and np.array_equal(
        third["instruction"], copies["instruction"]
    )
    assert np.array_equal(env.reset(seed=2)[0]["image"], copies["image"])


@pytest.mark.parametrize(
    ("action", "message"),
    [
        ({"kind": 10}, "kind 10; expected an integer from 0 to 9"),
        ({"kind": -1}, "kind -1"),
        ({"kind": 0.5, "xy": (0, 0)}, "kind 0.5"),
        ({"xy": (0, 0)}, "is missing entry 'kind'"),
        ({"kind": Kind.CLICK}, "is missing entry 'xy'"),
        ({"kind": Kind.DRAG, "xy": (0, 0)}, "is missing entry 'to'"),
        ({"kind": Kind.CLICK, "xy": (0.5, math.nan)}, "has xy .*two numbers"),
        ({"kind": Kind.CLICK, "xy": (0.5,)}, "has xy"),
        ({"kind": Kind.CLICK, "xy": None}, "has xy None"),
        ({"kind": Kind.TYPE, "token": len(VOCABULARY)}, "has token"),
        ({"kind": Kind.TYPE_FIELD, "field": MAX_FIELDS}, "has field 4"),
        ({"kind": Kind.KEY, "key": math.inf}, "has key inf"),
    ],
)
def test_invalid_action_raises_and_changes_nothing(action, message):
    env = PixEnv("form")
    env.reset(seed=0)
    with pytest.raises(ValueError, match=message):
        env.step(action)
    assert env.episode.actions == 0


def test_clipped_coordinates_are_reported():
    action, clipped = parse_action({"kind": 0, "xy": (-3, math.inf)}, 9)
    assert clipped and action.xy == (0.0, 1.0)
    env = PixEnv("click")
    env.reset(seed=0)
    assert env.step({"kind": 0, "xy": (2.0, -1.0)})[4]["clipped"]
    assert not env.step({"kind": 0, "xy": (1.0, 0.0)})[4]["clipped"]


def test_actions_round_trip_through_the_space():
    space = PixEnv().action_space
    for kind in Kind:
        action = Action(kind, (0.25, 0.75), (0.5, 0.125), 7, 2, 3)
        assert space.contains(action.to_dict())
        parsed, clipped = parse_action(action.to_dict(), len(VOCABULARY))
        assert not clipped and parsed.kind is kind
        assert all(getattr(parsed, n) == getattr(action, n) for n in ARGUMENTS[kind])
    assert str(Action(Kind.CLICK, (0.5, 0.25))) == "CLICK xy=(0.50, 0.25)"
    assert str(Action(Kind.KEY, key=1)) == "KEY key=TAB"


def test_render_modes():
    env = PixEnv("enter", render_mode="rgb_array")
    env.reset(seed=0)
    before = env.render()
    assert before.shape == (432, 384, 3) and before.dtype == np.uint8
    assert np.array_equal(before[48::6, ::6], render_episode(env.episode))
    assert before[:48].any()  # the instruction
    env.step(Action(Kind.CLICK, (0.01, 0.99)).to_dict())
    assert not np.array_equal(env.render(), before)  # the pointer is drawn
    ansi_env = PixEnv("enter", render_mode="ansi")
    ansi_env.reset(seed=0)
    text = ansi_env.render()
    assert (
        text.startswith(ansi_env.episode.instructed_goal.text) and "button OK" in text
    )
    assert PixEnv().render_mode is None and PixEnv().render() is None


def test_longest_instruction_fits_in_the_rendered_frame():
    black = np.zeros((SIZE, SIZE, 3), np.uint8)
    for text in ("W" * INSTRUCTION_CHARACTERS, "W " * (INSTRUCTION_CHARACTERS // 2)):
        ink = upscale_frame(black, text, None).any(-1).sum()
        assert ink == 4 * text_mask("W").sum() * text.count("W")  # nothing is clipped


# --------------------------------------------------------------------- determinism


def digest(task: str, seeds: range) -> str:
    """Hashes all frames, instructions and rewards of noisy expert episodes."""
    hasher = hashlib.sha256()
    for seed in seeds:
        rng = Random(seed)
        episode = start_episode(task, seed)
        while not episode.outcome:
            hasher.update(render_episode(episode).tobytes() + episode.ids.tobytes())
            action = Action(Kind(rng.randrange(9)), (rng.random(), rng.random()))
            if rng.random() < 0.7:
                action = next_action(episode, rng) or action
            hasher.update(str((action, step_episode(episode, action))).encode())
    return hasher.hexdigest()


@pytest.mark.slow
def test_a_seed_gives_the_same_episode_in_another_process():
    here = {task: digest(task, range(3)) for task in TASKS}
    program = """
import json
from tests.rl.envs.test_pix import TASKS, digest
print(json.dumps({task: digest(task, range(3)) for task in TASKS}))
"""
    output = subprocess.check_output(
        [sys.executable, "-c", program], cwd=ROOT, env={"PYTHONHASHSEED": "7"}
    )
    assert json.loads(output.splitlines()[-1]) == here
    assert len(set(here.values())) == len(TASKS)


@ALL_TASKS
def test_seeds_differ(task):
    frames = {render_episode(start_episode(task, seed)).tobytes() for seed in range(20)}
    texts = {start_episode(task, seed).instructed_goal.text for seed in range(20)}
    assert len(frames) >= 5 and len(texts) >= 4


# ------------------------------------------------------------------- observability


def test_every_widget_state_renders_differently():
    values_by_type = {
        WidgetType.FIELD: ["", "CAT", "CAR"],
        WidgetType.CHECK: [0, 1],
        WidgetType.RADIO: [0, 1],
        WidgetType.SLIDER: list(range(10)),
        WidgetType.MENU: [-1, 0, 1],
        WidgetType.LIST: [-1, 0, 1],
    }
    for widget_type, values in values_by_type.items():
        frames = set()
        for value in values:
            for focused in (False, True):
                screen, by_type = make_screen()
                by_type[widget_type].value = value
                screen.focus = by_type[widget_type] if focused else None
                frames.add(render_bytes(screen))
        assert len(frames) == 2 * len(values), widget_type
    screen, by_type = make_screen()
    frames = {render_bytes(screen)}
    for row in range(1, 4):
        by_type[WidgetType.LIST].offset = row
        frames.add(render_bytes(screen))
    act_on(screen, Kind.CLICK, by_type[WidgetType.MENU])
    frames.add(render_bytes(screen))
    by_type[WidgetType.MENU].value = 0
    frames.add(render_bytes(screen))
    screen.popup, screen.stack = None, [0, 1]
    frames.add(render_bytes(screen))
    for left in range(5):
        screen.stack, screen.pages[0].loading = [0], left
        frames.add(render_bytes(screen))
    assert len(frames) == 4 + 2 + 1 + 5


def render_bytes(screen: Screen) -> bytes:
    image = np.zeros((SIZE, SIZE, 3), np.uint8)
    draw_screen(screen, image)
    return image.tobytes()


@pytest.mark.parametrize("task", ["tab", "lookup", "audit"])
def test_tabs_identify_the_current_page(task):
    screen = start_episode(task, 0).screen
    frames = set()
    for page in range(len(screen.pages)):
        screen.stack = [page]
        frames.add(
            np.frombuffer(render_bytes(screen), np.uint8)[: 10 * SIZE * 3].tobytes()
        )
    assert len(frames) == len(screen.pages)


# -------------------------------------------------------------------- the expert


@pytest.mark.slow
@ALL_TASKS
def test_expert_solves_every_seed_within_the_limit(task):
    maximum = 0
    for seed in range(150):
        rng = Random(seed) if seed % 2 else None
        episode = start_episode(task, seed + 10**6 * (seed % 3))
        reward, actions = run_expert(episode, rng)
        assert reward == 1.0 and episode.outcome == "solved", (task, seed)
        maximum = max(maximum, len(actions))
        for action in actions:  # must be on a policy's grid of cells
            for name in set(ARGUMENTS[action.kind]) & {"xy", "to"}:
                for coordinate in getattr(action, name):
                    assert coordinate * SIZE % CELL == CELL / 2 and 0 < coordinate < 1
    assert maximum * 2 <= TASKS[task].limit


def test_expert_uses_every_kind_of_action():
    used = {
        a.kind
        for task in TASKS
        for s in range(20)
        for a in run_expert(start_episode(task, s))[1]
    }
    # Keys and scrolling up are only needed to recover from mistakes.
    assert set(Kind) - used == {Kind.KEY, Kind.SCROLL_UP}


def test_higher_levels_need_more_steps():
    levels = [task.level for task in TASKS.values()]
    assert levels == sorted(levels) and set(levels) == {1, 2, 3, 4, 5}
    mean = {
        level: np.mean(
            [
                len(run_expert(start_episode(name, seed))[1])
                for name, task in TASKS.items()
                if task.level == level
                for seed in range(10)
            ]
        )
        for level in set(levels)
    }
    assert mean[1] == 1 < mean[2] < mean[3] < mean[5]


@pytest.mark.parametrize("task", ["lookup", "audit"])
def test_expert_views_text_before_typing_it(task):
    """Behavior cloning needs the typed text to have been visible first."""
    for seed in range(30):
        episode, typed, visible = start_episode(task, seed), 0, set()
        subgoals = [
            s for s in episode.goal.steps if isinstance(s, SetValue) and s.value
        ]
        while not episode.outcome:
            screen = episode.screen
            for widget in screen.pages[screen.stack[-1]].widgets:
                rows = visible_rows(widget) if widget.type is WidgetType.LIST else ()
                for text in (widget.text, *(widget.options[row] for row in rows)):
                    visible.update(split_words(text))
            action = next_action(episode)
            if action.kind is Kind.TYPE:
                assert {want.value for want in subgoals} <= visible
                typed += 1
            step_episode(episode, action)
        assert typed >= len(subgoals) >= 1
        assert not {want.value for want in subgoals} & set(
            split_words(episode.instructed_goal.text)
        )


@settings(max_examples=80)
@given(st.sampled_from(list(TASKS)), st.integers(0, 10**6), st.integers(0, 10**6))
def test_expert_recovers_from_random_actions(task, seed, noise):
    rng = Random(noise)
    episode = start_episode(task, seed, limit=400)
    for _ in range(rng.randrange(12)):
        kind = rng.choice([k for k in Kind if k is not Kind.DONE])
        point = (rng.random(), rng.random())
        end = (rng.random(), rng.random())
        step_episode(
            episode,
            Action(
                kind, point, end, rng.randrange(len(VOCABULARY)), 0, rng.randrange(8)
            ),
        )
        if episode.outcome:
            return
    while not episode.outcome:
        action = next_action(episode, rng)
        if action is None:
            return  # unsolvable: a menu cannot be cleared, and a site cannot be left
        step_episode(episode, action)
    assert episode.outcome == "solved"


# ------------------------------------------------ baselines without the instruction


def is_plausible(successes: int, number: int, rate: float) -> bool:
    """Returns whether a binomial count is within 4.5 standard deviations, plus one."""
    spread = math.sqrt(number * rate * (1 - rate))
    return abs(successes - number * rate) <= 4.5 * spread + 1


EPISODE_COUNTS = pytest.mark.parametrize("number", slow_after(1, [50, 300]))


@pytest.mark.slow
@ALL_TASKS
@EPISODE_COUNTS
def test_shuffled_success_rate_is_one_over_goals(task, number):
    solved = 0
    for seed in range(number):
        episode = start_episode(task, seed, shuffled=True)
        assert np.array_equal(
            render_episode(episode), render_episode(start_episode(task, seed))
        )
        run_expert(episode)
        solved += episode.outcome == "solved"
        assert (episode.outcome == "solved") == (
            episode.goal.press == episode.instructed_goal.press
            and {s for s in episode.goal.steps if isinstance(s, SetValue)}
            == {s for s in episode.instructed_goal.steps if isinstance(s, SetValue)}
        ) or any(isinstance(s, SetValue) and s.quote >= 0 for s in episode.goal.steps)
    assert is_plausible(solved, number, 1 / TASKS[task].goals), (solved, number)


@pytest.mark.slow
@ALL_TASKS
@EPISODE_COUNTS
def test_no_goal_exceeds_the_blind_rate(task, number):
    counts, number = Counter(), 2 * number
    for seed in range(number):
        goal = start_episode(task, seed).goal
        subgoals = [
            (step.ref, step.quote if step.quote >= 0 else step.value)
            for step in goal.steps
            if isinstance(step, SetValue)
        ]
        counts[goal.press, tuple(sorted(subgoals, key=str))] += 1
    maximum, blind = max(counts.values()), TASKS[task].blind
    assert maximum <= number * blind + 4 * math.sqrt(number * blind * (1 - blind)) + 1


def blind_step(episode: Episode, guess: Episode) -> Action | None:
    """Returns the best action without reading the instruction.

    This is the expert for a guessed goal, but it copies the real quoted strings.
    """
    steps = tuple(
        step._replace(value=episode.fields[step.quote])
        if isinstance(step, SetValue) and step.quote >= 0
        else step
        for step in guess.instructed_goal.steps
    )
    return plan_next_action(
        episode.screen, guess.instructed_goal._replace(steps=steps), WORDS
    )


@pytest.mark.slow
@ALL_TASKS
@EPISODE_COUNTS
def test_blind_policy_matches_the_blind_rate(task, number):
    solved = 0
    for seed in range(number):
        episode = start_episode(task, seed)
        guess = start_episode(task, seed, shuffled=True)
        while not episode.outcome:
            step_episode(episode, blind_step(episode, guess))
        solved += episode.outcome == "solved"
    assert is_plausible(solved, number, TASKS[task].blind), (solved, number)
    assert 1 / TASKS[task].goals <= TASKS[task].blind <= 1 / 3


def success_rate(task: str, action: Action, seeds: range) -> float:
    solved = 0
    for seed in seeds:
        episode = start_episode(task, seed)
        while not episode.outcome:
            step_episode(episode, action)
        solved += episode.outcome == "solved"
    return solved / len(seeds)


@pytest.mark.slow
@ALL_TASKS
def test_constant_action_does_not_beat_the_blind_rate(task):
    point, other = (34 / 64, 26 / 64), (30 / 64, 54 / 64)
    for kind in Kind:
        measured = success_rate(
            task, Action(kind, point, other, WORDS["CAT"]), range(25)
        )
        assert measured <= (TASKS[task].blind if TASKS[task].level == 1 else 0.0), kind


@pytest.mark.slow
def test_fixed_click_does_not_beat_chance():
    points = [(x / 16, y / 16) for x in range(1, 16, 2) for y in range(1, 16, 2)]
    rates = [success_rate("click", Action(Kind.CLICK, p), range(60)) for p in points]
    assert 0.02 < np.mean(rates) and max(rates) < 1 / 3


# -------------------------------------------------------------------------- layout


@pytest.mark.slow
@ALL_TASKS
def test_widgets_fit_and_do_not_overlap(task):
    for seed in range(60):
        episode = start_episode(task, seed)
        for page in episode.screen.pages:
            pressable = [w for w in page.widgets if w.type not in STATIC_TYPES]
            for w in page.widgets:
                assert 0 <= w.x and w.x + w.w <= SIZE, w
                assert 0 <= w.y and w.y + w.h <= SIZE, w
                assert len(w.text) * 4 - 1 <= w.w, w
            for i, w in enumerate(pressable):
                assert min(w.w, w.h) >= 7, w
                for o in pressable[:i]:
                    disjoint = w.x >= o.x + o.w or o.x >= w.x + w.w
                    assert disjoint or w.y >= o.y + o.h or o.y >= w.y + w.h, (w, o)
                for o in page.widgets:
                    if o.type is WidgetType.LABEL:  # no text is hidden
                        disjoint = w.x >= o.x + o.w or o.x >= w.x + w.w
                        assert disjoint or w.y >= o.y + o.h or o.y >= w.y + w.h, (w, o)
        text = episode.instructed_goal.text
        assert len(text) <= INSTRUCTION_CHARACTERS
        assert len(split_words(text)) <= INSTRUCTION_WORDS
        assert UNKNOWN not in episode.ids
        assert len(episode.fields) <= MAX_FIELDS


def test_glyphs_are_distinct():
    characters = "ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789?!:-"
    glyphs = {text_mask(c).tobytes() for c in characters}
    assert len(glyphs) == len(characters)
    assert not text_mask("~").any()
    assert len(set(VOCABULARY)) == len(VOCABULARY)


# -------------------------------------------------------------- widget transitions


def center(widget: Widget) -> tuple[float, float]:
    return (widget.x + widget.w // 2) / SIZE, (widget.y + widget.h // 2) / SIZE


def act_on(screen: Screen, kind: Kind, widget: Widget | None = None, **entries):
    xy = (0.99, 0.99) if widget is None else center(widget)
    return apply_action(screen, Action(kind, xy, **entries), ("COPIED",), VOCABULARY)


def press_keys(screen: Screen, *names: str):
    return [act_on(screen, Kind.KEY, key=KEYS.index(name)) for name in names][-1]


def make_screen() -> tuple[Screen, dict[WidgetType, Widget]]:
    widgets = [
        Widget(WidgetType.FIELD, 2, 2, 38, 9, value=""),
        Widget(WidgetType.CHECK, 2, 12, 20, 9, "A"),
        Widget(WidgetType.RADIO, 30, 12, 14, 9, "B"),
        Widget(WidgetType.RADIO, 46, 12, 14, 9, "C"),
        Widget(WidgetType.SLIDER, 2, 22, 56, 15, value=5),
        Widget(WidgetType.MENU, 2, 38, 24, 9, value=-1, options=("X", "Y")),
        Widget(WidgetType.LIST, 28, 38, 34, 18, value=-1, options=tuple("PQRST")),
        Widget(WidgetType.BUTTON, 2, 54, 20, 9, "GO", effect=1),
    ]
    panel = Widget(WidgetType.PANEL, 0, 0, 64, 64)
    dialog = Page(
        [
            panel,
            Widget(WidgetType.BUTTON, 2, 20, 9, 9, "X", effect=CLOSE),
            Widget(WidgetType.BUTTON, 30, 20, 20, 9, "END", effect=END),
        ],
        dialog=True,
    )
    return Screen([Page(widgets), dialog]), {w.type: w for w in widgets[::-1]}


def test_typing_goes_to_the_focused_field():
    screen, by_type = make_screen()
    act_on(screen, Kind.TYPE, token=WORDS["CAT"])
    assert by_type[WidgetType.FIELD].value == ""  # nothing has focus
    act_on(screen, Kind.CLICK, by_type[WidgetType.FIELD])
    act_on(screen, Kind.TYPE, token=WORDS["CAT"])
    assert by_type[WidgetType.FIELD].value == "CAT"
    press_keys(screen, "BACKSPACE")
    act_on(screen, Kind.TYPE_FIELD, field=0)
    assert by_type[WidgetType.FIELD].value == "CACOPIED" and TEXT_LIMIT == 8
    act_on(screen, Kind.TYPE_FIELD, field=1)  # no such field
    act_on(screen, Kind.TYPE, token=WORDS["CAT"])  # full
    assert by_type[WidgetType.FIELD].value == "CACOPIED"
    act_on(screen, Kind.CLICK)  # on the background: clears the focus
    press_keys(screen, "BACKSPACE")
    assert by_type[WidgetType.FIELD].value == "CACOPIED"


def test_boxes_and_radio_buttons():
    screen, by_type = make_screen()
    second = screen.pages[0].widgets[3]
    for expected in (1, 0, 1):
        act_on(screen, Kind.CLICK, by_type[WidgetType.CHECK])
        assert by_type[WidgetType.CHECK].value == expected
    act_on(screen, Kind.CLICK, by_type[WidgetType.RADIO])
    assert (by_type[WidgetType.RADIO].value, second.value) == (1, 0)
    act_on(screen, Kind.CLICK, second)
    act_on(screen, Kind.CLICK, second)
    assert (by_type[WidgetType.RADIO].value, second.value) == (0, 1)


def test_slider_by_click_drag_and_key():
    screen, by_type = make_screen()
    slider = by_type[WidgetType.SLIDER]
    for stop in range(10):
        xy = (stop_x(slider, stop) / SIZE, center(slider)[1])
        apply_action(screen, Action(Kind.CLICK, xy), (), VOCABULARY)
        assert slider.value == stop
    act_on(screen, Kind.DRAG, slider, to=(0.0, 1.0))
    assert slider.value == 0
    press_keys(screen, "LEFT")
    assert slider.value == 0
    press_keys(screen, "UP", "RIGHT")
    assert slider.value == 2
    act_on(screen, Kind.DRAG, slider, to=(1.0, 0.0))
    press_keys(screen, "RIGHT")
    assert slider.value == 9


def test_menu_opens_chooses_and_closes():
    screen, by_type = make_screen()
    menu = by_type[WidgetType.MENU]
    act_on(screen, Kind.CLICK, menu)
    assert screen.popup is menu and menu.value == -1
    act_on(
        screen, Kind.CLICK, by_type[WidgetType.CHECK]
    )  # outside: only closes the menu
    assert screen.popup is None and by_type[WidgetType.CHECK].value == 0
    act_on(screen, Kind.CLICK, menu)
    apply_action(screen, Action(Kind.CLICK, (10 / 64, (47 + 12) / 64)), (), VOCABULARY)
    assert screen.popup is None and menu.value == 1
    act_on(screen, Kind.CLICK, menu)
    press_keys(screen, "UP", "UP", "ENTER")
    assert screen.popup is None and menu.value == 0
    act_on(screen, Kind.CLICK, menu)
    act_on(screen, Kind.DRAG, by_type[WidgetType.SLIDER], to=(0.0, 0.0))
    assert screen.popup is None and by_type[WidgetType.SLIDER].value == 5


def test_list_scrolls_within_its_ends():
    screen, by_type = make_screen()
    list_widget = by_type[WidgetType.LIST]
    assert (0, 1) in screen.seen and (0, 2) not in screen.seen
    act_on(screen, Kind.SCROLL_UP, list_widget)
    assert list_widget.offset == 0
    for expected in (1, 2, 3, 3):  # two of five rows are visible
        act_on(screen, Kind.SCROLL_DOWN, list_widget)
        assert list_widget.offset == expected
    assert (0, 4) in screen.seen
    act_on(screen, Kind.SCROLL_UP, by_type[WidgetType.FIELD])  # not over it
    assert list_widget.offset == 3
    xy = (40 / 64, (list_widget.y + 1 + 8 + 4) / 64)
    apply_action(screen, Action(Kind.CLICK, xy), (), VOCABULARY)
    assert list_widget.value == 4
    press_keys(screen, "UP", "UP", "UP", "UP", "UP")
    assert (list_widget.value, list_widget.offset) == (0, 0)


def test_dialog_is_modal():
    screen, by_type = make_screen()
    act_on(screen, Kind.CLICK, by_type[WidgetType.BUTTON])
    assert screen.stack == [0, 1]
    act_on(screen, Kind.CLICK, by_type[WidgetType.CHECK])
    assert by_type[WidgetType.CHECK].value == 0
    close, end = screen.pages[1].widgets[1:]
    act_on(screen, Kind.CLICK, close)
    assert screen.stack == [0] and screen.focus is None
    act_on(screen, Kind.CLICK, by_type[WidgetType.BUTTON])
    press_keys(screen, "ESCAPE")
    assert screen.stack == [0]
    press_keys(screen, "ESCAPE")  # the page below stays
    assert screen.stack == [0]
    act_on(screen, Kind.CLICK, by_type[WidgetType.BUTTON])
    assert act_on(screen, Kind.CLICK, end) == (1, 2)
    assert act_on(screen, Kind.DONE) == DONE


def test_keyboard_reaches_everything():
    screen, by_type = make_screen()
    assert press_keys(screen, "ENTER") is None
    press_keys(screen, "TAB", "TAB", "ENTER")
    assert by_type[WidgetType.CHECK].value == 1
    press_keys(screen, *["TAB"] * 6, "ENTER")
    assert screen.stack == [0, 1]
    assert press_keys(screen, "TAB", "TAB", "ENTER") == (1, 2)


def test_double_click_opens_and_a_click_selects():
    for kind, outcome in ((Kind.CLICK, ""), (Kind.DOUBLE_CLICK, "solved")):
        episode = start_episode("open", 0)
        action = next_action(episode)
        assert action.kind is Kind.DOUBLE_CLICK
        step_episode(episode, action._replace(kind=kind))
        assert episode.outcome == outcome


def test_items_return_unless_dropped_on_a_target():
    episode = start_episode("drag", 0)
    action = next_action(episode)
    items = [w for w in episode.screen.pages[0].widgets if w.type is WidgetType.ITEM]
    home = [(w.x, w.y) for w in items]
    step_episode(episode, action._replace(to=(0.5, 0.26)))
    assert [(w.x, w.y) for w in items] == home and not any(w.value for w in items)
    step_episode(episode, action)
    assert sorted(bool(w.value) for w in items) == [False, True]
    moved = next(w for w in items if w.value)
    back = Action(Kind.DRAG, center(moved), (0.5, 0.26))
    step_episode(episode, back)
    assert [(w.x, w.y) for w in items] == home and not any(w.value for w in items)


def test_items_share_a_target():
    episode = start_episode("drag", 0)
    widgets = episode.screen.pages[0].widgets
    first, second = (w for w in widgets if w.type is WidgetType.ITEM)
    target = widgets[1]
    step_episode(episode, Action(Kind.DRAG, center(first), center(target)))
    step_episode(episode, Action(Kind.DRAG, center(second), center(first)))
    assert first.value == second.value == 2
    assert second.y >= first.y + first.h


def test_selecting_in_an_unconstrained_list_is_allowed():
    episode = start_episode("audit", 0)
    step_episode(episode, next_action(episode))
    list_widget = episode.screen.pages[1].widgets[0]
    step_episode(episode, Action(Kind.CLICK, center(list_widget)))
    assert list_widget.value != -1
    assert run_expert(episode)[0] == 1.0


def test_loading_page_ignores_input():
    episode = start_episode("load", 0)
    step_episode(episode, next_action(episode))
    page = episode.screen.pages[episode.screen.stack[-1]]
    waits, point = page.loading, center(page.widgets[0])
    assert waits >= 2
    for left in range(waits - 1, -1, -1):
        step_episode(episode, Action(Kind.CLICK, point))
        assert page.loading == left and not episode.outcome
    step_episode(episode, Action(Kind.CLICK, point))
    assert episode.outcome in ("solved", "failed")


@pytest.mark.parametrize("task", ["check", "choose", "enter", "form", "drag"])
def test_unrequested_changes_fail_the_episode(task):
    failures = 0
    for seed in range(10):
        _, (*actions, last) = run_expert(start_episode(task, seed))
        episode = start_episode(task, seed)
        for action in actions:
            step_episode(episode, action)
        rest = [w for w in episode.screen.pages[0].widgets if w.value in (0, -1, "")]
        rest = [
            w
            for w in rest
            if w.type in (WidgetType.CHECK, WidgetType.MENU, WidgetType.ITEM)
        ] or [w for w in rest if w.type is WidgetType.FIELD]
        for widget in rest[:1]:
            widget.value = "A" if widget.type is WidgetType.FIELD else 1
            step_episode(episode, last)
            assert episode.outcome == "failed"
            failures += 1
    assert failures >= 3


POINT = st.tuples(st.floats(0, 1), st.floats(0, 1))
ACTIONS = st.builds(
    Action,
    st.sampled_from([k for k in Kind if k is not Kind.DONE] * 2 + [Kind.DONE]),
    POINT,
    POINT,
    st.integers(0, len(VOCABULARY) - 1),
    st.integers(0, MAX_FIELDS - 1),
    st.integers(0, len(KEYS) - 1),
)


@pytest.mark.slow
@settings(max_examples=120)
@given(
    st.sampled_from(list(TASKS)),
    st.integers(0, 2**31),
    st.booleans(),
    st.lists(ACTIONS, min_size=30, max_size=30),
)
def test_any_actions_end_within_the_limit_and_replay(task, seed, shuffled, actions):
    env, again = PixEnv(task, shuffled=shuffled), PixEnv(task, shuffled=shuffled)
    assert observations_equal(env.reset(seed=seed)[0], again.reset(seed=seed)[0])
    total, number, ended = 0.0, 0, False
    for action in actions:
        observation, reward, terminated, truncated, info = env.step(action.to_dict())
        other, *rest = again.step(action.to_dict())
        assert observations_equal(observation, other)
        assert rest == [reward, terminated, truncated, info]
        assert env.observation_space.contains(observation)
        total, number, ended = total + reward, number + 1, terminated or truncated
        assert_valid_state(env.episode)
        if ended:
            break
    assert ended and number <= TASKS[task].limit
    assert total == float(info["success"])
    assert not (terminated and truncated)


def assert_valid_state(episode: Episode) -> None:
    screen = episode.screen
    assert screen.stack and all(screen.pages[p].dialog for p in screen.stack[1:])
    top = screen.pages[screen.stack[-1]]
    assert screen.focus is None or screen.focus in top.widgets
    assert screen.popup is None or screen.popup in top.widgets
    for page in screen.pages:
        assert sum(w.value for w in page.widgets if w.type is WidgetType.RADIO) <= 1
        for w in page.widgets:
            if w.type is WidgetType.FIELD:
                assert isinstance(w.value, str) and len(w.value) <= TEXT_LIMIT
            elif w.type in (WidgetType.MENU, WidgetType.LIST):
                assert -1 <= w.value < len(w.options)
                assert 0 <= w.offset < len(w.options)
            elif w.type in (WidgetType.CHECK, WidgetType.RADIO):
                assert w.value in (0, 1)
            elif w.type is WidgetType.SLIDER:
                assert 0 <= w.value <= 9


# -------------------------------------------------------------- vector environment


def test_make_vec_batches_the_episodes():
    many = gymnasium.make_vec("jaxlab/Pix-v0", num_envs=3, task="check")
    observation, _ = many.reset(seed=[4, None, 6])
    assert observation["image"].shape == (3, SIZE, SIZE, 3)
    assert np.array_equal(
        observation["image"][2], render_episode(start_episode("check", 6))
    )
    many.close()
