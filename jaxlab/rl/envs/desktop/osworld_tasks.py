"""Reads OSWorld's task files, and the index files that list them."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError
from jaxlab.system.files import normalize_path


def is_osworld(env_id: str) -> bool:
    """Returns whether an `envs.id` names `OSWorldEnv`.

    There, a task is one problem whatever the seed, and a reset takes minutes.
    """
    module, _, name = env_id.rpartition(":")
    is_our_class = module.startswith("jaxlab.") and name == "OSWorldEnv"
    return is_our_class or name == "jaxlab/OSWorld-v0"


def load_task(task: str) -> dict[str, Any]:
    """Returns the content of a task file; raises UserError if it is none."""
    config = _read_json(task)
    if not isinstance(config, dict) or not isinstance(config.get("instruction"), str):
        raise UserError(f"{task} is not an OSWorld task: it has no instruction")
    return config


def expand_tasks(env_id: str, tasks: Sequence[str]) -> tuple[str, ...]:
    """Replaces each of OSWorld's index files by its task files, and checks them all.

    An index maps domains to ids, whose files are `examples/DOMAIN/ID.json` beside it.
    A task that is named twice counts once. Other environments' tasks stay as they are.
    """
    if not is_osworld(env_id):
        return tuple(tasks)
    files = dict.fromkeys(file for task in tasks for file in _list_files(task))
    for file in files:
        load_task(file)
    return tuple(files)


def _list_files(path: str) -> list[str]:
    index = _read_json(path)
    if not isinstance(index, dict) or not any(index.values()):
        raise UserError(f"{path} is neither an OSWorld task nor an index with tasks")
    if not all(isinstance(ids, list) for ids in index.values()):
        return [path]
    folder = Path(path).parent / "examples"
    return [
        str(folder / domain / f"{task_id}.json")
        for domain, ids in index.items()
        for task_id in ids
    ]


def _read_json(path: str) -> Any:
    try:
        return json.loads(normalize_path(path).read_bytes())
    except (OSError, ValueError) as error:
        raise UserError(
            f"cannot read the OSWorld task {path!r}: {error}; give a JSON file in "
            "UTF-8, as in OSWorld's folder evaluation_examples"
        ) from None
