"""Tests of VLM action parsing and formatting."""

import json
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.errors import ConfigError
from jaxlab.rl.envs import gestures as g
from jaxlab.rl.policies.action_formats import parsing
from jaxlab.rl.policies.action_formats.types import CoordinateMap, ParseError, Response

P = g.Point
SCREEN = 1920, 1080
CTRL_C = g.Press(("Control_L", "c"))


def qwen_call(**arguments):
    """Returns a tool call in Qwen-VL's format."""
    body = json.dumps({"name": "computer_use", "arguments": arguments})
    return f"<tool_call>\n{body}\n</tool_call>"


# Responses taken from, or modeled on, the sources of each format.
VALID = [
    (
        "ui-tars",
        "Thought: test\nAction: click(point='<point>200 300</point>')",
        g.Click(P(384, 324)),
    ),
    (
        "ui-tars",
        "双击图标。\nAction: left_double(start_box='(23,245)')",
        g.Click(P(44, 264), times=2),
    ),
    (
        "ui-tars",
        "Action: right_single(start_box='[10, 20, 30, 40]')",
        g.Click(P(38, 32), "right"),
    ),
    (
        "ui-tars",
        "Action: click(start_box='<bbox>10 20 30 40</bbox>')",
        g.Click(P(38, 32)),
    ),
    ("ui-tars", "Action: click(start_box='(1000,1000)')", g.Click(P(1919, 1079))),
    (
        "ui-tars",
        "Action: drag(start_box='<|box_start|>(0,0)<|box_end|>', end_box='(500,500)')",
        g.Drag((P(0, 0), P(960, 540))),
    ),
    ("ui-tars", "Action: hotkey(key='ctrl c')", CTRL_C),
    ("ui-tars", "Action: hotkey(key='ctrl+c')", CTRL_C),
    ("ui-tars", "Action: hotkey(key='pagedown')", g.Press(("Page_Down",))),
    ("ui-tars", r"Action: type(content='好的，明天见\n')", g.Type("好的，明天见\n")),
    (
        "ui-tars",
        r"Action: type(content='It\'s \"C:\\new\"')",
        g.Type('It\'s "C:\\new"'),
    ),
    ("ui-tars", "Action: type(content='print('a, b')')", g.Type("print('a, b')")),
    ("ui-tars", "Action: scroll(direction='left')", g.Scroll(right=-5)),
    ("ui-tars", "Action: wait()", g.Wait(5.0)),
    ("ui-tars", "Action: finished(content='xxx')", g.Done("xxx")),
    ("ui-tars", "Action: call_user()", g.Ask()),
    ("ui-tars-1.5", "Action: click(start_box='(1932,546)')", g.Click(P(1919, 540))),
    ("openai", '{"type": "click", "x": 405, "y": 157}', g.Click(P(405, 157))),
    (
        "openai",
        'I click.\n```json\n{"type": "click", "button": "wheel", "x": 1, "y": 2}\n```',
        g.Click(P(1, 2), "middle"),
    ),
    ("openai", '{"type": "keypress", "keys": ["CTRL", "C"]}', CTRL_C),
    (
        "openai",
        '{"type": "scroll", "x": 0, "y": 0, "scroll_x": 0, "scroll_y": -128}',
        g.Scroll(P(0, 0), down=-1),
    ),
    ("openai", "The report is saved.", g.Done("The report is saved.")),
    (
        "anthropic",
        '{"action": "left_click", "coordinate": [640, 400]}',
        g.Click(P(640, 400)),
    ),
    (
        "anthropic",
        '{"action": "left_click", "coordinate": [5, 3], "text": "shift"}',
        g.Click(P(5, 3), held=("Shift_L",)),
    ),
    ("anthropic", '{"action": "key", "text": "alt+Tab"}', g.Press(("Alt_L", "Tab"))),
    (
        "anthropic",
        '{"action": "key", "text": "Down", "repeat": 3}',
        g.Press(("Down",), 3),
    ),
    (
        "anthropic",
        '{"type": "tool_use", "name": "left_click", "input": {"text": null}}',
        g.Click(),
    ),
    (
        "anthropic",
        '{"action": "scroll", "scroll_direction": "up", "scroll_amount": 3}',
        g.Scroll(down=-3),
    ),
    (
        "anthropic",
        '{"action": "zoom", "region": [0, 0, 400, 300]}',
        g.Look((P(0, 0), P(400, 300))),
    ),
    (
        "qwen3-vl",
        "Thus:\n" + qwen_call(action="left_click", coordinate=[500, 250]),
        g.Click(P(960, 270)),
    ),
    ("qwen3-vl", qwen_call(action="key", keys=["ctrl", "c"]), CTRL_C),
    ("qwen3-vl", qwen_call(action="scroll", pixels=-300), g.Scroll(down=3)),
    (
        "qwen3-vl",
        qwen_call(action="terminate", status="failure"),
        g.Done(success=False),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("grammar", "text", "gesture"), VALID)
def test_valid_responses_parse(grammar, text, gesture):
    assert parsing.parse_response(text, grammar, SCREEN).gestures == (gesture,)


def test_response_may_have_reasoning_and_several_actions():
    text = "Thought: Copy it.\nThen wait.\nAction: hotkey(key='ctrl c')\n\nwait()"
    response = parsing.parse_response(text, "ui-tars", SCREEN)
    assert response == Response((CTRL_C, g.Wait(5.0)), "Copy it.\nThen wait.")
    assert parsing.format_response(response, "ui-tars", SCREEN) == text
    actions = [{"type": "click", "x": 4, "y": 1}, {"type": "type", "text": "penguin"}]
    item = {"type": "computer_call", "call_id": "1", "actions": actions}
    both = g.Click(P(4, 1)), g.Type("penguin")
    for output in (
        json.dumps(item),
        json.dumps(actions),
        "\n".join(map(json.dumps, actions)),
    ):
        assert parsing.parse_response(f"So:\n{output}", "openai", SCREEN) == Response(
            both, "So:"
        )
    output = '{"action": "key", "text": "ctrl+a BackSpace"}'
    keys = g.Press(("Control_L", "a")), g.Press(("BackSpace",))
    assert parsing.parse_response(output, "anthropic", SCREEN).gestures == keys


INVALID = [
    ("ui-tars", "", "no line begins with 'Action:'"),
    ("ui-tars", "Action:", "the response is empty"),
    ("ui-tars", "Action: clik(start_box='(1,2)')", "did you mean 'click'"),
    (
        "ui-tars",
        "Action: click(start_box='(1,2001)')",
        r"\(1, 2001\) is outside the screen",
    ),
    ("ui-tars", "Action: click(start_box='(0.5,0.3)')", "with integers"),
    ("ui-tars", "Action: click(start_box='(1,2,3)')", r"must be '\(x,y\)'"),
    ("ui-tars", "Action: click()", "click is missing the argument start_box"),
    (
        "ui-tars",
        "Action: click(start_box='(1,2)', start_box='(1,2)')",
        "repeated argument",
    ),
    ("ui-tars", "Action: click(start_box=(1,2))", r"does not end with '\)'"),
    ("ui-tars", "Action: type(content='a", "no closing quote"),
    ("ui-tars", "Action: type(content='\x1b')", "cannot be typed"),
    ("ui-tars", "Action: __import__('os').system('true')", "unknown action"),
    ("ui-tars", "Action: hotkey(key='ctrl entr')", "unknown key 'entr'"),
    ("ui-tars", "Action: hotkey(key=' ')", "hotkey has no key"),
    ("ui-tars", "Action: wait()\nThought: and now", "is not an action"),
    ("ui-tars", "Action: finished()\nwait()", "follows the one that ends the episode"),
    ("openai", "", "the response is empty"),
    ("openai", '{"type": "click", "x": 1', "is not valid JSON"),
    ("openai", 'I do {"type": "wait"}', "a line of its own"),
    ("openai", '{"type": "wait"} and then', "is not valid JSON"),
    ("openai", '{"type": "click", "x": 1.5, "y": 2}', "expected two integers"),
    ("openai", '{"type": "click", "x": true, "y": 2}', "expected two integers"),
    ("openai", '{"type": "click", "x": 1, "x": 1, "y": 2}', "a duplicate key"),
    (
        "openai",
        '{"type": "click", "x": 1, "y": 2, "z": 3}',
        "click has no argument 'z'",
    ),
    ("openai", '{"type": "type", "text": "\\ud800"}', "cannot be typed"),
    ("openai", '{"a": ' * 100_000, "is not valid JSON"),
    ("anthropic", '{"action": "wait", "duration": 1e999}', "0 to 300 seconds"),
    ("anthropic", '{"action": "wait", "duration": NaN}', "0 to 300 seconds"),
    (
        "anthropic",
        '{"action": "scroll", "scroll_direction": "up", "scroll_amount": 1000000}',
        "from 0 to 100",
    ),
    ("anthropic", '{"action": ["key"]}', "unknown action"),
    ("qwen3-vl", "left_click", "there is no <tool_call>"),
    ("qwen3-vl", "<tool_call>{}</tool_call>", "is not a call of computer_use"),
    (
        "qwen3-vl",
        qwen_call(action="wait", time=1).removesuffix("</tool_call>"),
        "does not end",
    ),
]


@pytest.mark.parametrize(
    ("grammar", "text", "reason"), INVALID, ids=range(len(INVALID))
)
def test_invalid_responses_raise_short_errors(grammar, text, reason):
    with pytest.raises(ParseError, match=reason) as error:
        parsing.parse_response(text, grammar, SCREEN)
    assert len(str(error.value)) < 250


points = st.builds(P, st.integers(0, SCREEN[0] - 1), st.integers(0, SCREEN[1] - 1))
texts = st.text(
    st.characters(exclude_categories=("Cs", "Cc")) | st.sampled_from("\n\t'\"\\)")
)
names = ("a", "7", "Return", "Control_L", "Super_L", "plus", "minus", "Page_Up", "KP_0")
chords = st.lists(
    st.sampled_from((*names, "U20AC", "space", "apostrophe")), min_size=1
).map(tuple)
held = st.sampled_from(((), ("Shift_L",), ("Control_L", "Alt_L")))
notches = st.integers(-100, 100)
durations = st.floats(0, 300) | st.integers(0, 300).map(float)
anywhere = st.none() | points
paths = st.tuples(points, points)
presses = st.builds(g.Press, chords)
clicks = [st.builds(g.Click, anywhere, st.just("left"), st.integers(1, 3))] + [
    st.builds(g.Click, anywhere, st.sampled_from(("right", "middle")))
]
qwen = [
    *clicks,
    presses,
    st.builds(g.Move, points),
    st.builds(g.Drag, st.tuples(points)),
    st.builds(g.Scroll, anywhere, notches)
    | st.builds(g.Scroll, anywhere, right=notches),
    st.builds(g.Type, texts),
    st.builds(g.Wait, durations),
]
EXPRESSIBLE = {
    "ui-tars": [
        st.builds(g.Click, points, st.just("left"), st.integers(1, 2)),
        st.builds(g.Click, points, st.just("right")),
        st.builds(g.Move, points),
        st.builds(g.Drag, paths),
        presses,
        st.builds(g.Type, texts),
        st.builds(g.Scroll, anywhere, st.sampled_from((-5, 5))),
        st.builds(g.Scroll, anywhere, right=st.sampled_from((-5, 5))),
        st.just(g.Wait(5.0)),
    ],
    "openai": [
        st.builds(
            g.Click,
            points,
            st.sampled_from(("left", "right", "middle", "back")),
            held=held,
        ),
        st.builds(g.Click, points, times=st.just(2), held=held),
        st.builds(g.Move, points),
        st.builds(
            g.Drag, st.lists(points, min_size=2, max_size=4).map(tuple), held=held
        ),
        presses,
        st.builds(g.Scroll, points, notches, notches, held),
        st.builds(g.Type, texts),
        st.sampled_from((g.Wait(2.0), g.Look())),
    ],
    "anthropic": [
        *clicks,
        st.builds(g.Click, points, held=held),
        st.builds(g.Move, points),
        st.builds(g.Drag, paths | st.tuples(points), held=held),
        st.builds(g.Press, chords, st.integers(1, 100)),
        st.builds(g.Press, chords, seconds=durations),
        st.builds(g.Scroll, anywhere, notches, held=held),
        st.builds(g.Scroll, anywhere, right=notches, held=held),
        st.builds(g.Type, texts),
        st.builds(g.Wait, durations),
        st.sampled_from((g.Look(), g.ButtonDown(), g.ButtonUp())),
    ],
    "qwen3-vl": qwen,
}
EXPRESSIBLE |= {"ui-tars-1.5": EXPRESSIBLE["ui-tars"], "qwen2.5-vl": qwen}
THOUGHTS = "", "I save it.", "Das „Menü“ ist offen:\n\nich wähle {A} 'or' [B] \\n."


@pytest.mark.slow
@pytest.mark.parametrize("grammar", parsing.ACTION_FORMATS)
@settings(max_examples=60)
@given(data=st.data())
def test_format_and_parse_round_trip(grammar, data):
    steps = data.draw(st.lists(st.one_of(EXPRESSIBLE[grammar]), min_size=1, max_size=3))
    response = Response(tuple(steps), data.draw(st.sampled_from(THOUGHTS)))
    exact = parsing.parse_response(
        parsing.format_response(response, grammar, SCREEN, SCREEN),
        grammar,
        SCREEN,
        SCREEN,
    )
    assert exact == response
    text = parsing.format_response(response, grammar, SCREEN)
    assert (
        parsing.format_response(
            parsing.parse_response(text, grammar, SCREEN), grammar, SCREEN
        )
        == text
    )


@pytest.mark.slow
@given(*[st.integers(1, 5000)] * 3)
def test_coordinates_round_trip(side, right, x):
    coords = CoordinateMap((side, side), (right, right))
    point = coords.to_screen(min(x, right), 0)
    assert coords.to_screen(*coords.to_model(point)) == point
    assert (
        abs(coords.to_screen(*coords.to_model(P(x % side, 0))).x - x % side)
        <= side / right
    )


@pytest.mark.slow
@pytest.mark.parametrize("grammar", parsing.ACTION_FORMATS)
def test_fuzzed_text_parses_or_raises_parse_error(grammar):
    rng = random.Random(0)
    samples = [text for name, text, _ in VALID if name[:4] == grammar[:4]]
    for _ in range(500):
        text = list(rng.choice(samples))
        for _ in range(rng.randint(1, 4)):
            start, end = sorted(rng.choices(range(len(text) + 1), k=2))
            new = rng.choice(
                (*"'\"\\(){}[],:=0-\n\0 ", "null", "9" * 5000, "\ud800", "Action:")
            )
            text[start : rng.choice((start, start + 1, end))] = new
        try:
            response = parsing.parse_response("".join(text), grammar, SCREEN)
        except ParseError:
            continue
        assert response.gestures


def test_inexpressible_gestures_are_rejected():
    for gesture in (
        g.Wait(3.0),
        g.Scroll(down=1),
        g.Click(),
        g.Type("\0"),
        g.Click(P(1920, 0)),
    ):
        with pytest.raises(
            ValueError, match="cannot express|outside the screen|cannot be typed"
        ):
            parsing.format_response(Response((gesture,)), "ui-tars", SCREEN)
    with pytest.raises(ValueError, match="cannot express"):
        parsing.format_response(
            Response((g.Wait(5.0),), "So:\nAction: wait()"), "ui-tars", SCREEN
        )


@pytest.mark.parametrize("grammar", parsing.ACTION_FORMATS)
def test_system_prompt_describes_actions_and_screen_size(grammar):
    text = parsing.build_system_prompt(grammar, (1280, 800))
    assert "1280 x 800 pixels" in text and "hello\\n" in text
    assert text.count(":\n") >= 12
    *_, example = text.split("for example:\n")
    assert parsing.parse_response(example, grammar, SCREEN).gestures == (
        g.Press(("Control_L", "s")),
    )


def test_qwen_image_size_matches_the_reference():
    sizes = {
        (1920, 1080): (1932, 1092),
        (160, 210): (252, 336),
        (7680, 4320): (4760, 2688),
    }
    assert {screen: parsing.qwen_image_size(screen) for screen in sizes} == sizes


def test_unknown_format_gets_a_suggestion():
    with pytest.raises(ConfigError, match="did you mean 'openai'"):
        parsing.parse_response("", "opena", SCREEN)
