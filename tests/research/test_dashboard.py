"""Tests the dashboard's data without a browser; see also tests/multi/research."""

import dataclasses
import fcntl
import shutil
import subprocess

import pytest

from jaxlab.research.dashboard import answers, diffs, timeline
from jaxlab.research.statistics.attempts import Attempt
from jaxlab.research.storage import journal
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.writeup import facts
from tests.research.support.runs import unpack_example
from tests.research.support.study import repository

BASELINE = Attempt(0, 1, None, "", {}, [], {}, "done", 1.0, None, True)
FILES = {"a.py": "one\n", "b c.py": "two\n", "gone.py": "three\n"}


@pytest.fixture
def ws(tmp_path):
    ws = open_workspace(tmp_path / "ws", create=True)
    for name, text in FILES.items():
        ws.write_text(f"snapshot/{name}", text)
    return ws


def store_try(ws, n, files):
    """Returns a try whose patch gives the files these contents; None deletes one."""
    root = repository(ws.root.with_name(f"project{n}"), FILES)
    for name, body in files.items():
        if body is None:
            (root / name).unlink()
        else:
            (root / name).write_bytes(body)
    command = "base=$(git write-tree); git add -A; git diff --cached --binary $base"
    diff = subprocess.check_output(command, shell=True, cwd=root)
    ws.write_bytes(f"patches/{n}.patch", diff)
    return dataclasses.replace(BASELINE, n=n, overrides={"patch": str(n)})


@pytest.mark.parametrize("has_parent_patch", [False, True])
def test_binary_and_huge_files_are_bounded(ws, has_parent_patch):
    shared = {"a.py": b"uno\n"} if has_parent_patch else {}
    parent = store_try(ws, 1, shared) if shared else BASELINE
    files = {"b c.py": b"\xff" + b"x" * 10**5, "gone.py": None, "größe": b"1\n" * 5000}
    attempt = store_try(ws, 2, shared | files | {"w.bin": bytes(range(256))})
    shown = {f["name"]: f for f in diffs.describe_diff(ws, attempt, parent)["files"]}
    notes = {name: file["note"] for name, file in shown.items()}
    assert notes == {
        "b c.py": "",
        "gone.py": "deleted",
        "größe": "new",
        "w.bin": "new, binary",
    }
    assert shown["b c.py"]["lines"][1:3] == ["-two", "+\ufffd" + "x" * 398 + "…"]
    assert (len(shown["größe"]["lines"]), shown["größe"]["omitted"]) == (400, 4601)
    assert shown["w.bin"]["lines"] == []


def test_omissions_are_stated(ws, monkeypatch):
    many = store_try(ws, 1, {f"{i}.py": b"1\n" for i in range(45)})
    assert diffs.describe_diff(ws, many, BASELINE)["note"].startswith("5 more files")
    first = store_try(ws, 2, {"a.py": b"uno\n"})
    second = store_try(ws, 3, {"a.py": b"eins\n"})
    (undone,) = diffs.describe_diff(ws, BASELINE, first)["files"]
    assert undone["lines"][1:] == ["-uno", "+one"]
    shutil.rmtree(ws.root / "snapshot")
    assert "against the baseline" in diffs.describe_diff(ws, second, first)["note"]
    monkeypatch.setattr(diffs, "MAX_PATCH_BYTES", 10)
    assert "is larger than" in diffs.describe_diff(ws, first, BASELINE)["note"]


def test_a_status_check_does_not_lock_a_verb_out(tmp_path, monkeypatch):
    path = tmp_path / "journal.jsonl"
    with path.open("w") as reader:
        fcntl.flock(reader, fcntl.LOCK_SH)  # as `is_locked` does
        monkeypatch.setattr(journal.time, "sleep", lambda _: reader.close())
        with journal.open_journal(path):
            assert journal.is_locked(path)


def test_answers_match_the_paper_and_entries_have_their_full_text(tmp_path):
    ws = open_workspace(unpack_example("continued_study", tmp_path) / "first")
    events = journal.read_journal(ws.root / "journal.jsonl")
    ledger = facts.load_ledger(ws)
    shown = answers.summarize_plans(ws, events)[2]["answers"]
    tests = ws.read_json("plans/3.json")["comparisons"]
    for answer, test in zip(shown, tests, strict=True):
        verdict = f"p3.verdict.{test['name']}"
        low, high = (ledger[f"{verdict}.{end}"]["value"] for end in ("low", "high"))
        assert f"{low:+.3g} to {high:+.3g}" in answer["evidence"].replace("−", "-")
    entries = timeline.list_entries(events)
    text = "\n".join(timeline.read_entry(ws, events, entry["i"]) for entry in entries)
    assert all(e.data["task"] in text for e in events if e.kind == "agent_start")
    assert all(line in text for line in ws.read_text("paper/paper.md").splitlines())
    assert "other_citations" in text  # the end of a result that is stored as a blob
