"""Helpers for comparing exported models with transformers."""

import json

import numpy as np

from jaxlab import config
from jaxlab.models.hf.base_model import inspect_model
from jaxlab.models.hf.peft_export import convert_adapters, write_adapter
from tests.data.support.tokenizers import make_conversation
from tests.support.hub_server import mock_hub as mock_hub


def torch_logits(model, x):
    import torch

    with torch.no_grad():
        return model(torch.tensor(np.asarray(x)).long()).logits.float().numpy()


SHAPE = config.GPT(layers=2, width=32, heads=2, kv_heads=1, mlp=64)


def write_conversations(path, question="hello", answer="world"):
    """Writes copies of one conversation to train on, and another that is held out."""
    questions = [question] * 40 + [f"{question} {question}"]
    rows = [{"messages": make_conversation(x, answer)} for x in questions]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def reply(model, tokenizer, question="hello"):
    """Returns the response of a transformers model, and its last token."""
    inputs = tokenizer.apply_chat_template(
        make_conversation(question),
        add_generation_prompt=True,
        return_tensors="pt",
        return_dict=True,
    )
    out = model.generate(**inputs, do_sample=False, max_new_tokens=20)[0]
    new = out[inputs["input_ids"].shape[1] :]
    return tokenizer.decode(new, skip_special_tokens=True), int(new[-1])


def export_adapter(folder, model, tuned, base):
    """Writes an adapter for the model in the folder `base`, as `jaxlab export` does."""
    base_model = inspect_model(base)._replace(path=base)
    tensors, adapter_config = convert_adapters(model, tuned, base_model)
    folder.mkdir()
    write_adapter(folder, tensors, adapter_config)
