"""Creates the environments that a run's configuration describes."""

from typing import Any

import gymnasium

import jaxlab.rl.envs  # noqa: F401 (registers the built-in environments)
from jaxlab.errors import ConfigError
from jaxlab.rl.config import Envs


def make_env(envs: Envs) -> Any:
    """Creates one gymnasium environment, wrapped to have the spaces of `envs.api`.

    Raises ConfigError if the id is unknown, or its spaces are unsupported.
    """
    from jaxlab.rl.envs.web.labels import ListLabels
    from jaxlab.rl.envs.wrappers.screen import make_adapted_env

    arguments, first_task = envs.arguments, envs.tasks[0]
    try:
        env = make_adapted_env(
            envs.id, arguments, first_task, envs.size, envs.returns, envs.tokens
        )
    except ModuleNotFoundError as error:
        hint = "set PYTHONPATH=FOLDER to search another folder for modules"
        raise ConfigError(f"envs.id {envs.id}: {error}; {hint}") from error
    except (gymnasium.error.Error, ImportError, ConfigError) as error:
        raise ConfigError(f"envs.id {envs.id}: {error}") from error
    return wrap_with_tokenizer(ListLabels(env) if envs.labels else env, envs)


def wrap_with_tokenizer(env: gymnasium.Env, envs: Envs) -> gymnasium.Env:
    """Wraps an environment to tokenize instructions with `envs.tokenizer`, if set."""
    if envs.tokenizer is None:
        return env
    from jaxlab.rl.envs.wrappers.tokenize import TokenizeInstruction

    return TokenizeInstruction(env, envs.tokenizer, envs.tokens)
