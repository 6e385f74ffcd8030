"""Lets a trained agent carry out a task or free text in a web application."""

import dataclasses
import json
from pathlib import Path
from typing import Annotated

import tyro

from jaxlab.errors import ConfigError, UserError
from jaxlab.system.files import normalize_path, write_bytes
from jaxlab.system.flags import parse_options, program_name


class InfeasibleError(UserError):
    """The task is not feasible, or the agent declined the instruction."""

    exit_code = 3


class UnchangedError(UserError):
    """The task's check does not hold, and nothing has changed."""

    exit_code = 4


class HarmError(UserError):
    """The task's check does not hold, and the data has changed."""

    exit_code = 5


@dataclasses.dataclass(frozen=True)
class Options:
    """Lets a trained agent carry out a task or free text, and prints each action.

    jaxlab act runs/todo add --title milk --code todo_tasks.py --url http://localhost:8000

    A task's function in --code gets all other flags as its arguments, and all that
    follow `--`. The exit code is 0 only if the task's check holds. It is 3 if the task
    is infeasible, 4 if it failed and nothing changed, and 5 after a wrong change.

    jaxlab act runs/todo --url http://localhost:8000 'Add the item "Buy milk".'

    Nothing checks free text, so it asks before each action, and needs a terminal or
    --yes. The exit code is 0 if the agent finished, 3 if it declined the instruction,
    and 1 if it reached the step limit or you rejected an action.
    """

    folder: Annotated[Path, tyro.conf.Positional, tyro.conf.arg(metavar="RUN")]
    """run folder"""
    instruction: Annotated[
        str, tyro.conf.Positional, tyro.conf.arg(metavar="INSTRUCTION")
    ]
    """the name of a task; or the goal in words, of which the agent can type any part"""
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
    """ask before each action of a named task too; any answer but y stops the agent"""
    yes: bool = False
    """carry out free text without asking, although nothing checks it"""
    show_browser: bool = False
    """open a visible window"""
    image: Path | None = None
    """PNG file for a screenshot of each step"""
    code: str | None = None
    """Python file that defines or imports the tasks' functions, and any custom policy;
    it is executed"""


def main(arguments: list[str]) -> None:
    """Runs `jaxlab act`; raises UserError unless the task is solved, or finished."""
    options, task_arguments = _parse_arguments(arguments)
    cookies = dict(map(_parse_cookie, options.cookie))
    target = options.save_storage_state and normalize_path(options.save_storage_state)
    if target and not target.parent.is_dir():
        raise ConfigError(f"the folder of {target} does not exist; create it")
    from jaxlab.rl.acting import act, ask_on_terminal

    result = act(
        options.folder,
        options.url,
        options.instruction,
        storage_state=options.storage_state,
        cookies=cookies,
        origins=options.origin,
        max_steps=options.max_steps,
        confirm=ask_on_terminal if options.confirm else None,
        show_browser=options.show_browser,
        image=options.image,
        code=options.code,
        arguments=task_arguments,
        yes=options.yes,
    )
    if not result.url:
        raise InfeasibleError(
            f"the task {options.instruction} is infeasible with these arguments, so "
            "nothing was done; check them against the data"
        )
    if target:
        state = json.dumps(result.storage_state, indent=1)
        write_bytes(target, state.encode(), mode=0o600)  # it may hold a login
    _raise_for_outcome(result.outcome, len(result.actions))
    if result.outcome == "solved":
        print("solved: the task's check holds")


def _raise_for_outcome(outcome: str, count: int) -> None:
    """Raises the error of a call that has failed after `count` actions."""
    if outcome == "unchanged":
        raise UnchangedError(
            "the task failed, and nothing has changed; train on more cases like this "
            "one or, if the actions above are right, check the server and the login"
        )
    if outcome == "harmed":
        raise HarmError(
            "the task failed, and the data has changed wrongly; undo the actions above"
        )
    if outcome == "failed":
        raise UserError(
            "the task failed, and may have changed the data; give it the check "
            "`unchanged` to find out next time"
        )
    if outcome == "infeasible":
        done = "its earlier actions are not undone" if count > 1 else "nothing was done"
        raise InfeasibleError(
            f"the agent declined the instruction, and {done}; ask for one of its "
            "tasks, with names as the page spells them"
        )
    if outcome == "declined":
        done = "the earlier ones are done" if count else "nothing was done"
        raise UserError(f"action {count + 1} was declined; {done}")
    if outcome == "limit":
        raise UserError(
            f"the agent did not finish in {count} actions, which are not undone; word "
            "the instruction as in training, or raise --max-steps"
        )


def _parse_arguments(argv: list[str]) -> tuple[Options, dict[str, str]]:
    """Returns the command's options, and the arguments of a task."""
    if any(word.partition("=")[0] == "--code" for word in argv):
        own, task_arguments = _split_task_arguments(argv)
        return parse_options(Options, own, program_name("act")), task_arguments
    try:
        return parse_options(Options, argv, program_name("act")), {}
    except ConfigError as error:
        if not str(error).startswith("Unrecognized"):
            raise
        raise ConfigError(f"{error}; a task's arguments need --code FILE") from None


def _split_task_arguments(argv: list[str]) -> tuple[list[str], dict[str, str]]:
    """Returns the command's own arguments, and the flags that are a task's."""
    own_names = {"help", *(field.name for field in dataclasses.fields(Options))}
    own_names |= {f"no_{name}" for name in own_names}
    own = []
    task_arguments = {}
    is_past_separator = False
    pending = list(argv)
    while pending:
        word = pending.pop(0)
        if word == "--" and pending and pending[0].startswith("--"):
            is_past_separator = True
            continue
        flag, equals, value = word.partition("=")
        name = flag.removeprefix("--").replace("-", "_")
        is_flag = flag.startswith("--") and name.isidentifier()
        if not is_flag or (name in own_names and not is_past_separator):
            own.append(word)
            continue
        if not equals:
            if not pending or pending[0].startswith("--"):
                raise ConfigError(f"{flag} needs a value; write it as {flag}=VALUE")
            value = pending.pop(0)
        if name in task_arguments:
            raise ConfigError(f"{flag} is given twice; call the task once for each")
        task_arguments[name] = value
    return own, task_arguments


def _parse_cookie(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise ConfigError("a --cookie has no name; write it as NAME=VALUE")
    return name, value
