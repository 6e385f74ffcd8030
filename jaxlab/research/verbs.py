"""Six verbs with which a user's own agent leads a study.

`open`, `try_`, `confirm`, `facts`, `paper` and `verify` are the same in Python, as
`jaxlab research` commands and as MCP tools; their docstrings are the help of all three.
Each locks the workspace, calls the tool that the built-in agents use, and returns JSON.
"""

import contextlib
import os
import shlex
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.research import improvement, memory
from jaxlab.research.experimentation import environment, external_programs, runner
from jaxlab.research.llm.client import find_secrets
from jaxlab.research.patching import patches, snapshots
from jaxlab.research.storage.journal import Event, open_journal, read_journal
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import Workspace, open_workspace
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
    stored = fold_events(events).options.get("arguments")
    arguments |= {"past": [*map(str, past)], "pass_env": [*pass_env]}
    if config and stored != arguments:
        if events and (stored is None or any(e.kind == "try" for e in events)):
            raise UserError(
                f"{workspace} already holds a study; open it without other arguments, "
                "or choose a new workspace"
            )
        _create_study(workspace, arguments)
    elif not events:
        raise ConfigError(f"{workspace} holds no study yet; name a config to improve")
    with _open_context(workspace) as context:
        options = context.options
        try:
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

    Changes stack. If the code is not kept, `restore` is the command that undoes it. A
    kept try may be luck: only `confirm` shows a gain.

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
    with _open_context(workspace) as context:
        improvement.read_goal(context)
        omitted, reads_tree = [], tree and not patch and "snapshot" in context.options
        if reads_tree:
            patch, omitted = improvement.snapshot_working_tree(context, idea)
        try:
            result = improvement.try_change(
                context, idea, settings, patch, parent, seeds
            )
        except ToolError as error:
            if not omitted:
                raise
            names = ", ".join(omitted[:5])
            raise ToolError(f"{error} (changes to {names} do not count)") from None
        if omitted:
            result["left_out"] = omitted
        if reads_tree and (path := improvement.write_restore_patch(context, patch)):
            root = context.options["snapshot"]["root"]
            result["restore"] = shlex.join(["git", "-C", root, "apply", str(path)])
        return result | _finish_step(context, note)


def confirm(
    workspace: str | Path,
    attempt: int | None = None,
    against: int | None = None,
    seeds: int = 6,
    alpha: float | None = None,
    note: str = "",
) -> dict[str, Any]:
    """Tests a try on fresh seeds, after checking that seeds affect the metric.

    Each test spends alpha, which it gets back if it finds a difference. Repeating an
    interrupted call continues the same test.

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
        result = improvement.confirm(context, attempt, against, seeds, alpha)
        return result | _finish_step(context, note)


def facts(
    workspace: str | Path,
    plan: int | None = None,
    selectors: list[dict[str, Any]] | None = None,
    scripts: dict[str, str] | None = None,
) -> dict[str, Any]:
    """Computes the facts, claims and figures that a paper may use, with its syntax.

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


def paper(workspace: str | Path, markdown: str) -> dict[str, Any]:
    """Compiles and verifies a paper, or lists its `problems`; all tries are appended.

    Args:
        workspace: the study's directory.
        markdown: the text, in the syntax that `facts` returns. A command takes its
            file, or - for stdin.
    """
    from jaxlab.research.review import publish

    with _open_context(workspace) as context:
        return publish.publish_paper(context, markdown)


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
            for name in ("plans", "runs", "trees", patches.SNAPSHOT):
                shutil.rmtree(workspace.root / name, ignore_errors=True)
    with _translate_errors(), open_journal(workspace.root / "journal.jsonl") as journal:
        options = {
            **{k: arguments[k] for k in _STUDY_OPTIONS if arguments[k] is not None},
            **{"led_by": "verbs", "protocol": 2, "model": "external", "warnings": []},
            **{"arguments": arguments, "configs": [str(config)], "past": past},
        }
        options["taken_over"] = memory.import_runs(workspace, past)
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
        return {"warnings": [f"{config} is in no git checkout: only settings can vary"]}
    name, protected = config.relative_to(root), [*patches.PACKAGE_RULES]
    if config.suffix == ".toml":
        measures = external_programs.load_program(config).measures
        protected += [str(name), *(str(name.parent / pattern) for pattern in measures)]
    elif package.PACKAGE.parent == root:  # a new file could shadow an installed module
        protected = ["*", *protected, f"!{name}"]
    return {
        "snapshot": snapshots.take_snapshot(workspace, root),
        "protected": protected,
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
        diff = workspace.read_text(f"patches/{patch}.patch")
        with contextlib.suppress(ToolError):  # it applies only where it is missing
            snapshots.diff_patches(workspace.root / patches.SNAPSHOT, "", diff)
            options["warnings"].append(
                f"the baseline lacks the code of try {key[1]} of {key[0]}; to add it, "
                f"git apply {workspace.root}/patches/{patch}.patch and try"
            )
    return settings


def _finish_step(context: Context, note: str) -> dict[str, Any]:
    """Keeps a note, and redraws the plot of the best score against attempts."""
    from jaxlab.research.writeup import figures

    if note.strip():
        memory.note(context, note)
    figures.write_figure(context.workspace, "progress")
    return {"plot": str(context.workspace.root / "figures/progress.png")}


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except ToolError as error:
        raise UserError(str(error)) from None


@contextlib.contextmanager
def _open_context(folder: str | Path) -> Iterator[Context]:
    """Locks a study and yields a tool context; Ctrl-C terminates its runs."""
    workspace = open_workspace(folder, secrets=find_secrets(os.environ))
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
