"""Tests the rewording of instructions, and of the successes that replay holds."""

from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.errors import ConfigError
from jaxlab.rl.config import ElementPolicy, Envs, Objective, RLRun, validate
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Step, stack_steps
from jaxlab.rl.envs.elements import (
    Element,
    Page,
    PastAction,
    decode_page,
    encode_page,
    extract_values,
    find_span,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element import table
from jaxlab.rl.policies.element.features import PageEncoder
from jaxlab.rl.policies.element.rewording import reword_instruction
from jaxlab.rl.training.pool import PoolCache
from jaxlab.rl.training.reworded_copies import DEMONSTRATION_FACTOR, reword_episode

RUN = RLRun(
    envs=Envs(tasks=("add",), max_actions=4),
    objective=Objective(replay=1, replay_rewordings=2),
)


def reword(instruction, count=300):
    rng = Random(0)
    return [reword_instruction(instruction, rng) for _ in range(count)]


def test_a_request_is_put_into_phrases_of_its_own_meaning():
    texts = reword("Please remove the user ada.")
    assert all("the user ada" in x for x in texts)
    assert any("get rid of the user ada" in x for x in texts)
    assert not any(word in x for x in texts for word in ("add", "done", "archive"))


def test_quoted_words_are_never_taken_for_a_phrase():
    texts = reword('Rename "go to B" to "talk to A"')
    assert all("go to B" in x and "talk to A" in x for x in texts)
    assert any('use "talk to A" as the name of "go to B"' in x for x in texts)
    assert any('"' not in x for x in texts)


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(st.text("AB \\1(.\"'東", max_size=12))
def test_an_unknown_request_is_kept_whole(value):
    for text in reword(f"Frobnicate {value} x", 5):
        assert set(value) - {'"', "'"} <= set(text)
        assert "Frobnicate" in text


def make_episode(instruction, text):
    field = Element(0, "textbox", "Title", ("editable",))
    page = Page(instruction, (field,), extract_values(instruction))
    filled = page._replace(
        elements=(field._replace(value=text),),
        history=(PastAction("type", 0, text=text),),
    )
    typing = ElementAction("type", 0, span=find_span(page, text))
    image = np.zeros((1, 1, 3), np.uint8)
    steps = []
    for seen, action in (page, typing), (filled, ElementAction("finish")):
        step = Step(image, table.encode_action(action), np.zeros(2), np.zeros(2), -1)
        inputs = PageEncoder(None).encode(seen, 4)
        steps.append(step._replace(instruction=inputs, text=encode_page(seen)))
    fields = {"id": -1, "task": "add", "seed": 0, "group": -1, "source": "human"}
    return stack_steps(steps, final=image, reward=1.0, **fields)


@pytest.mark.slow
def test_a_copy_types_its_own_text_and_then_shows_it():
    copies = reword_episode(make_episode('Add "green tea".', "green tea"), RUN)
    assert len({copy.text for copy in copies}) == 2 * DEMONSTRATION_FACTOR
    typed = set()
    for copy in copies:
        before, after = map(decode_page, copy.texts)
        typing, finish = map(table.decode_action, copy.tokens)
        typed.add(text := resolve_text(before, typing))
        assert (after.elements[0].value, after.history[0].text) == (text, text)
        assert finish.kind == "finish"
        expected = PageEncoder(None).encode(after, 4)
        np.testing.assert_array_equal(copy.instructions[1], expected)
    assert "green tea" in typed and len(typed) > 5


def test_a_copy_that_loses_the_text_is_omitted():
    assert reword_episode(make_episode("Add 2", "Add 2"), RUN) == []


def test_replay_holds_the_same_copies_after_a_resume(tmp_path):
    with Store(tmp_path) as store:
        store.add_experience(make_episode("Add tea", "tea"), replay=True)
        buffers = [PoolCache(RUN, store, 1, pytest.fail) for _ in range(2)]
        for buffer in buffers:
            buffer.refresh()
    [first], [second] = (buffer.successes["add"] for buffer in buffers)
    assert first.length == 2
    assert first.useful.tolist() == list(range(2 + 2 * 2 * DEMONSTRATION_FACTOR))
    np.testing.assert_array_equal(first.steps.instruction, second.steps.instruction)


@pytest.mark.parametrize("replay, version", [(0, 2), (1, 1)])
def test_rewording_is_rejected_where_it_would_do_nothing(replay, version):
    objective = Objective(replay=replay, replay_rewordings=1)
    with pytest.raises(ConfigError, match="objective.replay_rewordings 1 needs"):
        validate(RLRun(policy=ElementPolicy(version=version), objective=objective))
