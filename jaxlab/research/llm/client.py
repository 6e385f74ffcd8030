"""Requests an agent's next turn from the rule-based model, a server or a recording.

Live models are pydantic-ai models, called one request at a time; the driver owns
retries, budgets, tool execution and the journal. Every journal is also a recording:
its `reply` events hold the responses, in order.
"""

import asyncio
import contextlib
import dataclasses
import importlib.util
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from jaxlab.config_json import check_secrets
from jaxlab.errors import ConfigError, UserError, format_missing_extra
from jaxlab.research.llm import (
    credentials,
    prompted_tool_calls,
    providers,
    server_compat,
    thinking,
    token_limits,
)
from jaxlab.research.llm.context import DEFAULT_CHARS_PER_TOKEN, count_characters
from jaxlab.research.llm.credentials import is_loopback
from jaxlab.research.llm.truncation import TruncationCheck
from jaxlab.research.storage.journal import Event, read_journal
from jaxlab.research.storage.state import fold_events, parse_calls
from jaxlab.research.types import BudgetSpent, Stopped
from jaxlab.system.files import normalize_path

if TYPE_CHECKING:
    from openai import AsyncOpenAI
    from pydantic_ai.exceptions import ModelHTTPError
    from pydantic_ai.messages import ModelMessage, ModelResponse
    from pydantic_ai.models import Model
    from pydantic_ai.settings import ModelSettings
    from pydantic_ai.tools import ToolDefinition

MAX_RETRY_DELAY_S = 3600.0
"""Longest wait for one turn in a study without a time budget."""
LISTING_TIMEOUT_S = 5.0
RATE_LIMIT_STATUSES = (429, 529)
"""Too many requests, and Anthropic's "overloaded"."""
SECRET_NAME = re.compile(r"SECRET|PASSW|CREDENTIAL|(KEYS?|TOKENS?)(?![A-Z])", re.I)


class ModelFailure(Exception):
    """A request did not produce a usable response."""

    def __init__(
        self,
        text: str,
        retryable: bool,
        too_long: bool = False,
        retry_after: float = 0.0,
        billable: bool = True,
        rate_limited: bool = False,
    ) -> None:
        """Describes the failure and how to recover from it.

        `retryable`: the same request may succeed later, after `retry_after` seconds if
        the server asks for that. `too_long`: a shorter request may succeed.
        `billable`: the provider may have processed the request and charge for it.
        `rate_limited`: waiting helps, so the request counts as no attempt and no turn.
        """
        super().__init__(text)
        self.retryable = retryable
        self.too_long = too_long
        self.retry_after = retry_after
        self.billable = billable
        self.rate_limited = rate_limited


class AccessDenied(ModelFailure):
    """The server rejects the key, the account or the model; the text has the remedy."""

    def __init__(self, text: str) -> None:
        super().__init__(text, retryable=False, billable=False)


class ReplayMiss(UserError):
    """A replay has departed from its recording."""

    exit_code = 4


@dataclasses.dataclass(frozen=True)
class ModelOptions:
    """The choice of model and the options for requests to it."""

    model: str = "rule"
    """rule (no LLM), replay:WORKSPACE, or a pydantic-ai model name such as openai:NAME
    or anthropic:NAME"""
    base_url: str | None = None
    """URL of the server, such as http://127.0.0.1:8000/v1; None: the provider's"""
    key_env: str = ""
    """environment variable that holds this server's API key; empty: the provider's own,
    except for openai: and anthropic: with the URL of another remote host"""
    allow_remote: bool = False
    """allow requests, which quote the study's files, to leave this machine"""
    window: int | None = None
    """context window, in tokens; None: the model's"""
    max_new_tokens: int | None = None
    """maximum output tokens per response; None: the model's"""
    timeout: float = 300.0
    """seconds to wait for a response, or for the next part of a streamed one"""
    attempts: int = 5
    """attempts per turn before the study stops for the user"""
    price: tuple[float, float] | None = None
    """USD per million input and output tokens; None: pydantic-ai's price table"""
    replay: Literal["strict", "order"] = "strict"
    """strict: stop where a call's status, numbers or verdicts differ from the recorded
    ones; order: return the recorded responses in sequence, whatever the results"""
    images: Literal["auto", "no"] = "auto"
    """auto: send pages and figures as images unless the server rejects them; no: send
    text only"""
    temperature: float | None = None
    """sampling temperature; None: the server's default"""
    thinking: str | int = ""
    """thinking budget in tokens, or minimal, low, medium, high or xhigh; empty: the
    model's default"""
    agents: dict[str, dict[str, Any]] = dataclasses.field(
        default_factory=dict, hash=False
    )
    """options of single agents, such as {"writer": {"model": "openai:NAME"}}"""

    @property
    def is_llm(self) -> bool:
        """Whether requests go to a server, and not to the rules or a recording."""
        return self.model != "rule" and not self.model.startswith("replay:")


@dataclasses.dataclass(frozen=True)
class Turn:
    """A model response with its token usage and cost."""

    message: dict[str, Any]
    """The `ModelResponse` as JSON."""
    tokens_in: int
    tokens_out: int
    usd: float


def find_secrets(environment: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the values of variables that look like secrets, for redaction."""
    return tuple(
        value
        for name, value in sorted(environment.items())
        if SECRET_NAME.search(name) and len(value) >= 8 and not value.startswith("/")
    )


class Backend:
    """A model client that adapts to its server's quirks; see `open_backend`."""

    def __init__(
        self,
        options: ModelOptions,
        model: "Model | None",
        client: "AsyncOpenAI | None" = None,
    ) -> None:
        """Takes ownership of `client`, which `close` closes."""
        self.options = options
        self._model = model
        self._runner = asyncio.Runner()
        self._stack = contextlib.AsyncExitStack()
        if model is not None:
            self._runner.run(self._stack.enter_async_context(model))
        if client is not None:
            self._stack.push_async_callback(client.close)
        self.fallbacks: set[str] = set()
        """The workarounds that this server needs; see `server_compat.find_fallback`."""
        self.truncation = TruncationCheck()
        self._has_called_tools = False
        self._key_variable = credentials.find_key_variable(
            options.model, options.base_url, options.key_env
        )
        self._key = os.environ.get(self._key_variable, "").strip()
        self.limits = token_limits.choose_limits(
            options.window, options.max_new_tokens, token_limits.ServedModel(), {}
        )
        self._thinking: dict[str, object] = {}

    def fit_model(self) -> None:
        """Takes the limits and thinking settings from the model; see `check_model`."""
        model = self._model
        assert model is not None
        options = self.options
        served = token_limits.parse_served_model(self._list_models(), model.model_name)
        effort = str(options.thinking)
        self._thinking = thinking.build_settings(effort, model, served.owner)
        budget = thinking.count_tokens(effort, model)
        profile = (
            {**model.profile, "supports_thinking": True} if effort else model.profile
        )
        self.limits = token_limits.choose_limits(
            options.window, options.max_new_tokens, served, profile, budget
        )
        if not budget < self.limits.output < self.limits.window:
            raise ConfigError(
                f"{options.model} has {self.limits.description}; set --max-new-tokens "
                f"above the {budget} tokens of --thinking, and below --window"
            )

    def describe_settings(self) -> str:
        """Returns the limits with their origins, and the options that may not apply."""
        parts = [self.limits.description]
        if self._thinking:
            parts.append(f"thinking {self.options.thinking}")
        if "openai_reasoning_effort" in self._thinking:
            parts[-1] += " (sent as reasoning_effort, which some servers ignore)"
        unsupported = self._model.unsupported_settings if self._model else ()
        if self.options.temperature is not None and "temperature" in unsupported:
            parts.append("no --temperature, which this API lacks")
        return ", ".join(parts)

    def _list_models(self) -> object:
        """Returns the response of the user's OpenAI-compatible server to `/models`."""
        import openai

        options = self.options
        client = getattr(self._model, "client", None)
        if options.base_url is None or not isinstance(client, openai.AsyncOpenAI):
            return None
        with credentials.hide_other_accounts(options.model, options.base_url):
            client = client.with_options(max_retries=0, timeout=LISTING_TIMEOUT_S)
            try:
                return self._runner.run(client.get("/models", cast_to=object))
            except openai.OpenAIError, ValueError, RecursionError:
                return None  # the route is optional; a turn reports a server's failure

    def restore_fallbacks(self, history: Sequence[Event]) -> None:
        """Continues in the format of the study's last request to the same model."""
        for event in history:
            if event.kind == "request" and "fallbacks" in event.data:
                self.fallbacks = {*event.data["fallbacks"].get(self.options.model, ())}
            elif event.kind == "reply":
                self._has_called_tools |= any(parse_calls(event.data["message"]))
        self.fallbacks -= {"no_images", "no_stream"}  # the server may have gained them

    def close(self) -> None:
        """Closes connections and the event loop."""
        self._runner.run(self._stack.aclose())
        self._runner.close()

    def request_turn(
        self,
        messages: Sequence["ModelMessage"],
        tools: Sequence["ToolDefinition"],
        poll: Callable[[], object],
        max_tokens: int | None = None,
    ) -> Turn:
        """Requests one turn. `poll` is called at 10 Hz and may raise to cancel it.

        Raises `ModelFailure` on a server error, invalid data or a timeout.
        """
        max_tokens = max_tokens or self.limits.output
        with credentials.hide_other_accounts(self.options.model, self.options.base_url):
            response = self._runner.run(
                self._request(messages, tools, poll, max_tokens)
            )
        usage = response.usage
        size = count_characters(messages, tools)
        if response.tool_calls:
            self._has_called_tools = True
        elif "prompted_tools" not in self.fallbacks:
            self._check_tools_arrived(messages, response, size)
        if not usage.input_tokens:  # some servers omit usage, which budgets need
            usage.input_tokens = int(size / DEFAULT_CHARS_PER_TOKEN)
        if not usage.output_tokens:
            output_size = count_characters([response], ())
            usage.output_tokens = int(output_size / DEFAULT_CHARS_PER_TOKEN)
        usage.unmeasured_requests = 0
        tokens = usage.input_tokens, usage.output_tokens
        usd = self._cost_usd(response)
        if usd is None:  # usage that the table rejects must not be free
            usd = self.max_cost_usd(usage.input_tokens, max_tokens)
        return Turn(dump_response(response), *tokens, usd or 0.0)

    def _check_tools_arrived(
        self, messages: Sequence["ModelMessage"], response: "ModelResponse", size: int
    ) -> None:
        """Switches to prompted tool calls if the server seems to drop the tools.

        `response` has no tool calls, and `size` is the request's size in characters.
        There are two signs: the server reports too few input tokens for that size, or a
        model on the user's own server has only ever answered in text. After a switch, a
        retryable `ModelFailure` is raised so that the request is sent again.
        """
        tokens = response.usage.input_tokens
        characters = count_characters(messages, ())
        # Hosted APIs keep the tools, and some do not count earlier reasoning as input.
        thinks = any(p.part_kind == "thinking" for m in messages for p in m.parts)
        never_calls = len(messages) > 1 and response.text and not self._has_called_tools
        if not thinks and prompted_tool_calls.dropped_tools(tokens, characters, size):
            evidence = f"the server read {tokens} tokens for {size} characters, so it"
        elif never_calls and self.options.base_url:  # a long prompt hides the deficit
            evidence = "the model answers only in text, so its server may have"
        else:
            return
        self.fallbacks.add("prompted_tools")
        text = f"{evidence} dropped the tools; switching to prompted tool calls"
        raise ModelFailure(text, retryable=True)

    def max_cost_usd(
        self, input_tokens: int, max_tokens: int | None = None
    ) -> float | None:
        """Returns the most that a request can cost, or None if the price is unknown."""
        from pydantic_ai.messages import ModelResponse
        from pydantic_ai.usage import RequestUsage

        usage = RequestUsage(
            input_tokens=input_tokens,
            cache_write_tokens=input_tokens,
            output_tokens=self.limits.output if max_tokens is None else max_tokens,
        )
        return self._cost_usd(ModelResponse([], usage=usage))

    async def _request(self, messages, tools, poll, max_tokens) -> "ModelResponse":
        from pydantic_ai import exceptions
        from pydantic_ai.models import ModelRequestParameters
        from pydantic_ai.output import OutputObjectDefinition

        assert self._model is not None
        fallbacks = self.fallbacks
        prompted = "prompted_tools" in self.fallbacks
        if "max_completion_tokens" in fallbacks:
            server_compat.use_legacy_max_tokens(self._model, False)
        sent = server_compat.assign_call_ids(messages, self._model.system)
        sent = [server_compat.drop_final_reasoning(message) for message in sent]
        if self.options.images == "no" or "no_images" in fallbacks:
            sent = [server_compat.drop_images(message) for message in sent]
        if "alternate_roles" in fallbacks:
            sent = server_compat.alternate_roles(sent)
        if "single_calls" in fallbacks:
            sent = server_compat.split_parallel_calls(sent)
        params = ModelRequestParameters(
            function_tools=list(tools), allow_text_output=True
        )
        if prompted:
            sent = prompted_tool_calls.inline_tools(sent, tools)
            params = ModelRequestParameters()
        if prompted and "no_schema" not in fallbacks:
            schema = prompted_tool_calls.call_schema(tools)
            output = OutputObjectDefinition(schema, "call")
            params = ModelRequestParameters(output_mode="native", output_object=output)
        request = asyncio.ensure_future(self._send(sent, params, max_tokens))
        try:
            while not request.done():
                await asyncio.wait({request}, timeout=0.1)
                if not request.done():
                    poll()
            names = [tool.name for tool in tools]
            response = prompted_tool_calls.parse_tool_calls(
                request.result(), names, prompted
            )
            server_compat.check_argument_depth(response)
            return response
        except Stopped, ModelFailure:
            raise
        except exceptions.ModelHTTPError as error:
            raise self._handle_http_error(error, sent) from None
        except Exception as error:  # a malformed response can raise anything
            text = self._redact_key(f"{type(error).__name__}: {error}")[:300]
            if "Streamed response ended without content" in text:  # it sent plain JSON
                self.fallbacks.add("no_stream")
            misused = isinstance(error, exceptions.UserError)
            unsent = misused or getattr(error, "phase", None) in ("pool", "connect")
            raise ModelFailure(text, not misused, billable=not unsent) from None
        finally:
            if not request.done():
                request.cancel()
                with contextlib.suppress(BaseException):
                    await request

    async def _send(self, messages, params, max_tokens: int) -> "ModelResponse":
        """Returns a response, and streams it from a hosted model if it may be long."""
        from pydantic_ai import direct

        model = self._model
        assert model is not None
        settings = self._settings(model, max_tokens)
        arguments = {"model_settings": settings, "model_request_parameters": params}
        is_hosted = self.options.is_llm and model.system != server_compat.COMPATIBLE
        is_long = max_tokens > token_limits.HOSTED_OUTPUT
        if not (is_hosted and is_long) or "no_stream" in self.fallbacks:
            return await direct.model_request(model, messages, **arguments)
        if "timeout" in settings:  # this one limits only the wait for each event
            settings.pop("request_timeout")
        async with direct.model_request_stream(model, messages, **arguments) as stream:
            async for _ in stream:
                pass
        if stream.get().finish_reason is None:
            raise ModelFailure("the response broke off", retryable=True)
        return stream.get()

    def _settings(self, model: "Model", max_tokens: int) -> "ModelSettings":
        options = self.options
        settings: Any = {
            "max_tokens": max_tokens,
            "temperature": options.temperature,
            "timeout": options.timeout,
            "request_timeout": options.timeout,
            "max_retries": 0,  # the driver retries, and journals every attempt
            "cache": True,
        }
        for name, value in list(settings.items()):
            if value is None or name in model.unsupported_settings:
                del settings[name]
        return settings | self._thinking

    def _handle_http_error(
        self, error: "ModelHTTPError", messages: Sequence["ModelMessage"]
    ) -> ModelFailure:
        """Classifies an HTTP error, and enables any fallback that it calls for."""
        from pydantic_ai import exceptions

        body = self._redact_key(str(error.body))[:2000]
        status = error.status_code
        too_long = isinstance(error, exceptions.ModelContextWindowExceededError)
        too_long = too_long or (status in (400, 413) and "context" in body)
        # OpenAI's answer if one request exceeds the tokens per minute; no wait helps.
        too_long = too_long or (status == 429 and "Request too large" in body)
        transient = status in (408, 409, 425, 429) or status >= 500
        hint = error.provider_retry_hint
        retryable = transient if hint is None else hint
        denial = self._explain_denial(error)
        fallback = server_compat.find_fallback(body, messages, self.fallbacks)
        # A chat template's message follows its traceback.
        body = body if len(body) < 400 else f"{body[:200]} ... {body[-200:]}"
        text = f"HTTP {status}: {body}"
        # A router answers 404 if none of a model's hosts takes tools or images.
        if fallback and (not denial or status == 404):
            self.fallbacks.add(fallback)
            retryable = True
        elif denial:
            return AccessDenied(f"{denial} ({' '.join(text.split())})")
        retry_after = error.retry_after or parse_retry_delay(error.headers or {})
        is_limited = status in RATE_LIMIT_STATUSES and retryable and not too_long
        return ModelFailure(
            text,
            retryable,
            too_long,
            retry_after,
            billable=False,
            rate_limited=is_limited,
        )

    def _explain_denial(self, error: "ModelHTTPError") -> str:
        """Returns the cause and remedy of an error that no retry can fix, or ""."""
        from pydantic_ai import exceptions

        assert self._model is not None
        status = error.status_code
        model = self.options.model
        url = self.options.base_url or self._model.base_url
        server = credentials.format_origin(url) if url else self._model.system
        variable = self._key_variable
        # Without a key, a hosted provider may use a login or a cloud account.
        is_keyless = not variable and self.options.base_url is not None
        key = "a request without an API key" if is_keyless else "the default login"
        key = f"the key in {variable}" if variable else key
        if status == 402 or isinstance(error, exceptions.ModelQuotaExceededError):
            return (
                f"{server} has no credit or quota left for {key}; add some and resume, "
                "or resume with another --key-env or --model"
            )
        if status == 404 or isinstance(error, exceptions.ModelNotFoundError):
            return (
                f"{server} does not know the model {model} or the URL's path; resume "
                "with the right --model or --base-url"
            )
        if status == 403:
            return (
                f"{server} denies access to {model} for {key}; check the account's "
                "permissions and resume, or resume with another --key-env or --model"
            )
        if status != 401 and not isinstance(error, exceptions.ModelAuthenticationError):
            return ""
        if not is_keyless:
            return (
                f"{server} rejected {key}; export a valid key and resume, or name "
                "another variable with --key-env"
            )
        return (
            f"{server} requires an API key, and was sent none; resume with --key-env "
            "and the name of the variable that holds this server's key"
        )

    def _redact_key(self, text: str) -> str:
        """Removes the key from an error, which is also printed; servers may echo it."""
        is_placeholder = len(self._key) < 4
        return text if is_placeholder else text.replace(self._key, "[redacted]")

    def _cost_usd(self, response: "ModelResponse") -> float | None:
        usage = response.usage
        price = self.options.price
        if price is not None:
            surcharge = (providers.CACHE_WRITE_FACTOR - 1) * usage.cache_write_tokens
            cost = (usage.input_tokens + surcharge) * price[0]
            return (cost + usage.output_tokens * price[1]) / 1e6
        if self._model is None or self.options.model == "rule":
            return 0.0
        if self.options.base_url is not None:
            return None
        return providers.look_up_cost(self._model, response)


class ReplayBackend(Backend):
    """A backend that returns each response recorded in a journal once.

    It skips as many as the study's own events, `history`, already hold.
    """

    def __init__(
        self, options: ModelOptions, recorded: Sequence[Event], history: Sequence[Event]
    ) -> None:
        super().__init__(options, None)
        replies = [event.data for event in recorded if event.kind == "reply"]
        self._replies = replies[sum(event.kind == "reply" for event in history) :]
        self._ending = fold_events(recorded).finished

    def take_turn(self) -> Turn:
        """Returns the next recorded turn; `manager.divergence` checks that it fits.

        After the last one, it raises `BudgetSpent` if a limit ended the recording.
        """
        if self._replies:
            reply = self._replies.pop(0)
            usage = reply["usage"]
            return Turn(reply["message"], usage["input"], usage["output"], usage["usd"])
        if self._ending and self._ending["status"] == "budget":
            raise BudgetSpent(self._ending["why"])
        raise ReplayMiss("no recorded responses are left")


def open_backend(
    options: ModelOptions,
    policy: Callable[..., "ModelResponse"],
    history: Sequence[Event] = (),
) -> Backend:
    """Creates the backend that `options` selects.

    `policy` is the rule-based model, for pydantic-ai's `FunctionModel`. A replay skips
    as many replies as the study's own events, `history`, hold. Raises `ConfigError` if
    the model is unknown or `check_options` fails.
    """
    check_options(options)
    kind, _, name = options.model.partition(":")
    if kind == "replay":
        events = read_journal(normalize_path(name) / "journal.jsonl")
        return ReplayBackend(options, events, history)
    if options.model == "rule":
        from pydantic_ai.models.function import FunctionModel

        return Backend(options, FunctionModel(policy, model_name="rule"))
    backend = _connect(options)
    backend.restore_fallbacks(history)
    return backend


def _connect(options: ModelOptions) -> Backend:
    model = providers.open_model(options.model, options.base_url, options.key_env)
    backend = Backend(options, *model)
    try:
        backend.fit_model()
    except ConfigError:
        backend.close()
        raise
    return backend


def check_model(options: ModelOptions, usd_cap: float | None) -> None:
    """Raises `ConfigError` unless the model opens and, under a cap, has a price."""
    check_options(options)
    if not options.is_llm:
        return
    with contextlib.closing(_connect(options)) as backend:
        if usd_cap is not None and backend.max_cost_usd(1) is None:
            raise ConfigError(
                f"--budget usd={usd_cap:g} needs the price of {options.model}, which "
                "is unknown; pass --price IN OUT (USD per million input and output "
                "tokens)"
            )


def check_options(options: ModelOptions) -> None:
    """Raises `ConfigError` for an invalid or disallowed model or a missing extra."""
    if importlib.util.find_spec("pydantic_ai") is None:
        raise ConfigError(format_missing_extra("a study", "research"))
    if not all(0 <= usd < math.inf for usd in options.price or ()):
        raise ConfigError(f"--price {options.price}: pass two amounts of at least 0")
    counts = {"--window": options.window, "--max-new-tokens": options.max_new_tokens}
    for flag, count in counts.items():
        if count is not None and count < 1:
            raise ConfigError(f"{flag} {count}: pass a positive number of tokens")
    if options.model == "rule" and options.thinking != "":
        raise ConfigError("--thinking needs an LLM; pass --model, or --thinking ''")
    kind, _, name = options.model.partition(":")
    if options.model == "rule" or (kind == "replay" and name):
        return
    if not name:
        raise ConfigError(
            f"--model {options.model!r}: use rule, replay:WORKSPACE, or PROVIDER:NAME "
            "such as openai:qwen3 with --base-url"
        )
    check_secrets({"--base-url": options.base_url})
    if options.allow_remote:
        return
    if options.base_url is None:
        raise ConfigError(
            f"--model {options.model} is a remote service: pass --allow-remote to send "
            "it the study's data, or --base-url for a local server"
        )
    if not is_loopback(options.base_url):
        raise ConfigError(
            f"--base-url {options.base_url} is not on this machine: pass "
            "--allow-remote to send it the study's data"
        )


def parse_retry_delay(headers: Mapping[str, str]) -> float:
    """Returns the seconds of a fractional Retry-After, which pydantic-ai ignores."""
    with contextlib.suppress(KeyError, ValueError):
        return max(float(headers["retry-after"]), 0.0)
    return 0.0


def dump_response(response: "ModelResponse") -> dict[str, Any]:
    """Converts a response to JSON, without usage, times or URLs.

    It keeps reasoning, signatures and IDs, which providers require in later requests.
    """
    from pydantic_ai.messages import ModelMessagesTypeAdapter

    (row,) = ModelMessagesTypeAdapter.dump_python([response], mode="json")
    parts = [
        {k: v for k, v in part.items() if v is not None or k == "args"}
        for part in row["parts"]
        if part["part_kind"] in ("text", "thinking", "tool-call")
    ]
    (row["provider_details"] or {}).pop("timestamp", None)
    names = "kind", "model_name", "finish_reason", "provider_name", "provider_details"
    message = {name: row[name] for name in (*names, "canonical_system") if row[name]}
    return message | {"parts": parts}
