"""Tests hardware events, with lines from real kernel logs and a fake NVML library."""

import collections
import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import hypothesis.strategies as st
import pynvml
import pytest
from hypothesis import given, settings

from jaxlab.health import drain
from jaxlab.health.decoding import decode
from jaxlab.health.hardware import counters, nvml
from jaxlab.health.hardware.events import OOM_KIND, HardwareEvent
from jaxlab.health.hardware.kernel_log import KernelLog, parse_line
from jaxlab.health.hardware.listener import (
    COUNTER_PERIOD_S,
    DEDUP_WINDOW_S,
    Listener,
    node_name,
    visible_gpus,
)
from jaxlab.health.hardware.nvml import GpuMonitor
from tests.health.support.hardware import (
    library,
    write_files,
)
from tests.support.waiting import FOREVER_S, wait_until

__all__ = ["library"]  # a fixture

GIB = 2**20  # in kB
ROWS = (Path(__file__).parents[1] / "support/kernel_log.txt").read_text().splitlines()
LINES = [row.split(" | ") for row in ROWS if row and not row.startswith("#")]


@pytest.mark.parametrize("row", LINES, ids=lambda row: row[-1][:40])
def test_kernel_log_lines_are_classified(row):
    *expected, line = row
    event, _ = parse_line(line)
    if expected == ["-"]:
        assert event is None
    else:
        assert event is not None and [event.verdict, event.kind] == expected[:2]
        assert expected[2] in event.text


def test_oom_event_includes_usage_and_limit():
    killed = "Killed process 7 (a) total-vm:9kB, anon-rss:1048576kB, file-rss:0kB"
    assert parse_line("a invoked oom-killer: gfp_mask=0xcc0, order=0", 7) == (None, 0)
    _, limit = parse_line("memory: usage 4194304kB, limit 4194304kB, failcnt 60")
    # The swap line must not be taken for the memory limit.
    _, limit = parse_line("memory+swap: usage 0kB, limit 9007199254740988kB", limit)
    event, after = parse_line(killed, limit, 64 * GIB)
    assert event is not None and (event.kind, event.pid, after) == (OOM_KIND, 7, 0)
    assert event.text.endswith("it had 1 of 4 GiB")
    event, _ = parse_line(killed, 0, 64 * GIB)
    assert event is not None and event.text.endswith("it had 1 of 64 GiB")


WORDS = [word for *_, line in LINES for word in line.split(" ")]


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(st.sampled_from(WORDS) | st.text(max_size=9), max_size=20), st.data())
def test_parse_line_survives_any_input(words, data):
    line = data.draw(st.sampled_from(LINES))[-1]
    length = data.draw(st.integers(0, len(line)))
    event, limit = parse_line(line[:length] + " ".join(words), 3)
    assert limit >= 0
    if event is not None:
        assert event.text.isprintable()
        sent = json.loads(json.dumps(event._asdict()))
        assert decode(HardwareEvent, sent) == event


@pytest.mark.parametrize(
    "row",
    [
        {},
        {"kind": "a", "text": "b", "verdict": "fine"},
        {"kind": "a", "text": "b", "verdict": "broken", "slot": "0"},
        {"kind": "a", "text": "b", "verdict": "broken", "pid": True},
        {"kind": "a", "text": "b", "verdict": ["broken"]},
    ],
)
def test_malformed_event_is_rejected(row):
    with pytest.raises((KeyError, TypeError, ValueError)):
        decode(HardwareEvent, row)


def test_kernel_log_yields_only_new_messages(tmp_path):
    path = tmp_path / "kmsg"
    path.write_text("6,1,1,-;NVRM: Xid (PCI:0000:3b:00): 79, old\n")
    log = KernelLog(path)
    assert not log.read_error and list(log.lines()) == []
    with path.open("ab") as file:
        file.write(b"4,331,157,-;one;two\n SUBSYSTEM=pci\n3,332,158,c;three\xff\nfo")
    assert list(log.lines()) == ["one;two", "three\ufffd"]
    with path.open("ab") as file:
        file.write(b"ur\n")
    assert list(log.lines()) == ["four"]
    log.close()
    assert list(log.lines()) == []


def test_kernel_log_falls_back_to_the_journal(tmp_path):
    program = f"import time; print('a line', flush=True); time.sleep({FOREVER_S})"
    log = KernelLog(tmp_path / "none", [sys.executable, "-c", program])
    lines = wait_until(lambda: list(log.lines()))
    assert lines == ["a line"] and not log.read_error
    log.close()
    # If the journal is unreadable too, the reason is reported once.
    silent = KernelLog(tmp_path / "none", [sys.executable, "-c", ""])
    wait_until(lambda: silent.read_error)
    listener = Listener(silent, GpuMonitor("no such library"), tmp_path, Clock())
    kinds = [event.kind for _ in range(3) for event in listener.poll([], True)]
    assert kinds == ["unread"]
    listener.close()


class Clock:
    """A manually advanced clock."""

    now = 0.0

    def __call__(self):
        return self.now


PORT = "sys/class/infiniband/mlx5_0/ports/1"
CARD = "sys/class/net/eth0"


def test_port_and_cgroup_counters_become_events(tmp_path):
    write_files(
        tmp_path,
        {
            f"{PORT}/state": "4: ACTIVE\n",
            f"{PORT}/counters/link_downed": 3,
            f"{PORT}/counters/symbol_error": 20,
            f"{CARD}/device/vendor": "0x15b3",
            f"{CARD}/carrier_down_count": 1,
            f"{CARD}/statistics/rx_errors": 7,
            "sys/class/net/lo/statistics/rx_errors": 7,
            "proc/7/cgroup": "4:memory:/job\n2:cpu,cpuacct:/\n0::/\n",
            "proc/8/cgroup": "0::/pod\n",
            "sys/fs/cgroup/memory/job/memory.oom_control": "under_oom 0\noom_kill 0\n",
            "sys/fs/cgroup/pod/memory.events": "low 0\noom 2\noom_kill 2\n",
        },
    )
    ports, kills = (
        counters.read_ports(tmp_path),
        counters.read_oom_kills([7, 8], tmp_path),
    )
    assert len(ports) == 5 and sorted(kills.values()) == [0, 2]
    assert counters.events_from_increases({}, ports | kills) == []
    write_files(
        tmp_path,
        {
            f"{PORT}/state": "1: DOWN\n",
            f"{PORT}/counters/link_downed": 4,
            f"{PORT}/counters/symbol_error": 60,  # healthy links have a few
            f"{CARD}/statistics/rx_errors": 1007,
            "sys/fs/cgroup/memory/job/memory.oom_control": "oom_kill 1\n",
            "sys/fs/cgroup/pod/memory.events": "oom_kill 3\n",
        },
    )
    events = counters.events_from_increases(ports, counters.read_ports(tmp_path))
    assert [(event.kind, event.verdict) for event in events] == [
        ("port down", "failed"),
        ("link lost", "failed"),
        ("link errors", "slowed"),
    ]
    assert "mlx5_0/1 is down" in events[0].text and "eth0" in events[2].text
    events = counters.events_from_increases(
        kills, counters.read_oom_kills([7, 8], tmp_path)
    )
    assert [event.kind for event in events] == [OOM_KIND, OOM_KIND]


@pytest.mark.parametrize(
    ("value_type", "member"),
    list(enumerate(["dVal", "uiVal", "ulVal", "ullVal", "sllVal", "siVal", "usVal"])),
)
def test_nvml_field_is_read_as_its_type(value_type, member):
    field = pynvml.c_nvmlFieldValue_t(fieldId=4, valueType=value_type)
    field.value = pynvml.c_nvmlValue_t(sllVal=-1)  # fills the undefined bytes
    setattr(field.value, member, 2)
    unknown = pynvml.c_nvmlFieldValue_t(fieldId=5, valueType=99)
    assert nvml.decode_fields([field, unknown]) == {4: 2}


def test_only_a_reset_or_reboot_marks_a_gpu_as_broken():
    for name, action in vars(pynvml).items():
        if name.startswith("NVML_GPU_RECOVERY_ACTION_"):
            fields = {pynvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION: action}
            verdicts = [x.verdict for x in nvml.events_from_fields("", {}, fields)]
            assert ("broken" in verdicts) == name.endswith(("RESET", "REBOOT"))


def test_fatal_error_is_no_repeat_of_a_milder_one(tmp_path):
    write_files(tmp_path, {"kmsg": ""})
    log, gpus = KernelLog(tmp_path / "kmsg"), GpuMonitor("no such library")
    line = "Machine Check: 0 Bank 1: {}00000000000134\n"
    (tmp_path / "kmsg").write_text(line.format("bc") + line.format("be"))
    with contextlib.closing(Listener(log, gpus, tmp_path)) as listener:
        assert [event.verdict for event in listener.poll([])] == ["failed", "broken"]


def test_visible_gpus():
    assert (
        visible_gpus("abcd", None)
        == list("abcd")
        == visible_gpus("abcd", "GPU-1, GPU-2")
    )
    assert visible_gpus("abcd", "2, 0") == ["c", "a"]
    assert visible_gpus("abcd", "3,4") == ["d"]


def test_node_name_comes_from_the_scheduler(monkeypatch):
    monkeypatch.delenv("NODE_NAME", raising=False)
    monkeypatch.setenv("SLURMD_NODENAME", "n7")
    assert node_name() == "n7"
    monkeypatch.setenv("NODE_NAME", "pool-1")
    assert node_name() == "pool-1"


def poll_until(listener, done):
    """Polls the listener until `done(events)`; returns the events."""
    collected = []

    def poll():
        collected.extend(listener.poll([os.getpid()]))
        return done(collected)

    wait_until(poll, explain=lambda: collected)
    return collected


@pytest.mark.slow
@pytest.mark.requires("gcc")
def test_events_of_the_jobs_gpus_are_reported(library, tmp_path, monkeypatch):
    nvml_state, root, log = tmp_path / "nvml", tmp_path / "root", tmp_path / "kmsg"
    monkeypatch.setenv("NVML_STAND_IN", str(nvml_state))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1,2")
    write_files(
        nvml_state, {"bus-1": 0x3B, "bus-2": 0x5E, "bus-4": 0x86}
    )  # the rest are hidden
    write_files(
        nvml_state, {"CurrentClocksThrottleReasons-2": 0x44, "Temperature-2": 88}
    )
    write_files(nvml_state, {"CurrPcieLinkWidth-4": 8, "MaxPcieLinkWidth-4": 16})
    write_files(
        nvml_state, {"CurrPcieLinkGeneration-4": 3, "MaxPcieLinkGeneration-4": 5}
    )
    write_files(
        nvml_state,
        {"field-4-4": 2, "field-144-4": 1, "field-145-1": 1, "field-230-4": 0},
    )
    write_files(root, {"sys/none": ""})
    log.touch()
    listener = Listener(KernelLog(log), GpuMonitor(library, 0.05), root)
    try:
        events = poll_until(listener, lambda collected: len(collected) == 4)
        texts = {event.text: (event.verdict, event.slot) for event in events}
        # The machine's GPUs 2 and 4 are the job's slots 0 and 1; GPU 1 is not the
        # job's.
        assert texts == {
            "GPU 2 is throttled by heat, 88 C": ("slowed", 0),
            "GPU 4 has 8 lanes of PCIe, not 16": ("slowed", 1),
            "GPU 4 uses generation 3 of PCIe, not 5": ("slowed", 1),
            "GPU 4 will remap a faulty memory row when it is reset": ("note", 1),
        }
        write_files(nvml_state, {"xid-2": 79, "xid-1": 79, "field-4-4": 3})
        with log.open("a") as file:
            file.write(
                "3,1,1,-;NVRM: Xid (PCI:0000:5e:00): 79, GPU has fallen off the "
            )
            file.write("bus.\n3,2,2,-;NVRM: Xid (PCI:0000:3b:00): 48, pid=1, DBE\n")
        events = poll_until(listener, lambda collected: len(collected) == 2)
        assert {(event.text, event.slot) for event in events} == {
            ("GPU 2 fell off the bus (XID 79)", 0),  # once, from two sources
            ("GPU 4 had an uncorrectable memory error", 1),
        }
        write_files(nvml_state, {"xid-4": 119})  # reported through NVML only
        (event,) = poll_until(listener, bool)
        assert (event.kind, event.verdict, event.slot) == ("xid 119", "broken", 1)
    finally:
        listener.close()


@pytest.mark.slow
@pytest.mark.requires("gcc")
def test_memory_error_is_reported_after_a_failed_reading(
    library, tmp_path, monkeypatch
):
    monkeypatch.setenv("NVML_STAND_IN", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    write_files(tmp_path, {"bus-1": 0x17, "kmsg": ""})
    # By bus, since the thread of an earlier test may still read its own GPUs.
    readings = collections.defaultdict(lambda: iter([{4: 2}, {}]))
    monkeypatch.setattr(nvml, "_read_fields", lambda x: next(readings[x.bus], {4: 3}))
    log, gpus = KernelLog(tmp_path / "kmsg"), GpuMonitor(library, 0.05)
    with contextlib.closing(Listener(log, gpus, tmp_path)) as listener:
        (event,) = poll_until(listener, bool)
    assert event.text == "GPU 1 had an uncorrectable memory error"


def test_oom_kills_are_all_reported_and_repeats_deduplicated(tmp_path):
    group, clock = tmp_path / "sys/fs/cgroup/job/memory.events", Clock()
    write_files(tmp_path, {"proc/7/cgroup": "0::/job\n", "kmsg": ""})
    write_files(tmp_path, {group: "oom_kill 0\n"})
    log = KernelLog(tmp_path / "kmsg")
    listener = Listener(log, GpuMonitor("no such library"), tmp_path, clock)
    assert listener.poll([7]) == []
    for kills in (1, 2):
        write_files(tmp_path, {group: f"oom_kill {kills}\n"})
        (event,) = listener.poll([7], ended=True)
        assert (event.kind, event.pid) == (OOM_KIND, None)
    events = []
    for _ in range(int(3 * DEDUP_WINDOW_S / COUNTER_PERIOD_S)):
        clock.now += COUNTER_PERIOD_S
        with (tmp_path / "kmsg").open("a") as file:
            file.write("3,1,1,-;nfs: server a not responding, timed out\n")
        events += listener.poll([7])
    assert [event.kind for event in events] == 3 * ["file server"]
    listener.close()


def test_child_process_event_is_attributed_to_its_worker(tmp_path):
    write_files(tmp_path, {"kmsg": ""})
    listener = Listener(
        KernelLog(tmp_path / "kmsg"), GpuMonitor("no such library"), tmp_path
    )
    command = ["sh", "-c", "sleep 3600 & echo $!; wait"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as worker:
        assert worker.stdout is not None
        child = int(worker.stdout.readline())
        line = "3,1,1,-;Killed process {} (a) total-vm:1kB, anon-rss:1048576kB\n"
        with (tmp_path / "kmsg").open("a") as file:
            file.write(line.format(child) + line.format(os.getpid()))  # not the job's
        events = listener.poll([worker.pid])
        os.killpg(worker.pid, signal.SIGKILL)
    assert [event.pid for event in events] == [worker.pid]
    assert f"killed a ({child}): out of memory" in events[0].text
    listener.close()


@pytest.mark.parametrize("slurm", [True, False])
def test_only_broken_nodes_are_drained(slurm):
    event = {
        "event": "hardware",
        "verdict": "broken",
        "node": "-n",
        "reason": "$(a) 'b",
    }
    expected = "state=drain" if slurm else "--"
    assert expected in drain.drain_command(event, slurm)
    assert drain.drain_command(event | {"verdict": "slowed"}, slurm) == ()
    assert drain.drain_command({"event": "restart"}, slurm) == ()
    assert drain.drain_command(event, slurm)[-1] == (
        "reason=$(a) 'b" if slurm else "-n"
    )
