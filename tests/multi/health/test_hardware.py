"""End-to-end tests of crashes that a kernel or GPU event explains."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.health.support.hardware import library, write_files
from tests.health.support.jobs import environment

__all__ = ["library"]

GROUPS = Path("/sys/fs/cgroup")
FAULT = """
import os, sys, time
name = os.environ["JAXLAB_HEALTH_BOARD"].rsplit("/", 1)[1]
generation, rank = name.removesuffix(".board").split("-")
if int(generation[1:]) >= {faults}:
    sys.exit()
if rank != "r1":
    time.sleep(3600)
"""


def supervise(folder, program, *options, **env):
    """Runs a program on three slots; returns the exit code and the events."""
    (folder / "program.py").write_text(program)
    command = [sys.executable, "-m", "jaxlab", "supervise", "--local", "3"]
    command += ["--health", "health", "--grace", "1", *options]
    done = subprocess.run(
        [*command, "--", sys.executable, "program.py"],
        cwd=folder,
        env=environment(**env),
        timeout=300,
        check=False,
    )
    lines = (folder / "health/events.jsonl").read_text().splitlines()
    return done.returncode, [json.loads(line) for line in lines]


def texts(events, kind):
    return [event["text"] for event in events if event["event"] == kind]


@pytest.fixture
def group():
    """Yields a cgroup with a small memory limit; skips if none can be created."""
    v1 = (GROUPS / "memory").is_dir()
    folder = GROUPS / ("memory" if v1 else "") / f"jaxlab-test-{os.getpid()}"
    try:
        folder.mkdir()
    except OSError as error:
        pytest.skip(f"no control group: {error}")
    try:
        limit = folder / ("memory.limit_in_bytes" if v1 else "memory.max")
        if not limit.exists():
            pytest.skip("control groups do not limit memory here")
        limit.write_text(str(64 * 2**20))
        yield folder
    finally:
        folder.rmdir()


@pytest.mark.slow
def test_oom_killed_rank_keeps_its_slot(group, tmp_path):
    allocate = (
        f'open("{group}/cgroup.procs", "w").write(str(os.getpid()))\nbytearray(10**9)'
    )
    code, events = supervise(tmp_path, FAULT.format(faults=2) + allocate)
    assert code == 0
    # Two crashes for any other reason would have evicted the slot.
    starts = texts(events, "start")
    assert len(starts) == 3 and all("local:0, local:1, local:2" in s for s in starts)
    for diagnosis in texts(events, "diagnosis"):
        assert diagnosis.startswith("CRASH rank 1")
        assert "killed by SIGKILL" in diagnosis and "out of memory" in diagnosis


@pytest.mark.slow
@pytest.mark.requires("gcc")
def test_broken_gpu_is_evicted_and_its_node_drained(library, tmp_path):
    nvml_state, tools = tmp_path / "nvml", tmp_path / "tools"
    write_files(nvml_state, {"bus-0": 0x3B, "bus-1": 0x5E, "bus-2": 0x86})
    write_files(
        tools, {"scontrol": f"#!/bin/sh\nprintf '%s\\n' \"$@\" >> {tmp_path}/args\n"}
    )
    (tools / "scontrol").chmod(0o755)
    raise_xid = f"""
event = "{nvml_state}/xid-1"
with open(event + ".new", "w") as file:
    file.write("79")
os.rename(event + ".new", event)
while "XID 79" not in open("health/events.jsonl").read():
    time.sleep(0.01)
os.abort()
"""
    machine = "n1; touch $(oops) 'x"
    code, events = supervise(
        tmp_path,
        FAULT.format(faults=1) + raise_xid,
        *("--sizes", "2", "3"),
        "--hook",
        f"{sys.executable} -m jaxlab.health.drain",
        LD_LIBRARY_PATH=str(Path(library).parent),
        NVML_STAND_IN=str(nvml_state),
        NODE_NAME=machine,
        PATH=f"{tools}:{os.environ['PATH']}",
    )
    assert code == 0
    assert texts(events, "hardware") == ["local: GPU 1 fell off the bus (XID 79)"]
    (diagnosis,) = texts(events, "diagnosis")
    assert diagnosis.endswith("; local: GPU 1 fell off the bus (XID 79)")
    (restart,) = [event for event in events if event["event"] == "restart"]
    assert restart["without"] == [["local", 1]]
    assert "local:0, local:2" in texts(events, "start")[1]
    args = (tmp_path / "args").read_text().splitlines()
    reason = "reason=GPU 1 fell off the bus (XID 79)"
    assert args == ["update", f"nodename={machine}", "state=drain", reason]
