"""Tests of the verbs, in Python, as commands and through the MCP SDK's client."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from jaxlab.commands import research as command
from jaxlab.errors import ConfigError, UserError
from jaxlab.research import mcp_server, verb_flags, verbs
from jaxlab.research.experimentation import runner
from jaxlab.research.storage.journal import read_journal
from jaxlab.system.package import PACKAGE
from tests.research.support.runs import edit
from tests.research.support.study import repository
from tests.support.waiting import wait_until

pytestmark = pytest.mark.requires("scipy", "matplotlib", "typst")
FIT = """import json, random, sys
import learner
x, seed = float(sys.argv[2]), sys.argv[4]
noise = random.Random(f"{seed} {x} {learner.LEVEL}").gauss(0, 0.01) * learner.NOISE
json.dump({"score": learner.LEVEL + x + noise}, open("metrics.json", "w"))
"""
TOML = f"""command = "{sys.executable} -S fit.py"
metric = "score"
direction = "higher"
measures = ["fit.py"]
[fields]
x = 1
"""
PAPER = """# Raising a score

## Abstract

We raise the level and the offset $x$ of a program.

## Results

{claim:CLAIM}.

![The best score by attempt.](progress)
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    files = {"fit.py": FIT, "fit.toml": TOML, "learner.py": "LEVEL = 1\nNOISE = 1\n"}
    root = repository(tmp_path / "project", files | {".gitignore": "*.pyc\n*.jsonl\n"})
    monkeypatch.chdir(root)
    return root


@pytest.fixture
def no_plot(monkeypatch):
    monkeypatch.setattr("jaxlab.research.writeup.figures.write_figure", lambda *_: [])


def count_runs(workspace):
    events = read_journal(Path(workspace, "journal.jsonl"))
    return sum(event.kind == "run_start" for event in events)


@pytest.mark.slow
def test_changes_stack_and_discarded_code_is_restored(project, no_plot):
    baseline = verbs.open("ws", "fit.toml")["baseline"]
    assert baseline["score"] == pytest.approx(2, abs=0.1)
    edit("LEVEL = 1", "LEVEL = 3")
    first = verbs.try_("ws", "A higher level.")
    assert first["kept"] and first["parent"]["score"] == baseline["score"]
    second = verbs.try_("ws", "A larger x.", {"x": 5}, note="x helps")
    assert second["candidate"]["score"] == pytest.approx(8, abs=0.1)
    assert second["candidate"]["files"] == [] and count_runs("ws") == 3
    assert verbs.try_("ws", "A larger x.", {"x": 5}) == second

    edit("LEVEL = 3", "from extra import LEVEL")
    Path("extra.py").write_bytes(b"LEVEL = 0\r\n")
    Path("notes.md").write_text("mine")
    edit("learner.LEVEL + x", "99", "fit.py")
    third = verbs.try_("ws", "Worse code, and a changed measure.")
    assert third["candidate"]["score"] == pytest.approx(5, abs=0.1)
    assert (third["kept"], third["incumbent"]) == (False, 2)
    assert third["left_out"] == ["fit.py", "notes.md"]
    subprocess.run(third["restore"], shell=True, check=True)
    assert Path("learner.py").read_text() == "LEVEL = 3\nNOISE = 1\n"
    assert Path("extra.py").exists() and "extra.py" in third["warnings"][-1]
    with pytest.raises(UserError, match="those of try 2.*fit.py"):
        verbs.try_("ws", "Nothing.")

    edit("NOISE = 1", "NOISE = 1 / 0")
    crashed = verbs.try_("ws", "A crash.")
    assert not crashed["kept"] and "ZeroDivisionError" in crashed["candidate"]["error"]
    branch = verbs.try_("ws", "From the start.", {"x": 2}, parent=0, tree=False)
    assert branch["candidate"]["overrides"] == {"x": 2} and branch["incumbent"] == 5
    assert [t["parent"] for t in verbs.open("ws")["tries"]] == [None, 0, 1, 2, 2, 0]


@pytest.mark.slow
def test_lineage_notes_and_patches_carry_across_studies(project, no_plot):
    verbs.open("one", "fit.toml")
    edit("LEVEL = 1", "LEVEL = 3")
    result = verbs.try_("one", "Both.", {"x": 2}, note="raise the level")
    edit("LEVEL = 3", "LEVEL = 1")
    two = verbs.open("two", "fit.toml", past=("one",))
    assert two["tries"][0]["overrides"] == {"x": 2}
    assert "lacks the code of try 1" in two["warnings"][0]
    three = verbs.open("three", "fit.toml", past=("two",))
    assert [note["text"] for note in three["notes"]] == ["raise the level"]
    assert "Both." in [row["idea"] for row in three["earlier_tries"]]
    patch = result["candidate"]["overrides"]["patch"]
    assert verbs.try_("three", "The old winner.", patch=patch)["kept"]
    assert count_runs("three") == 0


@pytest.mark.slow
def test_confirm_needs_seeds_that_matter_and_spends_alpha(project, no_plot):
    verbs.open("ws", "fit.toml", parallel=4)
    with pytest.raises(UserError, match="against itself"):
        verbs.confirm("ws")
    edit("LEVEL = 1\nNOISE = 1", "LEVEL = 2\nNOISE = 0")
    verbs.try_("ws", "Fixes the seed.")
    with pytest.raises(UserError, match="try1 has the same score with 4 seeds"):
        verbs.confirm("ws")
    assert verbs.open("ws")["alpha_left"] == 0.05

    Path("learner.py").write_text("LEVEL = 1\nNOISE = 1\nUNUSED = 1\n")
    verbs.try_("ws", "Changes nothing that matters.")
    test = verbs.confirm("ws", attempt=2, seeds=2)
    assert (test["confirmed"], test["alpha_left"]) == (False, 0.025)
    assert min(test["seeds"]) >= 1000
    assert verbs.confirm("ws", attempt=2, seeds=2) == test
    with pytest.raises(UserError, match="more than the 0.0250"):
        verbs.confirm("ws", attempt=2, seeds=3, alpha=0.04)


@pytest.mark.slow
def test_a_failed_start_can_be_repeated_and_git_is_optional(tmp_path, no_plot):
    config, workspace = tmp_path / "fit.toml", tmp_path / "ws"
    config.write_text(TOML)
    (tmp_path / "fit.py").write_text(FIT)
    with pytest.raises(UserError, match="baseline failed.*learner"):
        verbs.open(workspace, str(config))
    (tmp_path / "learner.py").write_text("LEVEL = 1\nNOISE = 1\n")
    assert "only settings" in verbs.open(workspace, str(config))["warnings"][0]
    with pytest.raises(UserError, match="already holds a study"):
        verbs.open(workspace, str(config), seeds=2)
    assert verbs.try_(workspace, "A larger x.", {"x": 2})["kept"]
    (tmp_path / "learner.py").write_text("LEVEL = 2\nNOISE = 1\n")
    result = verbs.try_(workspace, "A smaller x.", {"x": 0})
    assert result["parent"]["score"] == pytest.approx(4, abs=0.1)  # was run again


@pytest.mark.slow
def test_an_edit_within_the_same_second_is_run(tmp_path, monkeypatch, no_plot):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    monkeypatch.chdir(tmp_path)
    files = {"fit.py": FIT, "fit.toml": TOML, "learner.py": "LEVEL = 1\nNOISE = 1\n"}
    for name, text in files.items():
        Path(name).write_text(text)
    second = int(Path("learner.py").stat().st_mtime)
    verbs.open("ws", "fit.toml")
    edit("LEVEL = 1", "LEVEL = 5")
    (cached,) = Path("__pycache__").glob("learner.*.pyc")
    os.utime(cached, (second + 0.1,) * 2)
    os.utime("learner.py", (second + 0.2,) * 2)
    result = verbs.try_("ws", "A larger x.", {"x": 2})
    assert result["candidate"]["score"] == pytest.approx(7, abs=0.1)


@pytest.mark.slow
def test_commands_print_json(project, no_plot, capsys):
    command.main(["open", "ws", "fit.toml", "--set", "x=2"])
    assert json.loads(capsys.readouterr().out)["tries"][0]["overrides"] == {"x": 2}
    command.main(["try", "ws", "--set", "x=2.5", "--no-tree", "A larger x."])
    assert json.loads(capsys.readouterr().out)["kept"]
    with pytest.raises(SystemExit, match="4"):
        command.main(["verify", "ws"])
    assert json.loads(capsys.readouterr().out)["ok"] is False
    with pytest.raises(ConfigError, match="no built-in agents"):
        command.main(["resume", "ws"])


def test_flags_follow_the_signatures(capsys):
    argv = "ws idea --set a=1 b=3e-4 --set c=true d=nan --parent 0".split()
    settings = {"a": 1, "b": 3e-4, "c": True, "d": "nan"}
    expected = {"workspace": "ws", "idea": "idea", "settings": settings, "parent": 0}
    assert verb_flags.parse_arguments(verbs.try_, argv, "try") == expected
    with pytest.raises(ConfigError, match="not FIELD=VALUE"):
        verb_flags.parse_arguments(verbs.try_, ["ws", "idea", "--set", "a"], "try")
    for name in verbs.VERBS:
        with pytest.raises(SystemExit, match="0"):
            command.main([name, "--help"])
        assert re.search("the (study's|comparisons') dir", capsys.readouterr().out)


def test_a_paper_is_decoded_or_rejected_with_the_remedy(tmp_path):
    path, text = tmp_path / "paper.md", "# Café\n"
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        path.write_text(text, encoding, newline="\r\n")
        parsed = verb_flags.parse_arguments(verbs.paper, ["ws", str(path)], "paper")
        assert parsed["markdown"] == text
    path.write_text(text, "cp1252")
    with pytest.raises(ConfigError, match="not UTF-8; save it"):
        verb_flags.parse_arguments(verbs.paper, ["ws", str(path)], "paper")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--allow-remote", "Why?"], True),
        (["Why?", "--allow-remote"], True),
        (["--allow-remote", "False", "Why?"], False),
        (["--no-allow-remote", "Why?"], False),
        (["Why?"], None),
    ],
)
def test_allow_remote_is_a_flag(flags, expected, monkeypatch):
    parsed = []
    monkeypatch.setattr(command, "_run", parsed.append)
    command.main(["run", *flags])
    assert (parsed[0].allow_remote, parsed[0].question) == (expected, "Why?")


@pytest.mark.slow
@pytest.mark.requires("mcp")
def test_an_mcp_client_gets_from_a_change_to_a_verified_paper(project, tmp_path):
    import anyio
    from mcp import Client, StdioServerParameters, stdio_client

    server = StdioServerParameters(
        command=sys.executable,
        args=["-m", "jaxlab", "research", "mcp"],
        env=os.environ | {"PYTHONPATH": str(PACKAGE.parent)},
    )
    progress = []

    async def on_progress(done, total, message):
        progress.append(message)

    async def lead(client):
        async def call(name, **arguments):
            arguments["workspace"] = "ws"
            result = await client.call_tool(name, arguments, None, on_progress)
            assert not result.is_error, result.content
            return result.structured_content

        assert [t.name for t in (await client.list_tools()).tools] == [*verbs.VERBS]
        await call("open", config="fit.toml", parallel=4, author="a script")
        for wrong, text in (({"set": {"x": 2}}, "set"), ({}, "those of try 0")):
            error = await client.call_tool(
                "try", {"workspace": "ws", "idea": "?"} | wrong
            )
            assert error.is_error and text in error.content[0].text
        edit("LEVEL = 1", "LEVEL = 3")
        tried = await call("try", idea="A higher level.", settings={"x": 2})
        assert Path(tried["plot"]).read_bytes().startswith(b"\x89PNG")
        test = await call("confirm", seeds=4)
        assert test["confirmed"] and test["difference"] == pytest.approx(3, abs=0.1)
        (claim,) = (await call("facts"))["claims"]
        paper = await call("paper", markdown=PAPER.replace("CLAIM", claim))
        assert paper["problems"] == [] and Path(paper["pdf"]).is_file()
        assert (await call("verify"))["findings"] == []

    async def connect():
        with open(tmp_path / "server.log", "w") as log:
            async with Client(stdio_client(server, log)) as client:
                await lead(client)

    anyio.run(connect)
    assert any("running try1, seed 1" in line for line in progress)


@pytest.mark.slow
@pytest.mark.requires("mcp")
def test_a_cancelled_mcp_call_starts_no_more_runs(project, no_plot, monkeypatch):
    import anyio
    from mcp import Client

    verbs.open("ws", "fit.toml", parallel=1)
    start = runner.LocalExecutor.start
    arguments = {"workspace": "ws", "idea": "More.", "settings": {"x": 2}, "seeds": 2}

    def is_cancelled():
        try:
            anyio.from_thread.check_cancelled()
        except asyncio.CancelledError:
            return True
        return False

    async def lead():
        def start_and_cancel(executor, folder):
            start(executor, folder)
            anyio.from_thread.run_sync(scope.cancel)
            wait_until(is_cancelled)

        async with Client(mcp_server.build_server()) as client:
            with monkeypatch.context() as patch, anyio.CancelScope() as scope:
                patch.setattr(runner.LocalExecutor, "start", start_and_cancel)
                await client.call_tool("try", arguments)
            await client.call_tool("open", {"workspace": "ws"})  # waits for its turn
            assert count_runs("ws") == 2
            result = await client.call_tool("try", arguments)
            assert result.structured_content["kept"] and count_runs("ws") == 4

    anyio.run(lead)


@pytest.mark.slow
def test_only_a_holdout_rejects_a_fit_to_the_validation_set():
    from benchmarks.research.improvement_loop import simulate_loops

    null, real = simulate_loops("harmless", 10, 6, 200), simulate_loops("gain", 2, 4)
    assert min(null[rule]["false"] for rule in ("keep or discard", "same data")) >= 7
    assert max(null[rule]["false"] for rule in ("holdout", "holdout, each try")) <= 1
    assert real["holdout"]["true"] == 2
