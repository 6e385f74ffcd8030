"""Runs the user's working tree as a try, and reports what did not become part of it.

A *try* is one candidate change, which `jaxlab research try` runs and compares with an
earlier version, its *parent*.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from jaxlab.research import improvement
from jaxlab.research.experimentation import (
    overridden_edits,
    preregistration,
    program_files,
    program_schema,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import outputs, patches, untracked, working_tree
from jaxlab.research.patching.repository import BASE, Entries, Repository
from jaxlab.research.statistics import analysis
from jaxlab.research.statistics.attempts import fold_attempts, list_lineage
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.try_edits import Edits, Undo
from jaxlab.research.types import Json, ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)


def find_root(context: Context) -> Path:
    """Returns the root of the study's project; raises `ToolError` if it has moved."""
    root = Path(context.options["snapshot"]["root"])
    if not (root / ".git").exists():
        raise ToolError(
            f"the study's project is no longer at {root}; move it back, or open a new "
            f"study in its new place with --past {context.workspace.root}"
        )
    return root


def name_script(context: Context) -> str:
    """Returns the name of the script that `apply` writes, which is no part of a try."""
    study = re.sub(r"[^\w-]", "-", context.workspace.root.name)
    return f"run_{study}.sh"


def try_working_tree(
    context: Context, idea: str, settings: Json, parent: int | None, seeds: int | None
) -> Json:
    """Runs the code in the user's working tree as a try, and returns the result.

    A changed file may turn out to be one that the run itself writes. It is then a
    leftover of the user's own run, and the try is repeated without that file. `parent`
    is the number of the try to compare with; None: the incumbent.
    """
    repository = Repository(context.workspace)
    root = find_root(context)
    base = improvement.select_try(fold_attempts(context.events()), parent)
    result = None
    patch = "none"
    changes: Entries = {}
    omitted: list[str] = []
    warnings = []

    def accept(plan: StoredPlan) -> bool:
        if not _is_free_of_outputs(context, changes, plan):
            return False
        warnings.extend(_check_overridden(context, plan, base.patch, patch))
        # A repeated call on changed data keeps the parent that it had.
        attempts = {attempt.arm: attempt for attempt in fold_attempts(context.events())}
        reference = attempts[plan["arms"][1]["name"]]
        Edits(context, root).record(plan, reference, patch, settings)
        return True

    while result is None:
        changes, omitted = read_changes(context, root, [base.overrides, settings])
        patch = working_tree.store_patch(repository, root, changes, idea)
        _check_no_rejected_edit(context, idea, patch, parent)
        try:
            result = improvement.run_try(
                context, idea, settings, patch, parent, seeds, accept
            )
        except ToolError as error:
            if not omitted:
                raise
            raise ToolError(
                f"{error} (changes to {', '.join(omitted[:5])} do not count: "
                "they are outputs or protected, or need `git add`)"
            ) from None
    if omitted:
        result["left_out"] = omitted
    warnings += describe_protected(context, omitted)
    if "try" in result and not result["kept"] and result["candidate"]["files"]:
        undo = _prepare_undo(context, [result["try"]])
        result |= _describe_undo(undo)
        warnings += undo.warnings
    if warnings:
        result["warnings"] = [*result.get("warnings", []), *warnings]
    return result


def add_restore(context: Context, retraction: Json) -> Json:
    """Adds a command that undoes the retracted edits to the result of `retract`.

    The command takes the retracted tries' edits out of the user's working tree.
    """
    undo = _prepare_undo(context, retraction["retracted"])
    warnings = [*retraction["warnings"], *undo.warnings]
    config = Path(improvement.read_goal(context)["config"])
    script = config.with_name(name_script(context))
    if script.exists():
        warnings.append(f"{script.name} may run a retracted try; repeat `apply`")
    return retraction | _describe_undo(undo) | {"warnings": warnings}


def _prepare_undo(context: Context, numbers: Sequence[int]) -> Undo:
    """Returns the `Undo` of the tries `numbers`, which all build on the first.

    The result has a warning if they also ran changes that the undo leaves in place.
    """
    attempts = fold_attempts(context.events())
    undone = [attempts[n] for n in numbers]
    edits = Edits(context, find_root(context))
    undo = edits.prepare_undo(undone, attempts[undone[0].parent or 0])
    for attempt in undone:
        if names := edits.list_other_work(attempt):
            undo.warnings.append(
                f"try {attempt.n} also ran changes of {', '.join(names[:5])} that are "
                "committed, untracked or opened by no run. They stay, and later tries "
                "run them too; if one belongs to this idea, undo it with "
                f"`{edits.format_manual_undo(attempt)}`"
            )
    return undo


def _describe_undo(undo: Undo) -> Json:
    return {"restore": undo.command, "copy": undo.copy} if undo.command else {}


def read_changes(
    context: Context, root: Path, uses: object
) -> tuple[Entries, list[str]]:
    """Returns the working tree's changes that a try would run, and the omitted ones."""
    patterns = [*outputs.list_patterns(context.events()), f"*{name_script(context)}"]
    config = Path(improvement.read_goal(context)["config"])
    if config.suffix == ".toml":  # an earlier release recorded no outputs
        snapshot = context.workspace.root / patches.SNAPSHOT
        frozen = snapshot / config.relative_to(root)
        patterns += program_files.list_outputs(load_program(frozen), snapshot)
        patterns += _find_other_outputs(context, root)
    repository = Repository(context.workspace)
    protected = context.options["protected"]
    return working_tree.read_changes(repository, root, protected, str(uses), patterns)


def _find_other_outputs(context: Context, root: Path) -> list[str]:
    """Returns patterns for the folders to which runs by hand have written."""
    attempts = fold_attempts(context.events())
    runs = []
    for attempt in (attempts[0], improvement.select_try(attempts, None)):
        plan = preregistration.read_plan(context.workspace, attempt.plan)
        runs += plan["runs"][attempt.arm][:1]
    written = outputs.read_written(context.workspace, runs)
    stored = Repository(context.workspace).read_tree(BASE)
    folders = outputs.find_other_folders(patches.project_files(root), stored, written)
    return [folder for folder in folders if not untracked.is_usual_input(folder)]


def describe_protected(context: Context, omitted: Sequence[str]) -> Iterator[str]:
    """Yields a warning if the user has edited files that runs get unedited."""
    stored = Repository(context.workspace).read_tree(BASE)
    patterns = outputs.list_patterns(context.events())
    names = [
        name
        for name in omitted
        if name in stored and patches.is_protected(name, context.options["protected"])
        if not outputs.find_output(name, patterns)
    ]
    if names:
        yield (
            f"the study uses {', '.join(names[:5])} as of `open`, so a run by hand may "
            "score otherwise; to change how runs are measured, open a new study"
        )


def _is_free_of_outputs(
    context: Context, changes: Collection[str], plan: StoredPlan
) -> bool:
    """Records the new files that a try's runs wrote.

    Returns False if one of those files is among the try's `changes`. That file is then
    a leftover of a run by hand, and the try must run again without it.
    """
    candidate = plan["arms"][0]["name"]
    known = outputs.list_patterns(context.events())
    stored = Repository(context.workspace).read_tree(BASE).keys()
    written = {
        name
        for name in outputs.read_written(context.workspace, plan["runs"][candidate])
        if name not in stored and not outputs.find_output(name, known)
    }
    patterns = outputs.to_patterns(written, {*stored, *changes} - written)
    if patterns:
        n = len(fold_attempts(context.events()))
        context.record("outputs", n=n, patterns=patterns)
    if leftovers := sorted(written.intersection(changes)):
        logger.info(
            f"the program writes {leftovers[0]}, so it runs again without your copy"
        )
    return not leftovers


def _check_overridden(
    context: Context, plan: StoredPlan, old: str, new: str
) -> list[str]:
    """Warns of edits to a default value that a program's field overrides anyway.

    `old` and `new` are the patch ids of the parent and of the try. The result has a
    warning for each field whose default seems to differ between the two. If the try
    also has exactly its parent's scores, the edit has had no effect, and this raises
    `ToolError`.
    """
    candidate, parent = (arm["name"] for arm in plan["arms"])
    resolved = plan["resolved"][candidate]
    if "program" not in resolved:
        return []
    fields = resolved["config"].keys() - {"type", *program_schema.RESERVED_NAMES}
    lines = working_tree.list_changed_lines(Repository(context.workspace), old, new)
    files = overridden_edits.find_overridden(sorted(fields), lines)
    warnings = [
        f"{file} seems to change the default of {name}, but runs receive "
        f"{name}={resolved['config'][name]}; use --set {name}=VALUE"
        for name, file in files.items()
    ]
    scores = analysis.metric_by_arm(context.workspace, plan)
    if warnings and (scores[candidate] == scores[parent]).all():
        raise ToolError(f"the edit has no effect, and is not recorded: {warnings[0]}")
    return warnings


def _check_no_rejected_edit(
    context: Context, idea: str, patch: str, parent: int | None
) -> None:
    """Raises `ToolError` if the code `patch` still has the edit of a discarded try."""
    attempts = fold_attempts(context.events())
    base = improvement.select_try(attempts, parent)
    last = attempts[-1]
    is_repeat = (last.idea, last.patch) == (" ".join(idea.split()), patch)
    if is_repeat and not last.retracted:
        return
    edits = Edits(context, find_root(context))
    if rejected := edits.find_rejected(base, patch):
        shared = list_lineage(attempts, base.n)
        undone = [a for a in list_lineage(attempts, rejected.n) if a not in shared]
        undo = edits.prepare_undo(undone[::-1], base)
        remedy = "; ".join(filter(None, [*undo.warnings, undo.command]))
        raise ToolError(
            f"the working tree has the edit of try {rejected.n}, which the parent, try "
            f"{base.n}, lacks. Pass --patch {patch} to include it or --no-tree to run "
            "the parent's code, or undo it" + (f": {remedy}" if remedy else "")
        )
