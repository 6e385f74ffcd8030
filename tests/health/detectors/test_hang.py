"""Tests the diagnosis of crashes, freezes and hangs."""

import math

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given

from jaxlab.health.detectors.hang import detect_stall, stall_limit
from jaxlab.health.types import Baseline, DetectConfig, JobStatus, Kind, Phase

CFG = DetectConfig()
BASELINE = Baseline(CFG, step=0.05)  # gives a hang timeout of 1.5 s
NOW = 1000.0


def make_status(enter, exit=None, *, age=2.0, silence=0.1, phase=Phase.STEP, **flags):
    """Returns the status of len(enter) ranks; scalars are broadcast."""
    n = len(enter)

    def field(x, dtype):
        return np.broadcast_to(np.asarray(x, dtype), (n,)).copy()

    return JobStatus(
        alive=~field([i in flags.get("dead", ()) for i in range(n)], bool),
        stopped=field([i in flags.get("stopped", ()) for i in range(n)], bool),
        heartbeat=NOW - field(silence, float),
        progress=NOW - field(age, float),
        enter_seq=field(enter, np.int64),
        exit_seq=field(enter if exit is None else exit, np.int64),
        phase=field(phase, np.int64),
        step=field(enter, np.int64),
    )


CHECKPOINT, STEP, DONE = Phase.CHECKPOINT, Phase.STEP, Phase.DONE
STALLS = {
    "runs": (make_status([9, 9, 8], [8, 9, 8], age=0.1), Kind.HEALTHY, (), "none"),
    "dead": (make_status([9, 9, 9], [8, 8, 8], dead=[1]), Kind.CRASH, (1,), "rank"),
    "dead at once": (
        make_status([9, 9], age=0.01, dead=[0, 1]),
        Kind.CRASH,
        (0, 1),
        "rank",
    ),
    "a dead rank explains the stall": (
        make_status([9, 9, 8], [8, 9, 8], dead=[2]),
        Kind.CRASH,
        (2,),
        "rank",
    ),
    "dead and frozen": (
        make_status([9, 9, 9], [8, 8, 8], dead=[0], stopped=[2], silence=[9, 0.1, 4]),
        Kind.CRASH,
        (0, 2),
        "rank",
    ),
    "done is not dead": (
        make_status([9, 9], [9, 9], dead=[0, 1], phase=DONE),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "stopped inside": (
        make_status([9, 9, 9], [8, 8, 8], stopped=[1], silence=[0.1, 1.2, 0.1]),
        Kind.FROZEN,
        (1,),
        "rank",
    ),
    "stopped just now": (
        make_status([9, 9], [8, 8], age=0.2, stopped=[1], silence=[0.1, 0.2]),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "no heartbeat in a stall, kernel state unknown": (
        make_status([9, 9, 9], [8, 8, 8], silence=[0.1, 0.1, 1.8]),
        Kind.FROZEN,
        (2,),
        "rank",
    ),
    "no heartbeat but progress: GIL held, or a loaded host": (
        make_status([9, 9], age=0.1, silence=[0.1, 3.0]),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "heartbeat timeout": (
        make_status([9, 9], age=0.1, silence=[0.1, 11.0]),
        Kind.FROZEN,
        (1,),
        "rank",
    ),
    "no heartbeat during imports": (
        make_status([0, 0], age=60, silence=[50, math.nan], phase=Phase.STARTING),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "frozen and hung": (
        make_status(
            [9, 8, 9, 9], [8, 8, 8, 8], stopped=[3], silence=[0.1, 0.1, 0.1, 3]
        ),
        Kind.FROZEN,
        (1, 3),
        "rank",
    ),
    "stuck in host code": (
        make_status([121, 121, 120, 121], [120] * 4),
        Kind.NONCOMM_HANG,
        (2,),
        "rank",
    ),
    "two stuck": (
        make_status([121, 120, 120, 121], [120] * 4),
        Kind.NONCOMM_HANG,
        (1, 2),
        "rank",
    ),
    "all pause": (make_status([7, 7, 7], age=5.9), Kind.HEALTHY, (), "none"),
    "all stuck": (make_status([7, 7, 7], age=6.1), Kind.NONCOMM_HANG, (0, 1, 2), "all"),
    "link cut": (make_status([104] * 4, [103] * 4), Kind.COMM_HANG, (), "none"),
    "link cut, staggered exits: rank 1 is behind but not faulty": (
        make_status([104, 103, 104, 104], [103, 102, 103, 103]),
        Kind.COMM_HANG,
        (),
        "none",
    ),
    "the last has just entered": (
        make_status([9, 9, 9], [8, 8, 8], age=[2, 2, 0.3]),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "the others wait for a checkpoint": (
        make_status([9, 8, 9], [8, 8, 8], age=30, phase=[STEP, CHECKPOINT, STEP]),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "a hung checkpoint": (
        make_status([9, 8, 9], [8, 8, 8], age=1801, phase=[STEP, CHECKPOINT, STEP]),
        Kind.NONCOMM_HANG,
        (1,),
        "rank",
    ),
    "a collective of an evaluation": (
        make_status([9, 9], [8, 8], age=30, phase=Phase.EVALUATION),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "at a barrier of the host": (
        make_status([8, 8, 8], age=30, phase=[STEP, CHECKPOINT, CHECKPOINT]),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "exited early": (
        make_status([9, 8, 9], [8, 8, 8], phase=[STEP, DONE, STEP]),
        Kind.NONCOMM_HANG,
        (1,),
        "rank",
    ),
    "done in turn": (
        make_status(
            [9, 9, 9], [8, 9, 8], age=[0.1, 0.2, 0.1], phase=[STEP, DONE, STEP]
        ),
        Kind.HEALTHY,
        (),
        "none",
    ),
    "one rank, outside": (make_status([9], age=6.1), Kind.NONCOMM_HANG, (0,), "rank"),
    "one rank, inside": (make_status([9], [8]), Kind.NONCOMM_HANG, (0,), "rank"),
    "one rank, runs": (make_status([9], [8], age=1.4), Kind.HEALTHY, (), "none"),
    "two ranks, one outside": (
        make_status([9, 8], [8, 8]),
        Kind.NONCOMM_HANG,
        (1,),
        "rank",
    ),
    "two ranks, both inside": (make_status([9, 9], [8, 8]), Kind.COMM_HANG, (), "none"),
}


@pytest.mark.parametrize("name", STALLS)
def test_stalls(name):
    status, kind, ranks, scope = STALLS[name]
    diagnosis = detect_stall(status, NOW, BASELINE)
    assert (diagnosis.kind, diagnosis.ranks, diagnosis.scope) == (kind, ranks, scope), (
        str(diagnosis)
    )
    assert (
        diagnosis.links == () and 0 <= diagnosis.confidence <= 1 and diagnosis.evidence
    )
    assert "\n" not in str(diagnosis)
    if kind != Kind.HEALTHY:
        assert diagnosis.confidence >= 0.5


def test_evidence_names_each_ranks_fault():
    diagnosis = detect_stall(STALLS["frozen and hung"][0], NOW, BASELINE)
    assert "rank 3 is frozen, no heartbeat for 3 s, stopped by a signal" in str(
        diagnosis
    )
    assert "rank 1 has made no progress" in str(diagnosis)
    staggered = [s for n, s in STALLS.items() if "staggered" in n][0][0]
    assert "rank 1 still in the previous one" in str(
        detect_stall(staggered, NOW, BASELINE)
    )
    waits = STALLS["the others wait for a checkpoint"][0]
    assert "waiting for rank 1 in phase CHECKPOINT" in str(
        detect_stall(waits, NOW, BASELINE)
    )


def test_timeout_scales_with_step_time():
    assert stall_limit(BASELINE, CFG) == 1.5
    assert stall_limit(Baseline(CFG, step=2.0), CFG) == 24.0
    assert stall_limit(Baseline(CFG), CFG) == 1800
    stuck = make_status([9, 8], [8, 8], age=20)
    kinds = [
        detect_stall(stuck, NOW, Baseline(CFG, step=step)).kind
        for step in (1.0, 2.0, math.nan)
    ]
    assert kinds == [Kind.NONCOMM_HANG, Kind.HEALTHY, Kind.HEALTHY]


@pytest.mark.parametrize("n", [1, 4])
def test_uninstrumented_program_never_times_out(n):
    """The kernel's process states are still used."""

    def quiet(age, silence=math.nan, **flags):
        status = make_status(
            [0] * n, age=age, silence=silence, phase=Phase.STARTING, **flags
        )
        return detect_stall(status, NOW, Baseline(CFG))

    for days in (0.01, 1, 1000):
        assert quiet(86400 * days).kind == Kind.HEALTHY
    assert quiet(86400, dead=[0])[:2] == (Kind.CRASH, (0,))
    silence = [5.0, *[math.nan] * (n - 1)]  # seconds since the process was stopped
    assert quiet(86400, silence, stopped=[0])[:2] == (Kind.FROZEN, (0,))
    silence[0] = 0.5
    assert quiet(86400, silence, stopped=[0]).kind == Kind.HEALTHY


def test_last_rank_to_leave_common_pause_gets_grace_period():
    """It may take twice as long as the others before it counts as hung."""
    kinds = [
        detect_stall(make_status([9, 8, 9], [8, 8, 8], age=age), NOW, BASELINE).kind
        for age in ([1, 13, 2], [5.9, 13, 8], [6.6, 13, 8])
    ]
    assert kinds == [Kind.HEALTHY, Kind.HEALTHY, Kind.NONCOMM_HANG]
    # The others are far ahead, so they are not waiting for rank 1.
    far_ahead = make_status([60, 8, 61], [59, 8, 60], age=[0.02, 13, 0.01])
    assert detect_stall(far_ahead, NOW, BASELINE).ranks == (1,)


def test_common_heartbeat_loss_is_not_a_freeze():
    """For example, every rank plots a figure in code that holds the GIL."""
    diagnosis = detect_stall(
        make_status([9, 9], age=15, silence=[11, 7]), NOW, BASELINE
    )
    assert (diagnosis.kind, diagnosis.scope) == (Kind.NONCOMM_HANG, "all")
    alone = make_status([9, 9], age=[15, 0.1], silence=[11, 0.1])
    diagnosis = detect_stall(alone, NOW, BASELINE)
    assert (diagnosis.kind, diagnosis.ranks) == (Kind.FROZEN, (0,))


def test_confidence_grows_with_the_stall():
    confidences = [
        detect_stall(make_status([9, 8], [8, 8], age=age), NOW, BASELINE).confidence
        for age in (1.51, 3.0, 15.0)
    ]
    np.testing.assert_allclose(confidences, [1 - 0.75 / 1.51, 0.75, 0.95])


def test_4096_ranks():
    enter = np.full(4096, 50)
    enter[[7, 4000]] = 49
    diagnosis = detect_stall(make_status(enter, np.full(4096, 49)), NOW, BASELINE)
    assert (diagnosis.kind, diagnosis.ranks) == (Kind.NONCOMM_HANG, (7, 4000))
    many_dead = detect_stall(
        make_status(enter, np.full(4096, 49), dead=range(100)), NOW, BASELINE
    )
    assert many_dead.ranks == tuple(range(100)) and "and 92 more" in str(many_dead)


def test_mismatched_shapes_are_rejected():
    invalid = make_status([1, 2])._replace(step=np.zeros(3, int))
    with pytest.raises(ValueError, match="must be"):
        detect_stall(invalid, NOW, BASELINE)


rank_states = st.lists(
    st.tuples(
        st.booleans(),  # inside
        st.sampled_from([0.1, 2.0, 700.0]),  # age
        st.sampled_from([0.1, 1.5, 20.0, math.nan]),  # silence
        st.sampled_from(list(Phase)),
        st.sampled_from(["", "", "", "dead", "stopped"]),
    ),
    min_size=1,
    max_size=6,
)


@pytest.mark.slow
@given(rows=rank_states, data=st.data())
def test_diagnosis_is_equivariant_to_rank_permutation(rows, data):
    order = data.draw(st.permutations(range(len(rows))))

    def diagnose(rows):
        inside, age, silence, phase, flag = zip(*rows, strict=True)
        flags = {
            name: [i for i, f in enumerate(flag) if f == name]
            for name in ("dead", "stopped")
        }
        enter = [9 if i else 8 for i in inside]
        status = make_status(
            enter, [8] * len(rows), age=age, silence=silence, phase=phase, **flags
        )
        return detect_stall(status, NOW, BASELINE)

    before, after = diagnose(rows), diagnose([rows[i] for i in order])
    assert (before.kind, before.scope) == (after.kind, after.scope)
    assert sorted(order[i] for i in after.ranks) == list(before.ranks)
    np.testing.assert_allclose(before.confidence, after.confidence)
