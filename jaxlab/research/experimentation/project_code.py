"""Hashes the files that a run is given from the user's project.

Two runs have the same code if these files have the same names and contents, whichever
of them a run reads. In git, they are the checkout's files, and a snapshot pins them.
Outside git, they are the files in the folder of the program or config. Studies, caches
and untracked logs do not count, since they change while a study runs.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import fingerprint, input_hashes, program_files
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import outputs, patches, untracked, working_tree
from jaxlab.research.storage.journal import hash_json
from jaxlab.research.stored_plan import Resolution
from jaxlab.research.types import ToolError

_LOGS = ".log", ".out", ".err", ".swp"
"""Suffixes of a study's redirected output, and of the journal of an open editor."""


def hash_projects(plan: Resolution) -> dict[str, str]:
    """Returns the hash of the code behind each of a plan's programs and configs."""
    arms = {_find_source(arm): arm for arm in plan["resolved"].values()}
    hashes = {str(file): _hash_project(file, arm) for file, arm in arms.items() if file}
    trainer = Path(plan["trainer"])
    is_used = any("program" not in arm for arm in plan["resolved"].values())
    if is_used and trainer != fingerprint.TRAINER:
        hashes[str(trainer)] = hash_scripts(trainer.parent)
    return hashes


def list_changes(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Names the code that differs between two results of `hash_projects`."""
    changed = [file for file in old if file in new and old[file] != new[file]]
    return sorted(f"the project of {Path(file).name}" for file in changed)


def hash_scripts(folder: Path, output_patterns: Iterable[str] = ()) -> str:
    """Hashes the scripts and modules in a folder and below it."""
    names = _list_folder(folder, [*output_patterns])
    return _hash_files(folder, [n for n in names if n.endswith(outputs.SCRIPTS)])


def hash_other_files(file: Path) -> dict[str, str]:
    """Hashes the rest of the folder of a program outside git, as one shared input.

    Its runs may write there, so a change prevents their reuse, but ends no plan.
    """
    folder = file.parent
    if (folder / patches.JOURNAL).exists():  # the other files are the study's
        return {}
    patterns = program_files.list_outputs(load_program(file), folder)
    hashes = {
        name: input_hashes.hash_path(folder / name)
        for name in _list_folder(folder, patterns)
        if name != file.name and not name.endswith(outputs.SCRIPTS + _LOGS)
    }
    return {f"a file beside {file.name}": hash_json(hashes)[:16]} if hashes else {}


def _find_source(arm: Mapping[str, Any]) -> Path | None:
    """Returns an arm's TOML file or config; None if its other hashes cover it all."""
    snapshot = arm.get("snapshot")
    if "program" in arm:
        return None if snapshot or "written" in arm else Path(arm["program"]["file"])
    if "code" not in arm:  # the run gets only the config's values
        return None
    file = Path(arm["code"])
    return snapshot["root"] / file.relative_to(snapshot["tree"]) if snapshot else file


def _hash_project(file: Path, arm: Mapping[str, Any]) -> str:
    if "snapshot" in arm:
        return _hash_ignored(Path(arm["snapshot"]["root"]))
    if not file.is_file():
        return ""
    root = _find_checkout(file)
    if "program" not in arm:
        if root is None:
            return hash_scripts(file.parent)
        return hash_json([_hash_checkout(root, []), _hash_ignored(root)])
    program = load_program(file)
    patterns = program_files.list_outputs(program, root or file.parent)
    if root is None:
        code = hash_scripts(file.parent, patterns)
    else:
        code = _hash_checkout(root, patterns)
    return hash_json([code, fingerprint.program_fingerprint(program)])


def _find_checkout(file: Path) -> Path | None:
    """Returns the root of a file's git checkout, unless that is a study's folder."""
    try:
        root = patches.repository_root(file)
    except ToolError:
        return None
    return None if (root / patches.JOURNAL).exists() else root


def _hash_checkout(root: Path, output_patterns: list[str]) -> str:
    tracked = working_tree.list_tracked(root)
    names = [
        name
        for name in patches.project_files(root)
        if name in tracked
        or not (name.endswith(_LOGS) or outputs.find_output(name, output_patterns))
    ]
    return _hash_files(root, names)


def _hash_ignored(root: Path) -> str:
    """Hashes the modules that a config can import although git does not store them."""
    hashes = {}
    for name in untracked.list_inputs(root, [root]):
        path = root / name
        if name.startswith(".") or untracked.is_virtualenv(path):
            continue
        for file in program_files.iter_files(path) if path.is_dir() else [path]:
            if file.suffix in (".py", ".so") and file.is_file():
                hashes[str(file.relative_to(root))] = input_hashes.hash_file(file)
    return hash_json(hashes)


def _list_folder(folder: Path, output_patterns: list[str]) -> list[str]:
    files = filter(Path.is_file, program_files.iter_files(folder))
    names = (str(file.relative_to(folder)) for file in files)
    if (folder / patches.JOURNAL).exists():  # its subfolders are the study's
        names = (name for name in names if "/" not in name)
    return [name for name in names if not outputs.find_output(name, output_patterns)]


def _hash_files(root: Path, names: Iterable[str]) -> str:
    return hash_json({ascii(n): input_hashes.hash_file(root / n) for n in names})
