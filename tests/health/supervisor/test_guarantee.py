"""A hang is reported in bounded time in every phase, and healthy jobs finish.

The real supervisor runs simulated jobs on a controlled clock.
"""

import math

import pytest

from benchmarks.health import phases
from benchmarks.health.support import phased
from benchmarks.health.support.phased import Hang, PhasedCluster, Script, Stage
from benchmarks.health.support.simulated import supervise
from jaxlab.health.supervisor import deadline
from tests.health.support.agents import supervise_by_messages

SPINNING = phased.DEVICE._replace(cores=1.0)
STEPS = [Stage("step", phased.DEVICE, 1.0)] * 2
START = [
    Stage("start-up", phased.COMPUTE, 10.0),
    Stage("compilation", phased.COMPILE, 10.0),
    *STEPS,
]
SAVE = Stage("checkpoint", phased.TRANSFER, 2.0)
EVALUATE = Stage("evaluation", phased.BATCHES, 10.0)
KNOWN = [*START, SAVE, *STEPS, EVALUATE, *STEPS]
DEADLINE_S = 1.1 * deadline.MIN_S
"""The deadline of a short phase, with the steps of the simulated clock."""
BLOCKED = Hang(len(KNOWN), 1, phased.BLOCKED)


def make_job(*stages, **more):
    script = Script([*KNOWN, *stages, *STEPS], **{"ranks": 2, "wait": SPINNING} | more)
    return PhasedCluster(script)


def run(*stages, timeout=math.inf, **more):
    job = make_job(*stages, **more)
    supervise(job, timeout=timeout)
    assert job.events[-1]["event"] == "done", job.events
    return job


def delay(job, event):
    return job.select(event)[0]["time"] - job.hung_at


@pytest.mark.seeds(18, 1667, quick=1)
def test_random_hang_is_reported_in_time_and_ended(seed):
    for index in range(len(phases.PHASES)):
        result = phases.run_hang(seed * len(phases.PHASES) + index)
        assert result.reported <= result.bound, result
        assert result.restarts == 1 and result.restarted > 0, result
        assert not result.is_wrong, result


def test_random_healthy_jobs_are_not_restarted():
    for index in range(len(phases.PHASES)):
        result = phases.run_healthy(1711 * len(phases.PHASES) + index)
        assert result.restarts == 0, result


@pytest.mark.campaign
@pytest.mark.slow
def test_at_most_two_of_100_healthy_jobs_are_restarted_and_none_twice():
    restarts = [phases.run_healthy(seed).restarts for seed in range(50_000, 50_300)]
    assert max(restarts) <= 1 and sum(restarts) <= 6


@pytest.mark.parametrize("stage", [START[1], EVALUATE, SAVE], ids=lambda x: x.name)
def test_culprit_is_named_while_its_victim_spins(stage):
    job = run(stage, hang=BLOCKED)
    diagnosis = job.select("diagnosis")[0]
    assert diagnosis["ranks"] == (1,) and "recv_into" in diagnosis["text"]
    assert job.select("overdue")[0]["ranks"] == (1,)
    assert delay(job, "overdue") <= 60 and delay(job, "restart") <= 60 + DEADLINE_S


@pytest.mark.parametrize("wrapper", ["equinox/_jit.py", "other/jit.py"])
def test_victim_may_wait_in_a_library_of_an_environment_named_jax(wrapper):
    library = "/envs/jax/lib/python3.12"
    wait = phased.NATIVE._replace(file=f"{library}/site-packages/{wrapper}")
    work = phased.NATIVE._replace(file=f"{library}/threading.py")
    job = run(EVALUATE, wait=wait, hang=BLOCKED._replace(work=work))
    assert job.select("diagnosis")[0]["ranks"] == (1,)


def test_victim_that_is_sometimes_caught_awake_is_not_named():
    class Restless(PhasedCluster):
        samples = 0

        def diagnose(self, host):
            reply = super().diagnose(host)
            [(rank, processes, _, _)] = reply["ranks"]
            self.samples += rank == 0
            if rank == 0 and self.samples % 6 == 0:
                processes[0] = 1, "python", "R", "0", processes[0][4]
            return reply

    job = Restless(make_job(EVALUATE, hang=BLOCKED, wait=phased.NATIVE).script)
    supervise(job)
    assert {x["ranks"] for x in job.select("overdue", "diagnosis")} == {(1,)}
    assert delay(job, "restart") <= 130


def test_hang_in_a_phase_does_not_delay_the_next_restart():
    stall = Stage("undeclared", phased.BLOCKED, 150.0, 0)
    job = run(EVALUATE, *STEPS, stall, hang=BLOCKED, waits_in_step=True)
    assert len(job.select("restart")) == 2


def test_lengths_survive_the_supervisor(tmp_path):
    first, second = (make_job(hang=BLOCKED._replace(stage=0)) for _ in range(2))
    supervise_by_messages(first, tmp_path)
    (tmp_path / "job.json").unlink()  # the script hangs in generation 0
    supervise_by_messages(second, tmp_path)
    assert 60 < delay(first, "overdue") <= 300 and delay(first, "restart") > 1800
    assert delay(second, "overdue") <= 60
    lines = first.select("overdue")[0]["lines"]
    assert [line.split(":")[0] for line in lines] == ["rank 0", "rank 1", "all stacks"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "stage",
    [
        Stage("compilation", phased.COMPILE, 2400.0, 0),
        Stage("evaluation", phased.BATCHES, 2400.0),
        Stage("evaluation", phased.REQUESTS, 2400.0, 0),
        Stage("checkpoint", phased.TRANSFER._replace(outage=45.0), 2400.0, 0),
        Stage("undeclared", phased.TRANSFER, 2400.0, 0),
        Stage("undeclared", phased.COMPUTE, 2400.0, 0),
    ],
    ids=["cpu", "launches", "output", "bytes", "download", "computation"],
)
def test_each_sign_of_progress_prevents_a_restart(stage):
    job = run(stage, waits_in_step=True)
    assert job.select("overdue") and not job.select("restart")


def test_long_silent_pause_is_cut_short_only_once():
    job = run(Stage("evaluation", phased.BLOCKED, 1000.0, 0))
    assert len(job.select("restart")) == 1


def test_long_undeclared_evaluation_with_progress_does_not_excuse_a_later_hang():
    long = Stage("undeclared", phased.REQUESTS, 600.0, 0)
    stall = Stage("undeclared", phased.BLOCKED, 1.0, 1)
    hang = BLOCKED._replace(stage=len(KNOWN) + 2 + len(STEPS))
    job = run(long, SAVE, *STEPS, stall, hang=hang, waits_in_step=True)
    assert delay(job, "restart") <= DEADLINE_S


def test_outage_at_the_start_of_each_save_costs_no_restart():
    save = Stage("checkpoint", phased.TRANSFER._replace(outage=60.0), 400.0, 0)
    assert not run(save, *STEPS, save).select("restart")


def test_outage_of_a_save_that_has_shown_to_be_slow_costs_no_restart():
    class LateOutage(PhasedCluster):
        def _find_work(self, rank):
            is_out = rank == 0 and 100 < self.now - self._began < 160
            return phased.BLOCKED if is_out else super()._find_work(rank)

    job = LateOutage(make_job(Stage("checkpoint", phased.TRANSFER, 200.0, 0)).script)
    supervise(job)
    assert job.select("overdue") and not job.select("restart")


def test_rank_that_prints_between_two_steps_does_not_hang():
    job = run(Stage("undeclared", phased.REQUESTS, 600.0, 1), waits_in_step=True)
    assert not job.select("restart")


@pytest.mark.parametrize("name", ["undeclared", "evaluation"])
def test_bursts_of_a_background_thread_do_not_hide_a_hang(name):
    class WithSystemMonitor(PhasedCluster):
        def diagnose(self, host):
            reply = super().diagnose(host)
            [(rank, (total, written))] = reply["transfers"]
            total += int(self.now // 15) * 90_000
            return reply | {"transfers": [(rank, (total, written))]}

    stage = Stage(name, phased.BLOCKED, 1.0, 1)
    job = WithSystemMonitor(make_job(stage, hang=BLOCKED, waits_in_step=True).script)
    supervise(job)
    assert delay(job, "restart") <= 60 + DEADLINE_S and not job.select("healthy")


@pytest.mark.parametrize("bursts", [[20], [20, 25]])
def test_transfer_excuses_a_hang_only_while_it_lasts(bursts):
    class WithImports(PhasedCluster):
        def diagnose(self, host):
            reply = super().diagnose(host)
            [(rank, (total, written))] = reply["transfers"]
            total += 10**7 * sum(self.now - self.hung_at > at for at in bursts)
            return reply | {"transfers": [(rank, (total, written))]}

    stage = Stage("undeclared", phased.BLOCKED, 1.0, 1)
    job = WithImports(make_job(stage, hang=BLOCKED, waits_in_step=True).script)
    supervise(job)
    assert delay(job, "restart") <= max(bursts) + DEADLINE_S


def test_rank_for_which_the_first_collective_times_out_is_named_and_ended():
    class GlooTimesOut(PhasedCluster):
        def has_timed_out(self, rank):
            return rank == 0 and self.generation == 0 and self.now > 30

        def _describe(self, rank):
            entry = super()._describe(rank)
            return (
                entry | {"code": 1, "timeout": 300}
                if self.has_timed_out(rank)
                else entry
            )

        def diagnose(self, host):
            reply = super().diagnose(host)
            [(rank, _, _, stats)] = reply["ranks"]
            if self.has_timed_out(rank):
                tail = "Gloo context initialization failed", [], [], True
                reply["ranks"] = [(rank, [], tail, stats)]
            return reply

    job = GlooTimesOut(make_job(hang=BLOCKED._replace(stage=0)).script)
    supervise(job)
    assert {x["ranks"] for x in job.select("diagnosis")} == {(1,)}
    assert delay(job, "restart") <= 45 and job.select("done")


@pytest.mark.slow
def test_hung_save_counts_the_work_that_a_restart_would_lose():
    work = [Stage("step", phased.DEVICE, 1.0)] * 200
    job = run(*work, SAVE, hang=BLOCKED._replace(stage=len(KNOWN) + len(work)))
    assert delay(job, "overdue") <= 60 and delay(job, "restart") > len(work)


@pytest.mark.parametrize("stage", [0, 1, 2, len(KNOWN)])
@pytest.mark.parametrize("work", [phased.BLOCKED, phased.COMPUTE])
def test_timeout_ends_a_hang_in_any_phase_and_names_its_rank(stage, work):
    job = run(EVALUATE, hang=Hang(stage, 1, work), timeout=30.0)
    (restart,) = job.select("restart")
    assert 10 <= delay(job, "restart") <= 33 and work.function in restart["text"]
    assert job.select("diagnosis")[0]["ranks"] == (1,)


def test_timeout_locates_a_dead_link():
    hang = Hang(len(KNOWN), 1, SPINNING, cuts_link=True)
    job = run(EVALUATE, hang=hang, ranks=4, timeout=30.0)
    assert delay(job, "restart") <= 33 and job.select("restart")[0]["without"]


def test_warning_names_a_dead_link_before_the_deadline():
    job = run(EVALUATE, hang=Hang(len(KNOWN), 1, SPINNING, cuts_link=True), ranks=4)
    (link, *_) = job.select("overdue")[0]["links"]
    assert {*link} == {1, 2} and delay(job, "overdue") <= 60


def test_ranks_that_leave_a_pause_do_not_delay_the_warning():
    hang = Hang(len(KNOWN), 1, phased.BLOCKED)
    job = run(Stage("download", phased.TRANSFER, 200.0), hang=hang, ranks=3)
    assert delay(job, "overdue") <= 300 and job.select("overdue")[0]["ranks"] == (1,)


class Unmonitored(PhasedCluster):
    def advance(self):
        entries = super().advance()
        for entry in entries.values():
            del entry["heartbeat"]
        return entries


def test_program_whose_monitor_was_removed_is_not_ended_as_a_long_start_up():
    job = Unmonitored(Script([Stage("step", SPINNING, 3600.0)], ranks=2))
    supervise(make_job(), job)
    assert job.select("done") and not job.select("restart")


@pytest.mark.parametrize("ranks", [1, 2])
def test_idle_program_without_the_monitor_is_ended_after_half_an_hour(ranks):
    hang = Hang(0, ranks - 1, phased.BLOCKED)
    job = Unmonitored(Script(STEPS, ranks=ranks, hang=hang))
    supervise(job)
    assert 1800 <= delay(job, "restart") <= 1900
    assert job.select("diagnosis")[0]["ranks"] == (ranks - 1,)


def test_download_without_the_monitor_is_reported_but_not_ended():
    job = Unmonitored(Script([Stage("step", phased.TRANSFER, 9000.0)], ranks=2))
    supervise(job)
    warned_at = [event["time"] for event in job.select("overdue")]
    assert warned_at[:3] == pytest.approx([270, 540, 1080], rel=0.15)
    assert not job.select("restart")


@pytest.mark.parametrize("name", ["compilation", "checkpoint"])
def test_first_save_or_compilation_may_be_idle_for_ten_minutes(name):
    stages = [*START, SAVE, *STEPS]
    stages = [
        Stage(name, phased.BLOCKED, 600.0) if x.name == name else x for x in stages
    ]
    job = PhasedCluster(Script(stages, ranks=2))
    supervise(job)
    assert job.select("done") and not job.select("restart")


def test_endless_loop_is_ended_after_about_an_hour():
    job = run(EVALUATE, hang=BLOCKED._replace(work=phased.COMPUTE))
    assert delay(job, "overdue") <= 60 and 3600 <= delay(job, "restart") <= 4200
