"""The clone in which `compare` checks out two trees, so that the user's is only read.

Both are measured by BASE's TOML file and scorer, since HEAD could otherwise gain by
changing them.
"""

import contextlib
import dataclasses
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError
from jaxlab.research.comparison import merge
from jaxlab.research.comparison.merge import run_git
from jaxlab.research.experimentation import libraries, program_files, snapshots
from jaxlab.research.experimentation.command_lines import split_command
from jaxlab.research.experimentation.program_schema import Program, load_program
from jaxlab.research.patching import outputs, patches, untracked, working_tree
from jaxlab.research.types import ToolError
from jaxlab.system.files import normalize_path

_METRIC = re.compile(rb"^metric *=", re.MULTILINE)


def find_config(config: str) -> Path:
    """Returns a program's TOML file; for "", the only one in the working directory."""
    files = [normalize_path(config)]
    if not config:
        files = [f for f in Path().glob("*.toml") if _METRIC.search(f.read_bytes())]
    elif files[0].suffix == ".toml" and not files[0].is_file():
        raise ConfigError(f"there is no TOML file {config}; check its path")
    if len(files) != 1 or files[0].suffix != ".toml" or not files[0].is_file():
        cause = f"{config} is no TOML file; " if config else ""
        raise ConfigError(
            f"{cause}name your program's TOML file, as in compare A B fit.toml"
        )
    return files[0].resolve()


def resolve_commit(root: Path, ref: str) -> str:
    """Returns the commit that a branch, tag or other revision names."""
    try:
        return run_git(root, "rev-parse", "--verify", f"{ref}^{{commit}}")
    except ToolError:
        remedy = "correct or fetch it"
        if remote_branches := _list_remote_branches(root, ref):
            remedy = f"write {' or '.join(remote_branches)} for the remote's branch"
        elif merge.is_shallow(root):
            remedy += ". This clone is shallow; a parent, as HEAD^, needs a depth of 2"
        raise ConfigError(f"{root} has no commit {ref}; {remedy}") from None


def _list_remote_branches(root: Path, name: str) -> list[str]:
    """Returns the remotes' branches of a name, such as `origin/main` for `main`."""
    listing = "for-each-ref", "--format=%(refname:lstrip=2)", "refs/remotes"
    branches = run_git(root, *listing).split()
    return [branch for branch in branches if branch.partition("/")[2] == name]


@dataclasses.dataclass(frozen=True)
class Clone:
    """A clone of the user's repository, with the inputs of their checkout."""

    root: Path
    checkout: Path
    """The root of the user's checkout."""
    config: Path
    """The TOML file, relative to either root."""
    trees: merge.Trees

    def check_out_base(self) -> Program:
        """Checks out BASE with the user's inputs, and returns its program."""
        run_git(self.root, "checkout", "--force", "--detach", self.trees.base)
        _add_inputs(self.checkout, self.checkout / self.config, self.root)
        return load_program(self.root / self.config)

    def check_out_merge(self, old: Program) -> dict[str, Any]:
        """Checks out the merge; returns its defaults of `[fields]` that `old` lacks."""
        run_git(self.root, "checkout", "--force", "--detach", self.trees.merged)
        new = load_program(old.path) if old.path.exists() else old
        if new.command != old.command or new.fields.keys() != old.fields.keys():
            raise ToolError(
                f"HEAD changes the command or the set of fields in {old.path.name}, "
                "but both commits run with BASE's; make that change in the code instead"
            )
        return {k: v for k, v in new.fields.items() if v != old.fields[k]}

    def list_changed(self) -> list[str]:
        """Returns the files that the merge changes."""
        listing = ["diff-tree", "-r", "-z", "--name-only"]
        names = run_git(self.root, *listing, self.trees.base, self.trees.merged)
        return [name for name in names.split("\0") if name]

    def list_withheld(self) -> list[str]:
        """Returns the user's ignored files that runs lack, without known outputs."""
        program = load_program(self.checkout / self.config)
        patterns = program_files.list_outputs(program, self.checkout)
        declared = program_files.declared_inputs(program, program.path.parent, {})
        inputs = untracked.list_inputs(self.checkout, declared)
        return [
            name
            for name in untracked.list_ignored(self.checkout)
            if name not in inputs and not name.startswith(".")
            if not outputs.find_output(name, patterns)
        ]


@contextlib.contextmanager
def open_clone(
    checkout: Path, config: Path, base: str, head: str, folder: Path
) -> Iterator[Clone]:
    """Yields a temporary clone that has the merge, and from which runs import."""
    environment = dict(os.environ)
    shutil.rmtree(folder, ignore_errors=True)
    try:
        for name in run_git(checkout, "rev-parse", "--local-env-vars").split():
            os.environ.pop(name, None)  # in a git hook, they name the user's repository
        trees = merge.clone_and_merge(checkout, base, head, folder)
        clone = Clone(folder, checkout, config.relative_to(checkout), trees)
        program = clone.check_out_base()
        if paths := _list_import_paths(checkout, config, program, folder):
            os.environ["PYTHONPATH"] = os.pathsep.join(paths)
        yield clone
    finally:
        os.environ.pop("PYTHONPATH", None)
        os.environ.update(environment)
        shutil.rmtree(folder, ignore_errors=True)


def _add_inputs(root: Path, config: Path, clone: Path) -> None:
    """Adds what git does not store, and the TOML file and scorer if BASE lacks them."""
    live = config.parent
    own = load_program(config)
    # Ignored folders come first: one that exists already would not be filled.
    untracked.copy_inputs(root, clone, program_files.declared_inputs(own, live, {}))
    _add_submodules(root, clone)
    data = [Path(os.path.normpath(live / p)) for p in program_files.data_paths(own)]
    paths = [config, *(live / name for name in program_files.scoring_files(own)), *data]
    names = {os.path.relpath(path, root) for path in paths}
    unstored = set(patches.project_files(root)) - working_tree.list_tracked(root)
    unstored = {name for name in unstored if not name.endswith(outputs.SCRIPTS)}
    names |= snapshots.select_data(unstored, root, data)
    for name in sorted(names):
        source = root / name
        if name.startswith("..") or not source.exists() or (clone / name).exists():
            continue
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir() or not untracked.can_copy(source):
            (clone / name).symlink_to(source)
        else:
            shutil.copy2(source, clone / name)


def _add_submodules(root: Path, clone: Path) -> None:
    """Fills the clone's empty submodules with the files in the user's checkout."""
    for name in working_tree.list_tracked(clone):
        folder = clone / name
        if folder.is_dir() and not any(folder.iterdir()) and (root / name).is_dir():
            ignore = shutil.ignore_patterns(".git")
            shutil.copytree(root / name, folder, True, ignore, dirs_exist_ok=True)


def _list_import_paths(
    root: Path, config: Path, program: Program, clone: Path
) -> list[str]:
    """Returns a PYTHONPATH that replaces an editable installation of `root`."""
    inherited = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    searched = [*inherited]
    words = split_command(program.command)
    for python in libraries.find_pythons(words, [config.parent / program.cwd, root]):
        searched += python.search_path
    paths = [Path(entry).resolve() for entry in searched if entry]
    copies = [
        str(clone / path.relative_to(root))
        for path in paths
        if path.is_relative_to(root) and path.name not in libraries.SITE_FOLDERS
    ]
    return [*copies, *filter(None, inherited)]
