"""Tests that runs get a program's environment, data and GPUs, and leave no process."""

import shutil
import signal
import sys

import psutil
import pytest

from jaxlab.errors import ConfigError
from jaxlab.research.experimentation import (
    code_tools,
    environment,
    preregistration,
    runner,
)
from jaxlab.research.patching import sandbox, untracked
from jaxlab.research.statistics import analysis
from jaxlab.research.types import Interrupted
from jaxlab.system import logs
from tests.research.support.study import repository, study

needs_sandbox = pytest.mark.skipif(bool(sandbox.check()), reason="no sandbox here")
PYTHON = f"{sys.executable} -S"


def make_project(tmp_path, script, settings="", command=f"{PYTHON} fit.py", **files):
    """Returns the TOML file of a program that prints its metrics."""
    toml = f'command = "{command}"\nmetric = "loss"\nmetrics = "output"\n{settings}'
    files |= {"fit.py": script, "fit.toml": toml, ".gitignore": "data/\n.env\n"}
    root = repository(tmp_path / "project", files)
    (root / "data").mkdir()
    (root / "data/rows.txt").write_text("12345")
    (root / ".env").write_text("KEY=1")
    return str(root / "fit.toml")


def run_pilot(context, toml, seeds=(1, 2), **overrides):
    """Returns the result and last metrics of each seed's run."""
    arms = [{"name": "a", "config": toml, "overrides": overrides}]
    n = preregistration.propose_plan(
        context, "loss", "lower", arms, list(seeds), stage="pilot"
    ).value["plan"]
    runner.run_plan(context, n)
    workspace = context.workspace
    return [
        analysis.read_result(workspace, run)
        | (analysis.read_metrics(workspace, run) or [{}])[-1]
        for run in preregistration.read_plan(workspace, n)["runs"]["a"]
    ]


def propose(context, toml, old, new):
    edits = [{"file": "fit.py", "old": old, "new": new}]
    patch = code_tools.propose_patch(context, "A small change.", [], edits, of=toml)
    return patch.value["patch"]


@pytest.mark.parametrize(
    ("names", "withheld"),
    [
        ("HF_HOME WANDB_MODE TOKENIZERS_PARALLELISM MAX_TOKENS KEYBOARD PATH", False),
        ("HF_TOKEN OPENAI_API_KEY AWS_SECRET_ACCESS_KEY PGPASSWORD GH_PAT", True),
        ("apikey DB_PASS SSH_AUTH_SOCK GOOGLE_APPLICATION_CREDENTIALS", True),
    ],
)
def test_secrets_are_recognized_by_name(names, withheld):
    assert {bool(environment.SECRET.search(n)) for n in names.split()} == {withheld}


@pytest.mark.slow
def test_run_gets_the_environment_and_secrets_are_reported(tmp_path, monkeypatch):
    exported = {"WANDB_MODE": "offline", "HF_TOKEN": "a", "WANDB_API_KEY": "b"}
    exported |= {"MY_MODEL": "c", "DATABASE": "postgres://me:word@db/x"}
    for name, value in exported.items():
        monkeypatch.setenv(name, value)
    script = "import os\nprint('loss=1.0', *(f'{name}=1' for name in os.environ))"
    toml, lines = make_project(tmp_path, script), []
    options = {"pass_env": "WANDB_API_KEY", "ask": {"key_env": "MY_MODEL"}}
    with study(tmp_path / "ws", configs=[toml], **options) as context:
        with logs.forward_to(lines.append):
            run, _ = run_pilot(context, toml)
    assert [name for name in exported if name in run] == ["WANDB_MODE", "WANDB_API_KEY"]
    (report,) = (line for line in lines if "withheld" in line)
    assert [n for n in exported if n in report] == ["HF_TOKEN", "MY_MODEL", "DATABASE"]


@pytest.mark.parametrize(
    ("visible", "options", "slots", "concurrent"),
    [
        ("2,5", {}, ["2", "5"], 2),
        ("0,1,2,3", {"parallel": 2}, ["0,1", "2,3"], 2),
        ("0,1", {"parallel": 1}, ["0,1"], 1),
        ("GPU-a, GPU-b", {"parallel": 4}, ["GPU-a", "GPU-b"], 2),
        ("0,1", {"run_gpus": 0.5}, ["0", "1", "0", "1"], 4),
        ("0,1,2", {"run_gpus": 2}, ["0,1"], 1),
        ("0", {"parallel": 4, "run_gpus": 0}, [], 4),
        ("", {"parallel": 3}, [], 3),
        ("-1", {"parallel": 3}, [], 3),
        ("0", {"parallel": 3, "run_gpus": 8, "executor": "ray"}, [], 3),
    ],
)
def test_gpus_are_divided(monkeypatch, visible, options, slots, concurrent):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert environment.gpu_slots(options) == [
        {"CUDA_VISIBLE_DEVICES": slot} for slot in slots
    ]
    assert runner.max_concurrent_runs(options) == concurrent


def test_runs_that_share_a_gpu_divide_the_users_memory_fraction(monkeypatch):
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", "0.9")
    assert environment.gpu_memory_variables({"run_gpus": 0.3}) == {
        "XLA_CLIENT_MEM_FRACTION": "0.3"
    }
    assert environment.gpu_memory_variables({}) == {}


@pytest.mark.parametrize("size", [3, 1.5, -1])
def test_impossible_gpu_count_is_rejected(monkeypatch, size):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    with pytest.raises(ConfigError, match="at most the 2"):
        environment.gpu_slots({"run_gpus": size})


@pytest.mark.slow
def test_run_keeps_its_gpu_while_others_come_and_go(tmp_path, monkeypatch):
    """The first run lasts until the fourth has started."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,7")
    script = f'''
import os, sys, time
open("{tmp_path}/" + sys.argv[2], "w")
while sys.argv[2] == "1" and not os.path.exists("{tmp_path}/4"):
    time.sleep(0.01)
print("loss=%f" % float(os.environ["CUDA_VISIBLE_DEVICES"]))
'''
    toml = make_project(tmp_path, script)
    with study(tmp_path / "ws", configs=[toml], parallel=2) as context:
        assert [r["loss"] for r in run_pilot(context, toml, (1, 2, 3, 4))] == [
            4,
            7,
            7,
            7,
        ]


DAEMON = """
import os, signal, sys, time
read, write = os.pipe()
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        {prepare}
        open(f"{folder}/{{os.getpid()}}.pid", "w")
        os.write(write, b"x")
        time.sleep(600)
    os._exit(0)
os.read(read, 1)
print("loss=1.0", flush=True)
{then}
"""


def survivors(folder):
    """Returns the live daemons, once each has had a minute to die; kills them."""
    pids = [int(path.stem) for path in folder.glob("*.pid")]
    assert pids
    alive = []
    for _ in range(600):
        states = psutil.process_iter(["cmdline"])
        alive = [
            p for p in states if p.pid in pids and "fit.py" in str(p.info["cmdline"])
        ]
        if not alive:
            break
        psutil.wait_procs(alive, 0.1)
    for process in alive:
        process.send_signal(signal.SIGKILL)
    return alive


@pytest.mark.slow
@pytest.mark.parametrize(
    ("then", "status"),
    [("", "done"), ("open('big', 'w').write('x' * 10**6); time.sleep(600)", "failed")],
)
def test_no_process_outlives_its_run(tmp_path, then, status):
    """All limits end a run alike; the disk limit does so at a known point."""
    script = DAEMON.format(folder=tmp_path, prepare="", then=then)
    shell = {"run.sh": f"{PYTHON} fit.py\necho over"}
    toml = make_project(tmp_path, script, "limits.disk = 1e5", "sh run.sh", **shell)
    with study(tmp_path / "ws", configs=[toml]) as context:
        assert [run["status"] for run in run_pilot(context, toml)] == [status] * 2
    assert not survivors(tmp_path)


def test_interrupt_kills_daemons_that_ignore_sigterm(tmp_path):
    ignore = "signal.signal(signal.SIGTERM, signal.SIG_IGN)"
    script = DAEMON.format(folder=tmp_path, prepare=ignore, then="time.sleep(600)")
    toml = make_project(tmp_path, script)

    def poll():
        if list(tmp_path.glob("*.pid")):
            raise Interrupted
        return False

    with study(tmp_path / "ws", poll=poll, configs=[toml], parallel=1) as context:
        with pytest.raises(Interrupted):
            run_pilot(context, toml)
    assert not survivors(tmp_path)


READER = "print('loss=%f' % len(open('data/rows.txt').read()))"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("named_by", "in_git"),
    [("data", False), ("files", False), ("variable", False), ("", False), ("", True)],
)
def test_relative_paths_reach_the_inputs(tmp_path, monkeypatch, named_by, in_git):
    settings = {"data": 'data = ["data"]', "files": 'files = ["*.py", "data/*"]'}
    script = READER + "; open('data/rows.txt', 'w')" * in_git  # only git has a copy
    toml = make_project(tmp_path, script, settings.get(named_by, ""))
    if not in_git:
        shutil.rmtree(tmp_path / "project/.git")
    monkeypatch.setenv("DATA_DIR", "data" if named_by == "variable" else "")
    with study(tmp_path / "ws", configs=[toml]) as context:
        run, _ = run_pilot(context, toml)
    assert run["loss"] == 5 if named_by or in_git else "under `data`" in run["reason"]
    assert in_git or not list(tmp_path.glob("ws/runs/*/work/**/rows.txt"))
    assert (tmp_path / "project/data/rows.txt").read_text() == "12345"


def test_copy_links_untracked_files_but_not_the_study_around_it(tmp_path):
    make_project(tmp_path, "")
    root = tmp_path / "project"
    tree = root / "studies/a/snapshot"
    tree.mkdir(parents=True)
    (tree.parent / "journal.jsonl").touch()
    (root / "alias.py").symlink_to(root / "fit.py")
    for _ in range(2):  # the second call sees the links of the first
        assert untracked.link_untracked(root, tree) == [root / "data"]
    assert {path.name: path.resolve() for path in tree.iterdir()} == {
        ".env": root / ".env",
        "alias.py": tree / "fit.py",
        "data": root / "data",
    }


@pytest.mark.slow
@needs_sandbox
def test_patched_run_has_data_and_subprocesses_but_no_secrets(tmp_path, monkeypatch):
    script = """
import multiprocessing, os, sys
def size(path):
    try:
        return len(open(os.path.join(sys.path[0], path)).read())
    except PermissionError:
        return -1
with multiprocessing.get_context("fork").Pool(1) as pool:
    sizes = pool.map(size, ["data/rows.txt", os.environ["CORPUS"], ".env"])
print("loss=%f corpus=%d env=%d" % tuple(sizes), "key=%d" % ("A_KEY" in os.environ))
"""
    (tmp_path / "corpus").write_text("123")
    monkeypatch.setenv("CORPUS", str(tmp_path / "corpus"))
    monkeypatch.setenv("A_KEY", "x")
    shell = {"run.sh": f"{PYTHON} fit.py\necho over"}
    toml = make_project(tmp_path, script, 'data = ["$CORPUS"]', "sh run.sh", **shell)
    with study(tmp_path / "ws", configs=[toml], pass_env=["A_KEY"]) as context:
        patch = propose(context, toml, "return len", "return 2 * len")
        runs = run_pilot(context, toml)[0], run_pilot(context, toml, patch=patch)[0]
        assert str(tmp_path) not in context.workspace.read_text(f"patches/{patch}.json")
    values = [[run.get(k) for k in ("loss", "corpus", "env", "key")] for run in runs]
    assert values == [[5, 3, 5, 1], [10, 6, -1, 0]], runs


@pytest.mark.slow
@needs_sandbox
def test_only_the_scorer_writes_the_metrics_and_it_imports_the_patch(tmp_path):
    script = "SCALE = 1\nif __name__ == '__main__':\n    print('loss=-1')\n"
    script += "    open('model', 'w').write(str(7.0 * SCALE))\n"
    judge = "import fit\nprint('loss=', open('model').read(), 'scale=', fit.SCALE)"
    score = f'score = "{PYTHON} judge.py"'
    toml = make_project(tmp_path, script, score, **{"judge.py": judge})
    with study(tmp_path / "ws", configs=[toml]) as context:
        patch = propose(context, toml, "SCALE = 1", "SCALE = 2")
        runs = run_pilot(context, toml)[0], run_pilot(context, toml, patch=patch)[0]
    values = [[run.get(k) for k in ("loss", "scale", "rows")] for run in runs]
    assert values == [[7, 1, 1], [14, 2, 1]], runs
