"""Gives a run a layer over each of the user's virtual environments that it may use.

A launcher may call `uv sync` or `pip install -e .`, which would install the run's copy
of the project into the user's environment. A *layer* is a virtual environment of the
run's own, whose only content is a `.pth` file that names the user's packages. Python
imports those, but installers write to the layer, and remove nothing outside it.
"""

import hashlib
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from jaxlab.research.patching import untracked

_LAYERS = ".git/environments"
"""The folder in a run's copy, which git ignores and the worker removes."""
_VARIABLES = "PATH", "VIRTUAL_ENV", "UV_PROJECT_ENVIRONMENT"
"""The variables by which programs and installers find an environment."""
_INSTALL_FOLDERS = "bin", "etc", "include", "lib", "lib64", "man", "share"
_MAX_SCRIPT_BYTES = 2**16
_MAX_SHEBANG_BYTES = 127


def relink_environments(tree: Path, names: Iterable[str], owner: Path) -> None:
    """Points the links to environments among the inputs `names` of a copy to layers.

    Here and below, the layers are created in the folder `owner`.
    """
    for link in (tree / name for name in names):
        is_outside = not link.resolve().is_relative_to(tree.resolve())
        if link.is_symlink() and is_outside and untracked.is_virtualenv(link):
            layer = _ensure_layer(link.readlink(), owner)
            link.unlink()
            link.symlink_to(layer)


def redirect_variables(variables: Mapping[str, str], owner: Path) -> dict[str, str]:
    """Returns those of some variables that name an environment, with its layer."""
    redirected = {}
    for name in _VARIABLES:
        old = variables.get(name, "").split(os.pathsep)
        new = [redirect_path(entry, owner) for entry in old]
        if new != old:
            redirected[name] = os.pathsep.join(new)
    return redirected


def redirect_path(text: str, owner: Path) -> str:
    """Returns the layer's path for an environment, its `bin`, or a program in that."""
    path = Path(text)
    if not path.is_absolute() or path.is_relative_to(owner):  # it is the copy's own
        return text
    for env in (path, *path.parents[:2]):
        is_program = path.relative_to(env).parts[:1] in ((), ("bin",))
        if is_program and untracked.is_virtualenv(env):
            return str(_ensure_layer(env, owner) / path.relative_to(env))
    return text


def create_layer(python: Path, scripts: Path, owner: Path) -> Path:
    """Returns a new layer over a Python that is in no virtual environment.

    `scripts` is the folder of its programs, such as `pip`, which the layer also gets.
    """
    layer = owner / _LAYERS / "system"
    command = [python, "-m", "venv", "--system-site-packages", "--without-pip", layer]
    subprocess.run(command, check=True)
    for path in filter(_is_small, scripts.iterdir()):
        text = path.read_bytes() if os.access(path, os.R_OK) else b""
        is_script = text.startswith(b"#!%b/python" % os.fsencode(scripts))
        if is_script and not (copy := layer / "bin" / path.name).exists():
            copy.write_bytes(_relocate_script(text, scripts, layer / "bin"))
            shutil.copymode(path, copy)
    return layer


def _ensure_layer(env: Path, owner: Path) -> Path:
    """Returns the layer over an environment, and creates it if it is missing."""
    real = env.resolve()
    layer = owner / _LAYERS / hashlib.sha256(os.fsencode(real)).hexdigest()[:8]
    if not layer.exists():
        layer.mkdir(parents=True)
        _fill_folder(real, layer, env, layer)
    return layer


def _fill_folder(source: Path, target: Path, env: Path, layer: Path) -> None:
    """Fills the folder `target` of `layer` from the folder `source` of `env`."""
    for path in source.iterdir():
        copy = target / path.name
        if path.is_symlink():
            copy.symlink_to(_relocate_link(path, env))
        elif path.name == "site-packages":
            copy.mkdir()
            # Unlike a plain path, this also runs the `.pth` files of editable installs.
            line = f"import site; site.addsitedir({str(path)!a})\n"
            (copy / "zz_user_packages.pth").write_text(line)
        elif path.is_dir() and target == layer and path.name not in _INSTALL_FOLDERS:
            copy.symlink_to(path)  # after `venv .`, it may even hold the study
        elif path.is_dir():
            copy.mkdir()
            _fill_folder(path, copy, env, layer)
        elif target in (layer, layer / "bin") and _is_small(path):
            copy.write_bytes(_relocate_script(path.read_bytes(), env, layer))
            shutil.copymode(path, copy)
        else:  # installers replace a file, and do not write through its link
            copy.symlink_to(path)


def _relocate_link(link: Path, env: Path) -> Path:
    """Returns the target of a link's copy; one such as `lib64` stays in the layer."""
    target = Path(os.path.normpath(link.parent / link.readlink()))
    if target.is_relative_to(env.resolve()):
        return Path(os.path.relpath(target, link.parent))
    return link


def _is_small(path: Path) -> bool:
    return path.is_file() and path.stat().st_size <= _MAX_SCRIPT_BYTES


def _relocate_script(text: bytes, env: Path, layer: Path) -> bytes:
    """Returns a script such as `pip` or `activate` with `layer` in place of `env`."""
    if b"\0" in text:
        return text
    paths = [re.escape(os.fsencode(path)) for path in (env, env.resolve())]
    pattern = rb"(?:%b)(?![\w.-])" % b"|".join(paths)
    new_path = os.fsencode(layer)
    shebang = re.match(rb"#!%b(\S*)(.*)\n" % pattern, text)
    text = re.sub(pattern, lambda _: new_path, text)
    if not shebang:
        return text
    python = new_path + shebang[1]
    if len(python) < _MAX_SHEBANG_BYTES and b" " not in python:
        return text
    # The kernel cannot start such a path. This is pip's header for the same case.
    command = os.fsencode(shlex.quote(os.fsdecode(python))) + shebang[2]
    body = text.partition(b"\n")[2]
    return b"#!/bin/sh\n'''exec' %b \"$0\" \"$@\"\n' '''\n%b" % (command, body)
