"""Serves one environment on an inherited socket: `python server.py DESCRIPTOR`.

It begins with an empty message. A request is the name of a method of `Server`, with
its arguments, and the reply holds a "result" or an "error". The environment is closed
when the socket is, and on SIGTERM.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import signal
import socket
import sys
import traceback
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING or __package__:
    from jaxlab.rl.envs.bridge import protocol
else:
    import protocol

    del sys.path[0], sys.modules["protocol"]  # the user's modules may have our names

_NO_SEED = (
    "warning: the environment takes no seed, so the rollouts of a group may get "
    "different problems; wrap it in a class whose reset(seed, options) applies one"
)
_SPACE_FIELDS = {
    "Box": ("low", "high"),
    "Discrete": ("n", "start"),
    "MultiBinary": ("n",),
    "MultiDiscrete": ("nvec", "start"),
    "Text": ("max_length", "min_length"),
}


class Server:
    """An environment of gymnasium or of any version of gym, with gymnasium's API."""

    env: Any = None
    _has_warned = False

    @property
    def unwrapped(self) -> Any:
        """The environment without its wrappers."""
        return getattr(self.env, "unwrapped", self.env)

    def create(self, name: str, arguments: dict[str, Any]) -> None:
        """Creates the environment from an id, `module:id` or `module:factory`."""
        module_name, _, name = name.rpartition(":")
        module = importlib.import_module(module_name) if module_name else None
        factory = getattr(module, name, None)
        if callable(factory):
            self.env = factory(**arguments)
        else:
            self.env = _make_registered(name, arguments)

    def describe(self) -> dict[str, Any]:
        """Returns the spaces, and what else does not change."""
        env = self.env
        metadata = getattr(env, "metadata", {})
        modes = metadata.get("render_modes") or metadata.get("render.modes") or ()
        mode = getattr(env, "render_mode", None)
        if "rgb_array" in modes and _takes(self.unwrapped.render, "mode"):
            mode = "rgb_array"
        names = [n for n in ("observation_space", "action_space") if hasattr(env, n)]
        spec = getattr(env, "spec", None)
        return {
            "spaces": {name: _describe_space(getattr(env, name)) for name in names},
            "render_modes": list(modes),
            "render_mode": mode,
            "max_episode_steps": getattr(spec, "max_episode_steps", None),
            "takes_task": _takes(type(self.unwrapped).__init__, "task"),
        }

    def reset(self, seed: int | None, options: dict[str, Any] | None) -> Any:
        """Returns the first observation and `info`."""
        reset = self._find_reset()
        offered = {"seed": seed, "options": options}
        arguments = {k: v for k, v in offered.items() if _accepts(reset, **{k: v})}
        if seed is not None and not _takes(reset, "seed"):
            if _accepts(getattr(self.unwrapped, "seed", None), seed):
                self.env.seed(seed)
            elif "seed" not in arguments and not self._has_warned:
                self._has_warned = True
                print(_NO_SEED, file=sys.stderr)
        result = self.env.reset(**arguments)
        return result if self._has_info(result) else (result, {})

    def step(self, action: Any) -> Any:
        """Returns the observation, reward, terminated, truncated and `info`."""
        result = self.env.step(action)
        if len(result) != 4:
            return result
        observation, reward, done, info = result
        truncated = bool(done and info.get("TimeLimit.truncated"))
        return observation, reward, done and not truncated, truncated, info

    def render(self) -> Any:
        """Returns the environment's image."""
        if _takes(self.unwrapped.render, "mode"):
            return self.env.render(mode="rgb_array")
        return self.env.render()

    def look_up(self, name: str) -> dict[str, Any]:
        """Returns an attribute's "value", or that it is a "method" of no arguments."""
        if not hasattr(self.unwrapped, name):
            return {}
        value = getattr(self.unwrapped, name)
        if not callable(value):
            return {"value": value}
        return {"method": True} if _accepts(value) else {}

    def call(self, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
        """Calls a method of the unwrapped environment."""
        return getattr(self.unwrapped, name)(*args, **kwargs)

    def _find_reset(self) -> Any:
        """Returns the `reset` method whose signature shows which arguments to pass.

        That is the outermost `reset`, except that wrappers which accept a seed only
        through `**kwargs` are skipped. Such a wrapper merely passes the seed on,
        perhaps to a `reset` that takes none.
        """
        env = self.env
        while env is not self.unwrapped:
            if _takes(env.reset, "seed") or not _accepts(env.reset, seed=0):
                break
            env = getattr(env, "env", self.unwrapped)
        return env.reset

    def _has_info(self, result: Any) -> bool:
        """Returns whether `reset` gave `info` too, which it does since gym 0.26."""
        if not isinstance(result, tuple) or len(result) != 2:
            return False
        space: Any = getattr(self.env, "observation_space", None)
        is_observation = _describe_space(space)[0] == "Tuple" and space.contains(result)
        return not is_observation


def _accepts(function: Any, *args: object, **kwargs: object) -> bool:
    try:
        inspect.signature(function).bind(*args, **kwargs)
    except (TypeError, ValueError):
        return False
    return True


def _takes(function: Any, parameter: str) -> bool:
    return parameter in inspect.signature(function).parameters


def _make_registered(name: str, arguments: dict[str, Any]) -> Any:
    """Creates an environment with the first library that knows its id."""
    reasons = []
    for library_name in filter(importlib.util.find_spec, ("gymnasium", "gym")):
        library = importlib.import_module(library_name)
        try:
            return library.make(name, **arguments)
        except library.error.Error as error:
            reasons.append(f"{library_name}: {error}")
    if not reasons:
        raise ImportError("neither gymnasium nor gym is installed")
    raise ImportError(f"{' '.join(reasons)} PACKAGE:ID imports a package first")


def _describe_space(space: Any) -> tuple[str, Any]:
    """Returns the name of a space's standard class, and its fields or subspaces."""
    for base in type(space).__mro__:
        kind = base.__name__
        if kind == "Dict":
            return kind, [(k, _describe_space(v)) for k, v in space.spaces.items()]
        if kind == "Tuple":
            return kind, [_describe_space(child) for child in space.spaces]
        if kind in _SPACE_FIELDS:
            names = [name for name in _SPACE_FIELDS[kind] if hasattr(space, name)]
            return kind, {name: getattr(space, name) for name in names}
    return "Space", {}


def _answer_request(server: Server, connection: socket.socket) -> None:
    method, *arguments = protocol.receive(connection)
    try:
        protocol.send(connection, {"result": getattr(server, method)(*arguments)})
    except Exception as error:
        classes = [base.__name__ for base in type(error).__mro__]
        details = classes, str(error), traceback.format_exc()
        protocol.send(connection, {"error": details})


def _ignore_sigterm() -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)  # children would inherit SIG_IGN


def _exit_once(*_: object) -> None:
    _ignore_sigterm()
    sys.exit(128 + signal.SIGTERM)


def _serve(server: Server, connection: socket.socket) -> None:
    """Answers requests; SIGTERM interrupts all but the first, which is `create`.

    A constructor that was interrupted would leave nothing to close.
    """
    _ignore_sigterm()
    try:
        protocol.send(connection, None)
        _answer_request(server, connection)
        signal.signal(signal.SIGTERM, _exit_once)
        while True:
            _answer_request(server, connection)
    except (EOFError, ConnectionError):
        pass
    finally:
        _ignore_sigterm()


def main() -> None:
    """Serves the socket that the command line names."""
    connection = socket.socket(fileno=int(sys.argv.pop()))
    connection.set_inheritable(False)
    server = Server()
    try:
        _serve(server, connection)
    finally:
        if hasattr(server.env, "close"):
            server.env.close()


if __name__ == "__main__":
    main()
