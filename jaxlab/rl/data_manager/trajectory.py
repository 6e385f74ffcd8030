"""Trajectories, their serialization, and padded training batches.

A trajectory records, for each step of a rollout, what the policy acted on (image,
instruction and temperature), the sampled tokens with their log-probabilities and
entropies, and the policy version (weights may change mid-rollout). Its blob, on disk
and on the network, is a zlib-compressed safetensors file, so it holds nothing
executable. Format 2 adds per-step instructions and temperatures. Format 3 adds
`flagged_success`. A trajectory is written in the lowest format that can hold it, since
the pool identifies blobs by their hash.
"""

import hashlib
import json
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from jaxlab.errors import UserError
from jaxlab.rl import messages
from jaxlab.rl.envs.elements import hash_problem
from jaxlab.rl.policies.api import ObservationHistory
from jaxlab.system.files import write_bytes

MAX_BLOB_BYTES = 2**30
"""Limit on a blob's decompressed size."""


class Step(NamedTuple):
    """One observation and the action taken on it."""

    image: np.ndarray
    """uint8 [height, width, 3]"""
    tokens: np.ndarray
    """int32 [token]: the action, padded with -1"""
    logp: np.ndarray
    """float32 [token]: log-probabilities at sampling time; NaN for demonstrations"""
    entropy: np.ndarray
    """float32 [token]: entropy of each sampling distribution, in nats"""
    version: int
    """policy version that sampled the tokens; -1: an expert or a user acted"""
    worker: int = -1
    """index of the rollout worker"""
    wait: float = 0.0
    """seconds spent waiting for the action"""
    busy: float = 0.0
    """seconds spent in `env.step`"""
    instruction: np.ndarray | None = None
    """int32 [word]: the instruction's token ids; None: the trajectory's"""
    text: str = ""
    """the instruction"""
    temperature: float = 1.0
    """sampling temperature; 1 if an expert or a user acted"""


class Trajectory(NamedTuple):
    """One finished rollout of a task."""

    id: int
    """rollout id, unique in a run; -1 for a demonstration"""
    task: str
    seed: int
    group: int
    """id of the group whose rewards it is compared with; -1: none"""
    text: str
    """the first step's instruction"""
    instruction: np.ndarray
    """int32 [word]: its token ids"""
    images: np.ndarray
    """uint8 [step, height, width, 3]: before each action"""
    final: np.ndarray
    """uint8 [height, width, 3]: after the last action"""
    tokens: np.ndarray
    """int32 [step, token]: the actions, padded with -1"""
    logp: np.ndarray
    """float32 [step, token]; NaN if unknown, arbitrary at padding"""
    entropy: np.ndarray
    """float32 [step, token]; NaN if unknown, arbitrary at padding"""
    version: np.ndarray
    """int32 [step]: policy version; -1: an expert or a user acted"""
    worker: np.ndarray
    """int32 [step]"""
    wait: np.ndarray
    """float32 [step], seconds"""
    busy: np.ndarray
    """float32 [step], seconds"""
    reward: float
    """episode reward, in [0, 1]"""
    truncated: bool = False
    """whether it was truncated before the task terminated"""
    cap_truncated: bool = False
    """whether it was truncated by a dynamic length cap below `envs.max_steps`"""
    probe: bool = False
    """whether it was exempt from the length cap, to find longer solutions"""
    source: str = "self"
    """self, oracle or human; see `Source`"""
    started: float = 0.0
    """Unix time of the start"""
    seconds: float = 0.0
    """duration from reset to the last observation"""
    texts: tuple[str, ...] | None = None
    """each step's instruction; None: `text` throughout"""
    instructions: np.ndarray | None = None
    """int32 [step, word]: their token ids; None: `instruction` throughout"""
    temperature: np.ndarray | None = None
    """float32 [step]: sampling temperature; None: 1 throughout"""
    flagged_success: bool | None = None
    """True if the environment reported a success although the reward is below 1, as
    with a time penalty; None: the reward decides"""

    @property
    def is_success(self) -> bool:
        """Whether the task was solved; a partial reward is a failure."""
        return self.reward >= 1 or bool(self.flagged_success)

    def text_at(self, step: int) -> str:
        """Returns the instruction of a step."""
        return self.text if self.texts is None else self.texts[step]

    @property
    def mask(self) -> np.ndarray:
        """The non-padding tokens: bool [step, token]."""
        return self.tokens >= 0

    @property
    def length(self) -> int:
        """The number of steps."""
        return len(self.tokens)


def stack_steps(steps: Sequence[Step], **fields: Any) -> Trajectory:
    """Stacks one or more steps into a trajectory with the given other `fields`."""

    def stack(name: str, dtype: DTypeLike) -> np.ndarray:
        return np.stack([np.asarray(getattr(step, name), dtype) for step in steps])

    if steps[0].instruction is not None:
        ids = stack("instruction", np.int32)
        texts = tuple(s.text for s in steps)
        fields = {"instruction": ids[0], "text": texts[0]} | fields
        if len(set(texts)) > 1 or (ids != ids[:1]).any():
            fields |= {"instructions": ids, "texts": texts}
    if any(step.temperature != 1 for step in steps):
        fields["temperature"] = stack("temperature", np.float32)
    return Trajectory(
        images=stack("image", np.uint8),
        tokens=stack("tokens", np.int32),
        logp=stack("logp", np.float32),
        entropy=stack("entropy", np.float32),
        version=stack("version", np.int32),
        worker=stack("worker", np.int32),
        wait=stack("wait", np.float32),
        busy=stack("busy", np.float32),
        **fields,
    )


# The dtype and dimensions of each array; equal letters mean equal sizes.
_ARRAYS: dict[str, tuple[DTypeLike, str]] = {
    "instruction": (np.int32, "w"),
    "images": (np.uint8, "shxc"),
    "final": (np.uint8, "hxc"),
    "tokens": (np.int32, "st"),
    "logp": (np.float32, "st"),
    "entropy": (np.float32, "st"),
    "version": (np.int32, "s"),
    "worker": (np.int32, "s"),
    "wait": (np.float32, "s"),
    "busy": (np.float32, "s"),
    "instructions": (np.int32, "sw"),
    "temperature": (np.float32, "s"),
}
_OPTIONAL_ARRAYS = {"instructions", "temperature"}
_SCALARS: dict[str, type] = {
    name: kind
    for name, kind in Trajectory.__annotations__.items()
    if kind in (int, str, float, bool)
}
_OPTIONAL_SCALARS = {"format", "texts", "flagged_success"}


def encode(trajectory: Trajectory) -> bytes:
    """Serializes a trajectory to a blob."""
    from safetensors.numpy import save

    arrays = {
        name: np.ascontiguousarray(getattr(trajectory, name), dtype)
        for name, (dtype, _) in _ARRAYS.items()
        if getattr(trajectory, name) is not None
    }
    scalars = {name: kind(getattr(trajectory, name)) for name, kind in _SCALARS.items()}
    if _OPTIONAL_ARRAYS & set(arrays):
        scalars |= {"format": 2, "texts": trajectory.texts}
    if trajectory.flagged_success and trajectory.reward < 1:
        scalars |= {"format": 3, "flagged_success": True}
    blob = save(arrays, {"trajectory": json.dumps(scalars, allow_nan=False)})
    # Level 1 shrinks screenshots about tenfold; level 6 takes four times as long.
    return zlib.compress(blob, 1)


def decode(blob: bytes, max_bytes: int = MAX_BLOB_BYTES) -> Trajectory:
    """Deserializes an untrusted blob; raises ValueError if corrupt or too large."""
    from safetensors.numpy import load

    try:
        decompressor = zlib.decompressobj()
        data = decompressor.decompress(blob, max_bytes)
        if not decompressor.eof:
            raise ValueError(f"truncated, or expands to more than {max_bytes} bytes")
        header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        scalars = json.loads(header["__metadata__"]["trajectory"])
        arrays = load(data)
    except Exception as error:  # safetensors has its own exception types
        raise ValueError(f"trajectory blob: {error}") from error
    return _validate(arrays, scalars)


def max_storable_steps(image: np.ndarray, max_bytes: int = MAX_BLOB_BYTES) -> int:
    """Returns how many steps with such images fit in a blob; at least 1."""
    return max(int(0.99 * max_bytes) // (np.asarray(image).nbytes + 1024) - 1, 1)


def write_blob(folder: Path, stem: str, blob: bytes) -> tuple[str, str]:
    """Writes and syncs a blob under a content-addressed name.

    Returns its path relative to `folder` and its SHA-256; raises UserError on failure.
    """
    sha256 = hashlib.sha256(blob).hexdigest()
    path = f"{stem}-{sha256[:16]}.trajectory"
    try:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        write_bytes(folder / path, blob)
    except OSError as error:
        text = f"cannot write {folder / path}: {error.strerror}"
        raise UserError(f"{text}; fix that and rerun to resume") from error
    return path, sha256


def read_blob(path: Path, sha256: str) -> bytes:
    """Reads a blob; raises ValueError if its checksum does not match."""
    blob = path.read_bytes()
    if hashlib.sha256(blob).hexdigest() != sha256:
        raise ValueError(f"blob {path} is corrupt")
    return blob


def _validate(arrays: dict[str, np.ndarray], scalars: object) -> Trajectory:
    if not isinstance(scalars, dict) or {*scalars} - _OPTIONAL_SCALARS != {*_SCALARS}:
        raise ValueError("trajectory blob: missing or unexpected fields")
    if (number := scalars.pop("format", 1)) not in (1, 2, 3):
        raise ValueError(f"trajectory blob: format {number!r} needs a newer jaxlab")
    if set(arrays) | _OPTIONAL_ARRAYS != set(_ARRAYS):
        raise ValueError("trajectory blob: missing or unexpected arrays")
    for name, kind in _SCALARS.items():
        if type(scalars[name]) is not kind:
            raise ValueError(f"trajectory blob: {name} is {scalars[name]!r}")
    if type(scalars.get("flagged_success", False)) is not bool:
        raise ValueError("trajectory blob: flagged_success is not a boolean")
    sizes: dict[str, int] = {"c": 3}
    for name, (dtype, dims) in _ARRAYS.items():  # safetensors loads in a random order
        if (array := arrays.get(name)) is None:
            continue
        if array.dtype != dtype or array.ndim != len(dims):
            raise ValueError(f"trajectory blob: {name} is {array.dtype}{array.shape}")
        for dim, size in zip(dims, array.shape, strict=True):
            if sizes.setdefault(dim, size) != size:
                raise ValueError(f"trajectory blob: {name} has shape {array.shape}")
    if sizes["s"] < 1 or not 0 <= scalars["reward"] <= 1:
        raise ValueError(
            f"trajectory blob: {sizes['s']} steps and reward {scalars['reward']}"
        )
    if (texts := scalars.get("texts")) is not None:
        if type(texts) is not list or [*map(type, texts)] != [str] * sizes["s"]:
            raise ValueError("trajectory blob: texts is not one string per step")
        scalars["texts"] = tuple(texts)
    return Trajectory(**arrays, **scalars)


class Batch(NamedTuple):
    """A training batch: the steps of several groups, padded to a fixed count."""

    images: Any
    """uint8 [step, height, width, 3]; see `gather_history`"""
    instruction: np.ndarray
    """int32 [step, word]"""
    tokens: np.ndarray
    """int32 [step, token]; 0 where masked"""
    mask: np.ndarray
    """bool [step, token]: sampled tokens; a step without any is padding"""
    logp: np.ndarray
    """float32 [step, token]: from the rollout; NaN: unknown (importance weight 1)"""
    entropy: np.ndarray
    """float32 [step]: mean over the step's tokens; NaN: unknown"""
    reward: np.ndarray
    """float32 [step]: reward of the step's trajectory"""
    group: np.ndarray
    """int32 [step]: group index within this batch; -1: padding"""
    lag: np.ndarray
    """int32 [step]: staleness in versions; 0 for demonstrations"""
    seen: np.ndarray | None = None
    """int32 [step, screen]: batch indices of each step's screenshot history, its own
    last, padded with -1. None: the policy has no history"""
    temperature: np.ndarray | None = None
    """float32 [step]: the temperature to score each step at; None: 1 throughout"""
    is_beaten: np.ndarray | None = None
    """bool [step]: whether the group has a better rollout of the same problem; None:
    each group has one problem"""


def collate(
    groups: Sequence[Sequence[Trajectory]],
    version: int,
    steps: int | None = None,
    screens: int = 1,
) -> Batch:
    """Collates groups of trajectories into a batch, padded to `steps` if given.

    All must have the same per-step shapes. `lag` is relative to the trainer's
    `version`, and `screens` is the length of the policy's screenshot history. Raises
    ValueError if there are no steps, or more than `steps`.
    """
    trajectories = [traj for group in groups for traj in group]
    total = sum(traj.length for traj in trajectories)
    if steps is None:
        steps = total
    if not 0 < total <= steps:
        raise ValueError(f"{total} steps do not fit in a batch of {steps}")

    pieces = []
    start = 0
    for index, group in enumerate(groups):
        for traj, is_beaten in zip(group, _find_beaten(group), strict=True):
            piece = _to_batch(traj, group=index, version=version)
            piece = piece._replace(is_beaten=np.full(traj.length, is_beaten))
            if screens > 1:
                piece = piece._replace(seen=_index_history(start, traj.length, screens))
            pieces.append(piece)
            start += traj.length

    def join(field: str, padding: int = 0) -> np.ndarray:
        joined = np.concatenate([getattr(piece, field) for piece in pieces])
        padded = np.full((steps, *joined.shape[1:]), padding, joined.dtype)
        padded[:total] = joined
        return padded

    has_temperature = any(traj.temperature is not None for traj in trajectories)
    return Batch(
        images=join("images"),
        instruction=join("instruction"),
        tokens=join("tokens"),
        mask=join("mask", padding=False),
        logp=join("logp"),
        entropy=join("entropy"),
        reward=join("reward"),
        group=join("group", padding=-1),
        lag=join("lag"),
        seen=join("seen", padding=-1) if screens > 1 else None,
        temperature=join("temperature", padding=1) if has_temperature else None,
        is_beaten=join("is_beaten", padding=False),
    )


def _find_beaten(group: Sequence[Trajectory]) -> np.ndarray:
    """Returns bool [trajectory]: whether another did better on the same problem.

    Two problems are the same if their seeds or their first observations are.
    """
    rewards = np.array([traj.reward for traj in group])
    seeds = np.array([traj.seed for traj in group])
    is_same = seeds[:, None] == seeds[None]
    if not is_same.all():  # hashing reads each first screenshot
        hashes = np.array([hash_problem(x.text, x.images[0]) for x in group])
        is_same |= hashes[:, None] == hashes[None]
    return (is_same & (rewards[:, None] < rewards[None])).any(axis=1)


def _to_batch(traj: Trajectory, group: int, version: int) -> Batch:
    """Returns one trajectory's steps as a batch without padding or history."""

    def repeat(value: object, dtype: DTypeLike) -> np.ndarray:
        return np.repeat(np.asarray(value, dtype)[None], traj.length, axis=0)

    instructions = traj.instructions
    if instructions is None:
        instructions = repeat(traj.instruction, np.int32)
    temperature = traj.temperature
    if temperature is None:
        temperature = repeat(1, np.float32)
    mask = traj.mask
    total_entropy = np.where(mask, traj.entropy, 0).sum(axis=1)
    mean_entropy = total_entropy / np.maximum(mask.sum(axis=1), 1)
    is_demonstration = traj.version < 0
    lag = np.where(is_demonstration, 0, version - traj.version)
    return Batch(
        images=traj.images,
        instruction=instructions,
        tokens=np.where(mask, traj.tokens, 0),
        mask=mask,
        logp=np.where(mask, traj.logp, 0),
        entropy=mean_entropy.astype(np.float32),
        reward=repeat(traj.reward, np.float32),
        group=repeat(group, np.int32),
        lag=lag.astype(np.int32),
        temperature=temperature,
    )


def _index_history(start: int, length: int, screens: int) -> np.ndarray:
    """Returns `Batch.seen` for a trajectory whose first step is at index `start`."""
    offsets = np.arange(1 - screens, 1)
    positions = np.arange(length)[:, None] + offsets[None]
    # A history must not reach back into the previous trajectory.
    return np.where(positions < 0, -1, start + positions).astype(np.int32)


def gather_history(subset: Batch, batch: Batch) -> Batch:
    """Returns `subset` with each image replaced by its screenshot and action history.

    A batch stores each screenshot once; histories are built per micro-batch.
    """
    if subset.seen is None:
        return subset
    previous = subset.seen[:, :-1]
    valid = subset.seen[:, :-1, None] >= 0
    actions = (batch.tokens[previous] + 1) * (batch.mask[previous] & valid) - 1
    return subset._replace(
        images=ObservationHistory(batch.images[subset.seen], actions), seen=None
    )


def padded_size(steps: int, minimum: int = 32) -> int:
    """Rounds up to `minimum` times a power of 2, to limit recompilation."""
    size = minimum
    while size < steps:
        size *= 2
    return size


def write_trajectories(path: Path, trajectories: Sequence[Trajectory]) -> None:
    """Writes several trajectories to one file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    write_bytes(
        path, messages.pack([encode(traj) for traj in trajectories]), sync=False
    )


def read_trajectories(path: Path) -> list[Trajectory] | None:
    """Reads a file of trajectories; returns None if it is missing or corrupt."""
    try:
        return [decode(blob) for blob in messages.unpack(path.read_bytes())]
    except FileNotFoundError, ValueError, TypeError:
        return None
