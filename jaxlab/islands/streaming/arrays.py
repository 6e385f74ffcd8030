"""Holds an island's gossip state on its devices, and runs the planner's actions.

The state is one offset and up to three estimates for each parameter, in float32 and
sharded like it. Removing an inner momentum takes a copy of the parameter, and its lead
in bfloat16. The state is not part of a checkpoint: a restart loses the target's lead
of a few steps, and fetches new estimates.
"""

import contextlib
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jaxlab.islands.streaming import actions, outer_rates
from jaxlab.islands.streaming.neighbors import MAX_NEIGHBORS
from jaxlab.islands.streaming.plan import Sizes
from jaxlab.optim import fragments, streaming_gossip
from jaxlab.optim.fragments import Pieces
from jaxlab.optim.streaming_gossip import Outcome, Rates
from jaxlab.system import allocator

STATE_BYTES = 16
"""The most that the offset and the estimates take for each parameter."""
MOMENTUM_BYTES = 6
TRIM_FROM_BYTES = 2**26
"""The model size from which freed heap memory is returned to the kernel before a large
allocation on CPU. For a smaller model, that is not worth the time."""
ALLOCATING = actions.Exchange, actions.OfferEstimate, actions.TakeEstimate
"""The actions that allocate new state for a fragment."""
Arrays = list[jax.Array]


def count_device_bytes(params: Any) -> int:
    """Returns a device's most state, for a tree of shapes with shardings."""
    shapes = (x.sharding.shard_shape(x.shape) for x in jax.tree.leaves(params))
    return (STATE_BYTES + MOMENTUM_BYTES) * sum(map(math.prod, shapes))


class Programs:
    """The jitted functions of streaming gossip, for parameters like the given ones."""

    def __init__(self, params: streaming_gossip.Shapes, donate: bool) -> None:
        """With `donate`, a plan may reuse the memory of the parameters that it gets."""
        self.donates = donate
        self.mesh = _find_mesh(params)
        self._count = fragments.count_fragments(params)
        take = partial(fragments.take_fragment, index=0, count=self._count)
        self._like = jax.eval_shape(take, [_to_shape(x) for x in params])
        self.sizes = Sizes(
            self._count,
            streaming_gossip.count_bytes(self._like, streaming_gossip.DIFFERENCE_BITS),
            streaming_gossip.count_bytes(self._like, streaming_gossip.TARGET_BITS),
            sum(x.size * x.dtype.itemsize for x in self._like),
        )
        replicated = weights = pieces = None
        if self.mesh is not None:
            replicated = NamedSharding(self.mesh, PartitionSpec())
            weights = [NamedSharding(self.mesh, _get_spec(x)) for x in params]
            pieces = [replicated] * len(self._like)
            for position, index in enumerate(fragments.list_large(params)):
                pieces[position] = _fit_sharding(weights[index], self._like[position])
        self.shardings = weights

        def jit(function: Callable[..., Any], out: Any, *donated: int) -> Any:
            return jax.jit(function, out_shardings=out, donate_argnums=donated)

        self.take = jit(self._take, pieces)
        # Apart from the programs that read the parameters, or XLA would copy them all.
        self.put = jit(self._put, weights, 0)
        self.copy = jit(lambda params: [jnp.copy(x) for x in params], weights)
        self.start_leads = jit(_start_leads, weights)
        # A new model in every step would fragment the host's heap. So the result reuses
        # the parameters if it may, and otherwise their copy.
        reused = 0 if donate else 1
        self.remove_momentum = jit(_remove_momentum, (weights, weights), reused, 2)
        self.copy_into = jax.jit(
            lambda params, _: [jnp.copy(x) for x in params],
            out_shardings=weights,
            donate_argnums=1,
            keep_unused=True,
        )
        self.norm = jit(_measure_norm, replicated)
        self.adopt = jit(self._adopt, pieces)
        self.zeros = jit(lambda: [jnp.zeros_like(x) for x in self._like], pieces)
        self.checksum = jit(streaming_gossip.compute_checksum, replicated)
        self.measure = jit(_measure_norms, replicated)
        self.encode = jit(self._encode, replicated)
        self.encode_target = jit(self._encode_target, replicated)
        self.encode_exact = jit(self._encode_exact, replicated)
        self.decode_target = jit(self._decode_target, (pieces, replicated))
        self.exchange = jit(self._exchange, (pieces, pieces, pieces, replicated))

    def _take(self, params: Arrays, index: jax.Array) -> Pieces:
        return fragments.take_fragment(params, index, self._count)

    def _put(self, params: Arrays, index: jax.Array, theta: Pieces) -> Arrays:
        return fragments.put_fragment(params, theta, index, self._count)

    def _adopt(self, params: Arrays, index: jax.Array, estimate: Pieces) -> Pieces:
        return streaming_gossip.adopt_target(self._take(params, index), estimate)

    def _encode(
        self,
        params: Arrays,
        index: jax.Array,
        offset: Pieces,
        gain: jax.Array,
        estimate: Pieces,
    ) -> jax.Array:
        theta = self._take(params, index)
        return streaming_gossip.encode_difference(theta, offset, gain, estimate)

    def _encode_target(
        self, params: Arrays, index: jax.Array, offset: Pieces, gain: jax.Array
    ) -> jax.Array:
        return streaming_gossip.encode_target(self._take(params, index), offset, gain)

    def _encode_exact(
        self, params: Arrays, index: jax.Array, offset: Pieces, gain: jax.Array
    ) -> jax.Array:
        theta = self._take(params, index)
        return streaming_gossip.encode_exact_target(theta, offset, gain)

    def _decode_target(self, message: jax.Array) -> tuple[Pieces, jax.Array]:
        decode = streaming_gossip.decode_target
        if message.dtype == jnp.float32:
            decode = streaming_gossip.decode_exact_target
        estimate, outcome = decode(message, self._like)
        return estimate, _stack(outcome)

    def _exchange(
        self,
        params: Arrays,
        index: jax.Array,
        offset: Pieces,
        rates: jax.Array,
        estimate: Pieces,
        messages: tuple[jax.Array, jax.Array],
        fraction: jax.Array,
    ) -> tuple[Pieces, Pieces, Pieces, jax.Array]:
        named_rates = Rates(*rates)
        theta = self._take(params, index)
        is_resting = streaming_gossip.find_resting(theta, offset, named_rates.gain)
        correction, estimate, outcome = streaming_gossip.compute_correction(
            estimate, *messages, fraction, is_resting
        )
        theta, target = streaming_gossip.move_parameters(
            theta, offset, correction, named_rates
        )
        theta = fragments.round_fragment(params, theta, index, self._count)
        offset = streaming_gossip.to_offset(theta, target, named_rates.next_gain)
        return theta, offset, estimate, _stack(outcome)


class GossipArrays:
    """The offsets, the estimates and the messages in flight of one island."""

    def __init__(self, programs: Programs, initial: Arrays) -> None:
        """Copies the parameters `initial`, from which the island starts."""
        self.sizes = programs.sizes
        self._programs = programs
        with self._enter_mesh():
            initial = self._to_auto(initial)
            indices = map(np.int32, range(self.sizes.fragments))
            pieces = [programs.take(initial, index) for index in indices]
            # Nothing donates the state, so equal parts of it share their memory.
            self._offsets = [programs.zeros()] * self.sizes.fragments
        self._estimates = [dict(enumerate(pieces)) for _ in range(MAX_NEIGHBORS)]
        """By slot and fragment."""
        self._sent: dict[tuple[int, int], jax.Array] = {}
        self._previous: Arrays = []
        self._leads: Arrays = []
        self._owns_params = False
        """Whether the running plan may donate the parameters."""

    @property
    def _initial(self) -> dict[int, Pieces]:
        """The initial parameters by fragment, until the first plan has run."""
        return self._estimates[0]

    def compile_exchange(self, params: Arrays, inner_momentum: float = 0.0) -> None:
        """Compiles an exchange now, so that no step stalls for it."""
        self._trim_heap()
        programs = self._programs
        with self._enter_mesh():
            params = self._to_auto(params)
            theta, _ = self._move_alone(params, 0, (1.0, 1.0, 0.0, 0.0))
            programs.put.lower(params, np.int32(0), theta).compile()
            programs.copy.lower(params).compile()
            programs.norm(params)
            if outer_rates.choose_lookahead(inner_momentum):
                leads = programs.start_leads(params)
                arguments = params, params, leads, np.float32(0)
                programs.remove_momentum.lower(*arguments).compile()
                programs.copy_into.lower(params, params).compile()

    def hash_initial(self) -> int:
        """Returns a hash of the initial parameters, whatever their sharding."""
        with self._enter_mesh():
            return sum(int(self._programs.checksum(x)) for x in self._initial.values())

    def inspect_start(self, params: Arrays) -> tuple[int, bool]:
        """Compares the parameters after the first steps with the initial ones.

        Returns:
            A hash of `params`, or 0 if they have not moved; and whether they are near
            the initial parameters. False means that weights were loaded in between.
        """
        with self._enter_mesh():
            theta = self._programs.take(self._to_auto(params), np.int32(0))
            moved, norm = np.asarray(self._programs.measure(theta, self._initial[0]))
            checksum = int(self._programs.checksum(theta))
        return checksum if moved else 0, bool(moved <= norm / 2)

    def free(self) -> None:
        """Drops the state once training has ended, to make room for the final model."""
        self._offsets = []
        self._estimates = []
        self._sent = {}
        self._previous = []
        self._leads = []
        self._trim_heap()

    def count_bytes(self) -> int:
        """Returns the size of the state on all devices, without replicas."""
        state = jax.tree.leaves((self._offsets, self._estimates))
        return sum({id(x): x.nbytes for x in state}.values())

    def run(
        self, params: Arrays, plan: Sequence[actions.Action]
    ) -> tuple[Arrays, list[jax.Array | None]]:
        """Dispatches the actions; returns the new parameters and each one's result."""
        results = []
        shardings = [getattr(x, "sharding", None) for x in params]
        self._owns_params = self._programs.donates
        with self._enter_mesh():
            new = start = self._to_auto(params)
            for action in plan:
                new, result = self._run_action(new, action)
                results.append(result)
        if new is start:
            return params, results
        return self._from_auto(new, shardings), results

    def _run_action(
        self, params: Arrays, action: actions.Action
    ) -> tuple[Arrays, jax.Array | None]:
        programs = self._programs
        result = None
        if isinstance(action, ALLOCATING):
            self._trim_heap()
        match action:
            case actions.Encode(slot, index, gain):
                estimate = self._estimates[slot][index]
                arguments = self._select(params, index)
                result = programs.encode(*arguments, np.float32(gain), estimate)
                self._sent[slot, index] = result
            case actions.Exchange():
                params, result = self._exchange(params, action)
            case actions.StepAlone(index, rates):
                theta, self._offsets[index] = self._move_alone(params, index, rates)
                params = self._put(params, index, theta)
            case actions.OfferEstimate(slot, index, gain, is_exact):
                encode = programs.encode_exact if is_exact else programs.encode_target
                result = encode(*self._select(params, index), np.float32(gain))
                self._estimates[slot][index], _ = programs.decode_target(result)
            case actions.TakeEstimate(slot, index, payload):
                is_exact = len(payload) == self.sizes.exact_bytes
                message = np.frombuffer(payload, np.float32 if is_exact else np.uint8)
                self._estimates[slot][index], result = programs.decode_target(message)
            case actions.ClearSlot(slot):
                self._estimates[slot] = {}
            case actions.Adopt(slot, _, is_exact):
                for index, theta in self._estimates[slot].items():
                    if not is_exact:
                        theta = programs.adopt(params, np.int32(index), theta)
                    params = self._put(params, index, theta)
                self._offsets = [programs.zeros()] * self.sizes.fragments
                self._leads = []
            case actions.MeasureNorm():
                result = programs.norm(params)
            case actions.RemoveMomentum(lookahead):
                params = self._remove_momentum(params, lookahead)
            case actions.Remember() if self._previous:
                self._previous = programs.copy_into(params, self._previous)
            case actions.Remember():
                self._previous = self._copy(params)
        return params, result

    def _trim_heap(self) -> None:
        """Precedes a large allocation, which seldom reuses the memory freed earlier."""
        model_bytes = self.sizes.fragments * self.sizes.exact_bytes
        if model_bytes >= TRIM_FROM_BYTES and jax.default_backend() == "cpu":
            allocator.trim_default_heap()

    def _copy(self, params: Arrays) -> Arrays:
        self._trim_heap()
        return self._programs.copy(params)

    def _put(self, params: Arrays, index: int, theta: Pieces) -> Arrays:
        """Replaces a fragment. A caller's arrays are copied once for a whole plan."""
        if not self._owns_params:
            params = self._copy(params)
            self._owns_params = True
        return self._programs.put(params, np.int32(index), theta)

    def _remove_momentum(self, params: Arrays, lookahead: float) -> Arrays:
        """Returns new parameters, which the rest of the plan may donate."""
        leads = self._leads or self._programs.start_leads(params)
        params, leads = self._programs.remove_momentum(
            params, self._previous, leads, np.float32(lookahead)
        )
        if not (lookahead and self._programs.donates):
            self._previous = []
        self._leads = leads if lookahead else []
        self._owns_params = True
        return params

    def _exchange(
        self, params: Arrays, action: actions.Exchange
    ) -> tuple[Arrays, jax.Array]:
        slot = action.slot
        index = action.fragment
        received = np.frombuffer(action.payload, np.uint8)
        theta, offset, estimate, outcome = self._programs.exchange(
            *self._select(params, index),
            np.array(action.rates, np.float32),
            self._estimates[slot][index],
            (self._sent.pop((slot, index)), received),
            np.float32(action.fraction),
        )
        self._estimates[slot][index] = estimate
        self._offsets[index] = offset
        return self._put(params, index, theta), outcome

    def _move_alone(
        self, params: Arrays, index: int, rates: Sequence[float]
    ) -> tuple[Pieces, Pieces]:
        """Returns a fragment's new parameters and offset, without a partner.

        An exchange with a fraction of 0 does that, and needs no program of its own.
        """
        arguments = self._select(params, index)
        unused = self._offsets[index]
        sent = self._programs.encode(*arguments, np.float32(1), unused)
        messages = sent, np.zeros(sent.shape, np.uint8)
        theta, offset, _, _ = self._programs.exchange(
            *arguments, np.array(rates, np.float32), unused, messages, np.float32(0)
        )
        return theta, offset

    def _select(self, params: Arrays, index: int) -> tuple[Arrays, np.int32, Pieces]:
        return params, np.int32(index), self._offsets[index]

    def _enter_mesh(self) -> contextlib.AbstractContextManager[Any]:
        mesh = self._programs.mesh
        return contextlib.nullcontext() if mesh is None else jax.set_mesh(mesh)

    def _to_auto(self, params: Arrays) -> Arrays:
        """Moves parameters to the mesh with automatic axes, without a copy."""
        shardings = self._programs.shardings
        if shardings is None:
            return params
        pairs = zip(params, shardings, strict=True)
        return [_place(x, sharding) for x, sharding in pairs]

    def _from_auto(self, params: Arrays, shardings: list[Any]) -> Arrays:
        """Inverts `_to_auto` for the arrays that were on a mesh."""
        return [
            _place(x, sharding) if isinstance(sharding, NamedSharding) else x
            for x, sharding in zip(params, shardings, strict=True)
        ]


def _place(x: Any, sharding: NamedSharding) -> jax.Array:
    is_placed = getattr(x, "sharding", None) == sharding
    return x if is_placed else jax.device_put(x, sharding)


def _stack(outcome: Outcome) -> jax.Array:
    """Returns the fields in one array, which takes one transfer to the host."""
    return jnp.stack([x.astype(jnp.float32) for x in outcome])


def _start_leads(params: Arrays) -> Arrays:
    return [jnp.zeros_like(x, jnp.bfloat16) for x in params]


def _remove_momentum(
    params: Arrays, previous: Arrays, leads: Arrays, lookahead: jax.Array
) -> tuple[Arrays, Arrays]:
    triples = zip(params, previous, leads, strict=True)
    pairs = [streaming_gossip.remove_momentum(*x, lookahead) for x in triples]
    return [theta for theta, _ in pairs], [lead for _, lead in pairs]


def _measure_norm(params: Arrays) -> jax.Array:
    return jnp.sqrt(sum(jnp.square(x.astype(jnp.float32)).sum() for x in params))


def _measure_norms(theta: Pieces, initial: Pieces) -> jax.Array:
    """Returns the norms of `theta - initial` and of `theta`."""
    moved = sum(jnp.square(a - b).sum() for a, b in zip(theta, initial, strict=True))
    norm = sum(jnp.square(x).sum() for x in theta)
    return jnp.sqrt(jnp.array([moved, norm]))


def _to_shape(x: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape, x.dtype)


def _find_mesh(params: Sequence[Any]) -> Mesh | None:
    """Returns the parameters' mesh with all axes automatic; None if they have none."""
    meshes = (getattr(getattr(x, "sharding", None), "mesh", None) for x in params)
    mesh = next((x for x in meshes if isinstance(x, Mesh)), None)
    if mesh is None:
        return None
    axis_types = (AxisType.Auto,) * len(mesh.axis_names)
    return Mesh(mesh.devices, mesh.axis_names, axis_types=axis_types)


def _get_spec(x: Any) -> PartitionSpec:
    return getattr(getattr(x, "sharding", None), "spec", PartitionSpec())


def _fit_sharding(sharding: NamedSharding, piece: Any) -> NamedSharding:
    """Returns an array's sharding without the axes that do not divide its piece."""
    sizes = sharding.mesh.shape

    def divides(size: int, axes: Any) -> bool:
        return not axes or size % math.prod(sizes[x] for x in np.atleast_1d(axes)) == 0

    pairs = zip(piece.shape, sharding.spec, strict=False)
    spec = [axes if divides(size, axes) else None for size, axes in pairs]
    return NamedSharding(sharding.mesh, PartitionSpec(*spec))
