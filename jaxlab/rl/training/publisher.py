"""Publishes a run's weights: the frozen ones once, and the trained ones per version."""

from pathlib import Path
from typing import Any

import jax
import numpy as np

from jaxlab.core.param_types import merge_params, split_adapters
from jaxlab.rl.config import RLRun
from jaxlab.rl.rollout_service.weight_store import (
    FROZEN_FILE,
    load_weights,
    save_weights,
)
from jaxlab.rl.training.update import cast_matrices


class Publisher:
    """Writes the files of `weight_store`; all trainer processes call it together."""

    def __init__(self, run: RLRun) -> None:
        self.folder = Path(run.out)
        self.dtype = run.rollout.dtype
        self.frozen_path = self.folder / "weights" / FROZEN_FILE
        self.frozen_sha256: str | None = None
        """The checksum of the frozen weights, once they are stored."""

    def save(self, path: str, params: Any) -> str:
        """Writes the trained part of a policy's weights, and returns its SHA-256."""
        if self.frozen_sha256 is None:
            self.save_frozen(params)
        trained = _select(params, frozen=False)
        if self.dtype != "float32":
            trained = cast_matrices(trained, self.dtype)
        return save_weights(self.folder / path, trained, self.frozen_sha256)

    def save_frozen(self, params: Any) -> None:
        """Writes the frozen part of a policy's weights, if there is one."""
        frozen = _select(params, frozen=True)
        if jax.tree.leaves(frozen):
            self.frozen_sha256 = save_weights(self.frozen_path, frozen)

    def read_frozen(self, sha256: str, shapes: Any) -> Any:
        """Returns the stored frozen weights of a policy, as `split_adapters` does.

        Raises OSError or ValueError if they are missing or corrupt.
        """
        template = _select(shapes, frozen=True)
        stored = load_weights(self.frozen_path, sha256, template, convert=np.asarray)
        self.frozen_sha256 = sha256
        structure = jax.tree.structure(split_adapters(shapes)[1])
        return structure.unflatten(jax.tree.leaves(stored))


def _select(params: Any, frozen: bool) -> Any:
    """Keeps the frozen or the trained weights under their names; the rest are None."""
    adapters, base = split_adapters(params)
    is_frozen = merge_params(
        jax.tree.map(lambda _: False, adapters), jax.tree.map(lambda _: True, base)
    )
    return jax.tree.map(lambda x, f: x if f == frozen else None, params, is_frozen)
