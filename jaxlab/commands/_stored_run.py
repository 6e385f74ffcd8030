"""Parses the command line of `jaxlab train`, whose folder may already hold a run."""

import json
from pathlib import Path
from typing import Any

from jaxlab import __version__, config, config_resume, storage
from jaxlab.config_flags import apply_flags
from jaxlab.errors import UserError
from jaxlab.system.flags import take_option
from jaxlab.system.package import (
    DEFAULT_CONFIG,
    find_config,
    hash_shipped_configs,
    shipped_configs,
)


def parse_run(arguments: list[str], prog: str, offline: bool = False) -> Any:
    """Returns the config of `config.parse`, as it applies to its run folder.

    If a shipped config has begun the run there, the flags apply to the run's own
    config.json. If there is no run, an earlier release's config gets today's behavior.
    With `offline`, a folder in a bucket is not read.
    """
    run = config.parse(arguments, prog)
    if offline and storage.is_url(run.out):
        return run
    _, (name, *flags) = take_option(arguments, "--code")
    folder = storage.as_path(run.out)
    is_language_model = isinstance(run, config.Run)
    base = run
    if not _has_saved_state(folder):
        base = config_resume.renew(run) if is_language_model else run
    elif _is_run_of(name, folder):
        base = config_resume.inherit_settings(run, config.load(folder / "config.json"))
    if base is run:
        return run
    return apply_flags(base, flags, prog, is_language_model=is_language_model)


def _has_saved_state(folder: storage.AnyPath) -> bool:
    """Looks for checkpoints and snapshots without their module, which imports JAX."""
    root = folder / "checkpoints"
    try:
        names = [x.name for x in root.iterdir()]
        return any(map(str.isdecimal, names)) or any((root / "snapshots").iterdir())
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError, UserError:  # training reports a folder that it cannot read
        return True


def _is_run_of(name: str, folder: storage.AnyPath) -> bool:
    """Returns whether a shipped config, as it was shipped, last started this run."""
    if storage.is_url(name):
        return False
    path = find_config(name).resolve()
    if path != shipped_configs().get(path.stem):
        return False
    try:
        record = json.loads((folder / "versions.json").read_text())
        words = [x for x in record["command"][1:] if x not in ("train", "--debug")]
    except OSError, ValueError, KeyError, UserError:
        return False
    is_named = words and not words[0].startswith("-")
    started = Path(words[0]).stem if is_named else DEFAULT_CONFIG
    version, digest = record.get("configs", ("", ""))
    is_edited = version == __version__ and digest != hash_shipped_configs()
    return started == path.stem and not is_edited
