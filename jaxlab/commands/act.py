"""Lets a trained agent carry out an instruction in a web application."""

import dataclasses
import json
import sys
from pathlib import Path
from typing import Annotated

import tyro

from jaxlab.errors import ConfigError, UserError
from jaxlab.system.files import normalize_path, write_bytes
from jaxlab.system.flags import parse_options, program_name


class InfeasibleError(UserError):
    """The agent declined the instruction."""

    exit_code = 3


@dataclasses.dataclass(frozen=True)
class Options:
    """Lets a trained agent carry out an instruction, and prints each action.

    jaxlab act runs/todo --url http://localhost:8000 'Add the item "Buy milk".'

    The exit code is 0 if the agent finished, 3 if it declined the instruction, and 1 if
    it reached the step limit or you rejected an action. Nothing checks whether it did
    the right thing.
    """

    folder: Annotated[Path, tyro.conf.Positional, tyro.conf.arg(metavar="RUN")]
    """run folder"""
    instruction: Annotated[
        str, tyro.conf.Positional, tyro.conf.arg(metavar="INSTRUCTION")
    ]
    """the goal in words; the agent can type any part of it"""
    url: str
    """the first page; the browser reaches only its origin and those of --origin"""
    origin: tyro.conf.UseAppendAction[tuple[str, ...]] = ()
    """a further origin that the browser may reach, such as https://api.example.org;
    may be repeated"""
    storage_state: Path | None = None
    """a login: a JSON file of cookies and localStorage, in Playwright's format"""
    cookie: tyro.conf.UseAppendAction[tuple[str, ...]] = ()
    """a cookie as NAME=VALUE, such as a session's; may be repeated"""
    save_storage_state: Path | None = None
    """file for the cookies and localStorage at the end, which keeps the data of an
    application without a server; it may be that of --storage-state"""
    max_steps: int | None = None
    """limit on actions, finish included; None: the run's envs.max_steps"""
    confirm: bool = False
    """ask before each action; any answer but y stops the agent"""
    show_browser: bool = False
    """open a visible window"""
    image: Path | None = None
    """PNG file for a screenshot of each step"""
    code: str | None = None
    """Python file that defines or imports the run's custom policy; it is executed"""


def main(arguments: list[str]) -> None:
    """Runs `jaxlab act`; raises UserError unless the agent finishes."""
    options = parse_options(Options, arguments, program_name("act"))
    cookies = dict(map(_parse_cookie, options.cookie))
    target = options.save_storage_state and normalize_path(options.save_storage_state)
    if target and not target.parent.is_dir():
        raise ConfigError(f"the folder of {target} does not exist; create it")
    from jaxlab.rl.acting import act

    result = act(
        options.folder,
        options.url,
        options.instruction,
        storage_state=options.storage_state,
        cookies=cookies,
        origins=options.origin,
        max_steps=options.max_steps,
        confirm=_ask if options.confirm else None,
        show_browser=options.show_browser,
        image=options.image,
        code=options.code,
    )
    if target:
        state = json.dumps(result.storage_state, indent=1)
        write_bytes(target, state.encode(), mode=0o600)  # it may hold a login
    count = len(result.actions)
    if result.outcome == "infeasible":
        done = "its earlier actions are not undone" if count > 1 else "nothing was done"
        raise InfeasibleError(
            f"the agent declined the instruction, and {done}; ask for one of its "
            "tasks, with names as the page spells them"
        )
    if result.outcome == "declined":
        done = "the earlier ones are done" if count else "nothing was done"
        raise UserError(f"action {count + 1} was declined; {done}")
    if result.outcome == "limit":
        raise UserError(
            f"the agent did not finish in {count} actions, which are not undone; word "
            "the instruction as in training, or raise --max-steps"
        )


def _parse_cookie(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise ConfigError("a --cookie has no name; write it as NAME=VALUE")
    return name, value


def _ask(action: str) -> bool:
    print(f"{action}? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().casefold() in ("y", "yes")
