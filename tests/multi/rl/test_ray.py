"""Tests RL on a real local Ray cluster while an actor is killed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from jaxlab.rl.config import Rollout
from tests.rl.support.machines import configure_machines, count_unclosed
from tests.rl.support.runs import check_store, tiny
from tests.support import ROOT


def ray_run(out):
    """Returns a two-update run on Ray with one host of bridged environments."""
    return tiny(
        out,
        engine="ray",
        steps=2,
        envs=configure_machines(Path(out).parent, close_seconds=2),
        rollout=Rollout(max_lag=1, buckets=(1,), workers=1),
    )


def train(out):
    """Trains on a cluster of 2 logical GPUs, and kills the env host midway."""
    import ray

    from jaxlab.rl import launch

    ray.init(num_cpus=3, num_gpus=2, include_dashboard=False)
    os.mkdir("project")
    os.chdir("project")  # not the folder in which the cluster started
    visible = {}

    def watch(coordinator, backend):
        if coordinator.version >= 1 and not visible:
            for name, process in backend.processes.items():
                call = process.handle[0].__ray_call__.remote(
                    lambda _: (ray.get_gpu_ids(), os.getcwd())
                )
                gpus, folder = ray.get(call)
                assert folder == os.getcwd()
                visible[name] = [int(x) for x in gpus]
            backend.kill(backend.processes["host0"].handle)

    launch.train(ray_run(out), print, watch)
    assert visible.pop("host0") == []
    assert sorted(visible.values()) == [[0], [1]], visible


@pytest.mark.slow
@pytest.mark.requires("ray")
def test_ray_actors_reserve_gpus_and_one_may_die(tmp_path):
    """Uses a subprocess, because Ray emits thread and socket warnings."""
    program = f"from {__name__} import train; train({str(tmp_path / 'run')!r})"
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=600,
    )
    assert result.returncode == 0, result.stdout
    check_store(ray_run(tmp_path / "run"))
    assert count_unclosed(tmp_path) == 0
