"""Writes the README.md of an exported language model, as the Hugging Face Hub reads it.

It is meant to be published, so it names no local path.
"""

import json
from typing import Any

from jaxlab import __version__, config
from jaxlab.checkpoint import records
from jaxlab.models.hf.base_model import BaseModel
from jaxlab.redaction import redact_tree
from jaxlab.storage import AnyPath
from jaxlab.training.inputs.provenance import Input, read_provenance
from jaxlab.training.loop.reference import locate_reference

SETTINGS = ("steps", "epochs", "batch_size", "seq_len", "seed", "optimizer")


def format_card(
    folder: AnyPath, run: config.Run, step: int, base: BaseModel, is_adapter: bool
) -> str:
    """Returns the card of a step of the run in `folder`."""
    inputs = read_provenance(str(folder))
    corpus = inputs.corpus if inputs else Input()
    is_dpo = locate_reference(folder, corpus).is_dir()
    metadata: dict[str, Any] = {
        "library_name": "peft" if is_adapter else "transformers",
        "pipeline_tag": "text-generation",
        "tags": ["jaxlab", *["dpo"] * is_dpo, *["lora"] * bool(run.lora.rank)],
    }
    facts = {"Base model": "None"}
    if base.name:
        metadata["base_model"] = base.name
        facts["Base model"] = f"`{base.name}` at `{base.revision}`"
    elif inputs and inputs.base.content_hash:
        facts["Base model"] = f"Local, with the hash `{inputs.base.content_hash}`"
    facts["Hash of the training data"] = f"`{corpus.content_hash or 'not recorded'}`"
    facts["Loss"] = "DPO, per pair" if is_dpo else "Cross-entropy, in nats per token"
    scores = records.read_metrics(folder / "checkpoints" / str(step))
    loss = scores.get("eval/loss")
    facts["Held-out loss"] = "Not evaluated" if loss is None else f"{float(loss):.4f}"
    names = [*SETTINGS, *["lora"] * bool(run.lora.rank), *["dpo_beta"] * is_dpo]
    described = redact_tree(config.to_json(run, stored=False))
    settings = {name: described[name] for name in names}
    lines = [
        "---",
        *(f"{name}: {json.dumps(value)}" for name, value in metadata.items()),
        "---",
        "",
        "# Model card",
        "",
        f"This is step {step} of a training run, exported by jaxlab {__version__}.",
        "",
        *(f"- **{label}:** {value}" for label, value in facts.items()),
        "",
        "## Settings",
        "",
        "```json",
        json.dumps(settings, indent=2),
        "```",
    ]
    return "\n".join(lines) + "\n"
