"""DART's objective (arXiv 2509.23866): step-wise GRPO with importance weights.

Over the steps D of a group (all steps of all rollouts of one task), it maximizes

    J = E_D[ 1[H >= q(H)] ( w min(rho A, clip(rho, 1 - e_low, 1 + e_high) A)
                            - beta KL(pi || pi_ref) ) ]
    A   = (R - mean_D R) / std_D R         `stepwise_advantage`
    w   = min(pi_old / pi_rollout, C)      `truncated_importance_weights`
    rho = pi / pi_old
    H   = the step's entropy               `entropy_mask`

pi_rollout sampled the action, on another machine, with other numerics and possibly
stale weights. pi_old is the trainer's policy at the start of the update. pi is being
optimized, and alone has a gradient. All is computed in float32, or float64 if given.
"""

from typing import Literal

import jax
import jax.numpy as jnp
from jax.lax import stop_gradient
from jax.typing import ArrayLike
from jaxtyping import Array, Bool, Float, Real

from jaxlab.rl.algorithm.advantage import promote_to_float32

MAX_LOG_RATIO = 20.0
"""Log-ratios are clipped here to keep exp finite; beyond it the gradient is zero."""
_TRUNCATION_TOLERANCE = 1.001
"""A ratio counts as truncated above this multiple of the cap. On-policy ratios are 1
up to rounding, and would otherwise often count at the default cap of 1."""


def truncated_importance_weights(
    logp_old: Real[ArrayLike, "*shape"],
    logp_rollout: Real[ArrayLike, "*shape"],
    cap: ArrayLike = 1.0,
) -> Float[Array, "*shape"]:
    """Computes min(pi_old / pi_rollout, cap) elementwise (truncated IS).

    The paper weights whole actions. Like the authors' code we weight each token,
    because the variance of a product grows with its length. That code falls back to 1
    if a sequence's rollout log-probabilities are all about 0; here, pass the same array
    twice if they are unknown.

    Args:
        logp_old: log-probabilities under the trainer's policy before the update.
        logp_rollout: log-probabilities recorded by the rollout policy.
        cap: the truncation level C, 1 in the paper; inf: ordinary importance sampling.

    Returns:
        Weights in [0, cap], float32 or wider, with the gradient stopped. Where both
        inputs are -inf, as in padding, the weight is min(1, cap).
    """
    log_ratio = _log_ratio(
        promote_to_float32(logp_old), promote_to_float32(logp_rollout)
    )
    return stop_gradient(jnp.minimum(jnp.exp(log_ratio), cap))


def dart_loss(
    logp: Float[ArrayLike, "step token"],
    logp_old: Float[ArrayLike, "step token"],
    logp_rollout: Float[ArrayLike, "step token"],
    logp_ref: Float[ArrayLike, "step token"] | None,
    advantage: Real[ArrayLike, " step"],
    token_mask: Bool[ArrayLike, "step token"],
    step_mask: Bool[ArrayLike, " step"] | None = None,
    *,
    clip_low: ArrayLike = 0.2,
    clip_high: ArrayLike = 0.28,
    beta: ArrayLike = 0.1,
    cap: ArrayLike = 1.0,
    ratio: Literal["token", "sequence"] = "token",
) -> tuple[Float[Array, ""], dict[str, Float[Array, ""]]]:
    """Computes DART's loss -J, averaged over each step's tokens and then over steps.

    Only trained steps count. Padding and steps dropped by the entropy mask affect
    neither loss nor gradient, and may hold -inf or NaN. (The paper's E_D also divides
    by the dropped steps, a factor of about 0.8.) To accumulate micro-batches, weight
    each by its `steps` metric.

    The clip range 0.2 / 0.28 is the paper's (the authors' code: 0.1 / 0.28). The KL is
    the k3 estimator, exp(d) - d - 1 with d = log(pi_ref / pi), not weighted by w.
    Averaging follows the code, as the paper leaves it open; its dual clip is omitted.

    With ratio="sequence", rho is GSPO's (arXiv 2507.18071, eq. 7): exp of the mean
    token log-ratio, shared by a step's tokens. We use its token-level form (eq. 14), so
    the gradient for a token's logp is rho w A / tokens, with that token's w. GSPO needs
    far smaller clips, around 4e-4. (The authors' code trains with this ratio and its
    own clip range.)

    Args:
        logp: log-probabilities of the sampled tokens under the policy; float32,
            bfloat16 or float64. The only argument with a gradient.
        logp_old: the same before the update; `logp` if a batch is used only once.
        logp_rollout: the same as recorded at rollout; `logp_old` for no correction.
        logp_ref: the same under the frozen reference policy; None: no KL penalty.
        advantage: per step, from `stepwise_advantage`.
        token_mask: True for sampled tokens; a step without any is padding.
        step_mask: True for steps to train on, from `entropy_mask`; None: all.
        clip_low: the ratio is clipped below at 1 - clip_low.
        clip_high: the ratio is clipped above at 1 + clip_high.
        beta: KL coefficient; 0.1 in the paper, for a pretrained policy.
        cap: truncation level C of the importance weights.
        ratio: "token" or "sequence"; static under `jax.jit`.

    Returns:
        The loss, and metrics with the gradient stopped (all 0 if nothing is trained).
        Averaged like the loss: `policy_loss`, `kl`, `ratio`, `clipped_low` and
        `clipped_high` (clip fractions), `weight` (w), `truncated` (fraction over the
        cap by more than 0.1 %, which excludes rounding), `mismatch` (|log(pi_old /
        pi_rollout)|) and `advantage` (|A|). Also `ratio_max`, the trained `steps` and
        `tokens`, and `kept` (trained fraction of the non-padding steps).

    Raises:
        ValueError: the shapes differ, or `ratio` is unknown.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.rl import dart_loss
        >>> logp, mask = np.full((2, 3), -1.0), np.ones((2, 3), bool)
        >>> loss, _ = dart_loss(logp, logp, logp, None, np.array([1.0, 0.0]), mask)
        >>> round(float(loss), 3)
        -0.5
    """
    if ratio not in ("token", "sequence"):
        raise ValueError(f"ratio is {ratio!r}; it must be 'token' or 'sequence'")
    mask_st = jnp.asarray(token_mask, bool)
    valid_s = mask_st.any(axis=1)
    kept_s = valid_s
    if step_mask is not None:
        _check_shape("step_mask", step_mask, valid_s)
        kept_s = valid_s & jnp.asarray(step_mask, bool)
    mask_st = mask_st & kept_s[:, None]

    # The inputs are masked, and not only the result: a weight of 0 would not keep a NaN
    # or an infinity out of the sum or the gradient.
    def clean(name: str, values: ArrayLike, mask: Array) -> Array:
        _check_shape(name, values, mask)
        return jnp.where(mask, promote_to_float32(values), 0)

    logp_st = clean("logp", logp, mask_st)
    old_st = stop_gradient(clean("logp_old", logp_old, mask_st))
    rollout_st = stop_gradient(clean("logp_rollout", logp_rollout, mask_st))
    advantage_s1 = stop_gradient(clean("advantage", advantage, kept_s))[:, None]

    # Each step has weight 1 / steps, split equally among its tokens.
    tokens_s = mask_st.sum(axis=1)
    steps = kept_s.sum()
    averaging_st = mask_st / jnp.maximum(tokens_s, 1)[:, None] / jnp.maximum(steps, 1)
    averaging_st = averaging_st.astype(logp_st.dtype)

    def average(values_st: Array) -> Array:
        return jnp.sum(averaging_st * values_st)

    log_rho_st = _log_ratio(logp_st, old_st)
    if ratio == "sequence":
        mean_s = jnp.sum(log_rho_st, axis=1) / jnp.maximum(tokens_s, 1)
        # Zero in value, but carries each token's gradient.
        zero_st = _log_ratio(logp_st, stop_gradient(logp_st))
        log_rho_st = stop_gradient(mean_s)[:, None] + zero_st
    log_rho_st = jnp.clip(log_rho_st, -MAX_LOG_RATIO, MAX_LOG_RATIO)
    rho_st = jnp.exp(log_rho_st)
    weight_st = truncated_importance_weights(old_st, rollout_st, cap)
    # This is PPO's clipped surrogate. The weight w stays outside the clip, so the clip
    # limits only this update's change, however stale the rollout is.
    unclipped_st = rho_st * advantage_s1
    clipped_st = jnp.clip(rho_st, 1 - clip_low, 1 + clip_high) * advantage_s1
    policy_loss = -average(weight_st * jnp.minimum(unclipped_st, clipped_st))

    kl = jnp.zeros((), logp_st.dtype)
    if logp_ref is not None:
        ref_st = stop_gradient(clean("logp_ref", logp_ref, mask_st))
        d_st = _log_ratio(ref_st, logp_st)
        d_st = jnp.clip(d_st, -MAX_LOG_RATIO, MAX_LOG_RATIO)
        # Near the reference policy, exp(d) - 1 would lose its digits to cancellation.
        kl = average(jnp.expm1(d_st) - d_st)
    loss = policy_loss + beta * kl

    mismatch_st = jnp.abs(_log_ratio(old_st, rollout_st))
    truncated_st = jnp.exp(_log_ratio(old_st, rollout_st)) > _TRUNCATION_TOLERANCE * cap
    # A token counts only if the minimum took the clipped term, which has no gradient.
    is_clipped_st = clipped_st < unclipped_st
    metrics = {
        "loss": loss,
        "policy_loss": policy_loss,
        "kl": kl,
        "ratio": average(rho_st),
        "ratio_max": jnp.max(jnp.where(mask_st, rho_st, 0), initial=0),
        "clipped_low": average(is_clipped_st & (rho_st < 1)),
        "clipped_high": average(is_clipped_st & (rho_st > 1)),
        "weight": average(weight_st),
        "truncated": average(truncated_st),
        "mismatch": average(mismatch_st),
        "advantage": average(jnp.broadcast_to(jnp.abs(advantage_s1), mask_st.shape)),
        "steps": steps.astype(logp_st.dtype),
        "tokens": tokens_s.sum().astype(logp_st.dtype),
        "kept": steps / jnp.maximum(valid_s.sum(), 1).astype(logp_st.dtype),
    }
    return loss, jax.tree.map(stop_gradient, metrics)


def _check_shape(name: str, values: ArrayLike, like: Array) -> None:
    if jnp.shape(values) != like.shape:
        raise ValueError(
            f"{name} has shape {jnp.shape(values)} instead of {like.shape}, "
            "which token_mask implies"
        )


def _log_ratio(logp_new: Array, logp_base: Array) -> Array:
    """Returns the difference, with 0 instead of NaN where both are the same infinity.

    A NaN in the inputs propagates, because it signals a diverged policy.
    """
    same = (logp_new == logp_base) & jnp.isinf(logp_new)
    return jnp.where(same, 0, logp_new - jnp.where(same, 0, logp_base))
