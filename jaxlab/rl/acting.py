"""Runs a trained agent in a web application, on a named task or on free text."""

import contextlib
import dataclasses
import functools
import io
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jaxlab import config
from jaxlab.config_json import read_json
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl import named_tasks, precedents
from jaxlab.rl.config import RLRun
from jaxlab.rl.env_cluster.factory import prepare_env
from jaxlab.rl.envs.action_conversion import to_env_action
from jaxlab.rl.envs.api import Action, Crash, Kind, copy_observation
from jaxlab.rl.envs.elements import CELL_SEPARATOR, DECLINE, decode_page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.web.app import WINDOW_SIZE, WebAppEnv, WebProblem
from jaxlab.rl.evaluation.evaluate import Actor, load_actor, make_scene
from jaxlab.rl.evaluation.render import Scene, describe_action, draw_episode
from jaxlab.system import logs
from jaxlab.system.files import normalize_path, require_local, write_bytes
from jaxlab.system.package import find_config
from jaxlab.system.process_tree import kill_children_on_exit
from jaxlab.system.python_files import execute_file

logger = logs.get_logger(__name__)
Ending = Literal["finished", "infeasible", "limit", "declined"]
Verdict = Literal["solved", "unchanged", "harmed", "failed"]
Outcome = Ending | Verdict
_print_line = functools.partial(print, flush=True)
_ENDINGS = (ElementAction("finish"), DECLINE)
_TILES_PER_ROW = 2


class ActResult(NamedTuple):
    """The record of one call of `act`."""

    outcome: Outcome
    """Of a named task, the result of its checks. "solved": `success` holds;
    "unchanged": it does not, and nothing has changed; "harmed": the data has changed
    wrongly; "failed": `success` does not hold, and the task has no `unchanged`;
    "infeasible": the problem is not feasible, so the agent did not start.

    Of free text, which nothing checks, the way it ended. "finished": the agent
    considers it done; "infeasible": the agent declined the instruction; "limit": it ran
    out of steps; "declined": `confirm` rejected an action."""
    actions: tuple[str, ...]
    """The actions that were executed, as they were logged."""
    url: str
    """The address of the last page."""
    storage_state: dict[str, Any]
    """The cookies, and the last page's localStorage, in Playwright's format."""


def act(
    folder: str | Path,
    url: str,
    instruction: str,
    *,
    storage_state: str | Path | Mapping[str, Any] | None = None,
    cookies: Mapping[str, str] | None = None,
    origins: Sequence[str] = (),
    max_steps: int | None = None,
    confirm: Callable[[str], bool] | None = None,
    show_browser: bool = False,
    image: str | Path | None = None,
    log_fn: logs.Sink | None = _print_line,
    code: str | Path | None = None,
    arguments: Mapping[str, Any] | None = None,
    yes: bool = False,
) -> ActResult:
    """Lets a run's latest policy carry out a task or free text in a web application.

    The run's own environment is neither imported nor reset. The window has the size
    that it had in training.

    Args:
        folder: the run folder.
        url: the first page.
        instruction: the name of one of the run's tasks, for which `code` defines a
            function that returns a `WebProblem`; or else the goal in words.
        storage_state: a login in Playwright's format, as a file or its contents.
        cookies: cookies for `url`, such as a session's.
        origins: further origins that the browser may reach, besides that of `url`.
        max_steps: limit on actions, `finish` included; None: the run's.
        confirm: receives each action before it is executed; False stops the agent.
            None: free text asks on the terminal, and a named task does not ask.
        show_browser: open a visible window.
        image: a PNG file for a screenshot of each step.
        log_fn: receives a line for each action; None: use `logging`.
        code: the Python file that defines or imports the tasks' functions, and any
            custom policy; it is executed.
        arguments: keyword arguments for the task's function.
        yes: carry out free text without asking, although nothing checks it.

    Raises:
        UserError: the run has no weights; a page does not load, crashes or is unlike
            training's; or free text has neither `confirm`, `yes` nor a terminal.

    Examples:
        >>> from jaxlab import rl
        >>> url = "http://localhost:8000"
        >>> call = {"code": "todo_tasks.py", "arguments": {"title": "buy milk"}}
        >>> rl.act("runs/todo", url, "add", **call).outcome  # doctest: +SKIP
        'solved'
        >>> rl.act("runs/todo", url, 'Add "tea".', yes=True).outcome  # doctest: +SKIP
        'finished'
    """
    run, namespace = _load_run(folder, code)
    max_steps = run.envs.max_steps if max_steps is None else max_steps
    _check_request(instruction, max_steps, image)
    envs = dataclasses.replace(run.envs, max_steps=max_steps, require_finish=True)
    if envs.screenshots == "none" and (image or show_browser):
        envs = dataclasses.replace(envs, screenshots="plain")
    function = named_tasks.find_task(instruction, run.envs.tasks, namespace)
    if function is not None:
        problem = named_tasks.call_task(instruction, function, arguments or {})
    elif arguments:
        raise ConfigError(
            named_tasks.describe_unknown_task(instruction, run.envs.tasks, code)
        )
    else:
        problem = WebProblem(instruction, lambda: False)
    if not problem.feasible:
        return ActResult("infeasible", (), "", {})
    # The caller's login replaces one that the task has for training.
    problem = problem._replace(cookies={**problem.cookies, **(cookies or {})})
    if storage_state is not None:
        problem = problem._replace(storage_state=None)
    episodes = precedents.load_episodes(folder, run)
    height, width = next((x[0].size for x in episodes.values()), WINDOW_SIZE)
    app = WebAppEnv(
        url,
        lambda task, rng: problem,
        origins=origins,
        size=(height, width),  # as in training
        exclusive=False,
        storage_state=storage_state,
        show_browser=show_browser,
    )
    if function is None and not yes:
        confirm = confirm or _require_terminal(run.envs.tasks)
    actions: list[str] = []
    scenes: list[Scene] = []
    with logs.forward_to(log_fn), kill_children_on_exit(), contextlib.closing(app):
        if run.envs.require_finish is False:
            logger.warning(
                f"warning: {folder} was trained without envs.require_finish, so it may "
                "not stop when it is done; train a new run, or confirm each action"
            )
        env = prepare_env(app, envs)
        actor, _ = load_actor(folder, run, env.observation_space)
        version = envs.features_version or 0
        if function is not None and envs.page_format == "features" and version > 1:
            routine = precedents.Routine(episodes.get(instruction, ()))
            values = (arguments or {}).values()
            actor = precedents.CallActor(
                actor, env, version, routine, problem.instruction, values
            )

        check_page = functools.partial(_check_page, app, episodes)
        try:
            observation = copy_observation(env.reset(seed=0)[0])
            check_page()
            run_agent = functools.partial(
                _run_agent,
                env,
                actor,
                observation,
                confirm,
                actions,
                scenes,
                check_page,
            )
            outcome = run_agent() if function is None else _run_checked(app, run_agent)
            if outcome == "unchanged":  # an expired login would explain that
                check_page()
            final_url = app.current_url
            final_state = app.export_storage_state()
        except Crash as error:
            state = _describe_data(problem) if actions else ""
            raise UserError(
                f"stopped after {len(actions)} actions{state}: {error}"
            ) from None
        except KeyboardInterrupt:
            if actions:  # a second call might repeat a change that has been saved
                state = _describe_data(problem)
                logger.warning(f"stopped after {len(actions)} actions{state}")
            raise
        # A task that was solved from the start has no scene yet.
        scenes = scenes or [make_scene(env, observation, None)]
    if image:
        path = normalize_path(image)
        _save_image(path, problem.instruction, scenes, actions, outcome)
    return ActResult(outcome, tuple(actions), final_url, final_state)


def ask_on_terminal(action: str) -> bool:
    """Prints an action, and returns whether the user's answer allows it."""
    sys.stderr.write(f"{action}? [y/N] ")
    sys.stderr.flush()
    return sys.stdin.readline().strip().casefold() in ("y", "yes")


def _require_terminal(tasks: Sequence[str]) -> Callable[[str], bool]:
    """Returns `ask_on_terminal`, or raises ConfigError if nobody could answer."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise ConfigError(
            "free text asks before each action, but there is no terminal; call a task "
            f"by name ({', '.join(tasks)}) with --code FILE, or pass --yes (yes=True) "
            "to let the agent act unchecked"
        )
    return ask_on_terminal


def _check_page(
    app: WebAppEnv, episodes: Mapping[str, Sequence[precedents.Episode]]
) -> None:
    if not precedents.is_familiar(app.page, episodes.values()):
        raise Crash(
            f"{app.current_url} is unlike the pages in training, so the agent does "
            "nothing there; check the URL and the login"
        )


def _run_checked(app: WebAppEnv, run_agent: Callable[..., Ending]) -> Verdict:
    """Runs the agent on a named task, and returns the result of the task's checks."""
    # An agent that is to tick a box might untick it.
    if app.is_solved():
        logger.info("the task's check holds already, so there is nothing to do")
        return "solved"
    if app.is_unchanged() is False:
        raise ConfigError(
            "the task's check `unchanged` is false before the first action; let it "
            "compare with the data that its function has read"
        )
    run_agent(is_done=functools.partial(_is_solved_so_far, app))
    if not app.outcome:  # it was stopped, perhaps at an open prompt
        app.step(Action(Kind.DONE).to_dict())
    if app.is_solved():
        return "solved"
    is_unchanged = app.is_unchanged()
    if is_unchanged is None:
        return "failed"
    return "unchanged" if is_unchanged else "harmed"


def _is_solved_so_far(app: WebAppEnv) -> bool:
    """Returns the task's check in mid-episode, where it may find another page."""
    try:
        return app.is_solved()
    except ValueError, LookupError, TypeError, AttributeError:
        return False


def _describe_data(problem: WebProblem) -> str:
    """Describes the data after a sudden stop, as far as the checks need no page."""
    if not (callable(problem.success) and callable(problem.unchanged)):
        return ""
    if problem.success():
        return ", with the task done"
    return ", with nothing changed" if problem.unchanged() else ", with wrong changes"


def _load_run(
    folder: str | Path, code: str | Path | None
) -> tuple[RLRun, dict[str, Any]]:
    """Returns a run's config, and the names that the file `code` defines."""
    path = require_local(folder, "the folder of an RL run") / "config.json"
    if not path.is_file():
        raise ConfigError(
            f"{folder} has no config.json; give the folder of a run that `jaxlab "
            "train` has written, such as runs/admin"
        )
    namespace = None
    if code is not None:
        file = find_config(code)
        if file.suffix != ".py":
            raise ConfigError(f"--code {code} is no Python file; check its path")
        namespace = vars(execute_file(file))
    run = config.from_json(read_json(path), path.name, namespace)
    if not isinstance(run, RLRun):
        raise ConfigError(f"{folder} is a language model's run; use `jaxlab generate`")
    return run, namespace or {}


def _check_request(instruction: str, max_steps: int, image: str | Path | None) -> None:
    if not instruction.strip():
        raise ConfigError("the instruction is empty; say what the agent should do")
    if max_steps < 1:
        raise ConfigError(f"max_steps is {max_steps}; it must be at least 1")
    if image and not normalize_path(image).parent.is_dir():
        raise ConfigError(f"the folder of the image {image} does not exist; create it")


def _run_agent(
    env: Any,
    actor: Actor,
    observation: dict[str, Any],
    confirm: Callable[[str], bool] | None,
    actions: list[str],
    scenes: list[Scene],
    check_page: Callable[[], None] = lambda: None,
    is_done: Callable[[], bool] = lambda: False,
) -> Ending:
    """Runs an episode to its end, appending to `actions` and `scenes` as it goes."""
    while True:
        action = to_env_action(env, actor.act(observation), observation["text"])
        scene = make_scene(env, observation, action)
        line = _describe_scene(scene, env.unwrapped.vocabulary)
        if action not in _ENDINGS:
            if actions and is_done():  # a further action could only undo or repeat it
                scenes.append(scene._replace(action=None))
                return "finished"
            check_page()
            if confirm and not confirm(line):
                scenes.append(scene._replace(action=None))
                return "declined"
        logger.info(f"{len(actions) + 1}. {line}")
        actions.append(line)
        scenes.append(scene)
        observation, _, terminated, truncated, _ = env.step(action)
        observation = copy_observation(observation)
        if terminated:
            return "infeasible" if action == DECLINE else "finished"
        if truncated:
            scenes.append(make_scene(env, observation, None))
            return "limit"


def _describe_scene(scene: Scene, vocabulary: Sequence[str]) -> str:
    """Describes the action, with the row of an element that its name does not identify.

    A page's control characters are escaped, since they would reach a terminal.
    """
    assert scene.action is not None
    line = describe_action(scene.action, scene.text, vocabulary)
    page = decode_page(scene.text)
    if page and isinstance(scene.action, ElementAction):
        for element in page.elements:
            if element.id == scene.action.element and element.context:
                namesakes = sum(x.name == element.name for x in page.elements)
                is_vague = namesakes > 1 or not any(map(str.isalnum, element.name))
                record = element.context.replace(CELL_SEPARATOR, " ")
                line += f' near "{record}"' if is_vague else ""
    return "".join(x if x.isprintable() else json.dumps(x)[1:-1] for x in line)


def _save_image(
    path: Path,
    instruction: str,
    scenes: Sequence[Scene],
    actions: Sequence[str],
    outcome: Outcome,
) -> None:
    captions = [f"{number}. {line}" for number, line in enumerate(actions, 1)]
    if len(scenes) > len(actions):
        captions.append(f"stopped: {outcome}")
    png = io.BytesIO()
    draw_episode(instruction, scenes, captions, _TILES_PER_ROW).save(png, "png")
    write_bytes(path, png.getvalue())
