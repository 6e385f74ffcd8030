"""Tests of rendering episodes as annotated images."""

import numpy as np
import pytest
from PIL import Image

from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.api import Action, Kind
from jaxlab.rl.evaluation.evaluate import evaluate
from jaxlab.rl.evaluation.render import (
    MARK_COLOR,
    EpisodeGallery,
    Scene,
    action_points,
    describe_action,
    draw_episode,
)


def test_describe_action():
    text, vocabulary = 'TYPE "FIG" IN CLUB', ("", "?", "OK")
    cases = {
        'type "FIG"': Action(Kind.TYPE_FIELD, field=0),
        "type nothing": Action(Kind.TYPE_FIELD, field=1),
        'type "OK"': Action(Kind.TYPE, token=2),
        "press TAB": Action(Kind.KEY, key=1),
        "double click": Action(Kind.DOUBLE_CLICK, (0.2, 0.3)),
        "end the episode": Action(Kind.DONE),
    }
    assert [
        describe_action(action, text, vocabulary) for action in cases.values()
    ] == list(cases)
    assert action_points(Action(Kind.DRAG, (0.2, 0.3), (1.0, 0.0))) == (
        (0.2, 0.3),
        (1.0, 0.0),
    )
    assert action_points(Action(Kind.WAIT)) == ()


def test_click_is_marked_and_long_text_wraps():
    blank = np.full((40, 80, 3), 255, np.uint8)
    scenes = [Scene(blank, "", Action(Kind.CLICK, (0.75, 0.5))), Scene(blank, "", None)]
    unmarked = draw_episode("x", [scenes[1]] * 2, ["", ""])
    long = draw_episode("word " * 99 + "W" * 300, scenes, ["", "i" * 200])
    assert long.width == unmarked.width and long.height > unmarked.height
    marked = np.argwhere(
        (np.array(draw_episode("x", scenes, ["", ""])) == MARK_COLOR).all(-1)
    )
    different = np.argwhere(
        (np.array(unmarked) != np.array(draw_episode("x", scenes, ["", ""]))).any(-1)
    )
    assert len(marked) and np.array_equal(marked, different)
    middle = (marked.min(0) + marked.max(0)) / 2
    frame = np.argwhere((np.array(unmarked) == 150).all(-1))
    screen = frame.min(0) + 1, frame[frame[:, 1] < unmarked.width / 2].max(0)
    expected = screen[0] + (screen[1] - screen[0]) * (0.5, 0.75)
    np.testing.assert_allclose(middle, expected, atol=2)


@pytest.mark.slow
def test_evaluation_saves_one_image_per_task_and_outcome(tmp_path):
    envs = Envs(tasks=("click", "enter"), max_steps=4)

    def render(actor, seeds):
        gallery = EpisodeGallery(tmp_path / actor)
        evaluate(
            lambda task: make_env(envs),
            None,
            envs.tasks,
            seeds,
            (actor,),
            gallery=gallery,
        )
        return {path.name: path.read_bytes() for path in (tmp_path / actor).iterdir()}

    images = render("oracle", range(3))
    assert set(images) == {"click-solved.png", "enter-solved.png"}
    assert render("oracle", (2, 0, 1)) == images  # the lowest seed, in any order
    with Image.open(tmp_path / "oracle" / "enter-solved.png") as image:
        assert image.width > 3 * 256
