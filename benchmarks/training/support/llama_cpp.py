"""The llama.cpp baseline: runs a Hugging Face Llama checkpoint in float32."""

import json
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

_SIZES = {
    "add_block_count": "num_hidden_layers",
    "add_context_length": "max_position_embeddings",
    "add_embedding_length": "hidden_size",
    "add_feed_forward_length": "intermediate_size",
    "add_head_count": "num_attention_heads",
    "add_head_count_kv": "num_key_value_heads",
    "add_layer_norm_rms_eps": "rms_norm_eps",
    "add_vocab_size": "vocab_size",
}


def write_gguf(folder: Path, path: Path, chat: bool = False) -> None:
    """Converts a checkpoint to GGUF, with a dummy vocabulary (prompts are ids).

    With `chat` it has SmolLM2's own tokenizer and chat template instead.
    """
    import gguf
    import ml_dtypes  # noqa: F401  (lets NumPy read bfloat16)
    from safetensors.numpy import load_file

    config = json.loads((folder / "config.json").read_text())
    writer = gguf.GGUFWriter(path, "llama")
    for add, name in _SIZES.items():
        getattr(writer, add)(config[name])
    rope = config.get("rope_parameters") or config
    writer.add_rope_freq_base(float(rope["rope_theta"]))
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    if chat:
        tokenizer = json.loads((folder / "tokenizer.json").read_bytes())
        ids = tokenizer["model"]["vocab"]
        types = [gguf.TokenType.NORMAL] * len(ids)
        for token in tokenizer["added_tokens"]:
            types[token["id"]] = gguf.TokenType.CONTROL
        writer.add_token_list(sorted(ids, key=ids.get))
        writer.add_token_types(types)
        gguf.SpecialVocab(folder, load_merges=True).add_to_gguf(writer)
    else:
        writer.add_token_list([f"<{i}>" for i in range(config["vocab_size"])])
        writer.add_token_merges(["< 0"])

    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    heads = {"q_proj": "num_attention_heads", "k_proj": "num_key_value_heads"}
    for file in sorted(folder.glob("*.safetensors")):
        for name, x in load_file(file).items():
            part = name.split(".")[-2]
            if part in heads:  # llama.cpp interleaves the elements of RoPE pairs
                halves = x.reshape(config[heads[part]], 2, -1, x.shape[-1])
                x = halves.swapaxes(1, 2).reshape(x.shape)
            gguf_name = names.get_name(name, try_suffixes=(".weight",))
            assert gguf_name, f"llama.cpp has no name for {name}"
            writer.add_tensor(gguf_name, np.ascontiguousarray(x, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def make_decoder(
    path: Path, prompt: list[int], tokens: int, max_batch: int
) -> Callable[[int], list[int]]:
    """Returns a function from a batch size to the first sequence's tokens.

    Args:
        path: a file from `write_gguf`.
        prompt: the prompt of every sequence.
        tokens: number of tokens to generate.
        max_batch: the largest batch size.
    """
    import xllamacpp as library

    xllamacpp: Any = library  # it has no types

    params = xllamacpp.CommonParams()
    params.model.path = str(path)
    params.n_parallel = max_batch
    params.n_ctx = max_batch * 2 * (len(prompt) + tokens)
    params.verbosity = 0
    server = xllamacpp.Server(params)
    request = {
        "prompt": prompt,
        "n_predict": tokens,
        "temperature": 0,
        "ignore_eos": True,
        "cache_prompt": False,
    }

    def row(_: int) -> list[int]:
        answer: Any = server.handle_completions(request)
        text = answer["choices"][0]["text"]
        return [int(number) for number in re.findall(r"<(\d+)>", text)]

    def decode(rows: int) -> list[int]:
        with ThreadPoolExecutor(rows) as pool:
            return list(pool.map(row, range(rows)))[0]

    return decode
