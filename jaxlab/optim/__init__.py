"""Optax transforms: compressed gossip, NoLoCo, DiLoCo, and AdamW with a schedule.

Depends only on jax, numpy, optax and chex.
"""

from jaxlab.optim.adamw import adamw, learning_rate
from jaxlab.optim.compressed_gossip import compressed_gossip
from jaxlab.optim.drift import correct_drift
from jaxlab.optim.loop.merging import merge_replicas, select_replica
from jaxlab.optim.loop.state import replicate_state
from jaxlab.optim.loop.step import replicate_step
from jaxlab.optim.noloco import NoLoCoState, diloco, exchange_bytes, noloco, outer_step
from jaxlab.optim.pairing import partners
from jaxlab.optim.replicas import (
    map_replicas,
    mean_params,
    replica_axes,
    replica_specs,
    replicate,
    resize,
)
from jaxlab.optim.stability import contraction, gamma_max, stationary_variance
from jaxlab.system.replicas import Replicas

# The API reference keeps this order, so the names that most programs need come first.
__all__ = [  # noqa: RUF022
    "compressed_gossip",
    "replicate_step",
    "merge_replicas",
    "correct_drift",
    "NoLoCoState",
    "Replicas",
    "adamw",
    "contraction",
    "diloco",
    "exchange_bytes",
    "gamma_max",
    "learning_rate",
    "map_replicas",
    "mean_params",
    "noloco",
    "outer_step",
    "partners",
    "replica_axes",
    "replica_specs",
    "replicate",
    "replicate_state",
    "resize",
    "select_replica",
    "stationary_variance",
]
