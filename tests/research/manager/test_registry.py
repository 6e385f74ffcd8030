"""Tests a plug-in that is installed as a wheel and adds an agent and a tool."""

import os
import subprocess
import sys
import zipfile

import pytest

from jaxlab.commands import research as research_command
from jaxlab.errors import ConfigError
from jaxlab.research.manager.registry import builtin_registry, configure_registry
from jaxlab.research.patching import sandbox
from jaxlab.research.storage.journal import read_journal
from tests.research.support.runs import assert_verifies, run_study
from tests.support import ROOT

pytestmark = pytest.mark.slow


def plugin_source():
    """Returns the plug-in example from docs/research_agents.md."""
    page = (ROOT / "docs/research_agents.md").read_text()
    return page.partition("```python\n")[2].partition("```")[0]


def build_wheel(folder, source):
    path = folder / "auditor-1.0-py3-none-any.whl"
    info = "auditor-1.0.dist-info"
    files = {
        "auditor.py": source,
        f"{info}/METADATA": "Metadata-Version: 2.1\nName: auditor\nVersion: 1.0\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: test\n"
        "Root-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": "[jaxlab.research]\nauditor = auditor:register\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in files)
    with zipfile.ZipFile(path, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
    return path


def install_plugin(tmp_path, source):
    """Installs the plug-in with pip; returns an environment that can import it."""
    folder = tmp_path / "site"
    wheel = build_wheel(tmp_path, source)
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--no-index"]
    subprocess.run(
        [*pip, "--target", str(folder), str(wheel)], check=True, capture_output=True
    )
    paths = [str(folder), str(ROOT)]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}


def run_python(env, *arguments):
    return subprocess.run(
        [sys.executable, *map(str, arguments)],
        cwd=ROOT,
        env=env,
        capture_output=True,
        text=True,
        timeout=300,
    )


def test_plugin_agent_takes_part_in_a_toy_study(tmp_path):
    source = plugin_source()
    assert len(source.splitlines()) < 30
    env = install_plugin(tmp_path, source)
    listing = run_python(env, "-m", "jaxlab", "research", "agents")
    assert "auditor: Checks the data before claims are made." in listing.stdout
    assert "tools: read, label_noise" in listing.stdout
    program = (
        "import sys\n"
        "from jaxlab.research.manager.registry import load_registry\n"
        "from tests.research.support.toy import drive, toy_parts\n"
        "sys.exit(drive(sys.argv[1], parts=load_registry(toy_parts())).code)\n"
    )
    process = run_python(env, "-c", program, tmp_path / "ws")
    assert process.returncode == 0, process.stderr
    events = read_journal(tmp_path / "ws/journal.jsonl")
    ends = [e for e in events if e.kind == "tool_end" and e.agent == "auditor"]
    assert [e.data["tool"] for e in ends] == ["label_noise", "finish"]
    assert ends[0].data["result"] == {"status": "done", "value": 0.99}
    # Without the package, the agent is not listed.
    assert (
        "auditor"
        not in run_python(dict(os.environ), "-m", "jaxlab", "research", "agents").stdout
    )


@pytest.mark.usefixtures("inline_runs")
def test_plugin_agent_takes_part_in_a_rule_based_study(tmp_path, monkeypatch):
    """The built-in manager discovers the agent, and the paper still verifies."""
    monkeypatch.syspath_prepend(build_wheel(tmp_path, plugin_source()))
    assert run_study(tmp_path).code == 0
    assert_verifies(tmp_path / "ws")
    events = read_journal(tmp_path / "ws/journal.jsonl")
    agents = [e.data["agent"] for e in events if e.kind == "agent_start"]
    assert agents.index("experiment") < agents.index("auditor") < agents.index("writer")
    ends = [e for e in events if e.kind == "tool_end" and e.agent == "auditor"]
    assert [e.data["tool"] for e in ends] == ["label_noise", "finish"]
    # The tool has read the result of the last run that the agent was given.
    assert ends[0].data["result"]["metrics"], ends[0].data["result"]


@pytest.mark.parametrize(
    "source, words",
    [
        (
            "def register(parts): raise ValueError('broken')",
            "failed (ValueError: broken)",
        ),
        ("", "failed (AttributeError"),
        (
            "from jaxlab.research import AgentSpec\n"
            "def register(parts):\n"
            "    parts.agent(AgentSpec('x', 'p', 'i', ('no_tool',)))",
            "agent 'x' names unknown tools: no_tool",
        ),
    ],
)
def test_broken_plugin_is_reported(tmp_path, source, words):
    paths = [str(build_wheel(tmp_path, source)), str(ROOT)]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
    process = run_python(env, "-m", "jaxlab", "research", "agents")
    assert process.returncode == 1 and process.stderr.startswith("error: ")
    assert words in process.stderr


def test_plugin_in_one_file_names_every_builtin_tool(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sandbox, "check", lambda: "")  # no code runs here
    consent = {"allow_code": True, "literature": True}
    tools = tuple(configure_registry(builtin_registry(), consent).tools)
    source = plugin_source().replace('("read", "label_noise")', repr(tools))
    (tmp_path / "mine.py").write_text(source)

    def run(*arguments):
        with pytest.raises(SystemExit, match="3"):  # its budget has no turns
            research_command.main([*arguments, "--plugin", "mine.py"])

    run("run", "Why?", "--workspace", "ws", "--allow-code", "--budget", "turns=0")
    output = "".join(capsys.readouterr())
    assert "auditor does not get search_literature, which needs --option" in output
    assert output.count("does not get") == 1
    for arguments in ["replay", "ws", "--into", "again"], ["resume", "ws"]:
        with pytest.raises(ConfigError, match="pass --plugin mine.py"):
            research_command.main(arguments)
        run(*arguments)
