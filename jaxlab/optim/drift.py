"""Corrects the drift of replicas that each have their own data.

Adam, Muon and clipping normalize each replica's own gradient. If the replicas' data
differ, the mean of their updates can thus be zero where the mean of their gradients is
not, and no averaging of weights cures that. So each replica subtracts a control variate
c from its gradient g, as in SCAFFOLD (Karimireddy et al., arXiv 1910.06378). It learns
how g differs from the mean over the replicas, by comparing with its neighbors in turn:

    g_i <- g_i - c_i                 in every step
    s_i  = q(w_i m_i)                at one bit; m is the mean of the last k = 10 g
    c_i <- 0.997 c_i + (s_i - s_j) / 2

One partner adds what the other subtracts, so the c sum to zero, and the mean gradient
is unchanged. They come to rest when the corrected gradients agree in sign on average.
Near a minimum, where the mean gradient is small, that leaves almost no difference.

Noise in c shortens the steps, and can make SGD diverge. So w shrinks a mean by the part
of it that the scatter of its gradients explains, as a Wiener filter does:

    w = max(1 - 0.7 v / |m|^2, 0),   v = (mean of |g|^2 - |m|^2) / (k - 1)
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxlab.optim import compressed_exchange, gossip, inner_axes
from jaxlab.optim.checks import is_absent
from jaxlab.optim.gossip_state import GossipSettings
from jaxlab.optim.settings import OuterSettings, check_axis, check_count, check_static

EVERY = 10
"""The default steps between exchanges, which then cost a tenth of a bit."""
BITS = 1
DECAY = 0.997
"""Lets the variates forget the large gradients of a run's beginning."""
NOISE_WEIGHT = 0.7
"""With 1, the variates would stop following the gradients once they are close."""
MAX_RATIO = 4.0
"""A gradient counts as at most this many times as large as the replica's usual ones.
One outlying batch, which the optimizer would clip, then cannot spoil later steps."""
NORM_DECAY = 0.9


class Variates(NamedTuple):
    """One replica's arrays, in float32, so that rounding keeps the sum of c at zero."""

    control: optax.Updates
    """The control variate c."""
    gradient_sum: optax.Updates
    """The corrected gradients since the last exchange."""
    sq_norm_sum: jax.Array
    """float32[]: the sum of their squared norms."""
    usual_norm: jax.Array
    """float32[]: the moving average of their norm; 0 before the first."""


class DriftState(NamedTuple):
    """State of `correct_drift`; `count` must be identical on all replicas."""

    count: jax.Array
    variates: Variates


def correct_drift(
    *,
    axis_size: int,
    every: int | None = None,
    axis_name: str = "replica",
) -> optax.GradientTransformation:
    """Corrects the gradients of replicas that each have their own data.

    Chain it before `noloco` or `diloco`; `compressed_gossip` has a correction of its
    own. It sends `(1 + 1/16) / every` bits per parameter and step to one neighbor, and
    keeps 8 bytes per parameter. A gradient that is not finite is passed on, and never
    enters the state.

    Args:
        axis_size: number of replicas.
        every: steps between exchanges. None is 10.
        axis_name: mesh or vmap axis of the replicas.

    Returns:
        An optax transformation of gradients.

    Raises:
        ValueError: for invalid arguments, or complex parameters; at trace time, for a
            missing or mismatched axis.

    Examples:
        Three replicas pull the weight to 0, and one to 8. Without the correction,
        Adam would end near their median.

        >>> import jax.numpy as jnp, optax
        >>> from jaxlab import optim
        >>> tx = optax.chain(
        ...     optim.correct_drift(axis_size=4),
        ...     optim.noloco(optax.adam(0.02), axis_size=4, inner_steps=5),
        ... )
        >>> def step(w, state, x):
        ...     updates, state = tx.update(w - x[0], state, w)
        ...     return w + updates, state
        >>> step, w, state = optim.replicate_step(step, 4), 0.0, tx.init(0.0)
        >>> for _ in range(600):
        ...     w, state = step(w, state, jnp.array([0.0, 0.0, 0.0, 8.0]))
        >>> round(float(w))
        2
    """
    check_static(axis_size=axis_size, every=every)
    settings = make_settings(axis_size, EVERY if every is None else every, axis_name)

    def init(params: optax.Params) -> DriftState:
        return DriftState(jnp.zeros((), jnp.int32), init_variates(params))

    def update(
        updates: optax.Updates, state: Any, params: optax.Params | None = None
    ) -> tuple[optax.Updates, DriftState]:
        del params
        check_axis(OuterSettings(axis_size, axis_name=axis_name), state)
        updates, variates = subtract_control(updates, state.variates, axis_name)
        variates = exchange_if_due(settings, variates, state.count)
        count = optax.safe_increment(state.count)
        return updates, state._replace(count=count, variates=variates)

    return optax.GradientTransformation(init, update)


def make_settings(
    axis_size: int, every: int = EVERY, axis_name: str = "replica"
) -> GossipSettings:
    """Returns the settings of the exchanges, which send what gossip's would."""
    check_count("axis_size", axis_size)
    check_count("every", every)
    return GossipSettings(
        axis_size=axis_size,
        bits=BITS,
        momentum=None,
        direct=None,
        overlap=False,
        fan_out=False,  # XLA overlaps no conditional anyway
        axis_name=axis_name,
        inner_steps=every,
    )


def init_variates(params: optax.Params) -> Variates:
    """Returns the arrays of a replica that has not yet compared its gradients."""
    if any(map(jnp.iscomplexobj, jax.tree.leaves(params))):
        raise ValueError("correct_drift needs real parameters")
    return Variates(
        control=optax.tree.zeros_like(params, jnp.float32),
        gradient_sum=optax.tree.zeros_like(params, jnp.float32),
        sq_norm_sum=jnp.zeros((), jnp.float32),
        usual_norm=jnp.zeros((), jnp.float32),
    )


def subtract_control(
    grads: optax.Updates, variates: Variates, axis_name: str
) -> tuple[optax.Updates, Variates]:
    """Corrects one step's gradients, and adds them to the sum; it sends nothing."""

    def subtract(gradient: Any, control: Any) -> Any:
        if not _is_trained(gradient):
            return gradient
        return (gradient - control).astype(jnp.result_type(gradient))

    grads = jax.tree.map(subtract, grads, variates.control, is_leaf=is_absent)

    trained = list(filter(_is_trained, jax.tree.leaves(grads)))
    sq_norm = inner_axes.mean_over_shards(gossip.sum_of_squares(trained), axis_name)
    norm = jnp.sqrt(sq_norm)
    is_finite = jnp.isfinite(norm)
    usual_norm = jnp.where(variates.usual_norm > 0, variates.usual_norm, norm)
    clipped_norm = jnp.minimum(norm, MAX_RATIO * usual_norm)
    scale = clipped_norm / jnp.where(norm > 0, norm, 1)

    def accumulate(gradient: Any, total: Any) -> Any:
        if not _is_trained(gradient):
            return total
        return total + jnp.where(is_finite, scale * jnp.float32(gradient), 0)

    sums = jax.tree.map(accumulate, grads, variates.gradient_sum, is_leaf=is_absent)
    usual_norm = NORM_DECAY * usual_norm + (1 - NORM_DECAY) * clipped_norm
    usual_norm = jnp.where(is_finite, usual_norm, variates.usual_norm)
    sq_norm_sum = variates.sq_norm_sum + jnp.where(is_finite, clipped_norm**2, 0)
    return grads, Variates(variates.control, sums, sq_norm_sum, usual_norm)


def _is_trained(gradient: Any) -> bool:
    """Returns whether there is a gradient; frozen and integer leaves have none."""
    if is_absent(gradient) or getattr(gradient, "dtype", None) == jax.dtypes.float0:
        return False
    return jnp.issubdtype(jnp.result_type(gradient), jnp.floating)


def exchange_if_due(
    settings: GossipSettings, variates: Variates, count: jax.Array
) -> Variates:
    """Moves the control variates, if an exchange is due after the step `count`."""
    if settings.axis_size == 1:
        return _clear_sums(variates)
    number, position = jnp.divmod(count, settings.inner_steps)

    def exchange(variates: Variates) -> Variates:
        sums, treedef = jax.tree.flatten(variates.gradient_sum)
        means = [total / settings.inner_steps for total in sums]
        weight = _weigh_means(settings, means, variates.sq_norm_sum)
        outgoing = [weight * mean for mean in means]
        result = compressed_exchange.exchange(settings, outgoing, outgoing, number)
        pairs = zip(result.sent, result.received, strict=True)
        moves = treedef.unflatten([(sent - received) / 2 for sent, received in pairs])
        control = optax.tree.add_scale(moves, DECAY, variates.control)
        return _clear_sums(variates._replace(control=control))

    return jax.lax.cond(
        position == settings.inner_steps - 1,
        lambda x: inner_axes.cast_varying(exchange(x), settings.axis_name),
        lambda x: inner_axes.cast_varying(x, settings.axis_name),
        variates,
    )


def _weigh_means(
    settings: GossipSettings, means: list[jax.Array], sq_norm_sum: jax.Array
) -> jax.Array:
    """Returns the weight w of the mean gradients since the last exchange."""
    steps = settings.inner_steps
    sq_norm = gossip.sum_of_squares(means)
    sq_norm = inner_axes.mean_over_shards(sq_norm, settings.axis_name)
    variance = (sq_norm_sum / steps - sq_norm) / max(steps - 1, 1)
    noise_fraction = variance / jnp.where(sq_norm > 0, sq_norm, 1)
    return jnp.clip(1 - NOISE_WEIGHT * noise_fraction, 0, 1)


def _clear_sums(variates: Variates) -> Variates:
    return variates._replace(
        gradient_sum=optax.tree.zeros_like(variates.gradient_sum),
        sq_norm_sum=jnp.zeros_like(variates.sq_norm_sum),
    )
