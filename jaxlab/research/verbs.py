"""Six verbs with which a user's own agent leads a study.

`open`, `try_`, `confirm`, `facts`, `paper` and `verify` are the same in Python, as
`jaxlab research` commands and as MCP tools; their docstrings are the help of all three.
Each locks the workspace, calls the tool that the built-in agents use, and returns JSON.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.research import improvement, memory
from jaxlab.research.experimentation import environment, external_programs, runner
from jaxlab.research.llm.client import find_secrets
from jaxlab.research.manager.registry import PROTOCOL
from jaxlab.research.patching import patches, untracked, working_tree
from jaxlab.research.patching.repository import Repository
from jaxlab.research.statistics import history
from jaxlab.research.statistics.attempts import fold_attempts
from jaxlab.research.storage.journal import Event, open_journal, read_journal
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import REPOSITORY, Workspace, open_workspace
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError
from jaxlab.system import logs, package

__all__ = ["confirm", "facts", "open", "paper", "try_", "verify"]

logger = logs.get_logger(__name__)
INSTRUCTIONS = Path(__file__).with_name("AGENTS.md")
"""The instructions that a user gives to a coding agent."""
_STUDY_OPTIONS = "alpha", "parallel", "author", "pass_env", "run_gpus"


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

    Given only the workspace of an open study, it returns the tries, tests and notes.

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
    journal = Path(workspace, "journal.jsonl")
    events = read_journal(journal) if journal.exists() else []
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
        _create_study(workspace, arguments)
    elif not events:
        raise ConfigError(f"{workspace} holds no study yet; name a config to improve")
    elif stored and not has_baseline and "running" not in study.runs.values():
        _create_study(workspace, stored)  # it failed, and the project may be fixed now
    with _open_context(workspace) as context:
        options = context.options
        try:
            if not has_baseline:
                _commit_tries(context)
            result = improvement.open_goal(context, **options["baseline"])
        except ToolError as error:
            raise UserError(f"{error}; fix this and repeat the command") from None
        earlier = [row for study in options["past"] for row in study["tries"]]
        return result | {
            "goal": context.events()[0].data["question"],
            "project": options.get("snapshot", {}).get("root"),
            "earlier_tries": earlier,
            "withheld_variables": environment.withheld_variables(options),
            "warnings": options["warnings"],
        }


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

    Changes stack. If the code is not kept, `restore` is the command that undoes it;
    `branch` fetches the incumbent. A kept try may be luck: only `confirm` shows a gain.

    Args:
        workspace: the study's directory.
        idea: the change and its reason in a sentence, which the paper lists.
        settings: config fields to change, on top of the incumbent's.
        parent: number of the try to continue from instead of the incumbent; 0 is the
            baseline.
        patch: id of a stored patch to run instead of the working tree.
        tree: run the working tree's code; otherwise the parent's.
        seeds: exploration seeds; default: the study's.
        note: a lesson to keep for later studies.
    """
    with _open_context(workspace, settings) as context:
        improvement.read_goal(context)
        _commit_tries(context)
        code = ""
        omitted = []
        if tree and "snapshot" in context.options:
            code, omitted = _read_working_tree(
                context, idea, settings, parent, not patch
            )
            patch = patch or code
        try:
            result = improvement.try_change(
                context, idea, settings, patch, parent, seeds
            )
        except ToolError as error:
            if not omitted:
                raise
            names = ", ".join(omitted[:5])
            raise ToolError(
                f"{error} (changes to {names} do not count: "
                "they are protected, or need `git add`)"
            ) from None
        if omitted:
            result["left_out"] = omitted
        if (
            code
            and code == patch
            and "try" in result
            and (command := _restore(context, code, None))
        ):
            result["restore"] = command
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
        _commit_tries(context)
        result = improvement.confirm(context, attempt, against, seeds, alpha)
        return result | _finish_step(context, note)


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

    Args:
        workspace: the study's directory, which is only read.
    """
    from jaxlab.research.review.verify import verify as verify_workspace

    return verify_workspace(workspace).json()


VERBS: dict[str, Callable[..., dict[str, Any]]]
VERBS = {"open": open, "try": try_, "confirm": confirm}
VERBS |= {"facts": facts, "paper": paper, "verify": verify}


def _create_study(folder: str | Path, arguments: dict[str, Any]) -> None:
    """Writes a new study's snapshot and first event, replacing a failed start."""
    if not 0 < arguments["alpha"] < 0.5:
        raise ConfigError(f"alpha is {arguments['alpha']}, but must be in (0, 0.5)")
    config = package.find_config(arguments["config"]).resolve()
    past = [memory.summarize_study(study) for study in arguments["past"]]
    workspace = open_workspace(folder, create=True)
    if workspace.exists("journal.jsonl"):
        with open_journal(workspace.root / "journal.jsonl") as journal:
            journal.path.unlink()
            for name in (
                "plans",
                "runs",
                "failed",
                "trees",
                REPOSITORY,
                patches.SNAPSHOT,
            ):
                shutil.rmtree(workspace.root / name, ignore_errors=True)
    with _translate_errors(), open_journal(workspace.root / "journal.jsonl") as journal:
        options = {
            **{k: arguments[k] for k in _STUDY_OPTIONS if arguments[k] is not None},
            "protocol": PROTOCOL,
            **{"led_by": "verbs", "model": "external", "warnings": []},
            **{"arguments": arguments, "configs": [str(config)], "past": past},
        }
        options["taken_over"] = memory.import_runs(workspace, past)
        earlier = {Path(row["study"]) for study in past for row in study["tries"]}
        plans = [p for s in earlier for p in history.load_plans(Workspace(s)).values()]
        options["holdout_uses"] = sum("holdout" in plan for plan in plans)
        options |= _snapshot_project(workspace, config)
        settings = _inherit_settings(workspace, options) | (arguments["settings"] or {})
        baseline = {name: arguments[name] for name in ("metric", "direction", "seeds")}
        options["baseline"] = baseline | {"config": str(config), "settings": settings}
        goal = arguments["goal"].strip() or f"Improve {config.stem}."
        journal.append("driver", "study", schema=1, question=goal, options=options)


def _snapshot_project(workspace: Workspace, config: Path) -> dict[str, Any]:
    """Snapshots the config's git checkout; returns the study options for it."""
    try:
        root = patches.repository_root(config)
    except ToolError:
        return {
            "warnings": [
                f"{config} is in no git checkout: only settings can vary, "
                "and runs share its folder"
            ]
        }
    name = config.relative_to(root)
    protected = [*patches.PACKAGE_RULES]
    if config.suffix == ".toml":
        measures = external_programs.load_program(config).measures
        measures += external_programs.scoring_files(config)
        protected += [str(name), *(str(name.parent / pattern) for pattern in measures)]
    elif package.PACKAGE.parent == root:  # a new file could shadow an installed module
        protected = ["*", *protected, f"!{name}"]
    repository = Repository(workspace)
    snapshot = {
        "root": str(root),
        "hash": working_tree.commit_baseline(repository, root),
    }
    repository.ensure_tree("none", protected)
    warnings = [*_describe_inputs(root, config)] if config.suffix == ".toml" else []
    return {"snapshot": snapshot, "protected": protected, "warnings": warnings}


def _describe_inputs(root: Path, config: Path) -> Iterator[str]:
    """Yields warnings about the ignored files that runs lack or share."""
    inputs = untracked.list_inputs(
        root, external_programs.declared_inputs(config, config.parent, {})
    )
    absent = [
        n for n in untracked.list_ignored(root) if n not in inputs and n[0] != "."
    ]
    if absent:
        yield f"runs lack the ignored {', '.join(absent[:8])}; list inputs under `data`"
    for name in sorted(inputs):
        if not untracked.is_virtualenv(root / name) and not untracked.can_copy(
            root / name
        ):
            yield f"{name} is linked, being too large to copy; do not write to it"


def _read_working_tree(
    context: Context,
    idea: str,
    settings: dict[str, Any] | None,
    parent: int | None,
    check: bool,
) -> tuple[str, list[str]]:
    """Returns the working tree's patch and omitted files; `check` for rejected code."""
    repository = Repository(context.workspace)
    attempts = fold_attempts(context.events())
    base = improvement.select_try(attempts, parent)
    last = attempts[-1]
    root = Path(context.options["snapshot"]["root"])
    uses = str([base.overrides, settings])
    patch, omitted = working_tree.store_patch(
        repository, root, context.options["protected"], idea, uses
    )
    is_repeat = (last.idea, last.patch) == (" ".join(idea.split()), patch)
    if (
        check
        and not is_repeat
        and (
            rejected := working_tree.find_rejected_edit(
                repository, attempts, base, patch
            )
        )
    ):
        raise ToolError(
            f"the working tree has the edit of try {rejected.n}, which the parent, try "
            f"{base.n}, lacks. Pass --patch {patch} to include it or --no-tree to run "
            "the parent's code, or undo it: "
            f"{_restore(context, rejected.patch, base.n)}"
        )
    return patch, omitted


def _restore(context: Context, patch: str, n: int | None) -> str:
    """Returns the command that turns the code `patch` into that of try `n`."""
    target = improvement.select_try(fold_attempts(context.events()), n)
    root = Path(context.options["snapshot"]["root"])
    return working_tree.write_restore_patch(
        Repository(context.workspace), root, patch, target.patch
    )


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


def _inherit_settings(workspace: Workspace, options: dict[str, Any]) -> dict[str, Any]:
    """Returns the last earlier study's best settings; warns if its code is missing."""
    tries = [row for study in options["past"] for row in study["tries"]]
    if not tries:
        return {}
    last = tries[-1]
    key = last["study"], last["n"] if last["kept"] else last["parent"]
    settings = dict(next(t for t in tries if (t["study"], t["n"]) == key)["overrides"])
    if (patch := settings.pop("patch", None)) and "snapshot" in options:
        with contextlib.suppress(ToolError):  # it applies only where it is missing
            Repository(workspace).apply(patch)
            options["warnings"].append(
                f"the baseline lacks the code of try {key[1]} of {key[0]}; to add it, "
                f"git apply {workspace.root}/patches/{patch}.patch and try"
            )
    return settings


def _finish_step(context: Context, note: str) -> dict[str, Any]:
    """Keeps a note, commits new tries, and redraws the plot of their scores."""
    from jaxlab.research.writeup import figures

    if note.strip():
        memory.note(context, note)
    figures.write_figure(context.workspace, "progress")
    return _commit_tries(context) | {
        "plot": str(context.workspace.root / "figures/progress.png")
    }


def _find_secrets(
    workspace: Workspace, settings: dict[str, Any] | None
) -> tuple[str, ...]:
    """Returns the values to redact; one that is also a setting must stay unchanged."""
    public = json.dumps(settings, default=str) + workspace.read_text("journal.jsonl")
    return tuple(
        s
        for s in find_secrets(os.environ)
        if s not in public and json.dumps(s)[1:-1] not in public
    )


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except ToolError as error:
        raise UserError(str(error)) from None


@contextlib.contextmanager
def _open_context(
    folder: str | Path, settings: dict[str, Any] | None = None
) -> Iterator[Context]:
    """Locks a study and yields a tool context; Ctrl-C terminates its runs."""
    workspace = open_workspace(
        folder, secrets=_find_secrets(open_workspace(folder), settings)
    )
    path = workspace.root / "journal.jsonl"
    with _translate_errors(), open_journal(path, redact=workspace.redact) as journal:
        options = fold_events(journal.events).options
        if options.get("led_by") != "verbs":
            raise UserError(
                f"{folder} was not created by `jaxlab research open`; continue it with "
                "say and resume, or open a new study with it as --past"
            )

        def record(kind: str, /, **data: Any) -> Event:
            if kind == "run_start":
                logger.info("running {arm}, seed {seed}: runs/{run}".format_map(data))
            return journal.append("external", kind, **data)

        def start_run(run: str, /, **data: Any) -> Event:
            return record("run_start", run=run, **data)

        context = Context(
            *(workspace, "external", str(len(journal.events)), options, record),
            *(lambda: journal.events, start_run, lambda: False),
        )
        try:
            yield context
        except KeyboardInterrupt:
            runs = fold_events(journal.events).runs
            runner.cancel_runs(context, [r for r in runs if runs[r] == "running"])
            raise
