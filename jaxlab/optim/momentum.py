"""Measures an optimizer's momentum, from its response to tiny gradients.

The optimizer gets a constant gradient, which is then reversed. With the decay rate b,
its updates keep their direction until b^k has fallen to 1/2. That holds with any
schedule or clipping, and through Muon's orthogonalization.

The measurement compiles the optimizer once more. It sees only the first steps of a new
state, on arrays of the right rank but not size, so it fails for an optimizer that
closes over traced values or over arrays of the parameters' shapes.
"""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import ArrayLike

from jaxlab.optim import weight_copies

STEPS = 2048
"""The length of a run, which must hold many updates of an accumulating optimizer."""
WARMUP = 64
"""The updates before the reversal, unless a schedule ends or the run is too short."""
GRADIENT = 2.0**-7
FAR = -1000.0
"""A parameter's value, beside which an ordinary update is negligible."""
MAX_PULL = 0.05
"""The fraction of an outside change that each update may take back."""
MAX_DECAY = 0.95
"""Removing a decay rate b amplifies an update 1 / (1 - b) times, and its errors too."""
MAX_NORMALIZED_DECAY = 0.9
"""Replaces `MAX_DECAY` where an orthogonalization adds noise after the average."""
UNDOES_CHANGES = (
    "the optimizer pulls the parameters back to a copy in its state, and would undo "
    "every exchange: choose another one, or train its master weights as the parameters"
)


class Response(NamedTuple):
    """The dependence of an optimizer's updates on its past."""

    decays: dict[str, float | None]
    """The momentum's decay rate that can be removed, by the `keystr` of each array that
    is trained. Rates up to 0.5 read as 0. None stands for one that must stay."""
    period: int
    """The steps between two updates, as with `optax.MultiSteps`."""
    undoes_changes: bool
    """Whether it pulls the parameters to a copy that `weight_copies` cannot find."""
    is_proportional: bool
    """Whether an update grows with the gradient, as with SGD and unlike Adam."""
    is_schedule_free: bool
    is_scale_free: bool
    """Whether it may be shown smaller parameters. It may not if it projects them, pulls
    them to other values than zero, or remembers them, as Prodigy does."""


class NotMeasurableError(Exception):
    """An optimizer cannot run apart from the user's step."""


def measure_response(
    optimizer: optax.GradientTransformation,
    params: optax.Params,
    extra: Mapping[str, Any],
) -> Response:
    """Runs an optimizer on tiny arrays; also works while a step is traced.

    Args:
        optimizer: the optimizer.
        params: a tree like the parameters, of which only the shapes are read.
        extra: keyword arguments of `update`, whose arrays are replaced by ones.

    Raises:
        NotMeasurableError: with the reason.
    """
    zeros = jax.tree.map(lambda x: np.zeros(_shrink_shape(x), np.float32), params)
    ones = jax.tree.map(_replace_by_ones, dict(extra))
    # A new thread is outside the caller's trace and mesh.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(_measure, optimizer, zeros, ones).result()


def _measure(
    optimizer: optax.GradientTransformation, zeros: optax.Params, extra: dict[str, Any]
) -> Response:
    optimizer = optax.with_extra_args_support(optimizer)
    run = partial(_run_trial, jax.jit(partial(_run_optimizer, optimizer, zeros, extra)))
    steady = run(_Trial())
    update_steps = np.flatnonzero(steady.any(axis=1))
    if len(update_steps) < 2 or not np.isfinite(steady[update_steps[0]]).all():
        raise NotMeasurableError("a constant gradient gave no finite updates")
    warmup = min(WARMUP, len(update_steps) // 2)
    last = update_steps[warmup - 1]
    later = update_steps[warmup:]
    turned = run(_Trial(reversal=last + 1))
    is_projected = run(_Trial(initial=FAR, current=FAR))[last] / -FAR > 0.5
    pulls = (run(_Trial(initial=FAR)) - steady)[last] / FAR
    doubled = run(_Trial(gradient=2 * GRADIENT))[last]
    is_restless = np.abs(run(_Trial(gradient=0.0))[last]) > 0

    paths = [jax.tree_util.keystr(x) for x, _ in jax.tree.leaves_with_path(zeros)]
    decays = {}
    for index in np.flatnonzero(steady[last]):
        decay = _estimate_decay(steady[later, index], turned[later, index])
        # A projection takes back whatever is added to its result. Amplifying its
        # updates would feed that back, and the weights would oscillate.
        decays[paths[index]] = None if decay and is_projected[index] else decay
    # A schedule-free optimizer's momentum is in its copy, which the runs hold still.
    copies = weight_copies.find_copies(jax.eval_shape(optimizer.init, zeros), zeros)
    decays |= {paths[index]: None for index in copies.values() if index is not None}
    return Response(
        decays=decays,
        period=int(later[0] - last),
        undoes_changes=bool((pulls > MAX_PULL).any()),
        is_proportional=bool((np.abs(doubled) > 1.5 * np.abs(steady[last])).any()),
        is_schedule_free=bool(copies),
        is_scale_free=not (is_projected | is_restless | (pulls != 0)).any(),
    )


def _estimate_decay(steady: np.ndarray, turned: np.ndarray) -> float | None:
    """Returns an array's decay rate from its updates without and after the reversal."""
    keeps_direction = np.sign(steady) * np.sign(turned) > 0
    late_updates = int(keeps_direction.cumprod().sum())
    if not late_updates:
        return 0.0
    half_life = late_updates + 0.5
    decay = round(0.5 ** (1 / half_life), 2)
    is_normalized = np.isclose(turned[0], steady[0], rtol=0.01, atol=0)
    if not is_normalized:
        return min(decay, MAX_DECAY)
    # Lion's sign hides that it adds the latest gradient to a long average. Its updates
    # are thus not smooth, and a removal would amplify their noise.
    return min(decay, MAX_NORMALIZED_DECAY) if decay <= MAX_DECAY else None


class _Trial(NamedTuple):
    """The conditions of a run."""

    gradient: ArrayLike = GRADIENT
    reversal: ArrayLike = STEPS
    """The first step with the reversed gradient."""
    initial: ArrayLike = 0.0
    """The parameters' value at `init`."""
    current: ArrayLike = 0.0
    """The parameters' value in all steps. At zero, weight decay adds nothing."""


def _run_trial(program: Any, trial: _Trial) -> np.ndarray:
    """Calls the jitted `_run_optimizer`, or raises NotMeasurableError."""
    trial = jax.tree.map(np.float32, trial)
    try:
        with jax.disable_jit(False), jax.transfer_guard("allow"):
            if not program.trace(trial).jaxpr.effects:
                return np.asarray(program(trial), np.float64)
    except Exception as error:  # the user's code may raise anything
        reason = str(error).partition("\n")[0]
        raise NotMeasurableError(f"{type(error).__name__}: {reason:.80}") from error
    raise NotMeasurableError("running it has side effects")


def _run_optimizer(
    optimizer: optax.GradientTransformationExtraArgs,
    zeros: optax.Params,
    extra: dict[str, Any],
    trial: _Trial,
) -> jax.Array:
    """Returns each array's mean update, [steps, arrays]."""
    params = optax.tree.full_like(zeros, trial.current)

    def step(state: optax.OptState, gradient: jax.Array) -> tuple[Any, jax.Array]:
        grads = optax.tree.full_like(zeros, gradient)
        state = weight_copies.reset_copies(state, params)
        updates, state = optimizer.update(grads, state, params, **extra)
        means = jax.tree.map(
            lambda _, x: jnp.mean(x, dtype=jnp.float32), zeros, updates
        )
        return state, jnp.stack(jax.tree.leaves(means))

    state = optimizer.init(optax.tree.full_like(zeros, trial.initial))
    is_reversed = jnp.arange(STEPS, dtype=jnp.float32) >= trial.reversal
    gradients = jnp.where(is_reversed, 1.0, -1.0) * trial.gradient
    return jax.lax.scan(step, state, gradients)[1]


def _shrink_shape(x: Any) -> tuple[int, ...]:
    """Keeps the rank, by which masks and Muon select arrays."""
    return (2,) * np.ndim(x)


def _replace_by_ones(x: Any) -> Any:
    is_number = isinstance(x, jax.Array) and isinstance(x.dtype, np.dtype)
    return np.ones(_shrink_shape(x), x.dtype) if is_number else x
