"""Test helpers: a workspace with a tool context, and configs for the fake trainer."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

from jaxlab.research.storage.journal import open_journal
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.study_format import LATEST
from jaxlab.research.tool import Context

TRAINER = Path(__file__).parent / "fake_trainer.py"
FIELDS = {
    "seed": 0,
    "steps": 3,
    "level": 2.0,
    "shared": 0.05,
    "noise": 0.01,
    "seconds": 0.0,
    "salt": "a",
    "diverge": 0,
    "crash": 0,
    "model": {"vocab": None},
}


def write_config(folder: Path, name: str, **fields) -> str:
    path = folder / f"{name}.py"
    path.write_text(f'"""{json.dumps(FIELDS | fields)}"""\n')
    return str(path)


def repository(root: Path, files: dict[str, str]) -> Path:
    """Creates a git repository with these files."""
    root.mkdir()
    for name, text in files.items():
        (root / name).write_text(text)
    for args in (["init", "-q"], ["add", "."]):
        subprocess.run(["git", *args], cwd=root, check=True)
    return root


@contextlib.contextmanager
def study(
    root: Path, question="Is b as good as a?", poll=lambda: False, **options
) -> Iterator[Context]:
    """Yields a tool context like the driver's, with its own journal."""
    version = {"protocol": options.get("protocol", LATEST.version)}
    workspace = open_workspace(root, create=True)
    with open_journal(workspace.root / "journal.jsonl") as journal:
        if not journal.events:
            journal.append(
                "driver", "study", schema=1, question=question, options=version
            )

        def record(kind, **data):
            return journal.append("test", kind, **data)

        def start_run(run, **data):
            return record("run_start", run=run, **data)

        yield Context(
            workspace=workspace,
            agent="test",
            call="1",
            options={"trainer": str(TRAINER), "parallel": 4, **version, **options},
            record=record,
            events=lambda: journal.events,
            start_run=start_run,
            poll=poll,
        )
