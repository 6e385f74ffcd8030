"""Hashes the code that runs get from the user's project, beyond a snapshot's files.

Outside git, that is the folder of the program or config. Studies, caches and logs do
not count, since they change while a study runs.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import fingerprint, input_hashes, program_files
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import outputs, patches, untracked
from jaxlab.research.storage.journal import hash_json
from jaxlab.research.stored_plan import Resolution
from jaxlab.system.package import PACKAGE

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
    for arm in plan["resolved"].values():
        if "snapshot" in arm and "program" not in arm:
            if not PACKAGE.is_relative_to(arm["snapshot"]["root"]):
                hashes[str(PACKAGE)] = fingerprint.code_fingerprint(trainer)
    return hashes


def hash_scripts(folder: Path, output_patterns: Iterable[str] = ()) -> str:
    """Hashes the scripts and modules in a folder and below it."""
    names = _list_folder(folder, [*output_patterns])
    scripts = [name for name in names if name.endswith(outputs.SCRIPTS)]
    return hash_json({ascii(n): input_hashes.hash_file(folder / n) for n in scripts})


def hash_other_files(file: Path) -> dict[str, str]:
    """Hashes the files beside the TOML `file` of a program that is not in git.

    Scripts, logs and known outputs are omitted. All other files get one hash, which
    counts as a shared input, since the program's runs may write to that folder. A
    change of the hash therefore prevents the reuse of earlier runs, but does not end a
    plan.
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
    """Returns the TOML file or config beside which an arm's code must be hashed.

    Returns None if the arm's other hashes already cover all of its code.
    """
    snapshot = arm.get("snapshot")
    if snapshot and "config" in snapshot:  # the agents' snapshots can be replaced
        return Path(snapshot["config"])
    if "program" in arm:
        return None if snapshot or "written" in arm else Path(arm["program"]["file"])
    if "code" not in arm:  # the run gets only the config's values
        return None
    file = Path(arm["code"])
    return snapshot["root"] / file.relative_to(snapshot["tree"]) if snapshot else file


def _hash_project(file: Path, arm: Mapping[str, Any]) -> str:
    if snapshot := arm.get("snapshot"):
        ignored = _hash_ignored(Path(snapshot["root"])) if "code" in arm else ""
        return snapshot["hash"] + ignored if "config" in snapshot else ignored
    if not file.is_file():
        return ""
    if "program" not in arm:
        return hash_scripts(file.parent)
    program = load_program(file)
    code = hash_scripts(file.parent, program_files.list_outputs(program, file.parent))
    return hash_json([code, fingerprint.program_fingerprint(program)])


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
