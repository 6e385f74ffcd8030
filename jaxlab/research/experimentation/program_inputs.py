"""Lists and hashes the files of a program's arm that are neither code nor outputs.

The functions take an arm as `arms.resolve_arm` returns it. Its `outputs` are the
patterns of what the baseline writes, which a run by hand may have left behind, or
None if the study does not know them.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import (
    input_hashes,
    program_files,
    project_code,
    scorers,
)
from jaxlab.research.experimentation.program_schema import Program, load_program
from jaxlab.research.patching import outputs, patches, untracked


def list_declared(resolved: Mapping[str, Any]) -> list[Path]:
    """Returns the inputs that an arm names, as paths in the user's working tree."""
    program = load_program(Path(resolved["program"]["file"]))
    root, live = locate_project(resolved)
    data = list_data(program, live)
    patterns = resolved.get("outputs") or []
    declared = program_files.declared_inputs(program, live, resolved["config"])
    return [
        path
        for path in map(_normalize, declared)
        if path in data
        or not outputs.find_output(os.path.relpath(path, root), patterns)
    ]


def list_data(program: Program, live: Path) -> list[Path]:
    """Returns the `data` of a program whose folder in the project is `live`."""
    return [_normalize(live / path) for path in program_files.data_paths(program)]


def hash_data(resolved: Mapping[str, Any]) -> input_hashes.Hashes:
    """Hashes the inputs of an arm that the hash of its code does not cover."""
    file = Path(resolved["program"]["file"])
    root, live = locate_project(resolved)
    data = list_data(load_program(file), live)
    if "written" in resolved:
        return input_hashes.hash_inputs(live, [], data)
    if "snapshot" not in resolved:  # outside git, nothing is copied
        hashes = input_hashes.hash_inputs(live, [], data)
        hashes["shared"] |= project_code.hash_other_files(file)
        return hashes
    declared = list_declared(resolved)
    copied = untracked.list_inputs(root, declared)
    data += [path for path in declared if path.suffix in scorers.DATA_SUFFIXES]
    outside = [path for path in data if not path.is_relative_to(root)]
    return input_hashes.hash_inputs(root, copied, outside)


def read_hashes(resolved: Mapping[str, Any]) -> input_hashes.Hashes | None:
    """Returns the hashes in a plan's arm; None if an earlier release registered it."""
    if "outputs" not in resolved:
        return None
    return resolved["data"].get("holdout", resolved["data"])


def list_guarded(resolved: Mapping[str, Any], tree: Path) -> list[str]:
    """Returns the scorer's files in a run's copy, which its training may not change."""
    root, live = locate_project(resolved)
    folder = live.relative_to(root)
    file = tree / folder / Path(resolved["program"]["file"]).name
    program = load_program(file)
    names = [os.path.normpath(folder / n) for n in program_files.scoring_files(program)]
    measures = [os.path.normpath(folder / pattern) for pattern in program.measures]
    names += [
        n for n in patches.project_files(tree) if patches.is_protected(n, measures)
    ]
    names += patches.STARTUP_HOOKS
    if (patterns := resolved.get("outputs")) is not None:
        names = [name for name in names if not outputs.find_output(name, patterns)]
    else:  # any other file may be one that the baseline writes too
        names = [name for name in names if name.endswith(outputs.SCRIPTS)]
    return [str(tree / name) for name in names]


def list_stored_outputs(resolved: Mapping[str, Any], tree: Path) -> list[str]:
    """Returns the output files that a run's copy, `tree`, has because git stores them.

    The worker removes these files before scoring, unless the run has rewritten them.
    The program's data and the stores of experiment trackers are not listed.
    """
    root, live = locate_project(resolved)
    data = list_data(load_program(Path(resolved["program"]["file"])), live)
    patterns = [
        pattern
        for pattern in resolved.get("outputs") or []
        if Path(pattern).name not in outputs.TRACKER_STORES  # it may hold a base model
    ]
    return [
        str(tree / name)
        for name in patches.project_files(tree)
        if outputs.find_output(name, patterns) and not untracked.is_usual_input(name)
        if not any(map((root / name).is_relative_to, data))
    ]


def locate_project(resolved: Mapping[str, Any]) -> tuple[Path, Path]:
    """Returns the snapshot's root, if there is one, and the TOML file's folder."""
    folder = Path(resolved["program"]["file"]).parent
    if snapshot := resolved.get("snapshot"):
        root = Path(snapshot["root"])
        return root, root / folder.relative_to(snapshot["tree"])
    return folder, folder


def _normalize(path: Path) -> Path:
    return Path(os.path.normpath(path))
