"""Translates `--thinking` into the request settings that a model's API has for it."""

from typing import TYPE_CHECKING

from jaxlab.errors import ConfigError
from jaxlab.research.llm.server_compat import COMPATIBLE

if TYPE_CHECKING:
    from pydantic_ai.models import Model

LEVELS = ("minimal", "low", "medium", "high", "xhigh")
MIN_ANTHROPIC_TOKENS = 1_024
_BUDGET_FIELDS = {"vllm": "thinking_token_budget", "llamacpp": "thinking_budget_tokens"}


def build_settings(thinking: str, model: "Model", owner: str) -> dict[str, object]:
    """Returns the settings for a level or a number of tokens; `owner` names the server.

    Raises `ConfigError` if the model would ignore or reject them.
    """
    if not thinking:
        return {}
    levels = ", ".join(LEVELS)
    if not thinking.isdecimal() and thinking not in LEVELS:
        raise ConfigError(f"--thinking {thinking}: pass tokens, or one of {levels}")
    if model.system != COMPATIBLE and not model.profile.get("supports_thinking"):
        if owner not in _BUDGET_FIELDS or thinking in LEVELS:
            raise ConfigError(
                f"--thinking {thinking}: {model.model_name} has no known setting for "
                "it; pass --thinking '', or choose another model"
            )
    if thinking in LEVELS:
        # pydantic-ai drops its own setting for a model that it does not know.
        is_unknown = model.system == COMPATIBLE
        return {"openai_reasoning_effort" if is_unknown else "thinking": thinking}
    tokens = int(thinking)
    if owner in _BUDGET_FIELDS:
        return {"extra_body": {_BUDGET_FIELDS[owner]: tokens}}
    only_levels = model.profile.get("anthropic_disallows_budget_thinking")
    if model.system != "anthropic" or only_levels:
        raise ConfigError(
            f"--thinking {thinking}: {model.model_name} has no known budget in tokens; "
            f"pass one of {levels}"
        )
    if tokens < MIN_ANTHROPIC_TOKENS:
        raise ConfigError(f"--thinking {tokens}: pass at least {MIN_ANTHROPIC_TOKENS}")
    return {"anthropic_thinking": {"type": "enabled", "budget_tokens": tokens}}


def count_tokens(thinking: str, model: "Model") -> int:
    """Returns the thinking budget, which the output limit must exceed; 0: none."""
    from pydantic_ai.profiles.anthropic import ANTHROPIC_THINKING_BUDGET_MAP

    if thinking.isdecimal():
        return int(thinking)
    is_adaptive = model.profile.get("anthropic_supports_adaptive_thinking")
    if model.system == "anthropic" and thinking in LEVELS and not is_adaptive:
        return ANTHROPIC_THINKING_BUDGET_MAP[thinking]
    return 0
