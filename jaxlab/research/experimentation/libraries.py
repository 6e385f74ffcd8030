"""Finds the versions of what a command runs: its executable, Python and libraries.

A program may have another Python than jaxlab. That one is asked once for its search
path, and afterwards a check only lists folders.
"""

import contextlib
import functools
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.research.experimentation.environment import SITE_FOLDERS, run_environment
from jaxlab.research.experimentation.input_hashes import hash_file
from jaxlab.research.storage.journal import hash_json
from jaxlab.system.package import PACKAGE

Versions = Iterator[tuple[str, str]]
"""Pairs of a name, such as "the library numpy", and its version."""
MAX_SOURCE_FILES = 2000
"""The most files to hash of a library that is not installed; checks must be cheap."""
_PROBE_TIMEOUT_S = 60
_PYTHON = re.compile(r"(python|pypy)[\d.]*t?")
_PROBE = """import json, os, site, sys
standard = os.path.dirname(os.__file__)
paths = [path for path in sys.path if path != standard]
for name, module in list(sys.modules.items()):
    if name.startswith("__editable__"):  # setuptools maps each package to its folder
        paths += map(os.path.dirname, getattr(module, "MAPPING", {}).values())
if sys.prefix == sys.base_prefix:
    paths.insert(0, site.getusersitepackages())
print(json.dumps([sys.version.split()[0], paths, [sys.prefix, sys.base_prefix]]))
"""


class Python(NamedTuple):
    """An interpreter, which need not be jaxlab's."""

    executable: Path
    version: str = "unknown"
    search_path: Sequence[str] = ()
    prefixes: Sequence[str] = ()
    """The folders of its environment and of its installation."""

    def list_runtime_paths(self) -> list[Path]:
        """Returns the paths that the interpreter must read to run.

        The prefixes themselves are not listed, since they may hold the user's files.
        """
        names = "bin", "lib", "lib64", "pyvenv.cfg"
        return [Path(prefix, name) for prefix in self.prefixes for name in names]


def list_project_folders(cwd: Path, root: Path) -> list[Path]:
    """Returns a command's working directory, and its parents up to the project's."""
    cwd = Path(os.path.normpath(cwd))
    parents = [folder for folder in cwd.parents if root in folder.parents]
    return [cwd, *parents, root]


def _list_environments(folders: Sequence[Path]) -> list[Path]:
    """Returns the folders in which uv would keep a project's environment."""
    name = os.environ.get("UV_PROJECT_ENVIRONMENT") or ".venv"
    return [folder / name for folder in folders]


def skip_uv_sync(words: Sequence[str], folders: Sequence[Path]) -> list[str]:
    """Returns the variables with which `uv run` uses the user's packages as they are.

    Otherwise uv would install all of them again for each run. If the user has no
    environment, the result is empty, and uv creates one in the run's copy. `words` is
    the command, and `folders` are the folders that may hold an environment.
    """
    is_shared = os.path.isabs(os.environ.get("UV_PROJECT_ENVIRONMENT", ""))
    is_shared = is_shared or any(map(Path.exists, _list_environments(folders)))
    return ["UV_NO_SYNC=1"] if is_shared or "--active" in words else []


def find_executables(
    words: Sequence[str], folders: Sequence[Path], path: str | None = None
) -> list[Path]:
    """Returns a command's executable and the Pythons that it may start.

    `folders` are its working directory, and then others that may hold a `.venv`.
    `path` is its PATH; None: that of this process.
    """

    def locate(word: str) -> list[Path]:
        found = shutil.which(folders[0] / word if "/" in word else word, path=path)
        return [Path(found).absolute()] if found else []

    executables = locate(words[0])
    tokens = [*words, *" ".join(words).split()]  # as in `sh -c "python fit.py"`
    for executable in executables:
        tokens += _read_shebang(executable)
    pythons = [token for token in tokens if _PYTHON.fullmatch(Path(token).name)]
    if words[0] not in pythons:  # a launcher such as uv, make or a shell script
        pythons = pythons or ["python", "python3"]
        pythons += [str(env / "bin/python") for env in _list_environments(folders)]
    return executables + [found for python in pythons for found in locate(python)]


def find_pythons(
    words: Sequence[str], folders: Sequence[Path], path: str | None = None
) -> list[Python]:
    """Returns the Pythons of `find_executables`; the last folder is the project."""
    return [
        _probe(executable, folders[-1], executable.stat().st_mtime_ns)
        for executable in find_executables(words, folders, path)
        if _PYTHON.fullmatch(executable.name)
    ]


def read_search_path(project: Path) -> Sequence[str]:
    """Returns the module search path with which a new process of this Python starts.

    Unlike `sys.path`, it lacks the folders that the calling program has added.
    """
    python = Path(sys.executable)
    return _probe(python, project, python.stat().st_mtime_ns).search_path


def _read_shebang(path: Path) -> list[str]:
    with contextlib.suppress(OSError), path.open("rb") as file:
        if file.read(2) == b"#!":
            return os.fsdecode(file.readline()).split()
    return []


def iter_versions(executable: Path, project: Path) -> Versions:
    """Yields the versions of an executable and its libraries, without the project's."""
    if not _PYTHON.fullmatch(executable.name):
        if not executable.resolve().is_relative_to(project):
            yield f"the program {executable.name}", str(executable.stat().st_size)
        return
    python = _probe(executable, project, executable.stat().st_mtime_ns)
    yield "Python", python.version
    # An empty entry, which `export PYTHONPATH=a:$PYTHONPATH` leaves, is the terminal's
    # working directory.
    entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    entries = [entry for entry in entries if entry not in ("", ".")]
    versions: dict[str, str] = {}
    entries += python.search_path
    for entry in reversed(entries):  # an earlier one shadows a later one
        folder = Path(entry).resolve()
        is_site = folder.name in SITE_FOLDERS
        # `fingerprint` decides which parts of a checkout of jaxlab count.
        is_jaxlab = os.path.exists(folder / PACKAGE.name / "__init__.py")
        if is_jaxlab and not is_site:
            continue
        with contextlib.suppress(OSError):  # Python also skips what it cannot read
            sources = {} if is_site else dict(_iter_sources(folder, project))
            if is_site or not folder.is_relative_to(project):
                versions |= dict(_iter_installed(folder)) | sources
            else:  # the project's own packages are no libraries, and shadow those
                versions = {n: x for n, x in versions.items() if n not in sources}
    for name, version in versions.items():
        yield f"the library {name}", version


@functools.lru_cache(32)
def _probe(python: Path, folder: Path, mtime_ns: int) -> Python:
    """Asks a Python for its version and its folders; the time is a cache key."""
    try:
        output = subprocess.check_output(
            [str(python), "-I", "-c", _PROBE],  # -I imports none of the project's code
            cwd=folder,  # pyenv selects a version by it
            env=run_environment(),
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=_PROBE_TIMEOUT_S,
        )
        return Python(python, *json.loads(output.splitlines()[-1]))
    except OSError, subprocess.SubprocessError, ValueError, IndexError:
        return Python(python)  # if the program needs it, its run reports the error


def _iter_installed(folder: Path) -> Versions:
    for entry in sorted(os.listdir(folder)):
        if entry.endswith((".dist-info", ".egg-info")):
            name, _, version = entry.rpartition(".")[0].partition("-")
            origin = os.path.join(folder, entry, "direct_url.json")
            if os.path.exists(origin):  # two commits of a library can share a version
                version += f"+{hash_file(Path(origin))[:8]}"
            yield name.lower(), version


def _iter_sources(folder: Path, project: Path) -> Versions:
    """Yields a hash for each module and package, which can change without a version."""
    enclosing = {project, *project.parents}
    for name in sorted(os.listdir(folder)):
        if (path := folder / name) in enclosing:
            continue
        if os.path.exists(path / "__init__.py"):
            files = itertools.islice(path.rglob("*.py"), MAX_SOURCE_FILES)
        elif path.suffix == ".py":
            files = [path]
        else:
            continue
        hashes = {str(f.relative_to(folder)): hash_file(f) for f in files if f.exists()}
        yield path.stem.lower(), hash_json(hashes)[:8]
