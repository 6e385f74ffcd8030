"""Mean-square stability of NoLoCo's gossip: contraction rate and bounds on gamma.

Let x = phi - mean(phi) and v = m - mean(m) be a replica's deviations from the global
mean (see `noloco` for the notation). With uniformly random groups and no gradients, one
round maps the second moments A = E|x|^2, C = E<x, v> and D = E|v|^2 to

    D' = alpha^2 D - 2 alpha gamma p C + gamma^2 p A
    C' = alpha C - gamma p A + D'
    A' = A + 2 (alpha C - gamma p A) + D'

where p = (n - 1) N / (n (N - 1)), for groups of n among N replicas, is the expected
fraction of the deviation that group averaging removes. We derive this from equations 1
to 3 of arXiv 2506.10911. The paper's condition (equation 74) agrees with it only at
alpha = 0.5; at alpha = 0.9 every gamma that it recommends diverges.
tests/optim/test_pairing.py checks both kinds of momentum against simulations.

Nesterov momentum moves x by alpha v' - gamma Q x, with v' = alpha v - gamma Q x, where
Q projects x onto its deviation from the group mean (E Q = p, Q Q = Q). So

    C' = alpha C - gamma p A + alpha^3 D - gamma p alpha (1 + 2 alpha) C
         + (1 + alpha) gamma^2 p A
    A' = A + alpha^4 D + (1 + alpha)^2 gamma^2 p A + 2 alpha^2 C
         - 2 (1 + alpha) gamma p A - 2 alpha^2 (1 + alpha) gamma p C
"""

import numpy as np

GAMMA_SEARCH_LIMIT = 4.0
"""The upper end of the bisection, which the largest bound, 2 (1 + alpha), is below."""
GAMMA_TOLERANCE = 1e-9
"""The width at which the bisection ends; it returns the stable end."""


def mixing_fraction(axis_size: int, group_size: int = 2) -> float:
    """Returns p in (0, 1], the fraction of the deviation that one average removes."""
    if axis_size < 2:
        return 1.0
    group_size = min(group_size, axis_size)
    return (group_size - 1) * axis_size / (group_size * (axis_size - 1))


def moment_matrix(
    momentum: float,
    gamma: float,
    axis_size: int,
    group_size: int = 2,
    *,
    nesterov: bool = False,
) -> np.ndarray:
    """Returns the 3 x 3 matrix that maps (A, C, D) to their next values."""
    a = momentum
    g = gamma
    p = mixing_fraction(axis_size, group_size)
    d = np.array([g * g * p, -2 * a * g * p, a * a])
    if nesterov:
        c = [-g * p + (1 + a) * g * g * p, a - g * p * a * (1 + 2 * a), a**3]
        pull = (1 + a) * g
        first = [1 + p * (pull * pull - 2 * pull), 2 * a * a * (1 - pull * p), a**4]
        return np.stack([np.array(first), np.array(c), d])
    c = np.array([-g * p, a, 0.0]) + d
    return np.stack([np.array([1 - 2 * g * p, 2 * a, 0.0]) + d, c, d])


def contraction(
    momentum: float,
    gamma: float,
    axis_size: int,
    group_size: int = 2,
    *,
    nesterov: bool = False,
) -> float:
    """Returns the factor by which one round scales the variance across replicas.

    Replicas diverge if it exceeds 1. It is the spectral radius of the linear map on
    their second moments. The arguments are those of `noloco`.
    """
    matrix = moment_matrix(momentum, gamma, axis_size, group_size, nesterov=nesterov)
    return float(np.abs(np.linalg.eigvals(matrix)).max())


def gamma_max(
    momentum: float, axis_size: int, group_size: int = 2, *, nesterov: bool = False
) -> float:
    """Returns the supremum of the gammas for which replicas converge in mean square.

    For heavy-ball momentum alpha in [0, 1) it is 2 (1 - alpha^2) / (1 + alpha - 2 p
    alpha): 2 (1 + alpha) for a single group, and 2 (1 - alpha^2) for pairs among many.
    For Nesterov momentum it is found by bisection. The arguments are those of `noloco`.

    Examples:
        >>> from jaxlab.optim import gamma_max
        >>> gamma_max(momentum=0.5, axis_size=2)
        3.0
    """
    if not nesterov:
        p = mixing_fraction(axis_size, group_size)
        return 2 * (1 - momentum**2) / (1 + momentum - 2 * p * momentum)
    low, high = 0.0, GAMMA_SEARCH_LIMIT
    while high - low > GAMMA_TOLERANCE:
        gamma = (low + high) / 2
        factor = contraction(momentum, gamma, axis_size, group_size, nesterov=True)
        low, high = (gamma, high) if factor < 1 else (low, gamma)
    return low


def stationary_variance(
    momentum: float,
    gamma: float,
    axis_size: int,
    group_size: int = 2,
    outer_lr: float = 0.7,
    *,
    nesterov: bool = False,
) -> float:
    """Returns the stationary variance across replicas under unit-variance noise.

    The noise is the per-replica deviation of theta - phi, independent in each round.
    The arguments are those of `noloco`.
    """
    # The noise's deviation from the global mean has the variance 1 - 1 / N. Averaging
    # in groups leaves 1 - p of it, and beta scales the result.
    noise = (
        outer_lr**2 * (1 - mixing_fraction(axis_size, group_size)) * (1 - 1 / axis_size)
    )
    matrix = moment_matrix(momentum, gamma, axis_size, group_size, nesterov=nesterov)
    gain = 1 + momentum if nesterov else 1.0  # immediate response of phi to noise
    forcing = noise * np.array([gain * gain, gain, 1.0])
    # The moments are the fixed point of v = matrix v + forcing, and A is the first.
    return float(np.linalg.solve(np.eye(3) - matrix, forcing)[0])
