"""Chooses a model's context window and output limit."""

import dataclasses
from collections.abc import Mapping
from typing import Any

DEFAULT_WINDOW = 32_768
DEFAULT_OUTPUT = 2_048
"""Output tokens of a model about which nothing is known."""
HOSTED_OUTPUT = 4_096
"""Output tokens of a listed model without a listed limit, which may be this low."""
LONG_OUTPUT = 16_384
"""Output tokens of a reasoning model, or on a server that only limits the window."""
MAX_OUTPUT_FRACTION = 0.25
"""Part of the window that the output may take, unless the user sets its limit."""


@dataclasses.dataclass(frozen=True)
class ServedModel:
    """A model's entry in an OpenAI-compatible server's `/models`."""

    window: int | None = None
    output: int | None = None
    owner: str = ""
    """`owned_by`, in which vLLM and llama.cpp name themselves."""


@dataclasses.dataclass(frozen=True)
class TokenLimits:
    """The limits of a model's requests, in tokens."""

    window: int
    output: int
    min_output: int
    """The lowest value to which the dollar budget may reduce `output`."""
    description: str = ""
    """The values and their origins, for the log."""


def parse_served_model(listing: object, name: str) -> ServedModel:
    """Returns what a response of `/models` reports about a model, if anything."""
    rows = _get(listing, "data")
    for row in rows if isinstance(rows, list) else ():
        owner = str(_get(row, "owned_by"))
        # llama.cpp serves its only model under any name.
        if _get(row, "id") != name and not (owner == "llamacpp" and rows == [row]):
            continue
        # vLLM, llama.cpp and OpenRouter. `meta.n_ctx_train` may exceed the window.
        window = _find_count(row, "max_model_len", "meta.n_ctx", "context_length")
        output = _find_count(row, "top_provider.max_completion_tokens")
        return ServedModel(window, output, owner)
    return ServedModel()


def choose_limits(
    window: int | None,
    output: int | None,
    served: ServedModel,
    profile: Mapping[str, Any],
    thinking_tokens: int = 0,
) -> TokenLimits:
    """Chooses a model's context window and output limit, in tokens.

    Each limit comes from the first of these that has one: the user, the server, the
    profile, and a default. An output limit that the user has not set is reduced to at
    most `MAX_OUTPUT_FRACTION` of the window, plus the thinking budget.

    Args:
        window: the user's `--window`, or None.
        output: the user's `--max-new-tokens`, or None.
        served: what the server reports about the model.
        profile: pydantic-ai's profile of the model.
        thinking_tokens: the thinking budget, which counts as output.
    """
    window, window_origin = _select_first(
        (window, "--window"),
        (served.window, "the server"),
        (profile.get("context_window"), "pydantic-ai"),
        (DEFAULT_WINDOW, "default; see --window"),
    )
    min_output = output or thinking_tokens + DEFAULT_OUTPUT
    origin = "--max-new-tokens"
    if output is None:
        guess = HOSTED_OUTPUT if profile.get("context_window") else DEFAULT_OUTPUT
        if served.window or profile.get("supports_thinking"):
            guess = LONG_OUTPUT
        output, origin = _select_first(
            (served.output, "the server"),
            (profile.get("anthropic_max_output_tokens"), "pydantic-ai"),
            (max(guess, min_output), "default; see --max-new-tokens"),
        )
        room = thinking_tokens + int(MAX_OUTPUT_FRACTION * window)
        if output > room:
            output = room
            origin = "limited by the window"
    text = f"window {window} ({window_origin}), output limit {output} ({origin})"
    return TokenLimits(window, output, min(min_output, output), text)


def _select_first(*sources: tuple[int | None, str]) -> tuple[int, str]:
    return next((count, origin) for count, origin in sources if count is not None)


def _find_count(row: object, *paths: str) -> int | None:
    values = (_get(row, path) for path in paths)
    return next((v for v in values if type(v) is int and v > 0), None)


def _get(value: object, path: str) -> object:
    for key in path.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return value
