"""Tools for workspace files and notes, and the transfer of results between studies."""

import dataclasses
import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from jaxlab.research import pdf
from jaxlab.research.statistics.attempts import fold_attempts
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Ref, ToolError
from jaxlab.system.files import require_local
from jaxlab.system.package import shipped_configs

MAX_READ_CHARS = 16_000
RUN_FILES = (
    *("spec.json", "run.json", "config.json", "versions.json", "metrics.jsonl"),
    *("stdout.log", "row_scores.json", "outputs.json", "curves.json"),
    *("accessed.json", "result.json"),
)


@tool("pure")
def list_files(context: Context, under: str = "") -> list[str]:
    """Lists up to 500 files of the workspace, recursively.

    Args:
        under: a directory such as "plans"; default: the whole workspace.
    """
    names = context.workspace.files(under)
    return [name for name in names if not name.startswith(("blobs/", "inbox/"))][:500]


@tool("pure")
def read(context: Context, path: str, offset: int = 0, length: int = 1800) -> Result:
    """Returns part of a text file, or of a PDF's text, and its total length.

    Args:
        path: a workspace file, configs/NAME.py, or the path of a user's config.
        offset: first character to return, from 0.
        length: number of characters, at most 16000.
    """
    stem = path.removeprefix("configs/").removesuffix(".py")
    bundled = shipped_configs().get(stem)
    in_workspace = context.workspace.exists(path)
    if bundled and not in_workspace:
        text = bundled.read_text()
    elif path in context.options.get("configs", ()):
        text = Path(path).read_text(errors="replace")
    elif path.endswith(".pdf"):
        text = pdf.extract_text(context.workspace.read_bytes(path))
    else:
        text = context.workspace.read_text(path)
    excerpt = text[max(offset, 0) :][: max(min(length, MAX_READ_CHARS), 1)]
    value = {"path": path, "characters": len(text), "offset": offset, "text": excerpt}
    # No hash, because the file may still change, as the journal does.
    return Result(value, (Ref("file", path),) if in_workspace else ())


@tool("idempotent")
def write(context: Context, name: str, text: str) -> Result:
    """Writes a file in your own directory, and returns its path for other agents.

    Args:
        name: a file name without directories, such as "ideas.md".
        text: the contents, which replace any earlier ones.
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,80}", name):
        raise ToolError(f"{name!r} is no file name; letters, digits, . _ - are allowed")
    path = f"agents/{context.agent}/{name}"
    return Result({"path": path}, (context.workspace.write_text(path, text),))


@tool("idempotent")
def note(
    context: Context,
    text: str,
    type: Literal["finding", "negative", "question"] = "finding",
    refs: list[str] = [],  # noqa: B006
) -> dict[str, Any]:
    """Records a note that other agents and later studies get from `past_findings`.

    Args:
        text: a self-contained statement of at most 2000 characters.
        type: a finding, a negative result, or an open question.
        refs: paths, run IDs or fact IDs of the evidence.
    """
    id = hashlib.sha256(json.dumps([type, text]).encode()).hexdigest()[:12]
    existing_ids = [e.data["id"] for e in context.events() if e.kind == "note"]
    if id not in existing_ids:
        context.record("note", id=id, type=type, text=text[:2000], refs=refs)
    return {"id": id}


@tool("pure")
def past_findings(context: Context, about: str = "") -> list[dict[str, Any]]:
    """Returns the notes of this study, and of earlier ones that the user linked.

    Args:
        about: keywords, of which a note must contain one; default: all notes.
    """
    own_notes = [e.data for e in context.events() if e.kind == "note"]
    notes = [{"study": "this one", **data} for data in own_notes]
    for study in context.options.get("past", []):
        notes += [n for n in _list_notes(study) if n not in notes]
    words = _keywords(about)
    return [n for n in notes if not words or words & _keywords(json.dumps(n))][:50]


TOOLS = (list_files, read, write, note, past_findings)


def summarize_study(root: str | Path) -> dict[str, Any]:
    """Returns an earlier study's question, exit code, notes, tries and finished runs.

    Tries and runs include those that it inherited. The workspace is not modified. Each
    run has its result's hash, for `import_runs` to verify. Raises `JournalError` if
    `root` is not a study or its journal was edited.
    """
    folder = require_local(root, "--past").resolve()
    workspace = Workspace(folder)
    events = workspace.read_events()
    study = fold_events(events)
    origin = {"study": str(folder)}

    own_runs = [run for run, status in study.runs.items() if status == "done"]
    imported_runs = [run["id"] for run in study.options.get("taken_over", ())]
    inherited_runs = [run for run in imported_runs if run not in own_runs]
    run_refs = []
    for run in own_runs + inherited_runs:
        if workspace.exists(f"runs/{run}/result.json"):
            run_refs.append(workspace.run_ref(run).json())

    inherited_notes = []
    tries = []
    for earlier in study.options.get("past", ()):
        inherited_notes += _list_notes(earlier)
        tries += earlier.get("tries", ())
    for attempt in fold_attempts(events):
        tries.append(origin | dataclasses.asdict(attempt))

    return {
        "study": str(folder),
        "question": study.question,
        "ended": (study.finished or {}).get("code"),
        "notes": [origin | entry for entry in study.notes],
        "inherited_notes": inherited_notes,
        "tries": tries,
        "runs": run_refs,
    }


def _list_notes(summary: dict[str, Any]) -> list[dict[str, Any]]:
    return [*summary.get("inherited_notes", ()), *summary["notes"]]


def import_runs(ws: Workspace, past: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Copies the patches and finished runs of earlier studies, for reuse.

    A run ID hashes the config, code and data, so it denotes the same run in any study.
    `past` holds results of `summarize_study`. Returns references to the copied runs,
    each with its source study; raises `ToolError` if a result does not match its hash.
    """
    imported = []
    for study in past:
        source = Workspace(Path(study["study"]))
        for path in source.files("patches"):
            ws.write_bytes(path, source.read_bytes(path))
        for row in study["runs"]:
            run = row["id"]
            ref = Ref(**row)
            if ws.exists(f"runs/{run}/result.json"):
                continue
            source.check(ref)
            copy_run(source, ws, run)
            imported.append({**row, "study": study["study"]})
    return imported


def copy_run(source: Workspace, target: Workspace, run: str) -> None:
    """Copies a run's files, ending with `result.json`, which marks it finished."""
    for name in RUN_FILES:
        path = f"runs/{run}/{name}"
        if source.exists(path):
            target.write_bytes(path, source.read_bytes(path))


def _keywords(text: str) -> set[str]:
    return {w for w in re.findall(r"[a-z0-9_]{3,}", text.lower())}
