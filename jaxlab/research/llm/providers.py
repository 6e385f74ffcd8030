"""Creates the pydantic-ai model that `--model` names, and prices its requests."""

import contextlib
import dataclasses
import inspect
import os
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from jaxlab.errors import ConfigError
from jaxlab.research.llm import credentials
from jaxlab.research.llm.server_compat import COMPATIBLE, use_legacy_max_tokens

if TYPE_CHECKING:
    from openai import AsyncOpenAI
    from pydantic_ai.messages import ModelResponse
    from pydantic_ai.models import Model

NO_KEY = "none"
"""Sent in place of a key, since an SDK without one searches the environment."""
CACHE_WRITE_FACTOR = 1.25
"""Price of a token written to the prompt cache, relative to other input."""


def open_model(
    name: str, base_url: str | None, key_env: str
) -> "tuple[Model, AsyncOpenAI | None]":
    """Returns the model PROVIDER:NAME, and a client for the caller to close, if any.

    The provider selects the API. With `base_url`, `openai` and unknown providers mean
    Chat Completions, which local servers implement. Raises `ConfigError`.
    """
    from pydantic_ai import models

    kind, _, model_name = name.partition(":")
    if key_env and not os.environ.get(key_env):
        raise ConfigError(f"--key-env {key_env}: export this variable with the API key")
    if kind == "litellm" and base_url is None:  # its client would default to OpenAI
        raise ConfigError(f"--model {name}: pass the proxy's address as --base-url")
    variable = credentials.find_key_variable(name, base_url, key_env)
    key = os.environ.get(variable, "").strip() or NO_KEY
    try:
        with credentials.hide_other_accounts(name, base_url):
            if base_url is not None and _means_chat_completions(kind):
                return _open_chat_model(model_name, base_url, key), None
            if base_url is None and not key_env:
                model = models.infer_model(name)
                client = None
            else:
                provider, client = _create_provider(kind, base_url, key)
                model = models.infer_model(name, lambda _: provider)
    except Exception as error:  # each provider raises its own exception types
        hint = f"; for an OpenAI-compatible server, use openai:{model_name}"
        cause = " ".join(str(error).split()) + (hint if base_url else "")
        raise ConfigError(f"--model {name}: {cause}") from None
    return use_legacy_max_tokens(model) if kind == "ollama" else model, client


def _create_provider(
    kind: str, base_url: str | None, key: str
) -> "tuple[Any, AsyncOpenAI | None]":
    """Returns a provider with this key, and the client created for it, if any."""
    from pydantic_ai.providers import gateway, infer_provider_class

    if kind.startswith("gateway/"):  # its class is that of the provider behind it
        upstream = kind.removeprefix("gateway/")
        return gateway.gateway_provider(upstream, api_key=key, base_url=base_url), None
    provider: Any = infer_provider_class(kind)
    parameters = inspect.signature(provider.__init__).parameters
    if base_url is None:
        return provider(**{"token" if "token" in parameters else "api_key": key}), None
    if "openai_client" not in parameters:
        url = base_url.rstrip("/")
        url = url.removesuffix("/v1") if kind == "anthropic" else url  # it adds one
        return provider(base_url=url, api_key=key), None
    from openai import AsyncOpenAI

    client = AsyncOpenAI(base_url=base_url, api_key=key)
    return provider(openai_client=client), client


def _means_chat_completions(kind: str) -> bool:
    from pydantic_ai.providers import infer_provider_class

    try:
        infer_provider_class(kind)
    except ValueError:
        return True
    return kind in ("openai", "openai-chat")


def _open_chat_model(name: str, base_url: str, key: str) -> "Model":
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider
    from pydantic_ai.providers.openai_compatible import OpenAICompatibleProvider

    hook = "validate_completion"  # private in pydantic-ai 2.68
    hook = hook if hasattr(OpenAIChatModel, hook) else f"_{hook}"

    def validate(model: Any, response: Any) -> Any:
        usage = response.usage
        if usage and None in (usage.prompt_tokens, usage.completion_tokens):
            response.usage = None  # treat partial usage as missing
        return getattr(OpenAIChatModel, hook)(model, response)

    lenient: Any = type("Lenient", (OpenAIChatModel,), {hook: validate})
    if (urlsplit(base_url).hostname or "").endswith((".openai.com", ".azure.com")):
        return lenient(name, provider=OpenAIProvider(base_url, key))
    provider = OpenAICompatibleProvider(COMPATIBLE, base_url=base_url, api_key=key)
    return use_legacy_max_tokens(lenient(name, provider=provider))


def look_up_cost(model: "Model", response: "ModelResponse") -> float | None:
    """Returns a response's cost in USD by pydantic-ai's price table; None: unlisted.

    The price is looked up under the model name in the response. A server may answer
    under a name that the table lacks, so the name of the requested model is tried next.
    """
    source = {"provider_name": model.system, "provider_url": model.base_url}
    for name in filter(None, (response.model_name, model.model_name)):
        with contextlib.suppress(LookupError, ValueError):
            named = dataclasses.replace(response, model_name=name, **source)
            return float(named.cost().total_price)
    return None
