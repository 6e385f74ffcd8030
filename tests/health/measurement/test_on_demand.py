"""Tests on-demand profiles: attributing a slowdown, and parsing requests."""

import json
import subprocess
import sys
import time

import hypothesis.strategies as st
import jax
import numpy as np
import pytest
from hypothesis import given

from jaxlab.health._compat import capture_profile_if_free
from jaxlab.health.measurement.on_demand import (
    OnDemandProfiler,
    ProfileTimes,
    compare_profiles,
    parse_profile,
)
from jaxlab.health.measurement.recorder import Recorder
from jaxlab.health.types import Kind
from tests.health.support.signals import pause_process

T = 5
PARSE_ERRORS = (KeyError, TypeError, ValueError)


def make_profile(local_n, comm, noise=0.0, seed=0):
    """Returns a profile of T steps in which ranks do local work and then communicate.

    Args:
        local_n: seconds of each rank's local work.
        comm: seconds of the collective itself.
        noise: relative variation of the local work between steps.
        seed: seeds the noise.
    """
    rng = np.random.default_rng(seed)
    spread = 1 + noise * rng.uniform(-1, 1, (T, len(local_n)))
    local = np.asarray(local_n, float) * spread
    step = np.repeat((local.max(1) + comm)[:, None], len(local_n), axis=1)
    wait = step - local
    paused = np.full((1, len(local_n)), 0.01)
    return ProfileTimes(step, wait - comm, local, np.full(T, float(comm)), paused)


RANKS = st.integers(2, 12)
WORK = st.floats(0.01, 1.0)
HEALTHY = st.builds(
    lambda n, work, uneven, comm, seed: make_profile(
        work * (1 + uneven * np.random.default_rng(seed).random(n)), comm, 0.02, seed
    ),
    RANKS,
    WORK,
    st.sampled_from([0.0, 0.1]),
    st.floats(0.001, 0.5),
    st.integers(0, 1000),
)


def slow_down(times, more_n, more_comm=0.0, noise=0.02, seed=1):
    """Returns the profile with extra seconds of local work and communication."""
    local = np.median(times.local, axis=0) + more_n
    return make_profile(local, np.median(times.pure_comm) + more_comm, noise, seed)


@pytest.mark.slow
@given(HEALTHY, st.integers(0, 11), st.floats(1.0, 20.0))
def test_rank_with_more_local_work_is_flagged(before, rank, times):
    """The rank's local work grows by `times` the original step time."""
    n = before.local.shape[1]
    more = np.zeros(n)
    more[rank % n] = times * np.median(before.step)
    result = compare_profiles(before, slow_down(before, more))
    assert (result.kind, result.scope) == (Kind.NONCOMM_SLOW, "rank")
    assert result.ranks == (rank % n,) and result.links == ()
    assert 0.5 <= result.confidence <= 1


@pytest.mark.slow
@given(HEALTHY, st.floats(1.0, 20.0))
def test_slow_communication_flags_no_rank(before, times):
    more = times * float(np.median(before.step))
    result = compare_profiles(before, slow_down(before, 0.0, more))
    assert (result.kind, result.ranks, result.scope) == (Kind.COMM_SLOW, (), "none")
    assert 0.5 <= result.confidence <= 1


def test_rank_waiting_for_late_message_is_not_flagged():
    """Observed on two of four ranks when a neighbouring link was 10x slower."""
    before = make_profile(np.full(4, 0.04), 0.02)
    now = slow_down(before, np.array([0, 0.018, 0, 0.018]), 0.03)
    assert compare_profiles(before, now)[:2] == (Kind.COMM_SLOW, ())


@pytest.mark.slow
@given(HEALTHY, st.integers(0, 11), st.floats(1.0, 20.0), st.floats(0.6, 1.0))
def test_descheduled_rank_explains_late_collectives(before, rank, times, share):
    n = before.local.shape[1]
    more = float(times * np.median(before.step))
    now = slow_down(before, np.zeros(n), more)
    assert compare_profiles(before, now).kind == Kind.COMM_SLOW
    now.paused[0, rank % n] += share * more
    result = compare_profiles(before, now)
    assert (result.kind, result.ranks) == (Kind.NONCOMM_SLOW, (rank % n,))
    assert "pauses" in result.evidence
    late = slow_down(before, np.roll(np.eye(n)[rank % n] * more, 1))
    late.paused[:] = now.paused  # the next rank starts late as a result
    assert compare_profiles(before, late).ranks == (rank % n,)
    now.paused[:] += 10 * more  # pauses common to all ranks are host load
    assert compare_profiles(before, now).ranks == (rank % n,)
    now.paused[:] = more
    assert compare_profiles(before, now).kind == Kind.COMM_SLOW


@pytest.mark.slow
def test_pauses_measure_time_under_sigstop():
    """Signals a subprocess that measures its own pauses."""
    program = (
        "import time; from jaxlab.health.measurement.on_demand import measure_pauses\n"
        "with measure_pauses() as late:\n"
        "    print(flush=True); input()\n"
        "print(sum(late))"
    )
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as process:
        process.stdout.readline()
        stopped = 0.0
        for _ in range(5):
            stopped += pause_process(process, 0.2)
            time.sleep(0.1)
        measured = float(process.communicate("\n")[0])
    assert measured > 0.8 * stopped  # a busy machine adds further pauses


@pytest.mark.slow
@given(HEALTHY, st.floats(1.0, 20.0))
def test_more_work_on_all_ranks_flags_no_rank(before, times):
    more = times * float(np.median(before.step))
    result = compare_profiles(before, slow_down(before, more))
    assert (result.kind, result.ranks, result.scope) == (Kind.NONCOMM_SLOW, (), "all")


@pytest.mark.slow
@given(HEALTHY, st.floats(1.0, 1.0) | st.floats(0.3, 0.9))
def test_unchanged_or_shorter_steps_are_healthy(before, factor):
    shorter = ProfileTimes(*(factor * x for x in before))
    assert compare_profiles(before, shorter).kind == Kind.HEALTHY


def test_small_slowdown_is_ignored():
    """Its local work has grown considerably, but no rank waits for it."""
    before = make_profile([0.1, 0.05, 0.05, 0.05], 0.02)
    now = make_profile([0.105, 0.09, 0.05, 0.05], 0.02)
    result = compare_profiles(before, now)
    assert result.kind == Kind.HEALTHY and "+5 ms" in result.evidence
    later = compare_profiles(before, make_profile([0.1, 0.15, 0.05, 0.05], 0.02))
    assert (later.kind, later.ranks) == (Kind.NONCOMM_SLOW, (1,))


def test_two_stragglers_of_five_and_slower_of_two_are_flagged():
    before = make_profile(np.full(5, 0.1), 0.02)
    result = compare_profiles(before, slow_down(before, np.array([0, 0.5, 0, 0, 0.4])))
    assert result.ranks == (1, 4)
    before = make_profile(np.full(2, 0.1), 0.02)
    assert compare_profiles(before, slow_down(before, np.array([0.5, 0.1]))).ranks == (
        0,
    )


def test_single_rank_job_is_diagnosed():
    before = make_profile([0.1], 0.0)
    result = compare_profiles(before, make_profile([0.3], 0.0))
    assert (result.kind, result.ranks) == (Kind.NONCOMM_SLOW, (0,))


@pytest.mark.slow
@given(
    HEALTHY,
    st.lists(st.floats(0, 1.0), min_size=12, max_size=12),
    st.floats(0, 1.0),
    st.randoms(use_true_random=False),
)
def test_diagnosis_is_equivariant_to_rank_permutation(before, more, comm, random):
    """Permuting the ranks keeps the kind, and permutes the flagged ranks."""
    n = before.local.shape[1]
    order = random.sample(range(n), n)
    now = slow_down(before, np.array(more[:n]), comm)

    def moved(times):
        tables = (x[:, order] if x.ndim == 2 else x for x in times)
        return ProfileTimes(*tables)

    result, other = (
        compare_profiles(before, now),
        compare_profiles(moved(before), moved(now)),
    )
    assert result.kind == other.kind and result.scope == other.scope
    assert sorted(order[rank] for rank in other.ranks) == list(result.ranks)
    assert result.confidence == pytest.approx(other.confidence)


@pytest.mark.slow
@given(HEALTHY, st.integers(0, 11), st.floats(0.5, 20.0), st.floats(1e-3, 1e3))
def test_diagnosis_is_scale_invariant(before, rank, times, unit):
    more = np.zeros(before.local.shape[1])
    more[rank % len(more)] = times * np.median(before.step)
    now = slow_down(before, more)
    result = compare_profiles(before, now)
    scaled = compare_profiles(
        ProfileTimes(*(unit * x for x in before)),
        ProfileTimes(*(unit * x for x in now)),
    )
    assert result[:4] == scaled[:4]
    assert result.confidence == pytest.approx(scaled.confidence)


# ----------------------------------------------------------------- parsing


@pytest.mark.slow
@given(HEALTHY)
def test_profile_round_trips_through_json(times):
    body = {name: getattr(times, name).tolist() for name in ProfileTimes._fields}
    result = parse_profile(json.loads(json.dumps(body)))
    for name in ProfileTimes._fields:
        np.testing.assert_array_equal(getattr(result, name), getattr(times, name))


NUMBERS = st.floats(allow_nan=False, allow_infinity=False) | st.integers(-5, 5)
GARBAGE = st.recursive(
    st.none() | st.booleans() | NUMBERS | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner)
    ),
    max_leaves=8,
)


@pytest.mark.slow
@given(
    GARBAGE
    | st.dictionaries(st.sampled_from(ProfileTimes._fields), GARBAGE)
    | st.tuples(st.sampled_from(ProfileTimes._fields), GARBAGE).map(
        lambda pair: (
            {name: x.tolist() for name, x in make_profile([1, 2], 1)._asdict().items()}
            | {pair[0]: pair[1]}
        )
    )
)
def test_malformed_profile_is_rejected(body):
    try:
        result = parse_profile(body)
    except PARSE_ERRORS:
        return
    assert result.step.ndim == 2 and result.step.size
    assert result.step.shape == result.wait.shape == result.local.shape


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "{}",
        '{"kind": "x", "step": 1, "id": 1}',
        '{"kind": "profile"}',
        '{"kind": "profile", "step": null, "id": 1}',
        '{"kind": "profile", "step": Infinity, "id": 1}',
    ],
)
def test_malformed_request_is_ignored(tmp_path, text):
    with Recorder(tmp_path / "board", 0) as recorder:
        profiler = OnDemandProfiler(tmp_path / "request", tmp_path / "looked", recorder)
        step_fn = profiler.wrap(lambda x: x + 1)
        (tmp_path / "request").write_text(text)
        for step in range(3):
            recorder.step(step)
            assert step_fn(step) == step + 1
    assert not (tmp_path / "looked").exists()


@pytest.mark.slow
def test_profile_gives_way_to_the_programs_own(tmp_path):
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0

    def own(name):
        return jax.profiler.trace(str(tmp_path / name), profiler_options=options)

    with own("before"), capture_profile_if_free() as skipped:
        pass
    with capture_profile_if_free() as dropped, own("during"):
        pass
    with capture_profile_if_free() as taken:
        pass
    with own("after"):
        pass
    assert (len(skipped), len(dropped), len(taken)) == (0, 0, 1)
    assert len([*tmp_path.rglob("*.xplane.pb")]) == 3
