"""Tests which jobs get a compilation cache, and which sizes."""

import contextlib
from unittest import mock

import jax
import pytest

from jaxlab.health import protocol
from jaxlab.health.steer import SteerConfig
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.launcher import Launcher
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.system.host_devices import SlotDevices


def launch(folder, hosts, sharing="", platform="", plan=None, **config):
    """Returns the launcher of a job with a rank on each host, and its variables."""
    roster = mock.create_autospec(Roster, instance=True)
    agent = protocol.AgentInfo(b"", "", 1, "", 1, 2, [], 0.0, gpus=("0",))
    agent.devices = SlotDevices(platform)
    roster.agents = {
        x: protocol.AgentInfo(**vars(agent) | {"instance": x}) for x in hosts
    }
    roster.wait_for_agents.return_value = list(hosts)
    (folder / protocol.AGENTS_DIR).mkdir()
    for host in sharing:
        (folder / protocol.AGENTS_DIR / host).write_text(str(folder.resolve()))
    with contextlib.closing(EventLog(folder, None, print)) as log:
        settings = Settings(SteerConfig(**config), folder=folder)
        launcher = Launcher(["x"], roster, log, settings, plan)
        launcher.connect(dict.fromkeys(hosts, 1), 1.0)
        launcher.launch(launcher.plan_job(), None, 0.0, 0)
    return launcher, roster.start.call_args.args[-1]


@pytest.mark.parametrize(
    ("hosts", "sharing", "platform", "is_trainer", "has_cache"),
    [
        ("a", "a", "cpu", False, True),
        ("ab", "ab", "cpu", False, jax.__version_info__ >= (0, 12, 2)),
        ("ab", "ab", "gpu", False, True),
        ("ab", "ab", "", False, True),
        ("ab", "a", "gpu", False, False),
        ("a", "a", "gpu", True, False),
        ("ab", "ab", "gpu", True, True),
    ],
)
def test_job_gets_a_cache_if_all_its_ranks_can_use_it(
    hosts, sharing, platform, is_trainer, has_cache, tmp_path
):
    plan = (lambda devices: {len(hosts): []}) if is_trainer else None
    _, env = launch(tmp_path, hosts, sharing, platform, plan)
    assert (protocol.CACHE_ENV in env) == has_cache


@pytest.mark.parametrize(
    ("config", "sizes"),
    [({}, (3,)), ({"sizes": (1, 3)}, (1, 3)), ({"least": 2}, (2, 3))],
)
def test_job_has_only_the_sizes_that_were_asked_for(config, sizes, tmp_path):
    assert launch(tmp_path, "abc", **config)[0].config.sizes == sizes
