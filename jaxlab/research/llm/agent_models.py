"""Assigns each agent its model, and opens one backend for each distinct model."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from jaxlab.errors import ConfigError
from jaxlab.research.llm import client, credentials
from jaxlab.research.llm.client import Backend, ModelOptions
from jaxlab.research.storage.journal import Event
from jaxlab.research.types import AgentSpec
from jaxlab.system import logs

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelResponse

logger = logs.get_logger(__name__)
_MODEL_FIELDS = ("window", "max_new_tokens", "price", "thinking")
"""Options that describe one model, so that another does not inherit them."""
_FIELDS = ("model", "base_url", "key_env", "timeout", "images", "temperature")
_FIELDS += _MODEL_FIELDS


def parse_flags(
    items: Sequence[str], stored: Mapping[str, Mapping[str, Any]]
) -> dict[str, dict[str, Any]]:
    """Returns `stored` with the items AGENT=MODEL and AGENT.OPTION=VALUE.

    Naming an agent's model discards its stored options, such as another server's key.
    """
    given: dict[str, dict[str, Any]] = {}
    for item in items:
        name, separator, value = item.partition("=")
        if not separator:
            raise ConfigError(
                f"--agent-model {item!r}: expected AGENT=MODEL or AGENT.OPTION=VALUE"
            )
        agent, _, field = name.partition(".")
        field = field.replace("-", "_") or "model"
        parsed = value.split(",") if field == "price" else value
        given.setdefault(agent, {})[field] = parsed
    merged = {agent: dict(row) for agent, row in stored.items()}
    for agent, row in given.items():
        kept = {} if "model" in row else merged.get(agent, {})
        if "base_url" in row:
            kept.pop("key_env", None)
        merged[agent] = kept | row
    return merged


def assign_models(
    options: ModelOptions, agents: Mapping[str, AgentSpec]
) -> dict[str, ModelOptions]:
    """Returns each agent's options; `ConfigError` for an unknown agent or option."""
    if options.model.startswith("replay:"):  # the recording has every agent's responses
        return dict.fromkeys(agents, options)
    for name in options.agents.keys() - agents.keys():
        raise ConfigError(f"--agent-model {name}: the agents are {', '.join(agents)}")
    assigned = {}
    for name, spec in agents.items():
        own = options.agents.get(name, {})
        if spec.model and "model" not in own:
            if options.model != "rule":
                own = own | {"model": spec.model}
            else:
                logger.warning(
                    f"warning: agent {name} asks for {spec.model}, but this study uses "
                    f"{options.model}; pass --agent-model {name}={spec.model}"
                )
        assigned[name] = _derive_options(options, name, own)
    return assigned


def _derive_options(
    study: ModelOptions, agent: str, own: Mapping[str, Any]
) -> ModelOptions:
    """Returns an agent's model options: the study's, overridden by the agent's `own`.

    The study's API key (`key_env`) is inherited only if the agent uses the same
    provider and server. The `_MODEL_FIELDS` are inherited only if it uses the same
    model on the same server. Raises `ConfigError` for an unknown or invalid option.
    """
    from pydantic import TypeAdapter, ValidationError

    study = dataclasses.replace(study, agents={})
    if not own:
        return study
    for field in own.keys() - set(_FIELDS):
        names = ", ".join(_FIELDS)
        raise ConfigError(f"--agent-model {agent}.{field}: the options are {names}")
    model = own.get("model", study.model)
    if model.startswith("replay:"):
        raise ConfigError(f"--agent-model {agent}={model}: pass a replay as --model")
    provider = credentials.parse_provider(model)
    is_same_provider = provider == credentials.parse_provider(study.model)
    url = own.get("base_url", study.base_url if is_same_provider else None) or None
    if own.get("key_env") and "base_url" not in own and url:
        # Otherwise `resume --base-url` would redirect this key.
        raise ConfigError(
            f"--agent-model {agent}.key_env: also pass {agent}.base_url, the server "
            "that may receive this key"
        )
    if own.get("key_env") and "model" not in own:
        raise ConfigError(f"--agent-model {agent}.key_env: also pass {agent}=MODEL")
    inherited = dataclasses.asdict(study)
    if not is_same_provider or url != study.base_url:
        del inherited["key_env"]
    if (model, url) != (study.model, study.base_url):
        inherited = {k: v for k, v in inherited.items() if k not in _MODEL_FIELDS}
    fields = {**inherited, **own, "base_url": url}
    try:
        return TypeAdapter(ModelOptions).validate_python(fields)
    except ValidationError as error:
        first = error.errors()[0]
        setting = f"{agent}.{first['loc'][0]}={first['input']}"
        raise ConfigError(f"--agent-model {setting}: {first['msg']}") from None


def check_models(
    study: ModelOptions, assigned: Mapping[str, ModelOptions], usd_cap: float | None
) -> None:
    """Raises `ConfigError` unless each model passes `client.check_model`."""
    for options, agents in _group_agents(assigned).items():
        try:
            client.check_model(options, usd_cap)
        except ConfigError as error:
            if dataclasses.replace(options, agents=study.agents) == study:
                raise
            raise ConfigError(
                f"agent {agents[0]}: {error} (its own options are set by --agent-model "
                f"{agents[0]}.OPTION=VALUE)"
            ) from None


@contextlib.contextmanager
def open_backends(
    assigned: Mapping[str, ModelOptions],
    policy: Callable[..., "ModelResponse"],
    history: Sequence[Event],
) -> Iterator[dict[str, Backend]]:
    """Yields each agent's backend, and logs the limits of each LLM."""
    backends = {}
    groups = _group_agents(assigned)
    with contextlib.ExitStack() as stack:
        for options, agents in groups.items():
            own = [e for e in history if e.agent in agents or len(groups) == 1]
            backend = client.open_backend(options, policy, own)
            stack.callback(backend.close)
            backends |= dict.fromkeys(agents, backend)
            if options.is_llm:
                users = f" for {', '.join(agents)}" if len(groups) > 1 else ""
                logger.info(f"{options.model}{users}: {backend.describe_settings()}")
        yield backends


def _group_agents(
    assigned: Mapping[str, ModelOptions],
) -> dict[ModelOptions, list[str]]:
    groups: dict[ModelOptions, list[str]] = {}
    for agent, options in assigned.items():
        groups.setdefault(options, []).append(agent)
    return groups
