"""Tests what version 2 of the element policy adds: spans, records and wordings."""

from random import Random

import jax
import numpy as np
import optax
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.rl.envs.elements import (
    KINDS,
    Element,
    Page,
    extract_values,
    find_span,
    is_valid,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.notices import warn_once
from jaxlab.rl.policies.element import actions, lexicon, policy, records, table, words
from jaxlab.rl.policies.element.features import PageEncoder

ENCODER = PageEncoder(None)
FIELD = Element(0, "textbox", "Title", ("editable",))
NO_IMAGES = np.zeros(0)


def make_list(instruction, titles):
    """Returns a page with a field, and two buttons in the row of each title."""
    buttons = [(name, title) for title in titles for name in ("Archive", "Trash")]
    rows = [Element(i, "button", x, context=y) for i, (x, y) in enumerate(buttons, 1)]
    return Page(instruction, (FIELD, *rows), extract_values(instruction))


def split(instruction):
    return [word.text for word in words.split_instruction(instruction)]


def test_addresses_and_dates_are_one_word_and_punctuation_is_its_own():
    text = "Mail Ada's (a.b@c.org) $1,200.50 on 2027-03-05: 東京!"
    expected = "Mail Ada ' s ( a.b@c.org ) $ 1,200.50 on 2027-03-05 : 東 京 !"
    assert split(text) == expected.split()


def test_a_long_quotation_can_still_be_typed(caplog):
    text = " ".join(["word"] * 100)
    assert split(f'Post "{text}" now') == ["Post", '"', text, '"', "now"]
    assert not caplog.text
    warn_once.cache_clear()
    assert len(split(text)) == words.MAX_WORDS
    assert "cannot type the rest" in caplog.text


@settings(derandomize=True, deadline=None)
@given(st.text("ab1 .@'\"“”東:-\n", max_size=30))
def test_words_cover_the_instruction_in_order(instruction):
    parts = words.split_instruction(instruction)
    assert all(instruction[x.start : x.end] == x.text for x in parts)
    assert "".join(x.text for x in parts) == "".join(instruction.split())


def test_values_are_masked_whether_quoted_or_found_on_the_page():
    for instruction in 'Trash "pay the rent"', "Trash pay the rent":
        page = make_list(instruction, ["pay the bill", "pay the rent", "rent a car"])
        comparisons = records.compare_elements(instruction, page.elements)
        assert [i for i, x in enumerate(comparisons) if x.mention] == [3, 4]
        parts = words.split_instruction(instruction)
        assert words.mask_values(parts, comparisons[3].mention) == "Trash it"


def test_the_record_that_is_mentioned_whole_beats_a_longer_one():
    page = make_list("Trash buy milk", ["buy milk powder", "buy milk", "call Bo"])
    comparisons = records.compare_elements(page.instruction, page.elements)
    assert [i for i, x in enumerate(comparisons) if x.mention] == [3, 4]


def test_quantities_are_compared_across_records():
    rows = ["$1,200.50 9h 5m", "$980 10h 0m", "$99.9 9h 30m"]
    assert records.parse_quantities(rows[0]) == [(1200.5,), (9, 5)]
    page = make_list("Choose.", rows)
    comparisons = records.compare_elements(page.instruction, page.elements)[1::2]
    extremes = [x.features[-2 * records.MAX_COLUMNS :][:4] for x in comparisons]
    assert extremes == [(0, 1, 1, 0), (0, 0, 0, 1), (1, 0, 0, 0)]


def test_verbs_of_one_meaning_share_a_class():
    wordings = "Delete it", "it should be removed", "Get rid of it"
    assert {lexicon.find_verbs(text) for text in wordings} == {(1,)}
    assert lexicon.find_verbs("the address of a tagine") == ()


def test_a_crowded_page_keeps_what_the_instruction_mentions():
    links = [Element(i, "link", f"user{i}", ("offscreen",)) for i in range(1, 50)]
    page = Page("Open user42", (FIELD, *links))
    kept = actions.list_targets(page, 4)
    assert [x.element for x in kept] == [-1, 42, 0, 0]


def test_every_kind_of_action_round_trips_through_its_tokens():
    examples = [ElementAction(kind, 16000) for kind in KINDS] + [
        ElementAction("finish"),
        ElementAction("select", 7, 9000),
        ElementAction("type", 7, 3),
        ElementAction("type", 7, span=(0, 8192)),
    ]
    for action in examples:
        assert table.decode_action(table.encode_action(action)) == action


def score(params, page, choices):
    """Returns the log-probabilities of some actions on a page."""
    tokens = np.stack([table.encode_action(x) for x in choices])
    inputs = np.repeat(ENCODER.encode(page, 8)[None], len(tokens), 0)
    scores = jax.jit(policy.score)(
        params, NO_IMAGES, inputs, tokens.clip(0), tokens >= 0
    )
    return np.asarray(scores.logp)


def compute_reference(params, page):
    """Returns the log-probability of each span, word by word in float64."""
    params = jax.tree.map(lambda x: np.asarray(x, np.float64), params)
    rows = table.split_rows(ENCODER.encode(page, 8))

    def read(part, integers):
        return part[:, integers:].copy().view(np.int8) / table.FEATURE_SCALE

    valid = rows.actions[rows.actions[:, 0] > 0]
    gain, bias = np.split(read(rows.page, 0)[0] @ params["page"], 2)
    x = read(valid, table.ACTION_INTEGERS) @ params["action"]
    x = np.maximum(x * (1 + np.tanh(gain)) + bias, 0)
    x = x + np.maximum(x @ params["own"] + x.max(0) @ params["pooled"], 0)
    [chosen] = np.flatnonzero(table.is_typing(valid[:, 0]))
    own = np.pad(read(rows.words, table.WORD_INTEGERS), ((1, 1), (0, 0)))
    parts = words.split_instruction(page.instruction)
    scores = []
    for i in range(len(parts)):
        offset = np.equal(i - valid[chosen, 1], policy.OFFSETS)
        hidden = np.concatenate([*own[i : i + 3], offset]) @ params["word"]
        hidden = np.maximum(hidden + x[chosen] @ params["field"], 0)
        scores.append(hidden @ params["span"] + words.PRIOR_SCALE * own[i + 1, :3])
    scores = np.array(scores)
    logits = {
        (parts[i].start, parts[j].end): scores[i, 0]
        + scores[j, 1]
        + scores[i : j + 1, 2].sum()
        for j in range(len(parts))
        for i in range(j + 1)
    }
    total = np.logaddexp.reduce(list(logits.values()))
    return {span: logit - total for span, logit in logits.items()}


@pytest.mark.slow
def test_spans_match_the_reference_and_all_actions_sum_to_one():
    page = make_list('Set the title to "a b", please.', ["x"])
    params = policy.build(16).init(jax.random.key(0))
    reference = compute_reference(params, page)
    typing = [ElementAction("type", 0, span=span) for span in reference]
    others = [x for x in actions.list_all_targets(page) if x.kind != "type"]
    logp = score(params, page, [*typing, *others, ElementAction("type", 0, 0)])
    np.testing.assert_allclose(logp[: len(typing), 1], [*reference.values()], atol=1e-4)
    np.testing.assert_allclose(np.exp(logp[:-1].sum(1)).sum(), 1, atol=1e-4)
    # A value stands for its span, and before training a quotation is the likeliest.
    assert logp[-1, 1] == pytest.approx(reference[find_span(page, "a b")], abs=1e-4)
    assert max(reference, key=reference.get) == find_span(page, "a b")


@pytest.mark.slow
def test_actions_are_sampled_with_the_probabilities_that_they_score():
    page = make_list("Add two words", [])
    params = policy.build(16).init(jax.random.key(0))
    inputs = np.repeat(ENCODER.encode(page, 8)[None], 2000, 0)
    keys = jax.random.split(jax.random.key(1), len(inputs))
    sampled = jax.jit(policy.act)(params, NO_IMAGES, inputs, keys, 1.0)
    tokens, first, counts = np.unique(sampled.tokens, True, False, True, axis=0)
    choices = [table.decode_action(x) for x in tokens]
    assert all(is_valid(page, x) for x in choices)
    logp = score(params, page, choices)
    np.testing.assert_allclose(np.asarray(sampled.logp)[first], logp, atol=1e-4)
    np.testing.assert_allclose(counts / len(inputs), np.exp(logp.sum(1)), atol=0.04)


TRAINED = {
    "type": (
        "Add {} to the page.",
        "Create an item called {}",
        "Please put {} on my list",
    ),
    "Archive": ("Archive {}.", "Hide the item {}", "Please archive {} now"),
    "Trash": ("Delete {}.", "Remove the item {}", "Please delete {} now"),
}
REWORDED = {
    "type": ("Please insert {} into the list.",),
    "Archive": ("{} should be shelved",),
    "Trash": ("Can you get rid of {}?",),
}


def make_problems(wordings, count, seed):
    """Yields pages and their solutions; half of the titles are not quoted."""
    rng = Random(seed)
    for index in range(count):
        task = list(wordings)[index % 3]
        titles = [
            " ".join("".join(rng.choices("bkmrsvaeiu", k=5)) for _ in range(size))
            for size in rng.choices((1, 2, 3), k=4)
        ]
        row = rng.randrange(3)
        title = titles[3 if task == "type" else row]
        value = rng.choice([title, f'"{title}"'])
        page = make_list(rng.choice(wordings[task]).format(value), titles[:3])
        if task == "type":
            yield page, ElementAction("type", 0, span=find_span(page, title))
        else:
            yield page, ElementAction("click", 1 + 2 * row + (task == "Trash"))


@pytest.mark.campaign
@pytest.mark.slow
def test_cloning_transfers_to_other_wordings_and_unquoted_values():
    """CI clones this policy, and has it type unquoted values, in rl/test_acting.py."""
    pages, solutions = zip(*make_problems(TRAINED, 90, 0), strict=True)
    inputs = np.stack([ENCODER.encode(page, 10) for page in pages])
    tokens = np.stack([table.encode_action(x) for x in solutions])
    optimizer = optax.adamw(5e-3, weight_decay=0.3)

    def compute_loss(params):
        return -policy.score(params, NO_IMAGES, inputs, tokens, tokens >= 0).logp.mean()

    @jax.jit
    def update(params, state):
        updates, state = optimizer.update(jax.grad(compute_loss)(params), state, params)
        return optax.apply_updates(params, updates), state

    params = policy.build(32).init(jax.random.key(0))
    state = optimizer.init(params)
    for _ in range(60):
        params, state = update(params, state)

    pages, solutions = zip(*make_problems(REWORDED, 30, 1), strict=True)
    inputs = np.stack([ENCODER.encode(page, 10) for page in pages])
    keys = jax.random.split(jax.random.key(0), len(pages))
    sampled = jax.jit(policy.act)(params, NO_IMAGES, inputs, keys, 0.0)
    taken = [table.decode_action(x) for x in np.asarray(sampled.tokens)]
    wrong = [
        (page.instruction, action, resolve_text(page, action))
        for page, action, solution in zip(pages, taken, solutions, strict=True)
        if action != solution
    ]
    assert len(wrong) <= 3, wrong
