"""The division of a host's GPUs among supervised ranks, with GPUs in name only."""

import os
import subprocess
import sys

import jax
import pytest

from jaxlab.health import protocol
from jaxlab.health.hardware.events import HardwareEvent
from jaxlab.health.supervisor.hardware_history import parse_host_events
from jaxlab.health.supervisor.node.in_worker import sitecustomize as hook
from jaxlab.system import host_devices
from jaxlab.system.host_devices import describe_division, make_slot_env
from tests.support import ROOT

GPUS = tuple("76543210")


@pytest.mark.parametrize("slots", [2, 4, 8])
def test_each_gpu_has_one_rank(slots):
    envs = [make_slot_env(GPUS, slot, slots, slots) for slot in range(slots)]
    assert ",".join(env["JAX_LOCAL_DEVICE_IDS"] for env in envs) == "0,1,2,3,4,5,6,7"


def test_single_process_sees_the_gpus_of_its_slot():
    assert make_slot_env(GPUS, 0, 1, 1) == {}
    env = make_slot_env(GPUS, 1, 4, 1)
    assert (env["CUDA_VISIBLE_DEVICES"], env["JAX_LOCAL_DEVICE_IDS"]) == ("5,4", "0,1")


@pytest.mark.parametrize(
    ("ids", "changes", "expected", "warns"),
    [
        (None, {}, "54", False),
        (3, {}, "4", False),
        ([0], {"CUDA_VISIBLE_DEVICES": "4"}, "4", False),
        (None, {"CUDA_VISIBLE_DEVICES": ""}, "", False),
        (range(8), {}, "54", True),
        ([], {}, "54", True),
        ([1], {}, "5", True),
        (None, {"JAX_LOCAL_DEVICE_IDS": "0"}, "5", True),
        (None, {"CUDA_VISIBLE_DEVICES": "0"}, "5", True),
    ],
)
def test_own_choice_holds_within_the_slot(
    monkeypatch, capsys, ids, changes, expected, warns
):
    env = {"CUDA_VISIBLE_DEVICES": ",".join(GPUS)} | make_slot_env(GPUS, 1, 4, 4)
    for name, value in (env | changes).items():
        monkeypatch.setenv(name, value)
    ids = hook.confine_to_slot(ids, jax.config.values["jax_cuda_visible_devices"])
    visible = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
    assert "".join(visible[i] for i in ids or ()) == expected
    assert ("cannot share a GPU" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(("configured", "warns"), [("2,3", False), ("0", True)])
def test_own_option_of_jax_gives_way_to_the_slot(
    monkeypatch, capsys, configured, warns
):
    env = {"CUDA_VISIBLE_DEVICES": ",".join(GPUS)} | make_slot_env(GPUS, 1, 4, 4)
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    assert hook.confine_to_slot(None, configured) == [2, 3]
    assert ("cannot share a GPU" in capsys.readouterr().err) == warns


def test_leftovers_are_reported():
    assert "7,6 | 5,4 | 3,2; unused: 1,0," in describe_division(GPUS, 3)
    assert "none is left for 2 of 10 slots" in describe_division(GPUS, 10)


@pytest.mark.parametrize(
    ("visible", "gpus"),
    [
        (None, "0 1 2 3"),
        ("", ""),
        ("2,0,-1,1", "2 0"),
        ("3,4", "3"),
        ("GPU-a", "GPU-a"),
    ],
)
def test_visible_gpus_are_listed(monkeypatch, visible, gpus):
    monkeypatch.setattr(host_devices.glob, "glob", lambda _: ["/dev/nvidia"] * 4)
    env = {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}
    assert list(host_devices.list_gpus(env)) == gpus.split()


@pytest.mark.parametrize(("gpu", "slots"), [(1, [0]), (5, [2]), (6, [])])
def test_event_affects_the_slot_that_has_the_gpu(gpu, slots):
    hello = dict(instance="", slots=3, address="", probe=1, port=2, running=[])
    agent = protocol.parse_hello(b"a", hello | {"gpus": GPUS}, 0.0)
    report = {"facts": [HardwareEvent("xid 79", "", "broken", gpu)._asdict()]}
    (event,) = parse_host_events("a", agent, report)
    assert [slot.index for slot in event.affected_slots()] == slots


@pytest.mark.slow
@pytest.mark.parametrize(("local", "ids"), [(2, ["0,1", "2,3"]), (8, list("0123"))])
def test_supervisor_starts_the_trainer_on_all_gpus(tmp_path, local, ids):
    env = {"CUDA_VISIBLE_DEVICES": "GPU-a,GPU-b,GPU-c,GPU-d", "JAX_PLATFORMS": "cuda"}
    supervise = [sys.executable, "-m", "jaxlab", "supervise", "--local", str(local)]
    # The supervisor plans for the trainer's arguments, which the shell ignores.
    shell = ["sh", "-c", "printf $JAX_LOCAL_DEVICE_IDS > rank$JAX_PROCESS_ID"]
    output = subprocess.check_output(
        [*supervise, "--", *shell, "jaxlab", "train", "gpt_tiny", "--mesh.fsdp", "4"],
        env=os.environ | env | {"PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
        text=True,
        timeout=300,
    )
    assert "local: GPUs by slot: GPU-a" in output
    assert [path.read_text() for path in sorted(tmp_path.glob("rank*"))] == ids
