"""The clone in which `compare` checks out two commits, so that the user's is only read.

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
from jaxlab.research.experimentation import input_hashes, libraries, program_files
from jaxlab.research.experimentation.command_lines import split_command
from jaxlab.research.experimentation.program_schema import Program, load_program
from jaxlab.research.patching import patches, untracked
from jaxlab.research.types import ToolError
from jaxlab.system.files import normalize_path

_METRIC = re.compile(rb"^metric *=", re.MULTILINE)


def run_git(folder: Path, *argv: str) -> str:
    """Returns the output of a git command, or raises `ToolError`."""
    process = patches.run_git(argv, folder)
    if process.returncode:
        raise ToolError(f"git failed in {folder}: {' '.join(process.stderr.split())}")
    return process.stdout.strip()


def find_config(config: str) -> Path:
    """Returns a program's TOML file; for "", the only one in the working directory."""
    files = [normalize_path(config)]
    if not config:
        files = [f for f in Path().glob("*.toml") if _METRIC.search(f.read_bytes())]
    if len(files) != 1 or files[0].suffix != ".toml" or not files[0].is_file():
        raise ConfigError("name your program's TOML file, as in compare A B fit.toml")
    return files[0].resolve()


def resolve_commit(root: Path, ref: str) -> str:
    """Returns the commit that a branch, tag or other revision names."""
    try:
        return run_git(root, "rev-parse", "--verify", f"{ref}^{{commit}}")
    except ToolError:
        raise ConfigError(f"{root} has no commit {ref}; correct or fetch it") from None


@dataclasses.dataclass(frozen=True)
class Clone:
    """A clone of the user's repository, with the inputs of their checkout."""

    root: Path
    program: Program
    """The program as of BASE."""
    inputs: dict[str, str]
    """The hashes of its TOML file, its scorer and its small ignored inputs."""

    def switch(self, commit: str) -> dict[str, Any]:
        """Checks out HEAD; returns the defaults of `[fields]` that it changes."""
        old = self.program
        run_git(self.root, "checkout", "--force", "--detach", commit)
        new = load_program(old.path) if old.path.exists() else old
        if new.command != old.command or new.fields.keys() != old.fields.keys():
            raise ToolError(
                f"HEAD changes the command or the set of fields in {old.path.name}, "
                "but both commits run with BASE's; make that change in the code instead"
            )
        return {k: v for k, v in new.fields.items() if v != old.fields[k]}


@contextlib.contextmanager
def open_clone(
    root: Path, config: Path, commits: list[str], folder: Path
) -> Iterator[Clone]:
    """Yields a temporary clone at the first of `commits`, from which runs import."""
    environment = dict(os.environ)
    shutil.rmtree(folder, ignore_errors=True)
    try:
        for name in run_git(root, "rev-parse", "--local-env-vars").split():
            os.environ.pop(name, None)  # in a git hook, they name the user's repository
        run_git(root, "clone", "--shared", "--no-checkout", ".", str(folder))
        run_git(folder, "fetch", "origin", *commits)  # a shallow clone shares nothing
        run_git(folder, "checkout", "--detach", commits[0])
        clone = _add_inputs(root, config, folder)
        if paths := _list_import_paths(root, config, clone.program, folder):
            os.environ["PYTHONPATH"] = os.pathsep.join(paths)
        yield clone
    finally:
        os.environ.pop("PYTHONPATH", None)
        os.environ.update(environment)
        shutil.rmtree(folder, ignore_errors=True)


def _add_inputs(root: Path, config: Path, clone: Path) -> Clone:
    """Adds ignored inputs, and the TOML file, scorer and `data` if BASE lacks them."""
    live = config.parent
    own = load_program(config)
    paths = [config.name, *program_files.scoring_files(own)]
    paths += program_files.data_paths(own)
    names = {os.path.relpath(live / path, root) for path in paths}
    names = {n for n in names if not n.startswith("..") and (root / n).exists()}
    for name in sorted(name for name in names if not (clone / name).exists()):
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        if (root / name).is_dir() or not untracked.can_copy(root / name):
            (clone / name).symlink_to(root / name)
        else:
            shutil.copy2(root / name, clone / name)
    declared = program_files.declared_inputs(own, live, {})
    untracked.copy_inputs(root, clone, declared)
    names |= untracked.list_inputs(root, declared)
    hashes = input_hashes.hash_inputs(clone, names, [])["copied"]
    return Clone(clone, load_program(clone / config.relative_to(root)), hashes)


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
