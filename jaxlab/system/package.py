"""Locates jaxlab's bundled configs, its command, and installed package versions."""

import hashlib
import sys
from collections.abc import Iterable
from pathlib import Path

from jaxlab.errors import ConfigError, suggest_name
from jaxlab.system.files import normalize_path

PACKAGE = Path(__file__).resolve().parents[1]
DEFAULT_CONFIG = "gpt_tiny"


def shipped_configs() -> dict[str, Path]:
    """Returns the paths of the bundled configs, by name.

    They are inside an installed package, and next to the package in a checkout.
    """
    inside = PACKAGE / "configs"
    folder = inside if inside.is_dir() else PACKAGE.parent / "configs"
    paths = {path.stem: path for path in folder.glob("*.py")}
    return dict(sorted(paths.items()))


def hash_shipped_configs() -> str:
    """Returns a hash that changes if the user edits a bundled config."""
    sources = b"".join(path.read_bytes() for path in shipped_configs().values())
    return hashlib.sha256(sources).hexdigest()[:16]


def find_config(name: str | Path) -> Path:
    """Resolves a path or a bundled config's name to a file, or raises ConfigError.

    A local file takes precedence: `gpt_tiny` means `./gpt_tiny.py` if that exists.
    """
    path = normalize_path(name)
    for file in (path, Path(f"{path}.py")):
        if file.is_file():
            return file
    shipped = shipped_configs() if str(path.parent) in (".", "configs") else {}
    stem = path.name.removesuffix(".py")
    if file := shipped.get(stem):
        return file
    names = [*shipped, *(file.stem for file in path.parent.glob("*.py"))]
    hint = suggest_name(path.name, [n + path.name.removeprefix(stem) for n in names])
    if shipped and not hint:
        hint = "; `jaxlab configs` lists the bundled ones"
    raise ConfigError(f"no config file {path}{hint}")


def installed_versions(names: Iterable[str]) -> dict[str, str]:
    """Returns the versions of the named packages, omitting those not installed."""
    import importlib.metadata as metadata

    versions = {}
    for name in names:  # listing all installed packages would take 0.3 s
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
    return versions


def jaxlab_command(*args: str) -> list[str]:
    """Returns the argv that runs a subcommand with this installation of jaxlab.

    `python -m` searches the working directory first, which may hold another jaxlab (a
    checkout next to an installed wheel); -P prevents that.
    """
    flags = [] if Path.cwd() == PACKAGE.parent else ["-P"]
    return [sys.executable, "-u", *flags, "-m", "jaxlab", *args]
