"""Results of a policy's frozen vision encoder, computed once per distinct screenshot.

The worker that first sees a screenshot writes its features to the run folder, where the
other workers and the trainer find them. A missing file is only computed again.
"""

import contextlib
import hashlib
import io
import threading
from pathlib import Path
from random import Random
from typing import Any

import numpy as np

from jaxlab.rl.config import RLRun
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.policies.api import Policy
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from jaxlab.system.files import write_bytes

MAX_SCREENS = 1024
"""The cache keeps the features of this many screenshots, the newest ones."""
CALIBRATION_SCREENS = 16
"""Screenshots per task for `Policy.calibrate`."""


def cache_features(policy: Policy, folder: Path | None = None) -> Policy:
    """Returns the policy with a cached `encode`, for one set of frozen weights.

    The cache is in `folder`, where processes can share it; None: in memory.
    """
    encode = policy.encode
    memory = dict[str, np.ndarray]()
    lock = threading.Lock()
    if encode is None:
        return policy

    def look_up(params: Any, image: np.ndarray) -> np.ndarray:
        name = hashlib.sha256(image.tobytes()).hexdigest()
        if folder is None:
            if name not in memory:
                memory[name] = encode(params, image[None])[0]
            if len(memory) > MAX_SCREENS:
                del memory[next(iter(memory))]
            return memory[name]
        with contextlib.suppress(OSError, ValueError, EOFError):
            return np.load(folder / f"{name}.npy", allow_pickle=False)
        features = encode(params, image[None])[0]
        _write_features(folder / f"{name}.npy", features)
        return features

    def cached(params: Any, images: np.ndarray) -> np.ndarray:
        with lock:
            return np.stack([look_up(params, image) for image in np.asarray(images)])

    return policy._replace(encode=cached)


def _write_features(path: Path, features: np.ndarray) -> None:
    """Adds a file to the cache, and deletes the oldest ones beyond its capacity."""
    buffer = io.BytesIO()
    np.save(buffer, features)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_bytes(path, buffer.getvalue())
    with contextlib.suppress(FileNotFoundError):  # another process is deleting too
        paths = sorted(path.parent.glob("*.npy"), key=lambda p: p.stat().st_mtime_ns)
        for old in paths[:-MAX_SCREENS]:
            old.unlink()


def calibrate_policy(run: RLRun, policy: Policy, params: Any) -> Any:
    """Applies `policy.calibrate`, if any, to the first screens of training episodes."""
    if policy.calibrate is None or policy.encode is None:
        return params
    rng = Random(f"{run.seed}/calibration")
    features = []
    with contextlib.closing(make_env(run.envs)) as env:
        for task in run.envs.tasks:
            images = [
                np.array(env.reset(seed=seed, options={"task": task})[0]["image"])
                for seed in rng.sample(range(FIRST_EVAL_SEED), CALIBRATION_SCREENS)
            ]
            features.append(policy.encode(params, np.stack(images)))
    return policy.calibrate(params, features)
