"""Tests of what a web application's settings and solutions mean, without a browser."""

import json
import logging

import pytest

from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.envs import WebAppEnv
from jaxlab.rl.envs.elements import Element, Page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.web.solutions import check_solution, follow_step
from jaxlab.rl.envs.web.storage_state import load_storage_state

URL = "http://app.example:80"
COOKIE = {"name": "id", "value": "secret", "domain": "app.example"}
ORIGIN = {"origin": "http://app.example", "localStorage": [{"name": "a", "value": "é"}]}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_storage_state_keeps_what_is_for_the_application(tmp_path, encoding, caplog):
    cookies = [COOKIE | {"expires": -1}, COOKIE | {"domain": ".login.example"}]
    content = json.dumps({"cookies": cookies, "origins": [ORIGIN]}, ensure_ascii=False)
    path = tmp_path / "login.json"
    path.write_text(content, encoding)
    with caplog.at_level(logging.WARNING):
        state = load_storage_state(path, [URL])
    assert state == ([COOKIE | {"path": "/"}], {URL: {"a": "é"}})
    assert ".login.example are unused" in caplog.text


def test_expired_cookie_is_reported(caplog):
    with caplog.at_level(logging.WARNING):
        load_storage_state({"cookies": [COOKIE | {"expires": 1e9}]}, [URL])
    assert "'id' has expired" in caplog.text


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ("missing.json", "missing.json: No such file"),
        (__file__, "invalid JSON"),
        ({"localStorage": {}}, "key 'localStorage'"),
        ({"cookies": {"id": "secret"}}, "list of objects"),
        ({"cookies": [COOKIE | {"value": 7}]}, "'id' needs a string \"value\""),
        ({"cookies": [COOKIE | {"domain": ""}]}, 'needs a "domain"'),
        ({"cookies": [COOKIE | {"expires": "soon"}]}, 'invalid "expires"'),
        ({"cookies": [COOKIE | {"expires": float("nan")}]}, 'invalid "expires"'),
        ({"cookies": [COOKIE | {"sameSite": "lax"}]}, "Strict, Lax or None"),
        ({"cookies": [COOKIE | {"domain": "p.example"}]}, "same host and port"),
        ({"origins": [ORIGIN | {"origin": "app.example"}]}, "not an http"),
        ({"origins": [ORIGIN | {"origin": "http://app.example:81"}]}, "same host"),
        ({"origins": [ORIGIN | {"indexedDB": [{}]}]}, "has indexedDB"),
    ],
)
def test_invalid_storage_state_is_one_line_without_secrets(state, message):
    with pytest.raises(ConfigError, match=message) as error:
        WebAppEnv(URL, pytest.fail, storage_state=state)
    assert "\n" not in str(error.value) and "secret" not in str(error.value)


def test_browser_is_not_shown_without_a_display(monkeypatch):
    monkeypatch.setattr("sys.platform", "linux")
    for name in ("DISPLAY", "WAYLAND_DISPLAY"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(UserError, match="DISPLAY is not set"):
        WebAppEnv(URL, pytest.fail, show_browser=True)


PAGE = Page(
    'Rename "a" to green tea',
    (
        Element(0, "textbox", "* Name:", ("editable",)),
        Element(1, "button", "×", context="Bob", hint="fa destroy"),
        Element(2, "button", "×", context="Bo", hint="fa destroy"),
        Element(3, "button", "plus New", ("hoverable",)),
        Element(4, "button", "Delete All", hint="drop"),
    ),
    values=("a",),
)


@pytest.mark.parametrize(
    ("step", "action"),
    [
        (("type", "Name", "a"), ElementAction("type", 0, 0)),
        (("type", "Name", "green tea"), ElementAction("type", 0, span=(14, 23))),
        (("type", "Name", "coffee"), None),
        (("click", "destroy", "Bo"), ElementAction("click", 2)),
        (("hover", "New"), ElementAction("hover", 3)),
        (("double_click", "New"), None),
        (("click", "Delete"), None),
        (("click", "drop"), None),
    ],
)
def test_step_of_a_solution_finds_its_element(step, action):
    assert follow_step(PAGE, step) == action


@pytest.mark.parametrize("step", ["click", ("tap", "a"), ("type", "a")])
def test_malformed_step_is_rejected(step):
    with pytest.raises(ConfigError, match="must be"):
        check_solution([step])
