"""The `Policy` and `Learner` interfaces: bundles of pure functions.

`RLRun.policy` is a dataclass whose `build(observation_space)` returns a `Policy`. The
rollout workers and the trainer are separate processes, and each builds its own.

Arrays and pytrees are `Any` here: the same records hold NumPy arrays on the host and
tracers under `jax.jit`, and a policy chooses the structure of its parameters.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxlab.rl.envs.api import Action
from jaxlab.rl.envs.gestures import Gesture


class ObservationHistory(NamedTuple):
    """The image input of a policy that sees several recent screenshots."""

    screens: Any
    """uint8 [batch, screens, height, width, 3], newest last; padding is arbitrary."""
    answers: Any
    """The action tokens of the earlier steps, int32 [batch, history_length - 1,
    tokens]; -1 after the end of an action and for padding steps."""


ImageInput = np.ndarray | ObservationHistory
"""Screenshots on the host, or their features from `Policy.encode`."""


def build_image_input(
    policy: Policy, image: np.ndarray, history: Sequence[tuple[Any, Any]]
) -> ImageInput:
    """Returns one step's unbatched input: the image, or an `ObservationHistory`.

    `history` holds the (image, action tokens) of at least the last
    `policy.history_length - 1` steps, or of all steps if the episode is shorter. Images
    from before `policy.max_screens` are not used, and may be None.
    """
    if policy.history_length == 1:
        return image
    history = history[-(policy.history_length - 1) :]
    # A fixed number of screens keeps `act` from recompiling early in an episode.
    padding = image, np.full(policy.length, -1, np.int32)
    history = [*[padding] * (policy.history_length - 1 - len(history)), *history]
    screens = [*(screen for screen, _ in history), image]
    return ObservationHistory(
        np.stack(screens[-(policy.max_screens or len(screens)) :]),
        np.stack([answer for _, answer in history]),
    )


def stack_image_inputs(inputs: Sequence[ImageInput]) -> ImageInput:
    """Batches results of `build_image_input` for `Policy.act`."""
    if isinstance(inputs[0], ObservationHistory):
        return ObservationHistory(
            *(np.stack(field) for field in zip(*inputs, strict=True))
        )
    return np.stack(inputs)


class SampledActions(NamedTuple):
    """A batch of sampled action tokens; the result of `Policy.act`."""

    tokens: Any
    """int32 [batch, tokens]; -1 after the end of an action."""
    logp: Any
    """Log-probabilities at the sampling temperature, float32 [batch, tokens]."""
    entropy: Any
    """Entropies of the sampling distributions in nats, float32 [batch, tokens]."""


class ActionScores(NamedTuple):
    """Teacher-forced statistics of given actions; the result of `Policy.score`."""

    logp: Any
    """Log-probabilities, float32 [batch, tokens]; any finite value where masked."""
    entropy: Any
    """Entropies in nats, float32 [batch, tokens]."""


class ScoresWithBonus(NamedTuple):
    """The `ActionScores` of a policy that has its own exploration bonus."""

    logp: Any
    entropy: Any
    bonus: Any
    """Replaces the entropy in `objective.entropy`, float32 [batch, tokens]."""


Scores = ActionScores | ScoresWithBonus

FindBucket = Callable[..., tuple[Sequence[int], Any]]
"""The signature of `Policy.find_bucket`."""


class Policy(NamedTuple):
    """A policy over action tokens, as a bundle of pure functions."""

    init: Callable[[Any], Any]
    """`init(key) -> params`"""
    act: Callable[..., SampledActions]
    """`act(params, images[batch, h, w, 3], instruction[batch, length], keys[batch],
    temperature)`; jittable. One key per example makes samples independent of batching.
    `temperature` is a scalar; 0 is greedy."""
    score: Callable[..., Scores]
    """`score(params, images, instruction, tokens[batch, n], mask[batch, n],
    temperature=1.0)`; jittable and differentiable. `temperature` is a scalar or
    float32 [batch]."""
    action: Callable[[np.ndarray], Action | Gesture]
    """`action(tokens[n])` decodes on the host; must accept any output of `act`."""
    tokens: Callable[[Any], np.ndarray]
    """`tokens(action) -> int32 [n]` encodes a demonstration, rounded to the grid."""
    history_length: int = 1
    """Number of recent steps that it sees. With more than one, `act` and `score`
    receive an `ObservationHistory` as `images`."""
    length: int = 0
    """Tokens per action; needed if `history_length` is more than one."""
    gestures: bool = False
    """Whether `action` and `tokens` use gestures instead of `Action`."""
    micro_batch_size: int | None = None
    """Micro-batch size for gradient accumulation; None: chosen for the device."""
    encode: Callable[[Any, np.ndarray], np.ndarray] | None = None
    """`encode(params, images[n, h, w, 3]) -> float32 [n, ...]` runs a frozen vision
    encoder; not jittable. The other functions accept its result in place of images."""
    responses_per_prompt: int = 1
    """Responses per prompt in `score_shared`."""
    score_shared: Callable[..., Scores] | None = None
    """Like `score`, but with `tokens`, `mask` and the result [batch, shared, n], and
    `temperature` [batch, shared]: responses share their prompt's forward pass."""
    prefill: Callable[..., Any] | None = None
    """`prefill(params, images, instruction) -> state`, the part of `act` that rollouts
    with the same prompt share; jittable. Its arrays begin with the batch axis."""
    decode: Callable[..., SampledActions] | None = None
    """`decode(params, state, keys, temperature)`, the rest of `act`; jittable."""
    calibrate: Callable[[Any, Sequence[np.ndarray]], Any] | None = None
    """`calibrate(params, features) -> params` fits the initial weights to the results
    of `encode` for some screens, one array per task."""
    export: Callable[[Any], Any] | None = None
    """`export(params)` returns a Hugging Face model's config and ordinary weights."""
    max_screens: int | None = None
    """Number of recent steps whose screenshots it sees; of the older ones it
    sees the actions, and ignores any screenshots. None: all `history_length`."""
    find_bucket: FindBucket | None = None
    """`find_bucket(images, instruction, tokens, mask) -> (lengths, index)`; jittable.
    `lengths` is static. With `length=lengths[index]`, `score` skips most padding."""
    encode_version: Callable[[Any, np.ndarray], np.ndarray] | None = None
    """Like `encode`, for an encoder that is trained: its results hold for one version
    of the weights, and have no gradient. Only rollouts use it."""


def build_act(
    prefill: Callable[..., Any], decode: Callable[..., SampledActions]
) -> Callable[..., SampledActions]:
    """Returns `Policy.act` from its two halves."""
    return lambda params, images, instruction, keys, temperature: decode(
        params, prefill(params, images, instruction), keys, temperature
    )


class Learner(NamedTuple):
    """The training update, without I/O."""

    init: Callable[[Any], Any]
    """`init(params) -> state`; `state.params` are the weights to publish."""
    update: Callable[..., tuple[Any, dict[str, float]]]
    """`update(state, batch, sample_pool=None) -> (state, metrics)`; donates `state`.
    `batch` has the update's groups, or is None. Metrics are logged as `rl/<name>`."""
