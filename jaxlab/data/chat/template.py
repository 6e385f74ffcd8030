"""Renders conversations with a tokenizer's chat template.

Templates are Jinja, as in `transformers`. They ship with checkpoints and are untrusted,
so they run in Jinja's sandbox.
"""

import itertools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

from jaxlab.data.chat.messages import REASONING_FIELDS, Message
from jaxlab.data.tokenizer import ChatText, Tokenizer, token_text
from jaxlab.errors import UserError

_LOOP_COUNTERS = frozenset({"first", "last", "index", "index0"})
_GENERATED = "\0generated\0"
_DICT_NAMES = frozenset(dir(dict))
_PLAIN_FIELDS = frozenset({"role", "content"})


class Conversation(ChatText):
    """A conversation rendered by a chat template."""

    answers: tuple[tuple[int, int], ...] = ()
    """Character spans of the assistant's turns, which the loss covers."""
    plain: bool = False
    """Whether it is a prompt and a completion without a template. These are encoded as
    ordinary text, between BOS and EOS."""
    hashes: tuple[int, int] = (0, 0)
    """`splits.hash_messages` of the record that it comes from."""
    rejected: Conversation | None = None
    """The other conversation, if this is the chosen one of a preference pair."""


def get_chat_template(tokenizer: object) -> str | list[dict[str, str]] | None:
    """Returns the source of the tokenizer's chat template(s), or None."""
    return getattr(tokenizer, "settings", {}).get("chat_template") or None


class Template:
    """A tokenizer's compiled chat template; raises `UserError` if there is none.

    A template that prints the date gets `date`, or else the time of rendering.
    """

    def __init__(self, tokenizer: Tokenizer, date: datetime | None = None) -> None:
        self._date = date
        settings: dict[str, Any] = getattr(tokenizer, "settings", {})
        source = get_chat_template(tokenizer)
        if not source:
            raise UserError("the tokenizer has no chat template")
        named: dict[str, Any] = {"default": source}
        if isinstance(source, list):  # several named templates
            named = {entry["name"]: entry["template"] for entry in source}
        extra_tokens = settings.get("extra_special_tokens")  # `image_token` and such
        settings = settings | (extra_tokens if isinstance(extra_tokens, dict) else {})
        self.special_tokens = {
            name: token_text(value)
            for name, value in settings.items()
            if name.endswith("_token") and isinstance(value, str | dict)
        }
        self._template = _compile(named.get("default", next(iter(named.values()))))
        source = " ".join(named.values())
        # The variables and roles that the template may know.
        self.words = frozenset(re.findall(r"\w+", source))
        # The quoted words, such as the roles that it compares a message's with.
        self.literals = frozenset(re.findall(r"""(?<=['"])[\w-]+(?=['"])""", source))
        with_tools = named.get("tool_use")
        self._tool_template = _compile(with_tools) if with_tools else self._template

    def text(
        self,
        messages: Sequence[Message],
        ask: bool = False,
        tools: Sequence[Mapping[str, Any]] | None = None,
        **values: Any,
    ) -> ChatText:
        """Renders a conversation.

        Args:
            messages: the conversation.
            ask: whether to append the generation prompt (`add_generation_prompt`).
            tools: JSON schemas of the tools that the assistant may call.
            values: further template variables, such as `enable_thinking=False`.

        Raises:
            UserError: the template rejects the conversation.
        """
        return ChatText("".join(self._render_parts(messages, ask, tools, values)))

    def mark_generation(
        self,
        messages: Sequence[Message],
        tools: Sequence[Mapping[str, Any]] | None = None,
        **values: Any,
    ) -> Conversation:
        """Renders a conversation; `answers` are its `{% generation %}` blocks."""
        parts = self._render_parts(messages, False, tools, values)
        rendered = Conversation("".join(parts))
        if len(parts) > 1:
            pairs = itertools.pairwise([0, *itertools.accumulate(map(len, parts))])
            rendered.answers = tuple(itertools.islice(pairs, 1, None, 2))
        return rendered

    def _render_parts(
        self, messages: Sequence[Message], ask: bool, tools: Any, values: dict[str, Any]
    ) -> list[str]:
        """Renders alternating parts; those at odd indices are `generation` blocks."""
        template = self._tool_template if tools is not None else self._template
        context = {"tools": tools, "documents": None, **self.special_tokens, **values}
        context.setdefault("strftime_now", self._format_date)
        turns = [_alias_reasoning(message) for message in messages]
        try:
            text = template.render(messages=turns, add_generation_prompt=ask, **context)
        except Exception as error:  # a template is a program, and can raise anything
            raise UserError(f"the chat template rejected it: {error}") from None
        return text.split(_GENERATED)

    def _format_date(self, form: str) -> str:
        return (self._date or datetime.now()).strftime(form)


def _alias_reasoning(message: Message) -> dict[str, Any]:
    """Drops null fields and exposes reasoning under the names that templates use."""
    if type(message) is dict and message.keys() == _PLAIN_FIELDS:
        if None not in message.values():
            return message
    fields = {field: value for field, value in message.items() if value is not None}
    reasoning = next((fields[key] for key in REASONING_FIELDS if key in fields), None)
    if reasoning is None:
        return fields
    return {"thinking": reasoning, **fields, "reasoning_content": reasoning}


def _compile(source: str) -> Any:
    from jinja2 import TemplateError

    try:
        template = _make_environment().from_string(source)
    except TemplateError as error:
        raise UserError(f"the tokenizer's chat template is invalid: {error}") from None
    # Each rendering copies the globals, which is slow while they are a ChainMap.
    template.globals = dict(template.globals)
    return template


def _make_environment() -> Any:
    """Returns a Jinja sandbox with the helpers that `transformers` gives templates."""
    from jinja2 import TemplateError, nodes
    from jinja2.ext import Extension, loopcontrols
    from jinja2.runtime import LoopContext
    from jinja2.sandbox import ImmutableSandboxedEnvironment

    class Sandbox(ImmutableSandboxedEnvironment):
        def getattr(self, obj: Any, attribute: str) -> Any:
            # The checks take half of a rendering's time, and these always pass them.
            if type(obj) is LoopContext and attribute in _LOOP_COUNTERS:
                return getattr(obj, attribute)
            if type(obj) is dict and attribute in obj and attribute not in _DICT_NAMES:
                return obj[attribute]
            return super().getattr(obj, attribute)

    class Generation(Extension):
        """The tag `{% generation %}`, which marks assistant turns."""

        tags = {"generation"}

        def parse(self, parser: Any) -> Any:
            line = next(parser.stream).lineno
            body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
            call = self.call_method("mark")
            return nodes.CallBlock(call, [], [], body).set_lineno(line)

        def mark(self, caller: Callable[[], str]) -> str:
            return f"{_GENERATED}{caller()}{_GENERATED}"

    def raise_exception(message: str) -> None:
        raise TemplateError(message)

    def as_json(
        value: object,
        ensure_ascii: bool = False,
        indent: int | None = None,
        separators: Any = None,
        sort_keys: bool = False,
    ) -> str:
        return json.dumps(
            value,
            ensure_ascii=ensure_ascii,
            indent=indent,
            separators=separators,
            sort_keys=sort_keys,
        )

    environment = Sandbox(
        trim_blocks=True,
        lstrip_blocks=True,
        extensions=[loopcontrols, Generation],
    )
    environment.filters["tojson"] = as_json
    environment.globals["raise_exception"] = raise_exception
    return environment
