"""Decides which API key and account headers a model's server receives.

A key goes to its own provider, to a server on this machine, or to the server for which
`--key-env` names it.
"""

import contextlib
import ipaddress
import os
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

from jaxlab.errors import ConfigError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
_API_DOMAINS = {"openai": ".openai.com", "anthropic": ".anthropic.com"}
_API_SUFFIXES = "chat", "responses", "decisions", "interactions"
_KEY_VARIABLES = {
    "alibaba": ("ALIBABA_API_KEY", "DASHSCOPE_API_KEY"),
    "azure": ("AZURE_OPENAI_API_KEY", "AZURE_API_KEY"),
    "bedrock": ("AWS_BEARER_TOKEN_BEDROCK",),
    "bedrock-mantle": ("AWS_BEARER_TOKEN_BEDROCK",),
    "cohere": ("CO_API_KEY",),
    "gateway": ("PYDANTIC_AI_GATEWAY_API_KEY", "PAIG_API_KEY"),
    "github-copilot": (
        "GITHUB_COPILOT_API_KEY",
        "GITHUB_COPILOT_API_TOKEN",
        "COPILOT_GITHUB_TOKEN",
    ),
    "google": ("GOOGLE_API_KEY", "GEMINI_API_KEY"),
    "google-cloud": ("GOOGLE_API_KEY", "GEMINI_API_KEY"),
    "heroku": ("HEROKU_INFERENCE_KEY", "HEROKU_API_KEY"),
    "huggingface": ("HF_TOKEN", "HUGGINGFACE_API_KEY"),
    "snowflake": ("SNOWFLAKE_TOKEN", "SNOWFLAKE_API_KEY"),
    "vercel": ("VERCEL_AI_GATEWAY_API_KEY", "VERCEL_OIDC_TOKEN", "VERCEL_API_KEY"),
}
"""The providers whose key is not only in PROVIDER_API_KEY, in order of precedence."""
_SDK_VARIABLES = {
    "openai": (
        "OPENAI_API_KEY",
        "OPENAI_ADMIN_KEY",
        "OPENAI_ORG_ID",
        "OPENAI_PROJECT_ID",
        "OPENAI_CUSTOM_HEADERS",
    ),
    "anthropic": (
        "ANTHROPIC_API_KEY",
        "ANTHROPIC_AUTH_TOKEN",
        "ANTHROPIC_CUSTOM_HEADERS",
    ),
}
"""The variables that an SDK turns into headers, whichever server it is pointed at."""


def is_loopback(url: str) -> bool:
    """Returns whether a URL's host is `localhost` or a loopback IP address."""
    host = urlsplit(url).hostname or ""
    if host == "localhost":
        return True
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return False


def parse_provider(model: str) -> str:
    """Returns the provider of PROVIDER:NAME, without the choice among its APIs."""
    prefix = model.partition(":")[0].partition("/")[0]
    provider, _, suffix = prefix.rpartition("-")
    return provider if suffix in _API_SUFFIXES else prefix


def format_origin(url: str | None) -> str:
    """Returns a URL's scheme, host and port, without a user name or password."""
    parts = urlsplit(url or "")
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}".lower()


def find_key_variable(model: str, base_url: str | None, key_env: str) -> str:
    """Returns the variable whose key the server receives, or "" if there is none."""
    if key_env:
        return key_env
    provider = parse_provider(model)
    if not _is_own_server(provider, base_url) and not is_loopback(base_url or ""):
        return ""
    usual = f"{provider.upper().replace('-', '_')}_API_KEY"
    names = _KEY_VARIABLES.get(provider, (usual,))
    return next((name for name in names if os.environ.get(name)), "")


@contextlib.contextmanager
def hide_other_accounts(model: str, base_url: str | None) -> Iterator[None]:
    """Removes the SDKs' variables that are not meant for this server, during the block.

    Most providers use OpenAI's SDK, which has no switch for these variables, and reads
    them again whenever a client is copied for a request.
    """
    hidden = {}
    for provider, names in _SDK_VARIABLES.items():
        if provider != parse_provider(model) or not _is_own_server(provider, base_url):
            hidden |= {n: os.environ.pop(n) for n in names if n in os.environ}
    try:
        yield
    finally:
        os.environ.update(hidden)


def merge_model_options(
    stored: Mapping[str, Any], flags: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns a study's stored model options, overridden by those of new flags.

    If the server changes, the stored `key_env` is dropped with a warning, unless the
    flags repeat it. So an API key is not sent to a server that it was not meant for.

    Raises:
        ConfigError: the provider changes, and it is unclear whether the server does.
    """
    merged = {**stored, **flags}
    old_url = stored.get("base_url")
    new_url = merged.get("base_url") or None
    merged["base_url"] = new_url
    old_provider = parse_provider(stored.get("model", "rule"))
    new_provider = parse_provider(merged.get("model", "rule"))
    if new_provider in ("rule", "replay"):
        return merged
    is_other_provider = old_provider not in (new_provider, "rule", "replay")
    if is_other_provider and old_url and "base_url" not in flags:
        raise ConfigError(
            f"--model {merged['model']} changes the provider of a study whose server "
            f"is {format_origin(old_url)}; repeat --base-url to send the requests and "
            "the new provider's key there, or pass --base-url '' for the provider's own"
        )
    old_server = format_origin(old_url) if old_url else old_provider
    new_server = format_origin(new_url) if new_url else new_provider
    if old_server != new_server and stored.get("key_env") and "key_env" not in flags:
        logger.warning(
            f"{stored['key_env']} was named for {old_server}, so {new_server} does not "
            f"receive it; pass --key-env {stored['key_env']} if it should"
        )
        merged["key_env"] = ""
    return merged


def _is_own_server(provider: str, base_url: str | None) -> bool:
    """Returns whether a URL is the provider's, or the one in its PROVIDER_BASE_URL."""
    if base_url is None:
        return True
    parts = urlsplit(base_url)
    domain = _API_DOMAINS.get(provider)
    if domain and parts.scheme == "https" and (parts.hostname or "").endswith(domain):
        return True
    configured = os.environ.get(f"{provider.upper().replace('-', '_')}_BASE_URL")
    return bool(configured) and format_origin(configured) == format_origin(base_url)
