"""Builds a side by its `setup` command, and checks that its runs import its own code.

`setup` installs into a layer over the user's Python environment; see `virtualenvs`.
"""

import contextlib
import dataclasses
import importlib.metadata
import json
import os
import re
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from urllib.parse import unquote, urlsplit

from jaxlab.research.comparison import sides
from jaxlab.research.comparison.sides import Side
from jaxlab.research.experimentation import environment, libraries, virtualenvs
from jaxlab.research.experimentation.command_lines import split_command
from jaxlab.research.experimentation.libraries import Python
from jaxlab.research.patching import untracked, working_tree
from jaxlab.research.types import ToolError

_LOCATE = """import importlib.util, json, sys
specs = [importlib.util.find_spec(name) for name in sys.argv[1:]]
print(json.dumps({spec.name: spec.origin for spec in specs if spec and spec.origin}))
"""


def add_layers(checkout: Path, side: Side) -> Side:
    """Returns a side whose Pythons install packages for this side alone."""
    owner = _locate_layers(side)
    virtualenvs.relink_environments(side.root, side.inputs, owner)
    variables = virtualenvs.redirect_variables(os.environ, owner)
    for python in libraries.find_pythons(["env"], [checkout])[:1]:  # the one on PATH
        if python.prefixes and not untracked.is_virtualenv(Path(python.prefixes[0])):
            scripts = Path(python.prefixes[0], "bin")
            layer = virtualenvs.create_layer(python.executable, scripts, owner)
            path = variables.get("PATH", os.environ["PATH"])
            variables["PATH"] = f"{layer / 'bin'}{os.pathsep}{path}"
            variables["VIRTUAL_ENV"] = str(layer)
    # Any other Python is the user's own, which pip must leave as it is.
    variables["PIP_REQUIRE_VIRTUALENV"] = "1"
    return dataclasses.replace(side, variables=variables)


def select_words(side: Side, words: list[str]) -> list[str]:
    """Returns a command in which absolute paths name the side's layers."""
    if not side.variables:
        return words
    return [virtualenvs.redirect_path(word, _locate_layers(side)) for word in words]


def _locate_layers(side: Side) -> Path:
    """Returns a folder beside the tree, so that runs do not copy its packages."""
    return side.root.with_name(f"{side.name}-packages")


def find_pythons(side: Side, words: list[str]) -> list[Python]:
    """Returns the Pythons that a command of a side may start."""
    cwd = side.program.path.parent / side.program.cwd
    folders = libraries.list_project_folders(cwd, side.root)
    path = side.variables.get("PATH")
    return libraries.find_pythons(select_words(side, words), folders, path)


def select_imports(
    checkout: Path, side: Side, pythons: list[Python], tree: Path
) -> list[str]:
    """Returns the argv prefix with which `pythons` import a side from its copy."""
    searched = [entry for python in pythons for entry in python.search_path]
    # If `setup` has installed the project, its sources would hide what the build added.
    is_installed = any(_iter_installed(pythons, side.root))
    folders = environment.list_source_folders(side.root, searched)
    if not is_installed:
        folders += environment.list_source_folders(checkout, searched)
        folders += environment.USUAL_SOURCE_FOLDERS
    return environment.prepend_imports(tree, folders)


def check_imports(checkout: Path, side: Side) -> None:
    """Raises `ToolError` if a run could get the project's code from elsewhere."""
    remedy = (
        f"add a command that builds or installs each tree to {side.program.path.name}, "
        'as in setup = "pip install --no-deps -e .", and commit that to BASE'
    )
    if side.program.setup:
        remedy = f"make `setup` in {side.program.path.name} install it"
    else:
        for name in sides.list_withheld(checkout, side):
            if name.endswith(sides.COMPILED_SUFFIXES):  # a program may do without it
                raise ToolError(f"{name} is built from your checkout; {remedy}")
    pythons = find_pythons(side, split_command(side.program.command))
    installed = _list_installed_modules(pythons, checkout, side)
    names = installed | _list_packages(side)
    prefix = select_imports(checkout, side, pythons, side.root)
    for python in pythons if names else ():
        process = subprocess.run(
            [*prefix, python.executable, "-B", "-c", _LOCATE, *sorted(names)],
            cwd=side.program.path.parent,
            env=environment.run_environment(),
            capture_output=True,
            text=True,
        )
        origins = json.loads(process.stdout.splitlines()[-1]) if process.stdout else {}
        for name, origin in origins.items():
            path = Path(origin)
            if not path.is_absolute() or path.is_relative_to(side.root.parent):
                continue
            is_library = not set(path.parts).isdisjoint(environment.SITE_FOLDERS)
            if name in installed or (path.is_relative_to(checkout) and not is_library):
                raise ToolError(
                    f"a run of {side.name.upper()} would import {name} from {origin}, "
                    f"and not from its own tree; {remedy}"
                )


def _list_packages(side: Side) -> set[str]:
    """Returns the names of the top-level Python packages in a side's tree."""
    files = map(PurePosixPath, working_tree.list_tracked(side.root))
    folders = {file.parent for file in files if file.name == "__init__.py"}
    names = {folder.name for folder in folders if folder.parent not in folders}
    return set(filter(str.isidentifier, names))


def _list_installed_modules(
    pythons: list[Python], checkout: Path, side: Side
) -> set[str]:
    """Returns the top-level modules of the installed copies of the user's project."""
    projects = set()
    for name in working_tree.list_tracked(side.root):
        if PurePosixPath(name).name == "pyproject.toml":
            with contextlib.suppress(OSError, ValueError, KeyError):
                table = tomllib.loads((side.root / name).read_text())
                projects.add(_normalize(table["project"]["name"]))
    modules = set()
    for package in _iter_installed(pythons, checkout, projects):
        for file in package.files or ():
            if file.suffix in (".py", ".so"):
                modules.add(file.parts[0].partition(".")[0])
    return {x for x in modules if x.isidentifier() and "editable" not in x}


def _iter_installed(
    pythons: list[Python], source: Path, names: set[str] | None = None
) -> Iterator[importlib.metadata.Distribution]:
    """Yields the packages that were installed from a folder, or have one of `names`."""
    path = [entry for python in pythons for entry in python.search_path]
    for package in importlib.metadata.distributions(path=path):
        origin = json.loads(package.read_text("direct_url.json") or "{}")  # PEP 610
        folder = Path(unquote(urlsplit(origin.get("url", "")).path))
        is_named = names and _normalize(package.name or "") in names
        if is_named or folder.is_relative_to(source):
            yield package


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()
