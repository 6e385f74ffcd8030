"""A rollout worker: a process that serves the policy's actions.

Requests that arrive during one batch form the next, padded to a precompiled bucket
size. Each request's PRNG key derives from the run's seed, the rollout and the step, so
its action depends neither on the worker nor on the rest of the batch. If the policy has
a `prefill`, requests with the same prompt share it, also across batches.
"""

import hashlib
import os
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab._compat import cpu_compiler_options, use_compilation_cache
from jaxlab.rl import messages, protocol
from jaxlab.rl.config import RLRun
from jaxlab.rl.envs.action_conversion import pack_action
from jaxlab.rl.messages import COORDINATOR_TIMEOUT_S, HEARTBEAT_INTERVAL_S
from jaxlab.rl.policies.api import (
    ImageInput,
    SampledActions,
    build_image_input,
    stack_image_inputs,
)
from jaxlab.rl.rollout_service.features import cache_features, encode_for_version
from jaxlab.rl.rollout_service.router import NO_WEIGHTS
from jaxlab.rl.rollout_service.weight_store import load_weights


class WorkerSpec(NamedTuple):
    """The picklable arguments of a rollout worker process."""

    name: str
    index: int
    keys: messages.Keys
    run: RLRun
    space: Any
    """The environments' observation space."""


def worker_main(spec: WorkerSpec) -> None:
    """Serves actions until it receives "stop"."""
    # On a CPU, the workers share the cores with the trainer and the environments.
    os.environ["XLA_FLAGS"] = (
        os.environ.get("XLA_FLAGS", "") + " --xla_cpu_multi_thread_eigen=false"
    )
    server = PolicyServer(spec)
    parent = os.getppid()
    busy = 0.0
    served = 0
    batches = 0
    with messages.connect_watched(spec.keys) as channel:
        channel.send("serve", protocol.Serve(name=spec.name))
        connections = 1
        last_beat = time.monotonic()
        silent = 0.0
        queue: deque[dict[str, Any]] = deque()
        to_load: dict[str, Any] | None = None
        while True:
            if channel.is_connected() and channel.num_connections > connections:
                connections = channel.num_connections
                # Messages may have been lost, so the coordinator assigns them again.
                channel.send("serve", protocol.Serve(name=spec.name))
            start = time.monotonic()
            received = channel.receive(0.0 if queue else HEARTBEAT_INTERVAL_S)
            now = time.monotonic()
            # Only time spent listening counts: compiling may take minutes.
            silent = 0.0 if received else silent + now - start
            for message in received:
                if message.kind == "act":
                    queue.append(message.body)
                elif message.kind == "load":
                    to_load = message.body
                elif message.kind == "stop":
                    return
            if now - last_beat > HEARTBEAT_INTERVAL_S:
                last_beat = now
                totals = {"busy": busy, "rows": served, "batches": batches}
                channel.send("beat", protocol.Beat(name=spec.name, totals=totals))
            if os.getppid() != parent or silent > COORDINATOR_TIMEOUT_S:
                os._exit(messages.ORPHANED_CODE)
            if queue:
                start = time.monotonic()
                size = min(len(queue), spec.run.rollout.buckets[-1])
                batch = [queue.popleft() for _ in range(size)]
                for response in server(server.params, batch, server.version):
                    channel.send("acted", {"name": spec.name, **response})
                busy += time.monotonic() - start
                served = served + size
                batches = batches + 1
            if to_load is not None and not queue:  # earlier requests go first
                server.load(to_load, spec.run.out)
                loaded = protocol.Loaded(name=spec.name, version=server.version)
                channel.send("loaded", loaded)
                to_load = None


@jax.jit
def derive_step_keys(key: jax.Array, ids: Any) -> jax.Array:
    """Derives one PRNG key for each (episode id, step) of `ids`, uint32 [batch, 2]."""

    def fold(pair: jax.Array) -> jax.Array:
        return jax.random.fold_in(jax.random.fold_in(key, pair[0]), pair[1])

    return jax.vmap(fold)(ids)


class PolicyServer:
    """Runs batched policy inference on one device."""

    def __init__(self, spec: WorkerSpec) -> None:
        use_compilation_cache()
        run = spec.run
        self.run = run
        self.index = spec.index
        self.buckets = run.rollout.buckets
        self.space = spec.space
        self.policy = cache_features(
            run.policy.build(spec.space), Path(run.out) / "features"
        )
        self.template = jax.eval_shape(self.policy.init, jax.random.key(0))
        self.params: Any = None
        self.version = NO_WEIGHTS
        self._sha256: str | None = None
        self._frozen: dict[str, Any] = {}  # these weights are read only once
        devices = jax.local_devices()  # the trainer uses the first ones
        self.device = devices[-1 - self.index % len(devices)]
        derive_keys = partial(derive_step_keys, jax.random.key(run.seed))
        policy = self.policy
        self.temperature = temperature = float(run.rollout.temperature)

        def act(
            params: optax.Params, images: object, instruction: jax.Array, ids: jax.Array
        ) -> SampledActions:
            return policy.act(
                params, images, instruction, derive_keys(ids), temperature
            )

        def decode(
            params: optax.Params, states: list[Any], ids: jax.Array
        ) -> SampledActions:
            assert policy.decode is not None
            state = jax.tree.map(lambda *rows: jnp.concatenate(rows), *states)
            return policy.decode(params, state, derive_keys(ids), temperature)

        self._act = jax.jit(act)
        self._decode = jax.jit(decode)
        self._prefilled: dict[bytes, Any] = {}
        self._prefilled_params: optax.Params | None = None
        if policy.prefill is not None:
            dtype = getattr(run.policy, "dtype", "float32")
            options = cpu_compiler_options(dtype, few_rows=True)
            self._prefill = jax.jit(policy.prefill, compiler_options=options)

    def _build_input(self, params: optax.Params, request: dict[str, Any]) -> ImageInput:
        """Returns a request's screenshots, or their features if the policy has any."""
        policy = self.policy

        def read(screenshot: messages.Screenshot) -> np.ndarray:
            image = np.asarray(screenshot)  # decompresses it
            if policy.encode is not None:
                return policy.encode(params, image[None])[0]
            if policy.encode_version is None or self._sha256 is None:
                return image
            return encode_for_version(self.run, policy, params, self._sha256, image)

        image = read(request["image"])
        history = [
            (None if screenshot is None else read(screenshot), tokens)
            for screenshot, tokens in request.get("before", ())
        ]
        return build_image_input(policy, image, history)

    def _prefill_once(
        self, params: optax.Params, image: ImageInput, instruction: np.ndarray
    ) -> Any:
        """Returns a prompt's state; keeps the latest ones until the weights change."""
        if params is not self._prefilled_params:
            self._prefilled = {}
            self._prefilled_params = params
        prompt = stack_image_inputs([image]), instruction[None]
        content = b"".join(x.tobytes() for x in jax.tree.leaves(prompt))
        digest = hashlib.sha256(content).digest()
        # Reinserting an entry moves it to the end, so the least recently used is
        # evicted. The cache has room for all prompts of the largest batch.
        state = self._prefilled.pop(digest, None)
        if state is None:
            state = self._prefill(params, *prompt)
        self._prefilled[digest] = state
        if len(self._prefilled) > self.buckets[-1]:
            del self._prefilled[next(iter(self._prefilled))]
        return state

    def load(self, request: dict[str, Any], folder: str) -> None:
        """Switches to the requested weights, unless those were pruned."""
        if (request["version"], request["sha256"]) == (self.version, self._sha256):
            return  # the worker has rejoined
        try:
            params = self.load_params(f"{folder}/{request['path']}", request["sha256"])
        except FileNotFoundError:
            time.sleep(0.1)  # the coordinator may request it again
            return
        self._sha256 = request["sha256"]
        if self.params is None:
            self.warm_up(params)
        self.params = params
        self.version = request["version"]

    def load_params(self, path: str, sha256: str) -> optax.Params:
        """Reads published weights without allocating on the trainer's device."""
        with jax.default_device(self.device):
            params = load_weights(path, sha256, self.template, self._frozen)
            return jax.device_put(params, self.device)

    def warm_up(self, params: optax.Params) -> None:
        """Compiles the policy for every bucket size."""
        image = np.zeros(self.space["image"].shape, np.uint8)
        instruction = np.zeros(self.space["instruction"].shape, np.int32)
        blank = {"rollout": 0, "t": 0, "image": image, "instruction": instruction}
        for size in self.buckets:
            self(params, [blank] * size, 0)

    def __call__(
        self, params: optax.Params, batch: Sequence[dict[str, Any]], version: int
    ) -> list[dict[str, Any]]:
        """Returns one response per request; the batch must fit the largest bucket.

        After `load`, `params` must be the loaded weights.
        """
        size = next(size for size in self.buckets if size >= len(batch))
        padded = [*batch, *[batch[-1]] * (size - len(batch))]
        # Monitoring rollouts have negative ids, and `fold_in` takes unsigned ones.
        ids = np.array([(r["rollout"] % 2**31, r["t"]) for r in padded], np.uint32)
        images = [self._build_input(params, r) for r in batch]
        images += images[-1:] * (size - len(batch))
        instructions = np.stack([r["instruction"] for r in padded])
        if self.policy.prefill is None:
            sampled = self._act(params, stack_image_inputs(images), instructions, ids)
        else:
            prompts = zip(images, instructions, strict=True)
            states = [self._prefill_once(params, *prompt) for prompt in prompts]
            sampled = self._decode(params, states, ids)
        tokens, logp, entropy = map(np.asarray, sampled)
        return [
            {
                "rollout": request["rollout"],
                "t": request["t"],
                "tokens": tokens[i],
                "logp": logp[i],
                "entropy": entropy[i],
                "temperature": self.temperature,
                "version": version,
                "worker": self.index,
                "action": pack_action(self.policy.action(tokens[i])),
            }
            for i, request in enumerate(batch)
        ]
