from .acting import ActResult, act
from .algorithm.advantage import stepwise_advantage
from .algorithm.curation import (
    Experience,
    PoolState,
    Source,
    entropy_mask,
    is_informative,
    length_cap,
    needs_experience,
    pool_add,
    pool_expire,
    pool_sample,
    pool_source_counts,
    rollout_number,
    success_rate,
    task_probabilities,
)
from .algorithm.loss import dart_loss, truncated_importance_weights
from .data_manager.store import Store
from .data_manager.trajectory import Trajectory
from .evaluation.evaluate import evaluate_run
from .launch import train

__all__ = [
    "ActResult",
    "Experience",
    "PoolState",
    "Source",
    "Store",
    "Trajectory",
    "act",
    "dart_loss",
    "entropy_mask",
    "evaluate_run",
    "is_informative",
    "length_cap",
    "needs_experience",
    "pool_add",
    "pool_expire",
    "pool_sample",
    "pool_source_counts",
    "rollout_number",
    "stepwise_advantage",
    "success_rate",
    "task_probabilities",
    "train",
    "truncated_importance_weights",
]
