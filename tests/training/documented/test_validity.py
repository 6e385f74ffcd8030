"""Checks the manual's commands at their real sizes, without compiling."""

import dataclasses
import re

import pytest

from jaxlab import config
from jaxlab.parallel.mesh_config import count_devices
from jaxlab.rl.config import resolve_trainer_mesh
from jaxlab.system.host_devices import SlotDevices
from jaxlab.training import elastic
from jaxlab.training.inputs import checks
from tests.training.support import documented

PATHS = re.compile(r"--(out|data\.corpus)$")
"""Flags that may name a bucket, which parsing could open."""
UNWRITTEN = {"mine.py", "runs/mine/config.json", "train_todo.py", "train_admin.py"}
FLAG_OF_SIZES = re.compile(r"--(mesh|model|batch|grad|seq|parallel|island|optimizer$)")


def check_validity(command):
    name, *flags = command.arguments
    # Parsing flags takes far longer than the checks.
    has_sizes = any(map(FLAG_OF_SIZES.match, flags))
    run = config.parse(command.arguments) if has_sizes else config.load(name)
    if not isinstance(run, config.Run):
        trainer = count_devices(resolve_trainer_mesh(run))
        assert trainer in (1, 8) or trainer + run.rollout.workers == 8
        return
    run = dataclasses.replace(run, model=config.resolve_model(run.model, 2048))
    for devices in count_devices(run.mesh), 8:
        checks.validate(run, elastic.choose_mesh_shape(run, [devices], on_cpu=True))
    gpus = SlotDevices("gpu", 8 // command.ranks, is_exact=True)
    for devices in SlotDevices("cpu", 1), SlotDevices("cpu", 8), gpus:
        meshes = elastic.feasible_meshes(run, command.ranks, devices)
        checks.validate(run, meshes[command.ranks])


@pytest.mark.usefixtures("in_folder")
def test_commands_fit_one_device_and_eight():
    commands = {documented.localize(x, PATHS) for x in documented.list_commands()}
    assert len(commands) > 50
    for command in sorted(commands):
        # These two files import Equinox and Tunix, which are optional.
        if command.arguments[0] not in {*UNWRITTEN, "window.py", "gemma4.py"}:
            print(command)  # shown on failure
            check_validity(command)


def test_each_exception_names_a_command():
    lines = [" ".join(x.arguments) for x in documented.list_commands()]
    for pattern in documented.NOT_RUN:
        assert any(re.search(pattern, line) for line in lines), pattern
