"""Tests of pages, labels, step limits and problem hashes, without a browser."""

import gymnasium
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.errors import ConfigError
from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import describe_lower_limit, make_env
from jaxlab.rl.envs import Action, Kind, WebAppEnv, elements
from jaxlab.rl.envs.elements import Element, Page, PastAction
from jaxlab.rl.envs.marks import draw_marks
from jaxlab.rl.envs.web.chromium import parse_origin

FIELD = Element(0, "textbox", "名前", ("editable",), box=(0.5, 0.5, 0.9, 0.7))
LIST = Element(1, "combobox", "Size", options=("S", "L"))
PAGE = Page("Go", (FIELD, LIST), ("Zoë",), scrolls=("scroll_down",))
IMAGE = np.zeros((100, 100, 3), np.uint8)


@settings(max_examples=30)
@given(st.text("aë猫😀 \n\0\\\"'“”*,;:@[]."))
def test_any_text_survives_serialization_and_parsing(text):
    page = PAGE._replace(instruction=text, history=(PastAction("type", text=text),))
    encoded = elements.encode_page(page)
    assert elements.decode_page(encoded) == page
    assert elements.decode_page(encoded[:-1]) is None
    assert all(value and value in text for value in elements.extract_values(text))
    assert not set(parse_origin(f"http://{text}")) & set("*,; ")


def test_valid_actions():
    assert [elements.format_action(PAGE, a) for a in elements.list_actions(PAGE)] == [
        "finish",
        "scroll_down",
        'click [0] textbox "名前"',
        'type "Zoë" in [0] textbox "名前"',
        'select "S" in [1] combobox "Size"',
        'select "L" in [1] combobox "Size"',
    ]
    values = elements.extract_values("""Set Al's "a b", „ü“, 「猫」 and 'O'Neil'.""")
    assert values == ("a b", "ü", "猫", "O'Neil")
    assert elements.extract_values("Enter 1.5.") == ("Enter", "1.5")


def test_hash_covers_content_but_not_layout():
    def digest(**changes):
        page = PAGE._replace(elements=(FIELD._replace(**changes),))
        return elements.hash_problem(elements.encode_page(page), IMAGE)

    assert digest() == digest(box=(0.0,) * 4, hint="hover") != digest(name="Name")
    assert elements.hash_problem("a", IMAGE) != elements.hash_problem("a", IMAGE + 1)


def test_marks_outline_an_element():
    marked = draw_marks(IMAGE, Page("", (FIELD,))).any(2)
    assert marked[70, 50:91].all() and marked[50, 47] and not marked[60, 70]


class Rows(gymnasium.Env):
    """An ordinary environment that reports the row that was clicked."""

    observation_space = gymnasium.spaces.Box(0, 255, IMAGE.shape, np.uint8)
    action_space = gymnasium.spaces.Box(0, 1, (2,), np.float32)
    labels = "Delete", "Delete", "2 Delete", "保存", "削除", "Yes, go", "Yes", ""

    def reset(self, *, seed=None, options=None):
        return IMAGE, {"instruction": "Click."}

    def step(self, action):
        return IMAGE, 0.0, False, False, {"row": int(8 * action[1])}

    def elements(self):
        return [(label, 0.5, (i + 0.5) / 8) for i, label in enumerate(self.labels)]


def test_every_label_of_an_ordinary_env_reaches_its_element():
    env = make_env(Envs(f"{__name__}:Rows", labels=True, tokens=64))
    observation, _ = env.reset(seed=0)
    assert observation in env.observation_space
    listed = observation["text"].partition("Buttons: ")[2][:-1].split(", ")
    rows = [env.step(env.resolve_label(x).to_dict())[4]["row"] for x in listed]
    assert rows == list(range(8)) and "保存" in listed
    with pytest.raises(ConfigError, match="has no actions by element"):
        make_env(Envs(f"{__name__}:Rows", elements=True))


def test_step_limit_is_the_configs():
    env = make_env(envs := Envs(max_steps=30))
    env.reset(seed=0)
    truncated = [env.step(Action(Kind.WAIT).to_dict())[3] for _ in range(30)]
    assert truncated.index(True) == 29 and not describe_lower_limit(env, envs)
    for name in ("max_steps", "max_episode_steps"):
        envs = Envs(max_steps=30, arguments={name: 5})
        assert f"its own {name} 5" in describe_lower_limit(make_env(envs), envs)


def test_origins_are_normalized_or_rejected():
    assert parse_origin("HTTPS://me@Bücher.test/a") == "https://xn--bcher-kva.test:443"
    assert parse_origin("http://[::1]:81") == "http://[::1]:81"
    for origin in ("localhost:80", "http://*.test", "file:///a", "http://a:b"):
        with pytest.raises(ConfigError, match="not the address of one host"):
            WebAppEnv("http://app.test", print, origins=[origin])
