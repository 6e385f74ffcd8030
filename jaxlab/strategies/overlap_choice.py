"""Looks up the `parallel.overlap` that `jaxlab overlap tune` has chosen for a run."""

import json
from typing import Any

import jax
from jax.sharding import Mesh

from jaxlab.config_json import to_json
from jaxlab.parallel.xla_options import has_local_gpu_rings
from jaxlab.strategies.base import ProgramSpec

_STEP_FIELDS = ("model", "batch_size", "seq_len", "grad_accum_steps")
"""With the shapes of the state, the fields of a run that determine a step's time."""


def list_modes(mesh: Mesh) -> list[str]:
    """Returns the values of `parallel.overlap` that differ on a mesh; "off" first."""
    platform = mesh.devices.flat[0].platform
    modes = ["off"]
    if mesh.size > 1:
        modes += {"gpu": ["xla", "maxtext"], "tpu": ["maxtext"]}.get(platform, [])
    if mesh.shape["tensor"] > 1:
        other_ring = "ring-saved" if platform == "tpu" else "ring-regather"
        modes += ["plain", "ring", other_ring, "bidirectional"]
        modes += ["ring-memcpy"] if has_local_gpu_rings(mesh) else []
    return modes


def list_aliases(mesh: Mesh) -> list[str]:
    """Returns the values of `parallel.overlap` that are equivalent to "ring" on a mesh.

    `list_modes` omits these values. Which one it is depends on the platform.
    """
    if mesh.shape["tensor"] == 1:
        return []
    return ["ring-regather" if mesh.devices.flat[0].platform == "tpu" else "ring-saved"]


def describe_setup(program: ProgramSpec, mesh: Mesh) -> dict[str, str]:
    """Returns the key of a run's result, which ignores its data, seed and schedule."""
    from jaxlab.overlap.tuning import store

    run = program.run
    facts = [to_json(getattr(run, name)) for name in _STEP_FIELDS]
    facts += [run.data.isolate_documents, run.parallel.microbatches]
    facts += [
        [jax.tree_util.keystr(path), x.shape, str(x.dtype)]
        for path, x in jax.tree.leaves_with_path(program.abstract)
    ]
    axes = " x ".join(f"{name} {n}" for name, n in mesh.shape.items() if n > 1)
    text = (
        f"train step of {type(run.model).__name__}, "
        f"{run.batch_size} x {run.seq_len} tokens, "
        f"mesh {axes}, fingerprint {store.hash_text(json.dumps(facts, default=str))}"
    )
    return store.describe_setup(text, list(mesh.devices.flat))


def load_choice(program: ProgramSpec, mesh: Mesh) -> Any:
    """Returns the stored `overlap.Tuning`, or None; all processes must call it."""
    from jaxlab.overlap.tuning import store

    modes = list_modes(mesh) + list_aliases(mesh)
    return store.load(describe_setup(program, mesh), modes)
