"""Prepares the two sides of a comparison: BASE, and the merge of HEAD into it.

Each side is its whole tree, which runs by its own TOML file. It gets the user's ignored
data, but not their builds. Only the scorer and the holdout are BASE's on both sides,
since HEAD could otherwise gain by changing them.
"""

import dataclasses
import filecmp
import fnmatch
import itertools
import os
import shutil
from pathlib import Path
from typing import Any

from jaxlab.research.comparison import checkouts, merge
from jaxlab.research.experimentation import (
    program_commands,
    program_files,
    program_inputs,
    snapshots,
)
from jaxlab.research.experimentation.command_lines import split_command
from jaxlab.research.experimentation.program_schema import Program, load_program
from jaxlab.research.patching import (
    copies,
    file_versions,
    outputs,
    patches,
    untracked,
    working_tree,
)
from jaxlab.research.types import Arm, ToolError

COMPILED_SUFFIXES = ".so", ".dylib"
_COMPILED_MARKS = b"\x7fELF", b"\xcf\xfa\xed\xfe"
"""The first bytes of a program on Linux and on macOS."""


@dataclasses.dataclass(frozen=True)
class Side:
    """A tree, of which each run gets a copy."""

    name: str
    """Either "base" or "head"."""
    root: Path
    program: Program
    inputs: frozenset[str]
    """The paths that it got from the user's checkout."""
    shared: copies.Shared
    replaced: dict[str, str]
    """For each file that the scorer must get otherwise, its source; "" removes it."""
    variables: dict[str, str] = dataclasses.field(default_factory=dict)
    """The environment variables that select what its `setup` has installed."""

    def resolve(self, checkout: Path) -> dict[str, Any]:
        """Returns the side as a plan's arm, which is scored on the holdout."""
        arm = Arm(self.name, str(self.program.path))
        resolved = program_commands.resolve_program_arm(self.program, arm)
        program = resolved["program"]
        if "holdout" in program:
            program["score" if "score" in program else "words"] = program.pop("holdout")
        return resolved | {"snapshot": {"root": str(checkout), "tree": str(self.root)}}


def prepare_sides(
    checkout: Path, config: Path, clone: Path, trees: merge.Trees
) -> tuple[Side, Side]:
    """Checks out BASE and the merge beside `clone`; `config` is relative to a root."""
    listing = "diff-tree", "-r", "-z", "--name-only", trees.base, trees.merged
    names = merge.run_git(clone, *listing).split("\0")
    changed = {checkout / name for name in names if name}

    def is_changed(path: Path) -> bool:
        return not changed.isdisjoint([path, *path.parents])

    base, head = clone.with_name("base"), clone.with_name("head")
    for root, commit in (base, trees.base), (head, trees.merged):
        shutil.copytree(clone / ".git", root / ".git")
        checkouts.check_out(root, commit, checkout, is_changed)
    # A tree from before the TOML file is run by the next one that has it.
    judge = next(root for root in (base, head, checkout) if (root / config).exists())
    reference = load_program(judge / config)
    own = load_program(head / config) if (head / config).exists() else reference
    programs = {base: reference, head: _adopt_scorer(own, reference)}
    sides = []
    for root, program in programs.items():
        program = dataclasses.replace(program, path=root / config)
        program.path.parent.mkdir(parents=True, exist_ok=True)
        inputs, shared = _add_inputs(checkout, root, program)
        sides.append(Side(root.name, root, program, inputs, shared, replaced={}))
    scorer = _list_scorer_files(reference, judge)
    for root, name in itertools.product(programs, scorer):
        if not (root / config).exists() and not (root / name).exists():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(judge / name, root / name)  # it is as new as the TOML file
    scorer |= _list_scorer_files(
        dataclasses.replace(reference, path=head / config), head
    )
    replaced = {
        name: str(base / name) if (base / name).exists() else ""
        for name in sorted(scorer)
        if not _is_same_file(base / name, head / name)
    }
    return sides[0], dataclasses.replace(sides[1], replaced=replaced)


def _adopt_scorer(own: Program, base: Program) -> Program:
    """Returns HEAD's program with the commands and the metric that measure BASE."""
    names = ["score", "holdout", "metric", "direction", "rows", "statistic"]
    if base.score:  # otherwise the program itself writes the metrics, where it likes
        names.append("metrics")
    elif base.holdout and split_command(own.command) != split_command(base.command):
        # The holdout command trains too, so BASE's would not run HEAD's change.
        if _find_selector(own) != _find_selector(base):
            raise ToolError(
                f"HEAD changes `command` in {base.path.name}, but the test runs "
                "`holdout`; make the same change there, and no other"
            )
        names.remove("holdout")
    return dataclasses.replace(own, **{name: getattr(base, name) for name in names})


def _find_selector(program: Program) -> set[str]:
    """Returns the words by which a program's holdout differs from its command."""
    return {*split_command(program.command)} ^ {*split_command(program.holdout)}


def _list_scorer_files(program: Program, root: Path) -> set[str]:
    """Returns the files in a tree that only the scorer names, and its `measures`."""
    folder = program.path.parent.relative_to(root)
    names = {os.path.normpath(folder / x) for x in program_files.scoring_files(program)}
    patterns = [os.path.normpath(folder / pattern) for pattern in program.measures]
    files = patches.project_files(root)
    names |= {name for pattern in patterns for name in fnmatch.filter(files, pattern)}
    return {name for name in names if not name.startswith("..")}


def _is_same_file(a: Path, b: Path) -> bool:
    if a.is_file() and b.is_file():
        return filecmp.cmp(a, b, shallow=False)
    return a.is_file() == b.is_file()


def _add_inputs(
    checkout: Path, root: Path, program: Program
) -> tuple[frozenset[str], copies.Shared]:
    """Copies the user's data into a side; returns their paths, and the shared ones."""
    live = checkout / program.path.parent.relative_to(root)
    data = program_inputs.list_data(program, live)
    declared = program_files.declared_inputs(program, live, {})
    tracked = working_tree.list_tracked(checkout)
    names = untracked.list_inputs(checkout, declared) - tracked
    names |= snapshots.select_data(
        set(patches.project_files(checkout)) - tracked, checkout, data
    )
    names = {name for name in names if not _is_build(checkout / name, data)}
    shared = untracked.copy_inputs(checkout, root, names)
    for name in checkouts.list_entries(root, checkouts.LINK):
        # A link that git stores may lead to the user's files, or to their data.
        link = root / name
        if link.resolve().is_relative_to(root):
            continue
        target = ((checkout / name).parent / link.readlink()).resolve()
        link.unlink()
        if target.is_relative_to(checkout):
            link.symlink_to(os.path.relpath(target, (checkout / name).parent))
        elif untracked.is_virtualenv(target) or not target.exists():
            link.symlink_to(target)
        else:
            shared |= copies.copy_input(target, link)
        names.add(name)
    return frozenset(names), shared


def _is_build(path: Path, data: list[Path]) -> bool:
    """Returns whether an untracked file is compiled, or a script outside of `data`."""
    start = b""
    if path.is_file() and os.access(path, os.X_OK):
        with path.open("rb") as file:  # some file systems mark all files as executable
            start = file.read(4)
    if path.suffix in COMPILED_SUFFIXES or start in _COMPILED_MARKS:
        return True
    is_script = path.suffix == ".py" or start.startswith(b"#!")
    return is_script and not any(map(path.is_relative_to, data))


def remove_leftovers(pair: list[Side], written: list[str]) -> bool:
    """Removes the inputs that a run has `written`; returns whether there were any."""
    paths = [
        side.root / name
        for side in pair
        for name in side.inputs.intersection(omit_data(side, written))
    ]
    for path in paths:
        path.unlink(missing_ok=True)
    return bool(paths)


def omit_data(side: Side, names: list[str]) -> set[str]:
    """Returns those of some files that are not among a side's data."""
    data = program_inputs.list_data(side.program, side.program.path.parent)
    return set(names) - snapshots.select_data(names, side.root, data)


def list_withheld(checkout: Path, side: Side) -> list[str]:
    """Returns the user's ignored files that a side's runs lack, without outputs."""
    patterns = program_files.list_outputs(side.program, side.root)
    return [
        name
        for name in untracked.list_ignored(checkout)
        if name not in side.inputs and not name.startswith(".")
        if not outputs.find_output(name, patterns)
        if not any(file_versions.iter_files(side.root / name))
    ]
