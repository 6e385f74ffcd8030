"""Published weights: checksummed safetensors files.

    7.safetensors        version 7: the trained weights
    7.shards/*           the same in several files, if they are large
    frozen.safetensors   the weights that are not trained, stored once, likewise

The metadata of a main file, such as `7.safetensors`, lists the files that complete it,
each with its SHA-256. The main file is written last, so its checksum covers the listed
files too. Format 1 has no such list.
"""

import hashlib
import json
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.parallel.multihost import all_gather_text, broadcast_from_process_0
from jaxlab.system.files import write_bytes

FORMAT_VERSION = 2
FROZEN_FILE = "frozen.safetensors"
MAX_SHARD_BYTES = 2**28
"""Only a single array makes a file larger."""
WRITER_THREADS = 8
_STORAGE_DTYPES = {np.dtype(np.float32), np.dtype(jnp.bfloat16)}


def save_weights(path: Path, params: optax.Params, frozen: str | None = None) -> str:
    """Writes and syncs weights, and returns their SHA-256.

    All processes of a job call it together, and share the writing of large weights.

    Args:
        path: the file.
        params: arrays with any sharding; None for those in `FROZEN_FILE`.
        frozen: the SHA-256 of `FROZEN_FILE` in the same folder, if it has the others.
    """
    shards = [{}]
    size = 0
    for name, x in _flatten(params).items():
        if size and size + x.nbytes > MAX_SHARD_BYTES:
            shards = [*shards, {}]
            size = 0
        shards[-1][name] = x
        size = size + x.nbytes
    parts = {} if frozen is None else {FROZEN_FILE: frozen}
    if len(shards) > 1:
        parts = parts | _write_shards(path, shards)
        shards = [{}]
    arrays = jax.tree.map(gather_to_host, shards[0])
    return broadcast_from_process_0(lambda: _write_file(path, arrays, parts))


def gather_to_host(x: Any) -> np.ndarray:
    """Returns an array as NumPy; each process with a shard must call this."""
    if isinstance(x, jax.Array) and not x.is_fully_addressable:
        sharding: Any = x.sharding
        x = jax.device_put(x, jax.NamedSharding(sharding.mesh, jax.P()))
    return np.asarray(x, order="C")


def _write_shards(path: Path, shards: list[dict[str, Any]]) -> dict[str, str]:
    """Writes this process's share of the shards, and returns the checksums of all."""
    pending = {}
    with ThreadPoolExecutor(WRITER_THREADS) as pool:
        for index, shard in enumerate(shards):
            arrays = jax.tree.map(gather_to_host, shard)
            if index % jax.process_count() == jax.process_index():
                name = f"{path.stem}.shards/{index}.safetensors"
                pending[name] = pool.submit(_write_file, path.parent / name, arrays, {})
    own = json.dumps({name: future.result() for name, future in pending.items()})
    return dict(sorted(x for t in all_gather_text(own) for x in json.loads(t).items()))


def _write_file(
    path: Path, arrays: dict[str, np.ndarray], parts: dict[str, str]
) -> str:
    from safetensors.numpy import save

    index = json.dumps({"format": FORMAT_VERSION, "parts": parts})
    data = save(arrays, {"jaxlab": index} if parts else None)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_bytes(path, data)
    return hashlib.sha256(data).hexdigest()


def load_weights(
    path: str | Path,
    sha256: str,
    template: optax.Params,
    cache: dict[str, Any] | None = None,
    convert: Callable[[np.ndarray], Any] = jnp.asarray,
) -> Any:
    """Reads weights, with their shards and frozen weights.

    Args:
        path: the file.
        sha256: its checksum.
        template: the structure, as arrays or shapes. Where it has float32, bfloat16 may
            be stored and is kept, and vice versa.
        cache: keeps the frozen weights on the device, for later calls with this dict.
        convert: receives each NumPy array; the default puts it on the default device.

    Raises:
        ValueError: a checksum, a shape or a dtype does not match.
        FileNotFoundError: a file is missing.
    """
    arrays = _read_file(Path(path), sha256, convert, {} if cache is None else cache)
    expected = _flatten(template)
    for name, leaf in expected.items():
        x = arrays.get(name)
        if x is None or x.shape != leaf.shape or not _have_compatible_dtypes(x, leaf):
            raise ValueError(f"weights {path} do not match this policy at {name}")
    return jax.tree.structure(template).unflatten(arrays[name] for name in expected)


def _have_compatible_dtypes(a: Any, b: Any) -> bool:
    return a.dtype == b.dtype or {a.dtype, b.dtype} <= _STORAGE_DTYPES


def _read_file(
    path: Path, sha256: str, convert: Callable[[np.ndarray], Any], cache: dict[str, Any]
) -> dict[str, Any]:
    """Returns the arrays of a file and of the files that it lists."""
    from safetensors import deserialize

    data = path.read_bytes()
    if hashlib.sha256(data).hexdigest() != sha256:
        raise ValueError(f"weights {path} are corrupt")
    # A safetensors file begins with the length of its JSON header, in 8 bytes.
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    index = json.loads(header.get("__metadata__", {}).get("jaxlab", "{}"))
    if index.get("format", 1) > FORMAT_VERSION:
        raise ValueError(f"weights {path} are from a newer jaxlab; upgrade it")
    arrays = {name: convert(_to_array(x)) for name, x in deserialize(data)}
    for name, checksum in index.get("parts", {}).items():
        part = cache.get(checksum)
        if part is None:
            part = _read_file(path.parent / name, checksum, convert, cache)
        if name == FROZEN_FILE:
            cache[checksum] = part
        arrays |= part
    return arrays


def _to_array(tensor: dict[str, Any]) -> np.ndarray:
    """Converts a deserialized tensor; `safetensors.numpy` cannot read bfloat16."""
    code = tensor["dtype"]
    named = {"BF16": jnp.bfloat16, "BOOL": np.bool_}
    # Other codes are a kind and a width in bits: F32 is NumPy's "<f4".
    dtype = named.get(code) or f"<{code[0].lower()}{int(code[1:]) // 8}"
    return np.frombuffer(tensor["data"], dtype).reshape(tensor["shape"])


def _flatten(params: optax.Params) -> dict[str, Any]:
    return {jax.tree_util.keystr(k): x for k, x in jax.tree.leaves_with_path(params)}


def delete_weights(path: Path) -> None:
    """Deletes a weights file and its shards, if they exist."""
    # The shards go first, so that an interruption leaves the file to find them by.
    shutil.rmtree(path.with_suffix(".shards"), ignore_errors=True)
    path.unlink(missing_ok=True)


def prune_weights(folder: Path, keep: int) -> None:
    """Deletes all but the `keep` latest versions."""
    paths = sorted(folder.glob("[0-9]*.safetensors"), key=lambda p: int(p.stem))
    for path in paths[:-keep]:
        delete_weights(path)
