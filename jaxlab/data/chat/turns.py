"""Renders each response as the model would generate it, and checks that none is lost.

A response is rendered as the last message of the conversation up to it. Under most
templates these renderings are prefixes of each other, and give one document. A template
that rewrites earlier turns, as Qwen3's drops their reasoning, gives several documents,
and each response is in the loss of exactly one.

Templates skip what they do not know without an error. So each message is searched for
in the rendered text, and what is missing is reported.
"""

import functools
import itertools
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from jaxlab.data.chat import preformatted
from jaxlab.data.chat.messages import Message, Messages, format_value, is_blank
from jaxlab.data.chat.template import Conversation, Template
from jaxlab.data.report import AS_CONTEXT, FOREIGN_TEMPLATE, IN_THE_LOSS, OMITTED_FIELDS
from jaxlab.data.tokenizer import ChatText, Tokenizer
from jaxlab.errors import UserError

ROW_DATE = datetime(2024, 7, 26)
"""The date that a template prints in a corpus's rows, so that their tokens are the same
on any day. Llama 3's templates fall back on it too."""

_MARK = "\u2063jaxlabmark"  # text that no template or message has
_DISTINCT = 24  # a text this long does not occur in a template by chance
_MAX_HEADER = 64  # characters that a template puts before a response
_EMPTY_REASONING = re.compile(r"<think>\s*</think>\s*")
_TEXT_FIELDS = ("content", "reasoning_content", "tool_calls")
_LINK_FIELDS = ("role", "weight", "tool_call_id")

Spans = tuple[tuple[int, int], ...]


class _Dialect(NamedTuple):
    """The form in which a template needs its messages, found by probing it."""

    parts: bool = False  # content is a list of parts
    system: bool = True  # it renders a system message
    developer: bool = True  # it renders the role developer
    flat_calls: bool = False  # a tool call has no `function` level
    text_arguments: bool = False  # a tool call's arguments are JSON text


class Renderer:
    """Renders a record's messages with a chat template, compiled on first use.

    With `shows_today`, the template gets today's date in place of `ROW_DATE`. With
    `ends_answers`, a stop token is in the loss even if the template has none there.
    """

    def __init__(
        self,
        tokenizer: Tokenizer,
        shows_today: bool = False,
        ends_answers: bool = False,
    ):
        self._tokenizer = tokenizer
        self._ends_answers = ends_answers
        self._date = None if shows_today else ROW_DATE

    @functools.cached_property
    def _template(self) -> Template:
        return Template(self._tokenizer, self._date)

    @functools.cached_property
    def _dialect(self) -> _Dialect:
        return _probe(self._template)

    @functools.cached_property
    def _roles(self) -> frozenset[str]:
        # Many templates print any role, though the model has never seen it.
        system = ["system"] if self._dialect.system else []
        return frozenset(["user", "assistant", *system, *self._template.literals])

    @functools.cached_property
    def _markup(self) -> preformatted.Markup | None:
        return _probe_markup(self._template, self._dialect)

    def __call__(self, messages: Messages, notes: list[str]) -> list[Conversation]:
        """Renders a conversation as documents with loss masks.

        Each response is in the loss of exactly one document, unless a line in `notes`
        reports that the response was dropped or is only context.

        Args:
            messages: the result of `parse_conversation`.
            notes: receives one line for each response, and one for everything else
                that is dropped or converted (see `data.report`).

        Raises:
            UserError: the template rejects the conversation.
        """
        if (document := self._join_preformatted(messages, notes)) is not None:
            return self._end_answers([document] if document.answers else [])
        if messages.is_text:
            notes.append("converted: a pair of whole texts gets no chat template")
            return join_pair(messages, notes) or []
        turns = _place_system(messages, self._dialect, notes)
        notes += [
            f'unknown role: the chat template does not know "{turn["role"]}"'
            for turn in turns
            if turn["role"] not in self._roles
        ]
        prompts = (turn["content"] for turn in turns if turn["role"] == "user")
        if any(map(preformatted.has_any_template, prompts)):
            notes.append(FOREIGN_TEMPLATE)
        dialog = _Dialog(self._template, self._dialect, turns, messages)
        return self._end_answers(dialog.render_documents(notes))

    def _end_answers(self, documents: list[Conversation]) -> list[Conversation]:
        markup = self._markup
        if not self._ends_answers or markup is None or markup.ending.strip():
            return documents
        eos = self._template.special_tokens.get("eos_token") or ""
        return [preformatted.end_answers(document, eos) for document in documents]

    def _join_preformatted(
        self, messages: Messages, notes: list[str]
    ) -> Conversation | None:
        """Returns the document of a record that has the template, or else None."""
        if self._markup is None:
            return None
        documents = (
            preformatted.join_preformatted(a["content"], b["content"], self._markup)
            for a, b in itertools.pairwise(messages)
            if (a["role"], b["role"]) == ("user", "assistant")
        )
        if (document := next((x for x in documents if x is not None), None)) is None:
            return None
        if sum(message["role"] != "system" for message in messages) > 2:
            raise UserError(
                "a message of the conversation already has the chat template: remove "
                "its tokens, or write the row as one prompt and one completion"
            )
        response = messages[-1]
        notes.append("converted: the row already has the chat template, and keeps it")
        omitted = _list_omitted_extras(response)
        notes += omitted
        if len(messages) > 2 or messages.tools or messages.values or omitted:
            notes.append(
                "dropped: the system prompt, tools or reasoning beside a prompt that"
                " already has the chat template"
            )
        if not document.answers:
            notes.append("dropped response: it is empty")
        elif response.get("weight") == 0:
            document.answers = ()
            notes.append(AS_CONTEXT)
        else:
            notes.append(IN_THE_LOSS)
        return document


def end_of_turn_id(tokenizer: Tokenizer) -> int | None:
    """Returns the id of the end-of-turn token, which may differ from `eos`.

    Returns None if there is no usable chat template, or it ends turns with plain text.
    """
    probe = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    try:
        documents = Renderer(tokenizer)(Messages(probe), [])
    except UserError:  # no template, or it rejects this conversation
        return None
    answers = [text[start:stop] for text in documents for start, stop in text.answers]
    ids = tokenizer.encode(ChatText("".join(answers))).tolist()
    special_ids = [token for token in ids if not tokenizer.decode([token])]
    return special_ids[-1] if special_ids else None


def list_stop_ids(tokenizer: Tokenizer, inherited: Iterable[int] = ()) -> list[int]:
    """Returns the tokens that end a completion: EOS, a turn's end and `inherited`."""
    stop_ids = {tokenizer.eos, *inherited}
    end_of_turn = end_of_turn_id(tokenizer)
    if end_of_turn is not None:
        stop_ids.add(end_of_turn)
    return sorted(stop_ids)


def join_pair(messages: Messages, notes: list[str]) -> list[Conversation] | None:
    """Returns a prompt and its response as plain text, for a base model.

    Returns None if the record is a conversation, which needs a chat template.
    """
    roles = [message["role"] for message in messages]
    if not roles or ("assistant" not in roles and messages.separator is not None):
        return []
    if messages.separator is None or roles[-2:] != ["user", "assistant"]:
        return None
    if roles[:-2] not in ([], ["system"]):
        return None
    *context, response = messages
    if messages.tools or messages.values or response.keys() & {*_TEXT_FIELDS[1:]}:
        notes.append("dropped: reasoning and tools, which need a chat template")
        notes += _list_omitted_extras(response)
    if is_blank(response["content"]) or response.get("weight") == 0:
        empty = is_blank(response["content"])
        notes.append("dropped response: it is empty" if empty else AS_CONTEXT)
        return []
    prompt = "\n\n".join(message["content"] for message in context)
    if is_blank(prompt) and messages.separator:  # a completion may stand alone
        notes.append("dropped response: its prompt is empty")
        return []
    if prompt and not (prompt[-1].isspace() or response["content"][0].isspace()):
        prompt += messages.separator
    text = Conversation(prompt + response["content"])
    # A subword token includes its leading space; see `tokenizer.split_prompt`.
    text.answers = ((len(prompt) - prompt[1:].endswith(" "), len(text)),)
    text.plain = True
    notes.append(IN_THE_LOSS)
    return [text]


def _list_omitted_extras(response: Message) -> list[str]:
    """Returns the notes for a response of which only the content is rendered."""
    return [OMITTED_FIELDS[x] for x in _TEXT_FIELDS[1:] if response.get(x)]


def _probe(template: Template) -> _Dialect:
    """Finds the form of messages that a template renders completely."""

    def render(dialect: _Dialect, *messages: Message) -> str:
        try:
            return template.text([_convert(message, dialect) for message in messages])
        except UserError:
            return ""

    user = {"role": "user", "content": "question1"}
    reply = {"role": "assistant", "content": "answer1"}
    options = _Dialect(), _Dialect(parts=True)
    complete = (
        d for d in options if _has_words("question1 answer1", render(d, user, reply))
    )
    dialect = next(complete, options[0])
    system = {"role": "system", "content": "system1"}
    dialect = dialect._replace(developer="developer" in template.words)
    dialect = dialect._replace(system="system1" in render(dialect, system, user, reply))
    function = {"name": "function1", "arguments": {"key1": "value1"}}
    call = {"id": "a1b2c3d4e", "type": "function", "function": function}
    calling = reply | {"content": "", "tool_calls": [call]}
    for flat, as_text in (False, False), (False, True), (True, False), (True, True):
        option = dialect._replace(flat_calls=flat, text_arguments=as_text)
        text = render(option, user, calling)
        if "function1" in text and "value1" in text and "{'key1'" not in text:
            return option
    return dialect


def _probe_markup(template: Template, dialect: _Dialect) -> preformatted.Markup | None:
    """Finds the text around a question and its answer; None if that fails."""
    user = {"role": "user", "content": preformatted.QUESTION}
    reply = {"role": "assistant", "content": preformatted.ANSWER}
    system = [{"role": "system", "content": _MARK}] if dialect.system else []

    def render(messages: list[Message]) -> str:
        return template.text([_convert(message, dialect) for message in messages])

    try:
        dialog = _Dialog(template, dialect, [user, reply], Messages())
        documents = dialog.render_documents([])
        unanswered = render([user])
        before_system, found, _ = render([*system, user]).partition(_MARK)
    except UserError:
        return None
    if not documents:
        return None
    return preformatted.infer_markup(
        documents[0],
        unanswered,
        system=before_system if found else "",
        bos=template.special_tokens.get("bos_token") or "",
        eos=template.special_tokens.get("eos_token") or "",
    )


def _convert(message: Message, dialect: _Dialect) -> Message:
    """Returns a normalized message in the form that a template needs."""
    converted = dict(message)
    if dialect.parts:
        converted["content"] = [{"type": "text", "text": message["content"]}]
    if "tool_calls" in message:
        converted["tool_calls"] = []
        for call in message["tool_calls"]:
            function = dict(call["function"])
            if dialect.text_arguments:
                function["arguments"] = format_value(function["arguments"])
            flat = {k: v for k, v in call.items() if k == "id"} | function
            nested = call | {"function": function}
            converted["tool_calls"].append(flat if dialect.flat_calls else nested)
    return converted


def _place_system(
    messages: Sequence[Message], dialect: _Dialect, notes: list[str]
) -> list[Message]:
    """Moves a system prompt that the template would lose into the user's message."""
    turns = list(messages)
    if not dialect.developer or not dialect.system:
        turns = [
            {**m, "role": "system"} if m["role"] == "developer" else m for m in turns
        ]
    if not dialect.system and [m["role"] for m in turns[:2]] == ["system", "user"]:
        texts = [m["content"] for m in turns[:2] if m["content"]]
        turns[:2] = [{**turns[1], "content": "\n\n".join(texts)}]
        notes.append(
            "converted: the system prompt starts the first user message, as the chat"
            " template has no system role"
        )
    return turns


class _Turn(NamedTuple):
    """The conversation up to a response, and the spans of that response."""

    text: str
    spans: Spans


class _Dialog:
    """One conversation under one template."""

    def __init__(
        self,
        template: Template,
        dialect: _Dialect,
        messages: list[Message],
        record: Messages,
    ):
        self._template = template
        self._dialect = dialect
        self._messages = messages
        self._converted = [_convert(message, dialect) for message in messages]
        self._tools = record.tools
        self._values = record.values
        self._lost: dict[tuple[int, int], list[str]] = {}

    def _render(
        self, count: int, changed: Mapping[int, Message] | None = None
    ) -> Conversation:
        """Renders the first `count` messages, with some of them replaced."""
        messages = self._converted[:count]
        for index, message in (changed or {}).items():
            messages[index] = _convert(message, self._dialect)
        return self._template.mark_generation(messages, self._tools, **self._values)

    def render_documents(self, notes: list[str]) -> list[Conversation]:
        """Implements a call of `Renderer`."""
        count = len(self._messages)
        if not count:
            return []
        whole = self._render(count)
        eos = self._template.special_tokens.get("eos_token") or ""
        # Later responses come first, so that earlier ones can join their documents.
        documents: list[tuple[str, list[tuple[int, int]]]] = [(whole, [])]
        checked = count  # the messages from this index on have been checked
        # The rendering, and its number of messages, that the next ones must be in.
        pending: tuple[_Turn, int] | None = None
        for index in reversed(range(count)):
            if self._messages[index]["role"] != "assistant":
                continue
            if (turn := self._accept_turn(index, whole, notes)) is None:
                continue
            for text, spans in documents:
                found = _find_in_document(turn, text, eos)
                if found and (not spans or found[-1][1] <= spans[0][0]):
                    spans[:0] = found
                    break
            else:
                documents.append((turn.text, list(turn.spans)))
            if pending is None and documents[0][1]:
                pending = _Turn(whole, ()), count
            self._check_context(range(index + 1, checked), pending, notes)
            pending = (turn, index + 1)
            checked = index
        if pending is not None:
            self._check_context(range(checked), pending, notes)
            self._check_tools(whole, notes)
        kept = [_make_document(text, spans) for text, spans in documents if spans]
        if len(kept) > 1:
            notes.append(
                "converted: a conversation is several documents, as the chat template"
                " rewrites earlier turns"
            )
        return kept[::-1]

    def _accept_turn(
        self, index: int, whole: Conversation, notes: list[str]
    ) -> _Turn | None:
        """Returns the rendering of the response at `index`, if it goes into the loss.

        Returns None if the response is only context, if the response or its prompt is
        empty, if the template raises an error, or if the template omits the response or
        a message that the response answers. In every case, `notes` receives a line that
        says what became of the response. `whole` is the rendering of the entire
        conversation.
        """
        message = self._messages[index]
        fields = [x for x in _TEXT_FIELDS if not is_blank(message.get(x))]
        if message.get("weight") == 0 or not fields:
            notes.append(AS_CONTEXT if fields else "dropped response: it is empty")
            return None
        if index and all(is_blank(m["content"]) for m in self._messages[:index]):
            notes.append("dropped response: its prompt is empty")
            return None
        try:
            turn = self._locate_turn(index, whole)
        except UserError as error:
            notes.append(f"dropped response: as the last message, {error}")
            notes += [OMITTED_FIELDS[field] for field in fields]
            return None
        answer = "".join(turn.text[start:stop] for start, stop in turn.spans)
        lost = self._find_lost(index, index + 1, turn.text, answer)
        if "content" in lost and self._has_answer_only(index, answer):
            lost[lost.index("content")] = "reasoning_content"
        elif "content" in lost or set(lost) >= set(fields):
            omitted = " and ".join(x for x in fields if x in lost)
            notes.append(f"dropped response: the chat template omits its {omitted}")
            notes += [OMITTED_FIELDS[field] for field in fields if field in lost]
            return None
        if role := self._find_lost_question(index, turn):
            notes.append(
                f"dropped response: the chat template omits the {role} message"
                " before it"
            )
            notes += [OMITTED_FIELDS[field] for field in fields]
            return None
        notes += [_format_lost(field, "assistant") for field in lost]
        notes += [OMITTED_FIELDS[field] for field in lost if field in _TEXT_FIELDS]
        notes.append(IN_THE_LOSS)
        return turn

    def _has_answer_only(self, index: int, answer: str) -> bool:
        """Returns whether the text after a response's inline reasoning is rendered."""
        _, closed, rest = self._messages[index]["content"].rpartition("</think>")
        return bool(closed and rest.strip()) and rest.strip() in answer

    def _locate_turn(self, index: int, whole: Conversation) -> _Turn:
        """Renders the conversation through a response, and finds that response."""
        is_last = index + 1 == len(self._messages)
        after = whole if is_last else self._render(index + 1)
        prompt = None
        if index:  # a template may not accept an empty conversation
            context = self._converted[:index]
            prompt = self._template.text(context, True, self._tools, **self._values)
        if prompt is not None and after.startswith(prompt):
            start = len(prompt)
        else:
            # The generation prompt may open a "<think>" block that the text lacks, or
            # the template renders the history in another way once it has a response.
            marked = {index: {"role": "assistant", "content": _MARK}}
            start = _common_length(after, self._render(index + 1, marked))
            shared = _common_length(after, prompt or "")
            question = self._messages[index - 1]["content"].strip()
            asked = after.rfind(question, 0, start) + len(question) if question else 0
            if prompt and max(asked, start - _MAX_HEADER) <= shared < start:
                start = shared
            if re.match(r"[^<>\s]*>", after[start : start + _MAX_HEADER]):
                # The renderings diverge inside a special token, which must stay whole.
                tag = re.search(
                    r"<[^<>\s]*$", after[max(start - _MAX_HEADER, 0) : start]
                )
                start -= len(tag[0]) if tag else 0
        blocks = tuple(span for span in after.answers if span[1] > start)
        return _Turn(after, blocks or ((start, len(after)),))

    def _find_lost(self, index: int, count: int, text: str, region: str) -> list[str]:
        """Returns the fields of a message that the chat template has failed to render.

        Args:
            index: the message's index in the conversation.
            count: the number of messages, from the first, that were rendered.
            text: the rendering of those messages.
            region: the part of `text` in which the message should appear.
        """
        message = self._messages[index]
        lost = []
        for field, value in message.items():
            if field in _LINK_FIELDS or is_blank(value):
                continue
            if field == "name" and message["role"] == "tool":  # repeats its call's name
                continue
            if isinstance(value, str) and len(value.strip()) >= _DISTINCT:
                if value.strip() in region:
                    continue
            # Templates trim and escape text, so only its words are compared. These may
            # occur by chance, so the rendering must also depend on the field.
            texts = _list_texts(field, value) if field in _TEXT_FIELDS else []
            has_words = all(_has_words(x, region) for x in texts)
            if not (has_words and self._depends_on(index, field, count, text)):
                lost.append(field)
        return lost

    def _depends_on(self, index: int, field: str, count: int, text: str) -> bool:
        """Returns whether the rendering changes with a message's field."""
        message = dict(self._messages[index])
        if isinstance(message[field], str):
            message[field] += _MARK
        else:
            del message[field]
        try:
            return self._render(count, {index: message}) != text
        except UserError:
            return True

    def _find_lost_question(self, index: int, turn: _Turn) -> str | None:
        """Returns the role of a message that the template omits before a response.

        The messages between the response at `index` and the previous response are
        checked, except for system and developer messages. `turn` is the rendering up to
        the response at `index`. Returns None if `turn` has the content of all those
        messages.
        """
        for earlier in reversed(range(index)):
            role = self._messages[earlier]["role"]
            if role == "assistant":
                break
            if role not in ("system", "developer"):
                if "content" in self._find_lost_context(earlier, turn, index + 1):
                    return role
        return None

    def _find_lost_context(self, index: int, turn: _Turn, count: int) -> list[str]:
        if (index, count) not in self._lost:
            region = turn.text[: turn.spans[0][0]] if turn.spans else turn.text
            self._lost[index, count] = self._find_lost(index, count, turn.text, region)
        return self._lost[index, count]

    def _check_context(
        self, indices: range, rendering: tuple[_Turn, int] | None, notes: list[str]
    ) -> None:
        """Notes what a rendering lacks of messages that are not in the loss."""
        for index in indices:
            role = self._messages[index]["role"]
            if rendering is None:
                notes.append("dropped: a message after the last response in the loss")
                continue
            lost = self._find_lost_context(index, *rendering)
            notes += [_format_lost(field, role) for field in lost]

    def _check_tools(self, whole: str, notes: list[str]) -> None:
        """Notes tool schemas and template variables that the template ignores."""
        for name in [*(["tools"] if self._tools else []), *self._values]:
            if name not in self._template.words:
                notes.append(f"dropped: {name}, which the chat template does not use")
                continue
            if name == "tools":
                functions = [tool.get("function") for tool in self._tools]
                names = [x.get("name") for x in functions if isinstance(x, Mapping)]
                if not all(name in whole for name in names if isinstance(name, str)):
                    notes.append("dropped: tools, which the chat template omits")


def _format_lost(field: str, role: str) -> str:
    return f"dropped: the {role}'s {field}, which the chat template omits"


def _common_length(a: str, b: str) -> int:
    return len(os.path.commonprefix([a, b]))


def _list_texts(field: str, value: Any) -> list[str]:
    """Returns the texts that the rendering of a message's field must contain."""
    if field == "tool_calls":
        return [text for call in value for text in _list_strings(call["function"])]
    return re.split("</?think>", value)


def _list_strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _list_strings(item)


def _has_words(text: str, region: str) -> bool:
    """Returns whether the words of `text` occur in order, possibly JSON-escaped."""
    if text.strip() in region or json.dumps(text.strip())[1:-1] in region:
        return True
    position = 0
    for word in re.findall(r"\w+", text):
        if (position := region.find(word, position)) < 0:
            return False
        position += len(word)
    return True


def _find_in_document(turn: _Turn, document: str, eos: str) -> Spans:
    """Locates a response in `document`, the rendering of a longer conversation.

    `turn` is the rendering in which that response is the last message. If `document`
    begins with the same text, the result is the response's spans in `document`. If the
    template has rewritten that text, the result is ().

    Two differences are tolerated. Some templates add `eos` after the last message's own
    end token, and some give only the last message an empty reasoning block.
    """
    *spans, (start, stop) = turn.spans
    text = turn.text[:stop]
    if stop > start and document.startswith(text):
        return turn.spans
    candidates = [(start, text.rstrip())]
    if eos and re.search(r">\s*$", shorter := text.rstrip().removesuffix(eos)):
        candidates.append((start, shorter))
    empty = _EMPTY_REASONING.search(text, max(start - _MAX_HEADER, 0))
    if empty and empty.start() <= start <= empty.end() and not spans:
        candidates.append((empty.start(), text[: empty.start()] + text[empty.end() :]))
    for begin, prefix in candidates:
        if document.startswith(prefix) and len(prefix) > begin:
            return (*spans, (begin, len(prefix)))
    return ()


def _make_document(text: str, spans: list[tuple[int, int]]) -> Conversation:
    document = Conversation(text)
    document.answers = tuple(spans)
    return document
