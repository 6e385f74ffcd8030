"""Tests of progress reporting, monitoring rollouts and hints for the user."""

from dataclasses import replace
from typing import Any
from unittest import mock

import numpy as np
import pytest
from rich.console import Console

from jaxlab.rl import Store, launch, messages
from jaxlab.rl.config import Cloning, Envs, RLRun
from jaxlab.rl.dashboard.metrics import (
    NO_REWARD_EPISODES,
    RunStats,
    build_table,
    describe_collapse,
    format_no_reward_hint,
    format_status,
    format_success,
)
from jaxlab.rl.data_manager.eval_rollouts import (
    EPISODES_PER_ROUND,
    IDLE_RATIO,
    SUCCESS_WINDOW,
    MonitoringRollouts,
    is_monitoring_rollout,
)
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.runtime.coordinator import Coordinator
from jaxlab.rl.runtime.progress import (
    CLONING,
    EXPERT,
    LEARNING,
    START,
    ProgressTracker,
    format_phase,
)
from jaxlab.system import logs
from tests.rl.support.store import add_done


def test_eta_follows_recent_updates():
    progress = ProgressTracker({"a": 4, "b": 100, "never": 0, "c": 7})
    assert [phase.name for phase in progress.phases(0.0)] == ["a", "b", "c"]
    progress.update("a", 4, 1.0)
    assert progress.eta(2.0) is None
    for done in (0, 10, 20):
        progress.update("b", done, 100.0 + done)
    assert progress.eta(120.0) == 80 and progress.eta(130.0) == 70
    first, second, third = progress.phases(120.0)
    assert (first.done, first.now, first.left) == (4, False, None)
    assert format_phase(second) == "b: 20 of 100, 80 s left"
    assert (third.done, third.now) == (0, False)
    progress.update("b", 5, 130.0)  # its process restarted
    assert progress.eta(131.0) is None and progress.done == 5


def test_monitoring_rollouts_have_negative_ids_and_idle_between_rounds():
    now = [0.0]
    run = RLRun(envs=Envs(tasks=("a", "b")))
    monitoring = MonitoringRollouts(run, lambda: now[0])
    requests = monitoring.start_round()
    assert len(requests) == EPISODES_PER_ROUND and {t.task for t in requests} == {
        "a",
        "b",
    }
    assert all(
        is_monitoring_rollout(t.rollout) for t in requests
    ) and not is_monitoring_rollout(-1)
    assert monitoring.start_round() == []
    now[0] = 100.0  # workers had to compile
    for request in requests[1:]:
        monitoring.record_result(
            request.rollout, request.task, float(request.task == "a")
        )
    assert monitoring.start_round() == []
    now[0] = 102.0
    monitoring.record_result(requests[0].rollout)  # its environment died
    now[0] = 102.0 + 2 * IDLE_RATIO - 0.1
    assert monitoring.start_round() == []
    now[0] += 0.2
    assert len(monitoring.start_round()) == EPISODES_PER_ROUND
    assert monitoring.success_rates() == {"a": 1.0, "b": 0.0}
    for _ in range(SUCCESS_WINDOW):
        monitoring.record_result(-2, "a", 0.0)
    assert monitoring.success_rates()["a"] == 0.0


def episode(reward: float, length: int = 9) -> Any:
    fields = {"task": "a", "length": length, "truncated": True, "cap_truncated": False}
    return mock.Mock(spec=Trajectory, reward=reward, is_success=reward >= 1, **fields)


def test_a_run_with_max_env_steps_counts_those():
    stats = RunStats(RLRun(steps=1000, max_env_steps=500))
    stats.record_progress({"step": 4, "env_steps": 100, "resumed": True})
    stats.record_trajectories([episode(1.0, length=9)])
    assert stats.progress.phases(0.0)[-1][1:3] == (109, 500)
    stats.record_progress({"step": 5, "env_steps": 520})
    assert stats.progress.phases(0.0)[-1][1:3] == (500, 500)


def test_phases_before_cloning_show_their_own_progress():
    envs = Envs(page_format="features", features_version=3)
    stats = RunStats(RLRun(envs=envs, cloning=Cloning(updates=9, episodes=4)))
    coordinator = mock.Mock(spec=Coordinator)
    stats.record_progress({"step": -10, "shown": 4, "expert": {"a": 0.75}})
    assert format_status(coordinator, stats).endswith("4 of 4; expert success: a 0.75")
    names = [phase.name for phase in stats.progress.phases(0.0)]
    assert names == [START, EXPERT, CLONING, LEARNING]


def test_run_without_reward_gets_a_hint():
    run = RLRun(envs=Envs(tasks=("a",), max_steps=9))
    stats = RunStats(run)
    stats.record_trajectories([episode(0.0)] * (NO_REWARD_EPISODES - 1))
    assert stats.hint() == ""
    stats.record_trajectories([episode(0.0)])
    assert "envs.max_steps is 9, and 100% reached it" in stats.hint()
    assert "behavior cloning" in stats.hint() and "an easier task" in stats.hint()
    stats.record_trajectories([episode(0.1)])
    assert stats.hint() == ""
    with_cloning = RLRun(envs=run.envs, cloning=Cloning(updates=9))
    text = format_no_reward_hint(with_cloning, 99, 0.1)
    assert "longer" not in text and "behavior cloning" not in text


def test_success_of_many_tasks_fits_one_line():
    assert format_success({}) == "not known yet"
    assert format_success({"a": 0.5, "b": 1.0}) == "a 0.50, b 1.00"
    text = format_success({f"task{i}": i / 10 for i in range(10)})
    assert text == "0.45 on average; lowest: task0 0.00, task1 0.10, task2 0.20"


def test_task_names_are_not_parsed_as_markup():
    console = Console(width=80)
    with console.capture() as output:
        console.print(build_table([("success", "[bold]a[/x] 0.50")]))
    assert "[bold]a[/x] 0.50" in output.get()


def test_capped_failure_counts_in_the_success_rate():
    stats = RunStats(RLRun(envs=Envs(tasks=("a",))))
    capped = episode(0.0)
    capped.cap_truncated = True
    stats.record_trajectories([episode(1.0), capped])
    assert stats.success_rates() == {"a": 0.5}


def test_returns_below_one_name_the_setting_until_one_succeeds():
    stats = RunStats(RLRun(envs=Envs(id="maze:Maze", tasks=("a",))))
    stats.record_trajectories([episode(0.0), episode(0.99), episode(0.88)])
    assert "0.88 to 0.99" in stats.hint() and "envs.returns" in stats.hint()
    stats.record_trajectories([episode(1.0)])
    assert stats.hint() == ""


@pytest.fixture
def coordinator(tmp_path):
    run = RLRun(out=str(tmp_path), envs=Envs(tasks=("a",), hosts=1, slots=2))
    with messages.listen(messages.new_keys("127.0.0.1")) as channel:
        yield Coordinator(run, channel)


def test_reward_covers_rejected_groups_and_those_before_a_resume(coordinator):
    stats = RunStats(coordinator.run)
    with Store(coordinator.run.out) as store:
        add_done(store, (1.0, 0.5), task="a")
        stats.restore_results(store.database)
    stats.record_trajectories([episode(0.0)] * 8)
    values = stats.scalars(coordinator)
    assert (values["rl/reward"], values["rl/success"]) == (0.15, 0.1)


def test_log_counts_the_episodes_of_cloning_but_not_its_time(coordinator):
    stats = RunStats(coordinator.run)
    coordinator.monitoring.record_result(-2, "a", 0.0)
    coordinator.hosts.update("host0", {"wait_task": 1000.0, "steps": 5.0})
    stats.record_progress({"step": 0})
    assert "measured before cloning" in format_status(coordinator, stats)
    stats.restart_timing(coordinator)
    totals = {"wait_task": 1030.0, "wait_policy": 89.0, "busy": 1.0, "steps": 105.0}
    coordinator.hosts.update("host0", totals)
    stats.record_trajectories([episode(0.0)] * 2)
    assert format_status(coordinator, stats).endswith("a 0.00; 3 episodes")
    activity = stats.format_activity(coordinator)
    assert "100 actions/min" in activity and "75.0 % busy" in activity


def test_run_that_ends_far_below_its_peak_says_so(tmp_path):
    run = RLRun(out=str(tmp_path), envs=Envs(tasks=("falls", "rises")))
    with Store(run.out) as store:
        for version, reward in enumerate((1.0, 0.0)):
            store.publish(version, 7 + version, "weights", "00")
            for _ in range(16):
                add_done(store, (reward,), version, task="falls")
                add_done(store, (1 - reward,), version, task="rises")
    lines = []
    with logs.forward_to(lines.append):
        launch._warn_of_collapse(run)
    (line,) = lines
    assert "falls" in line and "1.00 near update 7 to 0.00" in line


@pytest.mark.parametrize("groups", [40, 160, 800])
def test_noise_is_rarely_taken_for_a_collapse(groups):
    """In the noisiest case, a group's rollouts all succeed or all fail."""
    runs = np.random.default_rng(0).integers(2, size=(200, groups)).astype(float)
    alarms = [describe_collapse(list(enumerate(rates))) for rates in runs.tolist()]
    assert sum(map(bool, alarms)) <= 0.05 * len(runs)


def test_cloning_logs_its_loss_and_no_success_of_the_untrained_policy(coordinator):
    stats = RunStats(replace(coordinator.run, cloning=Cloning(updates=100)))
    coordinator.monitoring.record_result(-2, "a", 0.0)
    stats.record_progress({"step": -81, "imitation": {"loss": 0.5}})
    assert (
        format_status(coordinator, stats) == "behavior cloning: 20 of 100; loss 0.500"
    )

    coordinator.monitoring.cloning_steps = 20
    assert format_status(coordinator, stats).endswith(
        "success: a 0.00 (success was last measured at step 20 of cloning)"
    )
