"""Results of a policy's vision encoder, computed once per distinct screenshot.

The worker that first sees a screenshot writes its features to the run folder, where the
other workers and the trainer find them. A missing file is only computed again. The
features of an encoder that is trained hold for one version of the weights.
"""

import contextlib
import hashlib
import io
import threading
from collections.abc import Callable
from functools import partial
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
        path = folder / f"{name}.npy"
        return _read_or_encode(path, partial(encode, params), image, MAX_SCREENS)

    def cached(params: Any, images: np.ndarray) -> np.ndarray:
        with lock:
            return np.stack([look_up(params, image) for image in np.asarray(images)])

    return policy._replace(encode=cached)


def encode_for_version(
    run: RLRun, policy: Policy, params: Any, sha256: str, image: np.ndarray
) -> np.ndarray:
    """Returns a cached result of `Policy.encode_version`; `sha256` is that of `params`.

    The cache has room for twice the screenshots that all current prompts show.
    """
    assert policy.encode_version is not None
    name = hashlib.sha256(sha256.encode() + image.tobytes()).hexdigest()
    path = Path(run.out) / "features" / f"{name}.npy"
    shown = (
        run.envs.hosts * run.envs.slots * (policy.max_screens or policy.history_length)
    )
    return _read_or_encode(
        path, partial(policy.encode_version, params), image, 2 * shown
    )


def _read_or_encode(
    path: Path,
    encode: Callable[[np.ndarray], np.ndarray],
    image: np.ndarray,
    capacity: int,
) -> np.ndarray:
    with contextlib.suppress(OSError, ValueError, EOFError):
        return np.load(path, allow_pickle=False)
    features = encode(image[None])[0]
    _write_features(path, features, capacity)
    return features


def _write_features(path: Path, features: np.ndarray, capacity: int) -> None:
    """Adds a file to the cache, and deletes the oldest ones beyond its capacity."""
    buffer = io.BytesIO()
    np.save(buffer, features)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_bytes(path, buffer.getvalue())
    with contextlib.suppress(FileNotFoundError):  # another process is deleting too
        paths = sorted(path.parent.glob("*.npy"), key=lambda p: p.stat().st_mtime_ns)
        for old in paths[:-capacity]:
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
