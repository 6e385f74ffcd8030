"""Merges a run's adapters into a copy of its base model: merge.py RUN FOLDER."""

import shutil
import sys
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save_file

from jaxlab.training import load_trainable


def list_updates(name, adapter):
    """Returns an adapter's updates, with transformers' names and [out, in] layout."""
    _, layer, _, module, _ = name.split("/")
    update = adapter.scale * np.asarray(adapter.a) @ np.asarray(adapter.b)

    def join_heads(x):  # from [heads, width, head size]
        return x.transpose(0, 2, 1).reshape(-1, x.shape[1])

    if module == "kv_einsum":
        keys, values = map(join_heads, update)
        updates = {"self_attn.k_proj": keys, "self_attn.v_proj": values}
    elif module in ("q_einsum", "k_einsum"):
        updates = {f"self_attn.{module[0]}_proj": join_heads(update)}
    elif module == "attn_vec_einsum":
        updates = {"self_attn.o_proj": update.reshape(-1, update.shape[2]).T}
    else:
        updates = {f"mlp.{module}": update.T}
    prefix = f"model.language_model.layers.{layer}"
    return {f"{prefix}.{key}.weight": x for key, x in updates.items()}


run_folder, target = sys.argv[1:]
run, adapters = load_trainable(run_folder, code="gemma4.py")
updates = {}
for name, adapter in adapters.items():
    updates |= list_updates(name, adapter)

shutil.copytree(run.init.path, target)
for file in Path(target).glob("*.safetensors"):
    tensors = load_file(file)
    for name in tensors.keys() & updates.keys():
        tensors[name] = tensors[name].astype(np.float32) + updates.pop(name)
    save_file(tensors, file, metadata={"format": "pt"})
assert not updates, f"the base model lacks {sorted(updates)}"

# Loading the sums as bfloat16 would round away much of the update.
settings = Path(target, "config.json")
settings.write_text(settings.read_text().replace('"bfloat16"', '"float32"'))
