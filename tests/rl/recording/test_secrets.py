"""Tests that the text which recordings and stored episodes hold has no secrets."""

import numpy as np
import pytest

from jaxlab.rl.env_cluster.episode import ActiveEpisode
from jaxlab.rl.envs import WebProblem
from jaxlab.rl.envs.elements import decode_page
from jaxlab.rl.envs.gestures import ElementAction
from tests.rl.support.requirements import needs_browser
from tests.rl.support.web_site import open_app

pytestmark = [pytest.mark.slow, needs_browser]
ICON = "style='display: inline-block; width: 20px; height: 20px'"
HTML = f"""<input id=old title=Old type=password value=filled>
<input title=New type=password>
<button onclick="old.type = 'text'">Show</button>
<input title=Shown autocomplete=current-password value=visible>
<label><input type=checkbox> Keep <input type=password value=embedded></label>
<a {ICON} href="/exit?action=leave&token=tokenvalue"></a>
<a {ICON} href="/cart;jsessionid=sessionvalue"></a>
<a {ICON} href="http://ada:userinfo@app.example/"></a>"""
SECRETS = ["filled", "visible", "embedded", "tokenvalue", "sessionvalue", "userinfo"]


@pytest.fixture(scope="module")
def app():
    with open_app() as server:
        server.html = HTML
        cookies = {"id": "cookievalue"}
        path = "/?key=pathvalue"
        server.problem = WebProblem('Set "pw1".', "false", path=path, cookies=cookies)
        yield server


def play(app):
    """Types a new password and shows the old one; returns the pages' texts."""
    episode = ActiveEpisode(app.env, "task", 0)
    tokens = np.zeros(1, np.int32)
    episode.step(ElementAction("type", 1, 0), tokens)
    [show] = [x.id for x in app.env.page.elements if x.name == "Show"]
    episode.step(ElementAction("click", show), tokens)
    episode.step(ElementAction("finish"), tokens)
    return episode.finish().texts


def test_episode_holds_no_password_cookie_or_token(app):
    texts = play(app)
    for secret in *SECRETS, "cookievalue", "pathvalue":
        assert secret not in "".join(texts)
    elements = decode_page(texts[-1]).elements
    values = {element.name: element.value for element in elements}
    assert (values["Old"], values["New"]) == ("********", "pw1")
    assert [x.hint for x in elements[-3:]] == ["exit action leave", "cart", "app"]


@pytest.mark.parametrize("version", [1, 2, 3, 4])
def test_stored_runs_episode_holds_no_secret_either(app, monkeypatch, version):
    monkeypatch.setattr(app.env, "page_version", version)
    texts = play(app)
    assert [secret for secret in SECRETS if secret in "".join(texts)] == []
    values = {x.name: x.value for x in decode_page(texts[-1]).elements}
    assert (values["Old"], values["New"]) == ("********", "pw1")
