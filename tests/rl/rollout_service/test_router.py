"""Tests of the rollout service's router and workers, and of message encoding."""

import collections
import contextlib
import os
import threading
import types

import jax
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.rl import messages
from jaxlab.rl.config import Envs, RLRun, Rollout, TinyPolicy
from jaxlab.rl.data_manager.schema import ModelVersion
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.rollout_service import worker as worker_module
from jaxlab.rl.rollout_service.router import Router
from jaxlab.rl.rollout_service.worker import PolicyServer, WorkerSpec
from tests.support.waiting import PATIENCE_S, wait_until


def version(number):
    return ModelVersion(number, number, f"weights/{number}", "00")


def request(rollout, t=0, least=0):
    return {"rollout": rollout, "t": t, "least": least, "slot": "h/0"}


def router_with(count, sync="per_worker", at=0):
    router = Router(sync)
    router.publish(version(at))
    for i in range(count):
        router.add_worker(f"w{i}", b"w%d" % i)
    for i in range(count):
        router.on_loaded(f"w{i}", at)
    return router


def acts(outgoing):
    return [(s.peer, s.body["rollout"]) for s in outgoing if s.kind == "act"]


def test_requests_go_to_the_worker_with_fewest_in_flight():
    router = router_with(3)
    got = collections.Counter(
        peer for r in range(9) for peer, _ in acts(router.submit(b"e", request(r)))
    )
    assert got == {b"w0": 3, b"w1": 3, b"w2": 3}
    for rollout in (0, 3, 6):  # w0 has answered all of its own
        router.complete("w0", request(rollout))
    assert acts(router.submit(b"e", request(9))) == [(b"w0", 9)]


def test_ties_go_to_least_recently_used_worker():
    router = router_with(2)
    for rollout in range(2):
        router.submit(b"e", request(rollout))
    router.complete("w0", request(0))
    assert acts(router.submit(b"e", request(2))) == [(b"w0", 2)]
    assert acts(router.submit(b"e", request(3))) == [(b"w1", 3)]


def test_repeated_request_gets_the_same_response():
    router = router_with(2)
    [send] = router.submit(b"env", request(1))
    assert router.submit(b"moved", request(1)) == []  # already in flight
    answer = {**request(1), "tokens": [3]}
    [reply] = router.complete("w0", answer)
    assert reply == (b"moved", "acted", answer)
    assert router.submit(b"env", request(1)) == [(b"env", "acted", answer)]
    assert router.complete("w1", {**request(1), "tokens": [4]}) == []
    assert send.peer == b"w0"


def test_dead_workers_requests_are_rerouted():
    router = router_with(2)
    for rollout in range(4):
        router.submit(b"e", request(rollout))
    lost = set(router.workers["w0"].in_flight)
    moved = acts(router.remove_worker("w0"))
    assert {peer for peer, _ in moved} == {b"w1"}
    assert {(rollout, 0) for _, rollout in moved} == lost
    assert len(router.workers["w1"].in_flight) == 4


def test_without_workers_requests_wait():
    router = Router()
    assert router.submit(b"e", request(1)) == []
    router.publish(version(0))
    assert [s.kind for s in router.add_worker("w0", b"w0")] == ["load"]
    assert acts(router.on_loaded("w0", 0)) == [(b"w0", 1)]


@pytest.mark.slow
def test_workers_use_different_devices_and_agree(monkeypatch):
    run = RLRun(policy=TinyPolicy(), rollout=Rollout(buckets=(2,)))
    with contextlib.closing(make_env(run.envs)) as env:
        space, (observation, _) = env.observation_space, env.reset(seed=1)
    batch = [
        request(3) | {name: observation[name] for name in ("image", "instruction")}
    ]
    answers, used = [], []
    for index in 0, 1, 8:  # there are 8 devices
        server = PolicyServer(WorkerSpec(f"w{index}", index, None, run, space))

        def load(path, sha256, template, cache, server=server):
            params = jax.jit(server.policy.init)(jax.random.key(0))
            used.extend(jax.tree.leaves(params)[0].devices())
            return params

        monkeypatch.setattr(worker_module, "load_weights", load)
        params = server.load_params("weights/0.safetensors", "")
        (answer,) = server(params, batch, 0)
        answers.append([answer["tokens"].tolist(), answer["logp"].tolist()])
    devices = jax.local_devices()
    assert used == [
        devices[-1],
        devices[-2],
        devices[-1],
    ]  # the first are the trainer's
    assert all(answer == answers[0] for answer in answers)


@pytest.mark.parametrize("workers", [2, 4])
def test_per_worker_sync_keeps_other_workers_serving(workers):
    router = router_with(workers)
    outgoing = router.publish(version(1))
    updated = []
    while outgoing:
        assert len(outgoing) == 1  # one at a time
        updated.append(outgoing[0].peer)
        assert router.num_serving() == workers - 1
        assert acts(router.submit(b"e", request(100 + len(updated))))
        name = outgoing[0].peer.decode()
        outgoing = [s for s in router.on_loaded(name, 1) if s.kind == "load"]
    assert sorted(updated) == [b"w%d" % i for i in range(workers)]
    assert {w.version for w in router.workers.values()} == {1}


def test_all_worker_sync_stops_all_and_requests_wait():
    router = router_with(3, "all")
    assert len(router.publish(version(1))) == 3
    assert router.num_serving() == 0
    assert router.submit(b"e", request(1)) == []
    assert acts(router.on_loaded("w2", 1)) == [(b"w2", 1)]


def test_version_published_during_sync_goes_to_remaining_workers():
    router = router_with(2)
    [first] = router.publish(version(1))
    assert router.publish(version(2)) == []  # one worker is already loading
    [second] = router.on_loaded(first.peer.decode(), 1)
    assert second.body["version"] == 2
    third = router.on_loaded(second.peer.decode(), 2)
    assert [s.body["version"] for s in third] == [2]


def test_worker_with_pruned_weights_is_sent_the_latest():
    router = router_with(1)
    router.publish(version(1))
    router.publish(version(2))
    [send] = router.on_loaded("w0", 0)  # version 1 has been pruned
    assert send.body["version"] == 2 and router.num_serving() == 0


def test_request_waits_for_its_minimum_version():
    router = router_with(2)
    router.publish(version(1))  # w0 loads
    assert router.submit(b"e", request(1, least=1)) == []
    outgoing = router.on_loaded("w0", 1)
    assert acts(outgoing) == [(b"w0", 1)]


def test_cancelled_request_is_not_answered():
    router = router_with(1)
    router.submit(b"e", request(1))
    router.cancel(1)
    assert router.complete("w0", request(1)) == []


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("akljdp"), st.integers(0, 7)), max_size=80))
@settings(max_examples=50)
def test_no_request_is_lost_or_answered_twice(events):
    """Each request gets exactly one response, whatever happens to the workers."""
    router, published, alive = Router(), 0, set()
    router.publish(version(0))
    asked, answered = set(), collections.Counter()
    loading: dict[str, int] = {}
    in_flight: dict[str, list] = collections.defaultdict(list)

    def handle(outgoing):
        for send in outgoing:
            name = send.peer.decode()
            if send.kind == "acted":
                answered[send.body["rollout"]] += 1
            elif send.kind == "load":
                loading[name] = send.body["version"]
            else:
                assert name in alive and name not in loading
                in_flight[name].append(send.body)

    for kind, i in [
        *events,
        *[(k, i) for _ in range(9) for i in range(8) for k in "jla"],
    ]:
        name = f"w{i % 3}"
        if kind == "k" and name in alive:
            alive.discard(name)
            loading.pop(name, None)
            in_flight.pop(name, None)
            handle(router.remove_worker(name))
        elif kind == "j" and name not in alive:
            alive.add(name)
            handle(router.add_worker(name, name.encode()))
        elif kind == "l" and name in loading:
            handle(router.on_loaded(name, loading.pop(name)))
        elif kind == "a" and in_flight[name]:
            handle(router.complete(name, in_flight[name].pop()))
        elif kind == "p":
            published += 1
            handle(router.publish(version(published)))
        elif kind == "d":
            asked.add(100 + i)
            if answered[100 + i] == 0:
                handle(router.submit(b"e", request(100 + i)))
    assert all(answered[rollout] == 1 for rollout in asked)


# ----------------------------------------------------------------- messages


@pytest.mark.slow
@given(
    st.recursive(
        st.none()
        | st.booleans()
        | st.integers(-(2**63), 2**63)
        | st.text()
        | st.binary()
        | st.floats(allow_nan=False),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
        max_leaves=10,
    )
)
def test_messages_round_trip(value):
    assert messages.unpack(messages.pack(value)) == value


@pytest.mark.parametrize("dtype", ["uint8", "int32", "float32", "bool"])
@pytest.mark.parametrize("shape", [(), (0,), (3,), (2, 3), (4, 2, 3)])
def test_arrays_round_trip(dtype, shape):
    array = (np.arange(np.prod(shape, dtype=int)) % 2).reshape(shape).astype(dtype)
    decoded = messages.unpack(messages.pack({"a": array}))["a"]
    assert decoded.dtype == array.dtype and decoded.shape == array.shape
    np.testing.assert_array_equal(decoded, array)


@given(st.binary(max_size=100))
def test_garbage_raises_only_value_error(data):
    try:
        messages.unpack(data)
    except ValueError:
        pass


@pytest.mark.slow
@given(st.data())
def test_bit_flip_raises_only_value_error(data):
    packed = bytearray(messages.pack({"a": np.ones((2, 3), np.float32), "b": [1, "x"]}))
    index = data.draw(st.integers(0, len(packed) - 1))
    packed[index] ^= 1 << data.draw(st.integers(0, 7))
    try:
        messages.unpack(bytes(packed))
    except ValueError:
        pass


def test_unsupported_type_is_not_sent():
    with pytest.raises(TypeError, match="cannot send"):
        messages.pack({"a": object()})


@pytest.mark.slow
def test_peer_without_key_is_ignored():
    keys, other = messages.new_keys(), messages.new_keys()
    wrong = other._replace(address=keys.address, master_public=keys.master_public)
    with messages.listen(keys) as coordinator, messages.connect(keys) as peer:
        with messages.connect(wrong) as stranger:
            stranger.send("hello", {"from": "stranger"})
            peer.send("hello", {"from": "peer", "image": np.zeros((2, 2, 3), np.uint8)})
            received = []
            for _ in range(40):
                received += coordinator.receive(0.05)
    assert [m.body["from"] for m in received] == ["peer"]


def test_slow_compilation_does_not_time_out_worker(monkeypatch, tmp_path):
    """Time spent loading or compiling does not count toward the timeout."""
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(worker_module, "time", clock)
    monkeypatch.setattr(worker_module, "HEARTBEAT_INTERVAL_S", 0.05)
    exits = []
    monkeypatch.setattr(worker_module.os, "_exit", exits.append)
    run = RLRun(out=str(tmp_path), rollout=Rollout(buckets=(1,)))
    monkeypatch.setenv("XLA_FLAGS", os.environ.get("XLA_FLAGS", ""))
    space = make_env(Envs()).observation_space
    spec = WorkerSpec("worker0", 0, messages.new_keys(), run, space)

    def load(path, sha256, template, cache):
        clock.now += 2 * worker_module.COORDINATOR_TIMEOUT_S
        return jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), template)

    monkeypatch.setattr(worker_module, "load_weights", load)
    with messages.listen(spec.keys) as channel:
        thread = threading.Thread(target=worker_module.worker_main, args=(spec,))
        thread.start()
        kinds = []
        while kinds[-2:] != ["loaded", "beat"]:  # it checks the timeout after a beat
            for message in channel.receive(0.05):
                kinds.append(message.kind)
                if message.kind == "serve":
                    body = {"path": "x", "sha256": "", "version": 0}
                    channel.send("load", body, message.sender)
                    worker = message.sender
        channel.send("stop", {}, worker)
        thread.join(PATIENCE_S)
    assert not thread.is_alive() and not exits


@pytest.mark.slow
def test_worker_registers_again_after_a_broken_connection(monkeypatch, tmp_path):
    monkeypatch.setenv("XLA_FLAGS", os.environ.get("XLA_FLAGS", ""))
    space = make_env(Envs()).observation_space
    spec = WorkerSpec("w", 0, messages.new_keys(), RLRun(out=str(tmp_path)), space)
    thread = threading.Thread(target=worker_module.worker_main, args=(spec,))
    thread.start()

    def find_worker():
        return [x.sender for x in channel.receive(0.05) if x.kind == "serve"][:1]

    with messages.listen(spec.keys) as channel:
        [first] = wait_until(find_worker)
    with messages.listen(spec.keys) as channel:
        [second] = wait_until(find_worker)
        channel.send("stop", {}, second)
        thread.join(PATIENCE_S)
    assert first == second and not thread.is_alive()
