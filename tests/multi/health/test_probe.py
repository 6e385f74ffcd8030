"""Tests link probes, the recorder and the profiler in multi-process jobs.

When run as a script, this file is one process of such a job (see `Job`), and replies to
each JSON line on stdin.
"""

import contextlib
import functools
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.common.namespaces import QUEUE, Job, run_tool
from jaxlab.health.detectors.hang import detect_stall
from jaxlab.health.detectors.slow_link import classify_matrix
from jaxlab.health.measurement import link_probe
from jaxlab.health.measurement.socket_probe import Listener, tcp_probe
from jaxlab.health.measurement.status_file import read_status_file
from jaxlab.health.types import Baseline, DetectConfig, Kind, Phase, align
from tests.health.support.status import read_job_status
from tests.support.cases import campaign
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow  # another JAX changes nothing here

TOKEN = b"known to agents only"
AXIS = "data"
MBIT = 10  # rate of a slow link; its delay must stand out on a busy machine
LISTEN = 7900


# ------------------------------------------------------------------ the worker


def probe_tcp(to, timeout=1.0):
    addresses = [tuple(a) if a else None for a in to]
    return {"delay": tcp_probe(addresses, TOKEN, timeout).tolist()}


def probe_ppermute(mesh, per_process=False, **options):
    import jax

    first = {d.process_index: d for d in reversed(jax.devices())}
    by_process = jax.sharding.Mesh(
        np.array([first[i] for i in sorted(first)]), ("process",)
    )
    delay = link_probe.ppermute_probe(by_process if per_process else mesh, **options)
    return {"delay": delay.tolist()}


def run_worker(index, count):
    """Serves the requests `probe`, `tcp`, `train`, `same` and `profile`."""
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # keep libraries' output out of the replies
    host, port = os.environ["COORDINATOR"].split(":")
    own_address = os.environ["ADDRESSES"].split(",")[index]
    with contextlib.suppress(PermissionError):  # in a namespace: gloo listens there
        if own_address != "127.0.0.1":
            socket.sethostname(own_address)
    import jax
    import jax.numpy as jnp
    from jax.sharding import AxisType, NamedSharding
    from jax.sharding import PartitionSpec as P

    from jaxlab.health.measurement import profiler
    from jaxlab.health.measurement.recorder import Recorder, instrument, watch

    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    jax.config.update("jax_num_cpu_devices", int(os.environ.get("DEVICES", "1")))
    jax.distributed.initialize(
        f"{host}:{port}", count, index, cluster_detection_method="deactivate"
    )
    n = jax.device_count()
    mesh = jax.make_mesh((n,), (AXIS,), axis_types=(AxisType.Auto,))
    each, one = NamedSharding(mesh, P(AXIS)), NamedSharding(mesh, P())
    listener = Listener(TOKEN, own_address, LISTEN + index)
    folder = os.environ["BOARDS"]
    recorder = Recorder(f"{folder}/{index}", index, period=0.05)

    def local(w, x):
        def body(w, x):
            w = jax.lax.pcast(w, (AXIS,), to="varying")
            loss, grads = jax.value_and_grad(lambda w: jnp.mean((x @ w) ** 2))(w)
            return grads[None], loss[None]

        in_specs, result = (P(), P(AXIS)), (P(AXIS), P(AXIS))
        return jax.shard_map(body, mesh=mesh, in_specs=in_specs, out_specs=result)(w, x)

    def sync(w, grads):
        def body(w, grads):
            mean = jax.lax.pmean(grads[0], AXIS)
            return w - 0.1 * mean, jnp.sum(mean**2)

        in_specs, result = (P(), P(AXIS)), (P(), P())
        return jax.shard_map(body, mesh=mesh, in_specs=in_specs, out_specs=result)(
            w, grads
        )

    def whole(w, x):  # unsplit; the partitioner inserts the collectives
        loss, grads = jax.value_and_grad(lambda w: jnp.mean((x @ w) ** 2))(w)
        return w - 0.1 * grads, loss

    parts = jax.jit(local), jax.jit(sync, donate_argnums=(0, 1))
    step = instrument(*parts, recorder)
    unmodified = jax.jit(whole, donate_argnums=0, out_shardings=(one, one))
    fresh = jax.jit(lambda: jnp.full((64, 64), 0.1), out_shardings=one)
    x = jax.jit(lambda: jnp.ones((8 * n, 64)), out_shardings=each)()
    weights = {"split": fresh(), "whole": fresh()}
    steps_of = {"split": step, "whole": watch(unmodified, recorder)}

    def train(steps, late, seconds, how="split"):
        for _ in range(steps):
            time.sleep(seconds * (index == late))
            weights[how], metric = steps_of[how](weights[how], x)
            jax.block_until_ready(metric)
        return {"metric": float(metric)}

    def same(steps):
        """Returns whether instrumented and plain steps are bit-identical."""
        result = []
        for run in (step, lambda w, x: parts[1](w, parts[0](w, x)[0])):
            w = fresh()
            for _ in range(steps):
                w, _ = run(w, x)
            result.append(np.asarray(w.addressable_data(0)).tobytes())
        return {"same": result[0] == result[1]}

    def window(steps, late, seconds):
        w, loss = unmodified(fresh(), x)
        jax.block_until_ready(loss)

        def run():
            nonlocal w
            time.sleep(seconds * (index == late))
            w, loss = unmodified(w, x)
            return loss

        times = profiler.sample_profile(run, steps).per_process()
        wide = {k: getattr(times, k).tolist() for k in ("wait", "local", "step")}
        return wide | {"processes": times.processes.tolist(), "ops": list(times.ops)}

    handlers = {
        "train": train,
        "same": same,
        "profile": window,
        "tcp": probe_tcp,
        "probe": functools.partial(probe_ppermute, mesh),
    }
    print(json.dumps({"pid": os.getpid()}), file=replies)
    for line in sys.stdin:
        request = json.loads(line)
        print(json.dumps(handlers[request.pop("do")](**request)), file=replies)
    listener.close()
    os._exit(0)  # a clean shutdown would wait for processes that may be gone


if __name__ == "__main__":
    run_worker(*map(int, sys.argv[2:4]))
    raise SystemExit


# ------------------------------------------------------------------ schedules


@given(n=st.integers(1, 40))
def test_schedule_has_every_directed_pair_once(n):
    rounds = link_probe.all_pairs_schedule(n)
    for pairs in rounds:
        ranks = list(itertools.chain.from_iterable(pairs))
        assert len(set(ranks)) == len(ranks)
    pairs_seen = [pair for pairs in rounds for pair in pairs]
    assert sorted(pairs_seen) == [(i, j) for i in range(n) for j in range(n) if i != j]
    assert len(rounds) == (0 if n == 1 else 2 * (n - 1 + n % 2))


@settings(max_examples=50)
@given(n=st.integers(1, 200), group=st.integers(1, 40))
def test_sampled_schedule_covers_groups_and_representatives(n, group):
    rounds = link_probe.sampled_schedule(n, group)
    groups = [range(a, min(a + group, n)) for a in range(0, n, group)]
    representatives = [g[0] for g in groups]
    expected = {
        (i, j) for g in [*groups, representatives] for i in g for j in g if i != j
    }
    pairs_seen = [pair for pairs in rounds for pair in pairs]
    assert len(pairs_seen) == len(expected) and set(pairs_seen) == expected
    for pairs in rounds:
        ranks = list(itertools.chain.from_iterable(pairs))
        assert len(set(ranks)) == len(ranks)
    assert len(rounds) <= 2 * (min(group, n) + len(groups))


def test_sizes_of_schedules():
    assert len(link_probe.sampled_schedule(4096, 64)) == 252
    assert len(link_probe.all_pairs_schedule(64)) == 126
    for invalid in (
        lambda: link_probe.all_pairs_schedule(0),
        lambda: link_probe.sampled_schedule(4, 0),
    ):
        with pytest.raises(ValueError, match="is 0; it must be at least 1"):
            invalid()


# ------------------------------------------------------------ a single process


def test_single_process_probe_measures_every_link():
    import jax
    from jax.sharding import AxisType

    mesh = jax.make_mesh((2, 4), ("a", "b"), axis_types=(AxisType.Auto,) * 2)
    delay = link_probe.ppermute_probe(mesh, nbytes=4096, reps=1, axis="b")
    assert delay.shape == (4, 4) and np.isnan(np.diag(delay)).all()
    assert (delay[~np.eye(4, dtype=bool)] > 0).all()
    with jax.set_mesh(jax.make_mesh((8,), ("c",), axis_types=(AxisType.Auto,))):
        some = link_probe.ppermute_probe(mesh, 64, 1, rounds=[((0, 7), (3, 2))])
    assert sorted(zip(*np.nonzero(some > 0), strict=True)) == [(0, 7), (3, 2)]
    assert np.isnan(some).sum() == 62
    for invalid in (
        dict(nbytes=3),
        dict(reps=0),
        dict(axis="c"),
        dict(rounds=[((0, 1), (1, 2))]),
        dict(rounds=[((0, 8),)]),
    ):
        with pytest.raises(ValueError):
            link_probe.ppermute_probe(mesh, **invalid)


def test_tcp_probe_requires_the_token():
    with (
        contextlib.closing(Listener(TOKEN)) as listener,
        contextlib.closing(Listener(b"?" * 16)) as other,
    ):
        to = [None, listener.address, other.address]
        delay = tcp_probe(to, TOKEN, PATIENCE_S, nbytes=10**6)
        assert np.isnan(delay[0]) and 0 < delay[1] < np.inf and delay[2] == np.inf
        with socket.create_connection(listener.address, timeout=PATIENCE_S) as client:
            nonce = client.recv(32)
            client.sendall(nonce + nonce)  # echoing the nonce does not authenticate
            assert len(nonce) == 32 and client.recv(100) == b""
        with socket.create_connection(listener.address, timeout=PATIENCE_S) as gone:
            gone.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert 0 < tcp_probe([listener.address], TOKEN)[0] < 2
        assert listener.address[0] == "127.0.0.1"
    # A closed listener, and one that never replies.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        to = [listener.address, silent.getsockname()]
        assert (tcp_probe(to, TOKEN, 0.3) == np.inf).all()
    with pytest.raises(ValueError, match="token has 5 bytes"):
        Listener(b"short")
    for invalid in (
        dict(timeout=0.0),
        dict(nbytes=0),
        dict(reps=0),
        dict(nbytes=2**40),
    ):
        with pytest.raises(ValueError, match="out of range"):
            tcp_probe([], TOKEN, **invalid)


# ------------------------------------------------------------------- the jobs


@contextlib.contextmanager
def run_job(prefixes, addresses, port, devices=1):
    """Starts a job with one process per command prefix, and their status files."""
    with (
        tempfile.TemporaryDirectory() as status_folder,
        tempfile.TemporaryFile() as log,
    ):
        settings = {
            "COORDINATOR": f"{addresses[0]}:{port}",
            "ADDRESSES": ",".join(addresses),
            "BOARDS": status_folder,
            "DEVICES": str(devices),
        }
        before = {k: os.environ.get(k) for k in settings}
        os.environ.update(settings)
        try:
            job = PrefixedJob(prefixes, __file__, log)
        finally:
            for k, v in before.items():
                os.environ.pop(k) if v is None else os.environ.update({k: v})
        try:
            job.pids = [a["pid"] for a in job.answers(120)]
            job.status_paths = [f"{status_folder}/{i}" for i in range(len(prefixes))]
            yield job
        finally:
            for process in job.processes:  # one may be stopped
                with contextlib.suppress(ProcessLookupError):
                    process.send_signal(signal.SIGCONT)
            job.close()
            for process in job.processes:
                process.stdout.close()


class PrefixedJob(Job):
    """A job whose processes are started through the given command prefixes."""

    def __init__(self, prefixes, file, log):
        self.log, self.processes = log, []
        pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
        root = str(Path(file).resolve().parents[3])
        for i, prefix in enumerate(prefixes):
            program = [sys.executable, file, "--process", str(i), str(len(prefixes))]
            process = subprocess.Popen(
                [*prefix, *program],
                env=os.environ | {"PYTHONPATH": root},
                start_new_session=True,
                **pipes,
            )
            self.processes.append(process)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


@pytest.fixture(scope="module")
def pair():
    """Two processes of two devices each, on this host."""
    with run_job([()] * 2, ["127.0.0.1"] * 2, free_port(), devices=2) as job:
        yield job


def test_processes_agree_on_the_matrix(pair):
    first, second = (
        np.array(a["delay"]) for a in pair.ask(do="probe", nbytes=65536, reps=2)
    )
    assert first.shape == (4, 4) and np.isnan(np.diag(first)).all()
    assert (first[~np.eye(4, dtype=bool)] > 0).all()
    np.testing.assert_array_equal(first, second)
    small, same = (a["delay"] for a in pair.ask(do="probe", per_process=True, reps=1))
    np.testing.assert_array_equal(small, same)
    assert np.array_equal(np.array(small) > 0, [[False, True], [True, False]])


def test_instrumented_step_is_bit_identical_in_two_processes(pair):
    assert pair.ask(do="same", steps=4) == [{"same": True}] * 2


@pytest.mark.parametrize("late", [0, 1])
def test_the_late_process_waits_least_in_an_unmodified_program(pair, late):
    first, second = pair.ask(do="profile", steps=4, late=late, seconds=0.4)
    assert first == second  # gathered to all
    assert first["processes"] == [0, 1] and first["ops"]
    wait, local = np.array(first["wait"]), np.array(first["local"])
    assert wait.shape == (4, 2)
    assert wait.sum(axis=0).argmin() == late
    assert local.mean(axis=0).argmax() == late


def test_the_late_process_arrives_last_in_an_instrumented_step(pair):
    start = [read_status_file(path).count for path in pair.status_paths]
    pair.ask(do="train", steps=12, late=1, seconds=0.25)
    logs = [
        read_status_file(path, since=s).samples
        for path, s in zip(pair.status_paths, start, strict=True)
    ]
    window = align(logs)
    assert len(window.number) >= 10
    local, wait = (np.median(x, axis=0) for x in (window.local, window.wait))
    assert local.argmax() == 1 and wait.argmin() == 1
    assert local[1] > 0.2 and wait[0] > 0.15  # slept 0.25


@pytest.mark.parametrize("how", ["split", "whole"])
def test_rank_stuck_in_host_code_is_detected(pair, how):
    pair.ask(do="train", steps=5, late=-1, seconds=0, how=how)
    baseline = Baseline(DetectConfig(), step=0.02)

    def request_step(rank):
        request = dict(do="train", steps=1, late=-1, seconds=0, how=how)
        pair.processes[rank].stdin.write(json.dumps(request).encode() + b"\n")
        pair.processes[rank].stdin.flush()

    request_step(0)  # rank 1 stays in host code, reading its stdin

    def find_stall():
        status = read_job_status(pair.status_paths, pair.pids, time.monotonic())
        if (status.enter_seq - status.exit_seq).tolist() != [1, 0]:
            return None
        # The clock is the older heartbeat, so a descheduled rank is not frozen.
        result = detect_stall(status, float(status.heartbeat.min()), baseline)
        if result is None or result.kind == Kind.HEALTHY:
            return None
        return status, result

    status, result = wait_until(find_stall, interval=0.1)
    request_step(1)
    first, second = pair.answers(60)  # and then the job continues
    at_entry = detect_stall(status, float(status.progress[0]), baseline)
    assert at_entry.kind == Kind.HEALTHY, str(at_entry)
    assert (result.kind, result.ranks) == (Kind.NONCOMM_HANG, (1,)), str(result)
    assert first == second


def test_job_status_reflects_signals(pair):
    """Must be this job's last test, since it kills a process."""

    def look():
        return read_job_status(pair.status_paths, pair.pids, time.monotonic())

    def until(condition):
        wait_until(lambda: condition(look()))

    until(lambda b: (b.enter_seq == b.exit_seq).all())
    before = look()
    assert before.alive.all() and (before.phase == Phase.STEP).all()
    os.kill(pair.pids[1], signal.SIGSTOP)
    until(lambda b: b.stopped[1])
    frozen = look().heartbeat[1]
    # The other rank enters the collective and waits there.
    pair.processes[0].stdin.write(
        json.dumps(dict(do="train", steps=1, late=-1, seconds=0)).encode() + b"\n"
    )
    pair.processes[0].stdin.flush()
    until(lambda b: b.enter_seq[0] > b.exit_seq[0])
    until(lambda b: b.heartbeat[0] > before.heartbeat[0] + 0.3)
    result = look()
    assert list(result.stopped) == [False, True] and result.heartbeat[1] == frozen
    assert result.enter_seq[1] == result.exit_seq[1]
    os.kill(pair.pids[1], signal.SIGKILL)
    until(lambda b: not b.alive[1])


# -------------------------------------------------------------- shaped links


@contextlib.contextmanager
def full_mesh(count):
    """Creates fully connected namespaces, with one veth pair per link.

    The device `to{j}` in namespace i carries only what i sends to j.
    """
    names = [f"jaxlab-{os.getpid()}-{i}" for i in range(count)]
    try:
        for i, name in enumerate(names):
            run_tool("ip", "netns", "add", name)
            run_tool("ip", "-n", name, "link", "set", "lo", "up")
            run_tool("ip", "-n", name, "addr", "add", f"{address(i)}/32", "dev", "lo")
        for i, j in itertools.combinations(range(count), 2):
            run_tool(
                *("ip", "-n", names[i], "link", "add", f"to{j}", "type", "veth"),
                *("peer", "name", f"to{i}", "netns", names[j]),
            )
            for a, b in ((i, j), (j, i)):
                run_tool("ip", "-n", names[a], "link", "set", f"to{b}", "up")
        for a, b in itertools.permutations(range(count), 2):
            route = (f"{address(b)}/32", "dev", f"to{b}", "src", address(a))
            run_tool("ip", "-n", names[a], "route", "add", *route)
        yield names
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "del", name], capture_output=True)


def address(index):
    return f"10.78.0.{index + 1}"


@contextlib.contextmanager
def slow_links(names, cells):
    """Rate-limits the link from i to j for each (i, j) in `cells`."""
    rate = ("rate", f"{MBIT}mbit", "burst", "16kb", "limit", str(QUEUE))
    try:
        for i, j in cells:
            where = ("dev", f"to{j}", "root")
            run_tool("tc", "-n", names[i], "qdisc", "replace", *where, "tbf", *rate)
        yield
    finally:
        for i, j in cells:
            run_tool("tc", "-n", names[i], "qdisc", "del", "dev", f"to{j}", "root")


@pytest.fixture(scope="module")
def linked(links):
    """Four processes in a full mesh of links."""
    with full_mesh(4) as names:
        prefixes = [("ip", "netns", "exec", n, "unshare", "--uts") for n in names]
        addresses = [address(i) for i in range(4)]
        with run_job(prefixes, addresses, 7899) as job:
            yield names, job


ROW = [(2, j) for j in (0, 1, 3)]
COLUMN = [(i, 2) for i in (0, 1, 3)]


@pytest.mark.parametrize(
    "cells, scope",
    [
        ([], "none"),
        ([(1, 2)], "point"),
        campaign([(1, 2), (2, 1)], "point"),
        (ROW, "row"),
        campaign(COLUMN, "column"),
    ],
    ids=["healthy", "one way", "both ways", "sends", "receives"],
)
def test_probe_locates_slow_links(linked, cells, scope):
    names, job = linked
    with slow_links(names, cells):
        delay = np.array(job.ask(do="probe")[0]["delay"])
    result = classify_matrix(delay)
    assert result.scope == scope, f"{result}\n{delay}"
    assert result.kind == (Kind.COMM_SLOW if cells else Kind.HEALTHY)
    if scope == "point":
        assert list(result.links) == cells
    elif cells:
        assert result.ranks == (2,)


def test_tcp_probe_finds_dead_and_slow_links(linked):
    names, job = linked
    run_tool("ip", "-n", names[1], "link", "set", "to2", "down")
    try:
        with slow_links(names, [(3, 0)]):
            rows = []
            for i, process in enumerate(job.processes):
                to = [(address(j), LISTEN + j) if i != j else None for j in range(4)]
                process.stdin.write(json.dumps(dict(do="tcp", to=to)).encode() + b"\n")
                process.stdin.flush()
                rows.append(json.loads(process.stdout.readline())["delay"])
    finally:
        run_tool("ip", "-n", names[1], "link", "set", "to2", "up")
        # The kernel drops a device's routes with it.
        route = (f"{address(2)}/32", "dev", "to2", "src", address(1))
        run_tool("ip", "-n", names[1], "route", "replace", *route)
    delay = np.array(rows, float)
    unreachable = sorted(zip(*np.nonzero(np.isinf(delay)), strict=True))
    assert unreachable == [(1, 2), (2, 1)]
    reached = np.where(np.isfinite(delay), delay, 0)
    assert np.unravel_index(reached.argmax(), delay.shape) == (3, 0)
    # 262,144 bytes, of which the token bucket passes 16 KiB at once.
    assert reached.max() > 0.9 * (262144 - 16384) * 8 / (MBIT * 1e6)
