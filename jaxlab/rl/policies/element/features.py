"""Turns a page into the input of the element policy; `table` has the layout.

The input replaces the instruction's ids, so it is stored with each step. So the trainer
sees the very features and actions that the worker saw, and never runs the encoder.
Trained weights depend on the order and meaning of the features: a change needs a new
`ElementPolicy.version`.

No feature depends on the order of the instruction's values, so that a policy transfers
to other wordings. Only the order of two records of one kind counts, from version 4 on.

All tasks have these features:

- sentence embeddings of the request (the instruction with its values masked), of the
  element, of the earlier actions' elements, and of each word in its context;
- English word classes of the request's verbs, and function words;
- the words and numbers that the instruction shares with the element and the page;
- comparisons with the same control in other rows: how much of its record the
  instruction mentions, and whether its quantities are the least or the greatest;
- from version 3 on, whether the instruction has the element's whole name, or more;
- the action's kind, and the element's role, state and hashed classes;
- the kinds and number of earlier actions, and the words already typed.

Version 3 reads words from the encoder's fourth layer of six, because the last layers
turn every word toward the topic, which a request shares with its negation.
"""

import functools
import threading
import zlib
from collections.abc import Sequence
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.rl.envs.elements import (
    DECLINE,
    KINDS,
    STATES,
    Element,
    Page,
    PastAction,
    decode_page,
    find_span,
    resolve_text,
)
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.element import lexicon, matching, naming, table, text_encoder
from jaxlab.rl.policies.element.actions import choose_label, list_targets
from jaxlab.rl.policies.element.mention_order import describe_order
from jaxlab.rl.policies.element.records import Comparison, compare_elements
from jaxlab.rl.policies.element.v1 import features as features_v1
from jaxlab.rl.policies.element.words import (
    MAX_WORDS,
    Word,
    describe_words,
    find_mention,
    mask_code,
    mask_values,
    split_instruction,
)

LABEL_SIZE = 32
WORD_SIZE = 64
REQUEST_SIZE = 384
"""The sizes to which embeddings are projected."""
REQUEST_GAIN = 3
WORD_GAIN = 2
"""Factors of embeddings, whose entries are small beside the other features."""
WORD_DEPTH = 2 / 3
"""The fraction of the encoder's layers that version 3 applies to words. The last ones
turn each word toward the sentence's topic, which a request shares with its negation."""
HINT_BUCKETS = 48
MAX_COUNT = 8
"""Numbers of earlier actions are told apart up to this one."""
CACHE_SIZE = 2**14
ROLES = ("button", "link", "textbox", "searchbox", "spinbutton", "checkbox", "radio")
ROLES += ("combobox", "listbox", "option", "tab", "menuitem", "switch", "key")
_NO_ELEMENT = Element(-1, "", "")
_lock = threading.Lock()  # a host's environments share one `PageEncoder`


class PageFeatures(gymnasium.ObservationWrapper):
    """Replaces the instruction's ids by the features of the page and its actions."""

    def __init__(
        self, env: gymnasium.Env, model: str | None, max_actions: int, version: int = 2
    ) -> None:
        super().__init__(env)
        with _lock:
            self._encoder = _load_page_encoder(model, version)
        self._max_actions = max_actions
        if version == 1:
            length = (1 + max_actions) * features_v1.ROW_WORDS
        else:
            length = table.count_entries(max_actions, version)
        space = env.observation_space
        assert isinstance(space, spaces.Dict)
        inputs = spaces.Box(-(2**31), 2**31 - 1, (length,), np.int32)
        self.observation_space = spaces.Dict({**space.spaces, "instruction": inputs})

    def observation(self, observation: dict[str, Any]) -> dict[str, Any]:
        """Encodes the page in the observation's text."""
        page = decode_page(observation["text"]) or Page(observation["text"])
        with _lock:
            inputs = self._encoder.encode(page, self._max_actions)
        return observation | {"instruction": inputs}


class PageEncoder:
    """Computes inputs, and caches the embeddings and features that pages share."""

    def __init__(self, model: str | None, version: int = 2) -> None:
        self._version = version
        self._model = text_encoder.load_encoder(model)
        self._embeddings = text_encoder.EmbeddingCache(self._model)
        width = self._embeddings.width
        self._to_label = _draw_projection(width, LABEL_SIZE)
        self._to_word = _draw_projection(width, WORD_SIZE)
        self._to_request = _draw_projection(width, REQUEST_SIZE)
        self._look_cached = functools.lru_cache(CACHE_SIZE)(self._describe_look)
        self._describe_cached = functools.lru_cache(CACHE_SIZE)(self._describe_action)
        self._read_cached = functools.lru_cache(2**12)(self._read_words)

    def encode(self, page: Page, max_actions: int) -> np.ndarray:
        """Returns a page's input, int32 [`table.count_entries`]."""
        words = split_instruction(page.instruction)
        comparisons = compare_elements(page.instruction, page.elements)
        mentioned = {index for x in comparisons for index in x.mention}
        typed = _find_typed_words(page, words)
        request = mask_values(words, mentioned | typed)
        actions = list_targets(page, max_actions, decline=self._version > 2)
        elements = [(*page.elements, _NO_ELEMENT)[x.element] for x in actions]
        has_fields = any("editable" in x.state for x in elements)
        texts = [request, *(past.name for past in page.history)]
        texts += [choose_label(element) for element in elements]
        texts += [word.text for word in words if has_fields]
        self._embeddings.add_missing(texts)
        inputs = np.zeros(table.count_entries(max_actions, self._version), np.int32)
        rows = table.split_rows(inputs, self._version)
        table.write_features(rows.page, 0, self._describe_page(page, request)[None])
        if has_fields and words:
            self._write_words(rows.words, page, mentioned, typed)
        self._write_actions(rows.actions, page, request, actions, comparisons)
        if self._version == 2:
            return inputs
        namings = naming.find_namings(page.instruction, page.elements)
        self._write_feasibility(rows, page, actions, namings)
        if self._version > 3:
            order = table.quantize(describe_order(page, actions, namings))
            first = table.ACTION_INTEGERS + table.ACTION_FEATURES[3] // 4
            table.write_features(rows.actions, first, order)
        return inputs

    def _write_feasibility(
        self,
        rows: table.Rows,
        page: Page,
        actions: Sequence[ElementAction],
        namings: Sequence[naming.Naming],
    ) -> None:
        """Writes into `rows` the features that version 3 adds for declining.

        Each action gets whether it is `DECLINE`, and how exactly the instruction names
        its element; see `naming`. `rows.request` gets the features of the instruction's
        words.
        """
        namings = naming.discount_extended(page.instruction, page.elements, namings)
        unnamed = naming.Naming(naming.Mention(), naming.Mention())
        described = naming.describe_namings(page.instruction, [*namings, unnamed])
        features = [(x == DECLINE, *described[x.element]) for x in actions]
        first = table.ACTION_INTEGERS + table.ACTION_FEATURES[2] // 4
        table.write_features(rows.actions, first, table.quantize(features))
        if words := split_instruction(page.instruction):
            _, static = self._read_cached(page.instruction)
            named = table.quantize(naming.describe_named_words(len(words), namings))
            table.write_features(rows.request, 0, np.concatenate([static, named], 1))

    def _describe_page(self, page: Page, request: str) -> np.ndarray:
        instruction = page.instruction
        last = page.history[-1] if page.history else PastAction("")
        kinds = [past.kind for past in page.history]
        steps = sum(not kind.startswith("scroll") for kind in kinds)
        names = {"", *(past.name for past in page.history)}
        earlier: Any = sum(self._embeddings[name] for name in sorted(names))
        entered = " ".join(x.value for x in page.elements if x.value)
        texts = page.text, entered, last.name
        verbs = lexicon.find_verbs(request)
        return table.quantize(
            REQUEST_GAIN * self._embeddings[request] @ self._to_request,
            [index in verbs for index in range(len(lexicon.VERBS))],
            [index in verbs[:1] for index in range(len(lexicon.VERBS))],
            self._embeddings[last.name] @ self._to_label,
            earlier @ self._to_label / len(names) ** 0.5,
            _describe_kind(last.kind),
            [last.role == role for role in ROLES],
            [kind in kinds for kind in KINDS],
            [steps > count for count in range(MAX_COUNT)],
            [kinds.count("type") > count for count in range(1, 4)],
            [last.element >= 0, bool(last.name)],
            matching.compare_numbers(instruction, str(kinds.count("click"))),
            *(matching.match_text(instruction, page.values, x) for x in texts),
            *(matching.compare_numbers(instruction, x) for x in texts),
        )

    def _write_words(
        self, rows: np.ndarray, page: Page, mentioned: set[int], typed: set[int]
    ) -> None:
        words = split_instruction(page.instruction)
        shown = _collect_words(page)
        filled = {
            index
            for element in page.elements
            if element.value
            for index in find_mention(words, matching.split_words(element.value))
        }
        on_page = [
            (
                index in mentioned,
                index in typed,
                index in filled,
                not shown.isdisjoint(matching.split_words(word.text)),
            )
            for index, word in enumerate(words)
        ]
        static, _ = self._read_cached(page.instruction)
        features = np.concatenate([static, table.quantize(on_page)], axis=1)
        table.write_features(rows, table.WORD_INTEGERS, features)
        rows[: len(words), :2] = [(word.start, word.end) for word in words]
        for row, value in zip(rows, page.values[:MAX_WORDS], strict=False):
            span = find_span(page, value)
            row[2] = table.encode_span(*span) if span else 0

    def _read_words(self, instruction: str) -> tuple[np.ndarray, np.ndarray]:
        """Returns the features in `Rows.words` and `Rows.request` of an instruction.

        These are the ones that do not depend on the page.
        """
        words = split_instruction(instruction)
        depth = WORD_DEPTH if self._version > 2 else 1.0
        x_wd = self._model.embed_words([self._spell_word(x) for x in words], depth)
        described = describe_words(words)
        return (
            table.quantize(described, WORD_GAIN * (x_wd @ self._to_word)),
            table.quantize(described, REQUEST_GAIN * self._fit_request(x_wd)),
        )

    def _spell_word(self, word: Word) -> str:
        """Returns the text that the encoder reads in place of a word."""
        # Without its quotation marks, a value looks the same whether it had any or not.
        if word.is_quote_mark:
            return ""
        text = mask_code(word.text) if self._version > 2 else word.text
        return text_encoder.make_valid(text)

    def _fit_request(self, x_wd: np.ndarray) -> np.ndarray:
        """Projects to `REQUEST_SIZE`, without a matmul by the identity."""
        return x_wd if x_wd.shape[1] == REQUEST_SIZE else x_wd @ self._to_request

    def _write_actions(
        self,
        rows: np.ndarray,
        page: Page,
        request: str,
        actions: Sequence[ElementAction],
        comparisons: Sequence[Comparison],
    ) -> None:
        static = []
        relations = []
        for row, action in zip(rows, actions, strict=False):
            element = (*page.elements, _NO_ELEMENT)[action.element]
            option = resolve_text(page, action) if action.kind == "select" else ""
            anonymous = element._replace(id=0, box=())
            inputs = page.instruction, page.values, action.kind, anonymous, option
            static.append(self._describe_cached(*inputs))
            label = self._embeddings[choose_label(element)]
            anchor, likeness = self._find_anchor(page, action, label)
            peers = comparisons[element.id].features if element.id >= 0 else ()
            verbs = lexicon.find_verbs(f"{element.name} {element.hint}")
            relations.append(
                (
                    likeness,
                    label @ self._embeddings[request],
                    not set(verbs).isdisjoint(lexicon.find_verbs(request)),
                    *_relate_to_history(page, action, element, option),
                    *peers,
                )
            )
            row[:2] = table.encode_target(action), anchor
        width = max(map(len, relations))
        padded = [row + (0,) * (width - len(row)) for row in relations]
        features = np.concatenate([static, table.quantize(padded)], axis=1)
        table.write_features(rows, table.ACTION_INTEGERS, features)

    def _find_anchor(
        self, page: Page, action: ElementAction, label: np.ndarray
    ) -> tuple[int, float]:
        """Finds the instruction's word that is most similar to a text field's label.

        `label` is the label's embedding. Returns the word's index and the cosine
        similarity, which counts as 0 for a quoted word. For an action that does not
        type, the result is (0, 0.0).
        """
        words = split_instruction(page.instruction)
        if action.kind != "type" or not words:
            return 0, 0.0
        cosines = [
            float(label @ self._embeddings[word.text]) if word.quotation < 0 else 0.0
            for word in words
        ]
        return int(np.argmax(cosines)), max(cosines)

    def _describe_action(
        self,
        instruction: str,
        values: tuple[str, ...],
        kind: str,
        element: Element,
        option: str,
    ) -> np.ndarray:
        """Returns an action's features that do not depend on history or other elements.

        They are those of `_describe_look`, followed by comparisons of the element's
        texts and of `option` with the instruction and its `values`.
        """
        visible = element.name, element.value, element.context
        matches = []
        for text in (*visible, element.hint, option):
            matches += matching.match_text(instruction, values, text)
        for text in visible:
            matches += matching.compare_numbers(instruction, text)
        look = self._look_cached(kind, element, option)
        return np.concatenate([look, table.quantize(matches)])

    def _describe_look(self, kind: str, element: Element, option: str) -> np.ndarray:
        """Returns the features that depend only on `kind`, `element` and `option`.

        They are the embedding of the element's label, the action's kind, the element's
        role and state, whether `option` is already selected, and the hashed words of
        the element's hint.
        """
        hints = np.zeros(HINT_BUCKETS)
        for word in filter(str.isalpha, matching.split_words(element.hint)):
            hints[zlib.crc32(word.encode()) % HINT_BUCKETS] = 1
        return table.quantize(
            self._embeddings[choose_label(element)] @ self._to_label,
            _describe_kind(kind),
            [element.role == role for role in ROLES],
            [state in element.state for state in STATES],
            [bool(option) and option == element.value],
            hints,
        )


@functools.lru_cache(1)
def _load_page_encoder(
    model: str | None, version: int
) -> PageEncoder | features_v1.PageEncoder:
    if version == 1:
        return features_v1.PageEncoder(model)
    return PageEncoder(model, version)


def _draw_projection(width: int, size: int) -> np.ndarray:
    """Returns a fixed matrix [width, size] that preserves norms on average."""
    if width <= size:
        return np.eye(width, size, dtype=np.float32)
    # Unlike `default_rng`, `RandomState` is the same in every version of NumPy.
    return np.random.RandomState(0).randn(width, size) / size**0.5


def _describe_kind(kind: str) -> list[int]:
    """Returns a one-hot vector; that of `clear` is the negative of that of `type`."""
    if kind == "clear":  # a further entry would not fit the weights of stored policies
        return [-x for x in _describe_kind("type")]
    return [int(kind == other) for other in KINDS]


def _collect_words(page: Page) -> set[str]:
    """Returns the words of the page's text and of its elements' names."""
    texts = page.text, *(element.name for element in page.elements)
    return {word for text in texts for word in matching.split_words(text)}


def _find_typed_words(page: Page, words: Sequence[Word]) -> set[int]:
    """Returns the indices of the words that earlier actions have typed."""
    spans = [find_span(page, x.text) for x in page.history if x.kind == "type"]
    return {
        index
        for start, end in filter(None, spans)
        for index, word in enumerate(words)
        if start <= word.start and word.end <= end
    }


def _relate_to_history(
    page: Page, action: ElementAction, element: Element, option: str
) -> list[bool]:
    """Returns whether the action repeats earlier ones, or follows the last one."""
    history = page.history
    last = history[-1] if history else PastAction("")
    same_kind = [past for past in history if past.kind == action.kind]
    repeats = sum(past.element == element.id for past in same_kind)
    last_element = (*page.elements, _NO_ELEMENT)[last.element]
    typed = next((past.text for past in reversed(history) if past.text), "")
    return [
        repeats > 0,
        repeats % 2 == 1,
        any(past.name == element.name != "" for past in same_kind),
        0 <= last.element == element.id,
        0 <= last.element == element.id - 1,
        0 <= last.element < element.id,
        last_element.context == element.context != "",
        any(past.text == option != "" for past in history),
        matching.contains_phrase(element.name, typed),
        matching.contains_phrase(element.context, typed),
        matching.contains_phrase(element.value, typed),
    ]
