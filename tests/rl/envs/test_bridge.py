"""Tests of environments in another Python, against the same ones in this process."""

import contextlib
import json
import socket
import struct
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as st_numpy

from jaxlab import rl
from jaxlab.errors import ConfigError
from jaxlab.rl.config import Envs, Rollout
from jaxlab.rl.env_cluster.factory import describe_lower_limit, make_env
from jaxlab.rl.envs.api import Action, Crash, Kind
from jaxlab.rl.envs.bridge import protocol
from jaxlab.rl.envs.bridge.env import BridgedEnv
from jaxlab.rl.envs.bridge.remote import Remote
from jaxlab.rl.evaluation.env_check import diagnose_env
from jaxlab.rl.evaluation.evaluate import run_episode
from tests.rl.support.machines import MODULE, configure_machines, count_unclosed
from tests.rl.support.other_python import OLD_GYMNASIUM, install_python
from tests.rl.support.runs import check_store, tiny
from tests.support.waiting import PATIENCE_S, wait_until

CLICK = Action(Kind.CLICK, (0.9, 0.9)).to_dict()
DTYPES = st.sampled_from(["?", "u1", ">i4", "f2", "f8", "U3"])
ARRAYS = st_numpy.arrays(DTYPES, st_numpy.array_shapes(min_dims=0, min_side=0))
LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | st.text()
MESSAGES = st.recursive(
    LEAVES | st.binary() | ARRAYS.map(np.transpose) | st.just(np.int8(3)),
    lambda inner: (
        st.lists(inner)
        | st.tuples(inner, inner)
        | st.dictionaries(st.text() | st.integers(), inner)
    ),
    max_leaves=8,
)


def transmit(message):
    sender, receiver = socket.socketpair()
    with sender, receiver, ThreadPoolExecutor(1) as pool:
        pool.submit(protocol.send, sender, message)
        return protocol.receive(receiver)


@settings(max_examples=60)
@given(MESSAGES)
def test_data_arrives_with_its_types(message):
    assert repr(transmit(message)) == repr(message)


def test_screen_arrives_whole_and_objects_stay_behind():
    screen = np.random.default_rng(0).integers(0, 256, (1080, 1920, 3), np.uint8)
    received, *others = transmit([screen, Path(), np.array([None])])
    assert np.array_equal(received, screen)
    assert others == [protocol.Opaque("PosixPath"), protocol.Opaque("ndarray")]


def test_array_of_pointers_is_rejected():
    header = json.dumps(["array", "O", [1]]).encode()
    sender, receiver = socket.socketpair()
    with sender, receiver, pytest.raises(ValueError, match="dtype O"):
        sender.sendall(struct.pack("<I", len(header)) + header + bytes(8))
        protocol.receive(receiver)


def roll_out_doors(python, tasks):
    envs = Envs(f"{MODULE}:Doors-v0", tasks, step_timeout=PATIENCE_S, python=python)
    scenes = []
    with contextlib.closing(make_env(envs)) as env:
        episodes = [
            run_episode(env, actor, None, task, seed, 8, scenes)._replace(seconds=0.0)
            for task in tasks
            for actor in ("oracle", "random")
            for seed in range(4)
        ]
        warning = describe_lower_limit(env, envs)
    assert {"solved", "limit"} <= {episode.outcome for episode in episodes}
    return episodes, warning, [(x.image.tobytes(), x.text, x.action) for x in scenes]


def test_episodes_equal_those_in_this_process():
    assert roll_out_doors(sys.executable, ("open",)) == roll_out_doors(None, ("open",))


@pytest.mark.slow
@pytest.mark.requires("python3.11")
def test_old_gymnasium_gives_the_same_episodes(monkeypatch):
    folder = str(Path(install_python(*OLD_GYMNASIUM)).parents[1])
    monkeypatch.setenv("PYTHONPATH", sysconfig.get_path("purelib"))  # as on Ray
    tasks = "open", "knock"
    assert roll_out_doors(folder, tasks) == roll_out_doors(None, tasks)
    module = {"name": "gymnasium"}
    remote = Remote(folder, "importlib:import_module", module, PATIENCE_S)
    with contextlib.closing(remote):
        assert remote.request("look_up", "__version__") == {"value": "0.28.1"}


def test_api_of_old_gym_is_converted():
    with BridgedEnv(sys.executable, f"{MODULE}:OldApi", {}, PATIENCE_S) as env:
        assert env.reset(seed=5, options={"task": "a"}) == (5, {})
        assert env.render_mode == "rgb_array" and np.all(env.render() == 5)
        assert env.step(0)[2:4] == (True, False)
        assert env.step(1)[2:4] == (False, True)


@pytest.mark.parametrize("info", [{}, {"goal": "run"}])
def test_wrapper_that_takes_no_arguments_is_seeded(info):
    arguments = {"returns_info": bool(info)}
    with BridgedEnv(sys.executable, f"{MODULE}:Joypad", arguments, PATIENCE_S) as env:
        assert env.reset(seed=5, options={"task": "a"}) == ((5, {}), info)


def test_environment_without_a_seed_runs_and_is_reported(capfd):
    envs = Envs(f"{MODULE}:Forwarding", step_timeout=PATIENCE_S, python=sys.executable)
    (failure,) = [message for passed, message in diagnose_env(envs) if not passed]
    assert "two resets with the same seed differ" in failure
    assert capfd.readouterr().err.count("takes no seed") == 1


@pytest.mark.campaign
@pytest.mark.requires("python3.11")
@pytest.mark.parametrize("version", ["0.17.3", "0.23.1", "0.25.2", "0.26.2"])
def test_real_gym_is_seeded_and_truncated(version):
    python = install_python(f"gym=={version}", "numpy==1.23.5", "pygame")
    with BridgedEnv(python, "MountainCar-v0", {}, PATIENCE_S) as env:
        starts = [env.reset(seed=seed)[0].tolist() for seed in (1, 1, 2)]
        ends = [env.step(np.int64(1))[2:4] for _ in range(200)]
    assert starts[0] == starts[1] != starts[2] and len(starts[0]) == 2
    assert ends == [(False, False)] * 199 + [(False, True)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"python": "none/python"}, "envs.python none/python is no program"),
        ({"python": "false"}, "must be Python 3.8 or newer, with NumPy"),
        ({"id": "absent:Env"}, r"No module named 'absent' \(in envs.python"),
        ({"id": "Absent-v0"}, "gymnasium: Environment `?Absent`? doesn't exist"),
        ({"arguments": {"color": 1}}, "'color'; check envs.arguments"),
    ],
)
def test_wrong_config_is_explained(tmp_path, fields, message):
    with pytest.raises(ConfigError, match=message):
        make_env(replace(configure_machines(tmp_path), **fields))


def test_errors_arrive_and_an_exit_leaves_no_process(tmp_path):
    with contextlib.closing(make_env(configure_machines(tmp_path))) as env:
        with pytest.raises(ValueError, match="no such task"):
            env.reset(options={"task": "unknown"})
        for task, message in ("raise", "KeyError: 'the machine"), ("exit", "status 7"):
            env.reset(options={"task": task})
            with pytest.raises(Crash, match=message):
                env.step(CLICK)
    assert count_unclosed(tmp_path) == 1


def test_hang_stays_the_cause_of_later_errors(tmp_path):
    with contextlib.closing(make_env(configure_machines(tmp_path))) as env:
        env.reset(options={"task": "hang"})
        env.unwrapped.env._remote._connection.settimeout(0.1)  # its start may be slow
        for _ in range(2):
            with pytest.raises(Crash, match="raise envs.step_timeout"):
                env.step(CLICK)
    assert count_unclosed(tmp_path) == 0


def test_abort_closes_a_hung_environment(tmp_path):
    env = make_env(configure_machines(tmp_path))
    env.reset(options={"task": "hang"})
    with ThreadPoolExecutor(1) as pool:
        step = pool.submit(env.step, CLICK)
        wait_until((tmp_path / "hang").exists)
        env.unwrapped.abort()
    assert isinstance(step.exception(), Crash)
    assert count_unclosed(tmp_path) == 0


@pytest.mark.slow
def test_hung_constructor_is_killed_after_the_timeout():
    with pytest.raises(Crash, match="within 0.5 s.*raise envs.step_timeout"):
        Remote(sys.executable, "subprocess:run", {"args": ["sleep", "3600"]}, 0.5)


@pytest.mark.slow
def test_environment_has_time_to_close_after_its_owner_is_killed(tmp_path):
    envs = configure_machines(tmp_path, close_seconds=2)
    code = f"""if True:
        from jaxlab.rl.envs.bridge.env import BridgedEnv
        from jaxlab.system.process_tree import kill_children_on_exit

        with kill_children_on_exit():
            env = BridgedEnv{(envs.python, envs.id, envs.arguments, PATIENCE_S)}
            env.reset(options=dict(task="hang"))
            env.step(0)
    """
    root = Path(__file__).parents[3]
    with subprocess.Popen([sys.executable, "-c", code], cwd=root) as owner:
        wait_until((tmp_path / "hang").exists, running=[owner])
        owner.kill()
    assert count_unclosed(tmp_path) == 0


@pytest.mark.slow
@pytest.mark.requires("python3.11")
def test_training_replaces_an_environment_that_exits(tmp_path):
    envs = configure_machines(tmp_path, "exit", once=True)
    envs = replace(envs, python=install_python(*OLD_GYMNASIUM))
    rollout = Rollout(workers=1, max_lag=0, buckets=(1,))
    run = tiny(tmp_path / "run", steps=2, envs=envs, rollout=rollout)
    rl.train(run)
    check_store(run)
    assert count_unclosed(tmp_path) == 1
