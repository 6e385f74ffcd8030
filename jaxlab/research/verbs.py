"""The verbs with which a user's own agent leads a study.

They are the same in Python, as `jaxlab research` commands and as MCP tools; their
docstrings are the help of all three. Each locks the workspace, does its work as the
built-in agents would, and returns JSON.
"""

import contextlib
import contextvars
import json
import os
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError, UserError, explain_missing_module
from jaxlab.research import (
    baseline,
    improvement,
    memory,
    retraction,
    tree_tries,
    winner,
)
from jaxlab.research.comparison import judge
from jaxlab.research.experimentation import arms, dotenv_files, environment, runner
from jaxlab.research.llm.client import find_secrets
from jaxlab.research.patching import outputs
from jaxlab.research.statistics import staged
from jaxlab.research.statistics.attempts import fold_attempts
from jaxlab.research.storage.journal import Event, open_journal, read_journal
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import (
    REPOSITORY,
    Workspace,
    hide_from_git,
    open_workspace,
)
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.system import logs
from jaxlab.system.files import exists, normalize_path

__all__ = ["apply", "compare", "confirm", "facts", "open", "paper", "retract"]
__all__ += ["try_", "verify"]

logger = logs.get_logger(__name__)
INSTRUCTIONS = Path(__file__).with_name("AGENTS.md")
"""The instructions that a user gives to a coding agent."""
CANCELLATION_CHECK: contextvars.ContextVar[Callable[[], None]]
CANCELLATION_CHECK = contextvars.ContextVar("cancellation_check", default=lambda: None)
"""A function that raises if the current call is cancelled; it precedes each run."""


def open(
    workspace: str | Path,
    config: str = "",
    goal: str = "",
    metric: str = "",
    direction: str = "",
    settings: dict[str, Any] | None = None,
    seeds: int = 1,
    alpha: float = 0.05,
    parallel: int | None = None,
    past: tuple[str, ...] = (),
    author: str = "",
    pass_env: tuple[str, ...] = (),
    run_gpus: float | None = None,
) -> dict[str, Any]:
    r"""Opens a study: snapshots the project's git checkout, and runs the baseline.

    It also checks a program's `holdout` command, without revealing its score. Given
    only the workspace of an open study, it returns the tries, tests and notes.

    Args:
        workspace: the study's directory, which is created.
        config: a bundled config's name, a config file, or a program's TOML file.
        goal: the goal in a sentence. With "at equal tokens" or "at equal steps", tries
            with another budget are rejected.
        metric: the metric to improve; default: the program's, or eval/loss.
        direction: whether lower or higher is better; default: the program's, or lower.
        settings: config fields of the baseline, such as steps=200.
        seeds: exploration seeds of each try.
        alpha: the probability that the study confirms any false gain, at most.
        parallel: concurrent runs; default: one for each GPU, or half the cores.
        past: earlier studies. Their tries, notes, patches and runs carry over, and the
            baseline takes the settings of the last one's incumbent.
        author: the agent or user who leads the study, for the paper's footer.
        pass_env: names of secret environment variables that runs may receive.
        run_gpus: GPUs for each run; a fraction shares one.

    Examples:
        >>> from pathlib import Path
        >>> from jaxlab.research import verbs
        >>> lines = 'command = "echo loss=1.5"', 'metric = "loss"', 'metrics = "output"'
        >>> _ = Path("fit.toml").write_text("\n".join(lines))
        >>> verbs.open("ws", "fit.toml")["baseline"]["score"]
        1.5
    """
    arguments = dict(locals())
    del arguments["workspace"]
    journal = normalize_path(workspace) / "journal.jsonl"
    events = read_journal(journal) if exists(journal) else []
    study = fold_events(events)
    has_baseline = bool(fold_attempts(events))
    stored = study.options.get("arguments")
    arguments |= {"past": [*map(str, past)], "pass_env": [*pass_env]}
    if config and stored != arguments:
        if events and (stored is None or has_baseline):
            raise UserError(
                f"{workspace} already holds a study; open it without other arguments, "
                "or choose a new workspace"
            )
        stored = arguments
        baseline.create_study(workspace, stored)
    elif not events:
        raise ConfigError(f"{workspace} holds no study yet; name a config to improve")
    elif stored and not has_baseline and "running" not in study.runs.values():
        # It failed, and the project may be fixed now.
        baseline.create_study(workspace, stored)
    while True:
        with _open_context(workspace) as context:
            try:
                if not has_baseline:
                    _commit_tries(context)
                result = baseline.run_baseline(context)
            except ToolError as error:
                raise UserError(f"{error}; fix this and repeat the command") from None
            if result is not None:
                return result | _describe_study(context)
            known_outputs = outputs.list_patterns(context.events())
        baseline.create_study(workspace, stored or arguments, known_outputs)


def try_(
    workspace: str | Path,
    idea: str,
    settings: dict[str, Any] | None = None,
    parent: int | None = None,
    patch: str = "",
    tree: bool = True,
    seeds: int | None = None,
    note: str = "",
) -> dict[str, Any]:
    """Runs the working tree and settings beside the incumbent, and keeps the better.

    Changes stack. If the code is not kept, `restore` is the command that undoes it, and
    `copy` has the edited files. A kept try may be luck: only `confirm` shows a gain,
    and `apply` takes the winner.

    Args:
        workspace: the study's directory.
        idea: the change and its reason in a sentence, which the paper lists.
        settings: config fields to change, on top of the incumbent's.
        parent: number of the try to continue from instead of the incumbent; 0 is the
            baseline. It becomes the incumbent, unless this try beats it.
        patch: id of a stored patch to run instead of the working tree.
        tree: run the working tree's code; otherwise the parent's.
        seeds: exploration seeds; default: the study's.
        note: a lesson to keep for later studies.
    """
    with _open_context(workspace, settings) as context:
        improvement.read_goal(context)
        has_snapshot = "snapshot" in context.options
        if has_snapshot:
            tree_tries.find_root(context)
        _commit_tries(context)
        if tree and has_snapshot and not patch:
            result = tree_tries.try_working_tree(
                context, idea, settings or {}, parent, seeds
            )
        else:
            result = improvement.try_change(
                context, idea, settings, patch, parent, seeds
            )
        if parent is not None:
            attempts = fold_attempts(context.events())
            if warnings := improvement.describe_abandoned(attempts):
                result["warnings"] = [*result.get("warnings", []), *warnings]
        return result | _finish_step(context, note)


def confirm(
    workspace: str | Path,
    attempt: int | None = None,
    against: int | None = None,
    seeds: int = 6,
    alpha: float | None = None,
    note: str = "",
) -> dict[str, Any]:
    """Tests a try on fresh seeds, and on the holdout if the study has one.

    Each test spends alpha, which it gets back if it finds a difference. Repeating an
    interrupted call continues the same test, and starts its failed runs again.

    Args:
        workspace: the study's directory.
        attempt: number of the try to test; default: the incumbent.
        against: number of the try that it must beat; default: the last confirmed one,
            or else the baseline, 0.
        seeds: fresh seeds, each of which runs both.
        alpha: significance level of this test; default: half of what is left.
        note: a lesson to keep for later studies.
    """
    with _open_context(workspace) as context:
        if "snapshot" in context.options:
            tree_tries.find_root(context)
        _commit_tries(context)
        result = improvement.confirm(context, attempt, against, seeds, alpha)
        return result | _finish_step(context, note)


def retract(workspace: str | Path, attempt: int, reason: str) -> dict[str, Any]:
    """Takes a try, and all tries that build on it, out of the results for good.

    Use it when a score is invalid, as after a leak of the targets. `restore` is the
    command that takes their edits out of your working tree.

    Args:
        workspace: the study's directory.
        attempt: number of the try that introduced the fault.
        reason: the fault in a sentence, which the paper's appendix lists.
    """
    with _open_context(workspace) as context:
        result = retraction.retract(context, attempt, reason)
        result |= _finish_step(context, "")
        if "snapshot" not in context.options:
            return result
        try:
            return tree_tries.add_restore(context, result)
        except ToolError as error:  # the retraction stands without the project
            result["warnings"].append(f"there is no `restore`, since {error}")
            return result


def apply(workspace: str | Path, attempt: int | None = None) -> dict[str, Any]:
    """Brings the winner's code into your working tree, and returns its command line.

    Your other edits are kept, nothing is committed, and `undo` reverts the code. The
    `command` carries the winner's settings and prints its `score`. It is also written
    to the project as a `script`, whose argument is the seed.

    Args:
        workspace: the study's directory.
        attempt: number of the try to take; default: the last confirmed one, or else
            the incumbent. 0 is the baseline.
    """
    with _open_context(workspace, allow_agents=True) as context:
        return winner.apply_try(context, attempt)


def facts(
    workspace: str | Path,
    plan: int | None = None,
    selectors: list[dict[str, Any]] | None = None,
    scripts: dict[str, str] | None = None,
) -> dict[str, Any]:
    """Lists the facts, claims, figures and citations for a paper, with its syntax.

    Args:
        workspace: the study's directory.
        plan: list every fact of this plan; default: the main results of all plans.
        selectors: further facts of that plan, each {"op": ..., "selector": {...}}.
        scripts: Python scripts that derive facts from runs.json and print them as a
            JSON object; `verify` reruns them. A command takes files, and a call their
            sources by name.
    """
    from jaxlab.research.review import publish

    with _open_context(workspace) as context:
        return publish.collect_facts(context, plan, selectors, scripts)


def paper(workspace: str | Path, markdown: str, bibtex: str = "") -> dict[str, Any]:
    """Compiles and verifies a paper, or lists its `problems`; all tries are appended.

    Args:
        workspace: the study's directory.
        markdown: the text, in the syntax that `facts` returns. A command takes its
            file, or - for stdin.
        bibtex: entries to cite besides those that `facts` lists. A command takes
            their file.
    """
    from jaxlab.research.review import publish

    with _open_context(workspace) as context:
        return publish.publish_paper(context, markdown, bibtex)


def verify(workspace: str | Path) -> dict[str, Any]:
    """Recomputes every result in the paper from the runs, and lists any mismatch.

    `warnings` names scores that an earlier release may have measured wrongly.

    Args:
        workspace: the study's directory, which is only read.
    """
    from jaxlab.research.review.verify import verify as verify_workspace

    report = verify_workspace(workspace)
    return report.json() | {"warnings": list(report.warnings)}


def compare(
    base: str,
    head: str,
    config: str = "",
    seeds: int | None = None,
    workspace: str = "",
    parallel: int | None = None,
    pass_env: tuple[str, ...] = (),
    require: str = "better",
) -> dict[str, Any]:
    """Tests what merging one git commit into another would do, on fresh seeds.

    It only reads your checkout, runs both trees as they are, and scores them on the
    holdout. Repeating an interrupted call resumes it.

    Args:
        base: the reference, such as main. Its scorer and holdout measure both.
        head: the commit to merge into it.
        config: the program's TOML file; default: the one in the working directory.
        seeds: an exact number of fresh seeds, each of which runs both; default: 6, and
            up to 18 while more can decide.
        workspace: the comparisons' directory; default: jaxlab-compare in `.git`.
        parallel: concurrent runs; default: one for each GPU, or half the cores.
        pass_env: names of secret environment variables that runs may receive.
        require: what makes `ok` true and the exit code 0; better: a confirmed gain,
            whose test spends the holdout's alpha; not-worse: anything but a confirmed
            loss or a divergence of HEAD.
    """
    if require not in ("better", "not-worse"):
        raise ConfigError(f"require is {require!r}, but must be better or not-worse")
    looks: list[int] = [*staged.LOOKS] if seeds is None else [seeds]
    options = {"parallel": parallel, "pass_env": pass_env}
    request = judge.Request(base, head, looks, require, options)
    improvement.check_test_seeds(looks[-1])
    return judge.compare(request, config, workspace, CANCELLATION_CHECK.get())


VERBS: dict[str, Callable[..., dict[str, Any]]]
VERBS = {"open": open, "try": try_, "confirm": confirm, "retract": retract}
VERBS |= {"apply": apply, "facts": facts, "paper": paper, "verify": verify}
VERBS |= {"compare": compare}


def _describe_study(context: Context) -> dict[str, Any]:
    options = context.options
    return {
        "goal": context.events()[0].data["question"],
        "project": options.get("snapshot", {}).get("root"),
        "earlier_tries": [row for study in options["past"] for row in study["tries"]],
        "withheld_variables": environment.withheld_variables(options),
    }


def _commit_tries(context: Context) -> dict[str, str]:
    """Updates the repository; returns the command that fetches the incumbent."""
    if "snapshot" not in context.options:
        return {}
    improvement.update_repository(context)
    study = context.workspace.root
    root = context.options["snapshot"]["root"]
    name = re.sub(r"[^\w-]", "-", study.name)
    return {
        "branch": shlex.join(
            ["git", "-C", root, "fetch", str(study / REPOSITORY), f"best:study/{name}"]
        )
    }


def _finish_step(context: Context, note: str) -> dict[str, Any]:
    """Keeps a note, commits new tries, and redraws the plot of their scores."""
    if note.strip():
        memory.note(context, note)
    return _commit_tries(context) | {"plot": _plot_progress(context.workspace)}


def _plot_progress(workspace: Workspace) -> str | None:
    """Draws the tries' scores; returns the path, or None without the extra."""
    try:
        from jaxlab.research.writeup import figures

        figures.write_figure(workspace, "progress")
    except ModuleNotFoundError as error:
        if (reason := explain_missing_module(error.name)) is None:
            raise
        # The step is recorded and may have spent alpha, so its result must be returned.
        logger.warning(f"warning: there is no plot, since {reason}")
        return None
    return str(workspace.root / "figures/progress.png")


def _find_secrets(
    workspace: Workspace, settings: dict[str, Any] | None
) -> tuple[str, ...]:
    """Returns the values to redact; one that is also a setting must stay unchanged."""
    public = json.dumps(settings, default=str) + workspace.read_text("journal.jsonl")
    options = fold_events(workspace.read_events()[:1]).options
    secrets = [*find_secrets(os.environ)]
    secrets += dotenv_files.list_secrets(options.get("configs", ()))
    return tuple(
        s for s in secrets if s not in public and json.dumps(s)[1:-1] not in public
    )


@contextlib.contextmanager
def _open_context(
    folder: str | Path,
    settings: dict[str, Any] | None = None,
    allow_agents: bool = False,
) -> Iterator[Context]:
    """Locks a study and yields a tool context; Ctrl-C terminates its runs."""
    workspace = open_workspace(
        folder, secrets=_find_secrets(open_workspace(folder), settings)
    )
    path = workspace.root / "journal.jsonl"
    with open_journal(path, redact=workspace.redact) as journal:
        options = fold_events(journal.events).options
        if not arms.is_led_by_user(options) and not allow_agents:
            raise UserError(
                f"{folder} was not created by `jaxlab research open`; continue it with "
                "message and resume, or open a new study with it as --past"
            )
        hide_from_git(workspace.root)  # an earlier release did not
        arms.forget_dry_runs()
        check_cancelled = CANCELLATION_CHECK.get()

        def record(kind: str, /, **data: Any) -> Event:
            if kind == "run_start":
                logger.info("running {arm}, seed {seed}: runs/{run}".format_map(data))
            return journal.append("external", kind, **data)

        def start_run(run: str, /, **data: Any) -> Event:
            check_cancelled()
            return record("run_start", run=run, **data)

        context = Context(
            *(workspace, "external", str(len(journal.events)), options, record),
            *(lambda: journal.events, start_run, lambda: False),
            check_cancelled=check_cancelled,
        )
        try:
            yield context
        except KeyboardInterrupt:
            runs = fold_events(journal.events).runs
            runner.cancel_runs(context, [r for r in runs if runs[r] == "running"])
            raise
