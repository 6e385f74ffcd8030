"""Completes an export with the files and tensors of its base that a run lacks.

Without a usable `tokenizer_config.json` from a base model, an export names the class
`PreTrainedTokenizerFast`, which pads on the right by default.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.data import hub
from jaxlab.data.tokenizer import (
    Tokenizer,
    is_same_tokenizer,
    load_tokenizer,
    special_id,
)
from jaxlab.errors import UserError
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.config import read_json_object, read_optional_json
from jaxlab.models.hf.export import list_model_tensors, write_json, write_safetensors
from jaxlab.models.hf.loader import open_tensors
from jaxlab.models.hf.tensor_files import FLOAT_DTYPES, LazyTensor, StoredTensor
from jaxlab.models.hf.weight_map import (
    text_tensor_name,
)
from jaxlab.storage import AnyPath
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)

VOCABULARY = (
    *("tokenizer.model*", "spiece.model", "sentencepiece*.model", "*.tiktoken"),
    *("tekken.json", "vocab.json", "vocab.txt", "merges.txt", "added_tokens.json"),
)
"""Other forms of tokenizer.json; llama.cpp's converter needs the SentencePiece one."""
LICENSES = ("LICENSE*", "NOTICE*", "USE_POLICY*")
SIDE_FILES = hub.TOKENIZER + VOCABULARY + hub.PROCESSOR + LICENSES
"""The files that an export may copy. Code and pickles are not among them."""
_GENERIC_CLASSES = ("PreTrainedTokenizerFast", "TokenizersBackend")


def fetch_side_files(name_or_path: str | AnyPath) -> AnyPath:
    """Returns a model's folder; without the Hub, it may lack some `SIDE_FILES`."""
    folder = hub.resolve(name_or_path, files=hub.CONFIG + hub.TOKENIZER).folder
    try:
        hub.resolve(name_or_path, files=SIDE_FILES)
    except UserError as error:
        logger.warning(
            f"warning: the export may lack tokenizer or processor files: {error}"
        )
    return folder


def copy_files(source: AnyPath, target: Path, patterns: Iterable[str]) -> None:
    """Copies the matching files that `target` does not have yet."""
    for pattern in patterns:
        subfolder, _, name = pattern.rpartition("/")
        for path in (source / subfolder if subfolder else source).glob(name):
            copy = target / subfolder / path.name
            if path.is_file() and not copy.exists():
                copy.parent.mkdir(exist_ok=True)
                copy.write_bytes(path.read_bytes())


def copy_tokenizer_files(source: AnyPath, target: Path, tokenizer: Tokenizer) -> None:
    """Copies those of `source`'s tokenizer files that still describe `tokenizer`.

    `tokenizer` must already be saved in `target`. The `VOCABULARY` files are copied if
    both folders' tokenizer.json have the same model. The other tokenizer files are
    copied only if the tokenizer in `source` also has the fingerprint, chat template and
    special tokens of `tokenizer`.
    """
    vocabulary = read_json_object(target / "tokenizer.json")["model"]
    if read_optional_json(source / "tokenizer.json").get("model") == vocabulary:
        copy_files(source, target, VOCABULARY)
        if _describe(load_tokenizer(source)) == _describe(tokenizer):
            copy_files(source, target, hub.TOKENIZER)


def restore_tokenizer_config(
    source: AnyPath, target: Path, tokenizer: Tokenizer
) -> None:
    """Replaces `target`'s tokenizer_config.json by that of the same tokenizer's source.

    A saved tokenizer names transformers' generic class. The original class implies
    more than any file records, such as Llama's and Gemma's padding on the left.
    """
    original = source / "tokenizer_config.json"
    if not original.is_file() or not (source / "tokenizer.json").is_file():
        return
    settings = read_json_object(original)
    is_generic = settings.get("tokenizer_class") in _GENERIC_CLASSES
    needs_code = "auto_map" in settings  # which an export never has
    if is_generic or needs_code:
        return
    if is_same_tokenizer(load_tokenizer(source), tokenizer):
        (target / original.name).write_bytes(original.read_bytes())


def copy_processor_files(source: AnyPath, target: Path, tokenizer: Tokenizer) -> None:
    """Copies the image and video processor, if there is one."""
    copy_files(source, target, hub.PROCESSOR)
    # Unlike a tokenizer, a processor reads the chat template only from its own file.
    template = _describe(tokenizer)["chat_template"]
    if isinstance(template, str) and any(target.glob(*hub.PROCESSOR)):
        if not any(target.glob("chat_template.*")):
            (target / "chat_template.jinja").write_bytes(template.encode())


def _describe(tokenizer: Tokenizer) -> dict[str, Any]:
    return {
        "fingerprint": tokenizer.fingerprint,
        "chat_template": getattr(tokenizer, "settings", {}).get("chat_template"),
        **{kind: special_id(tokenizer, kind) for kind in ("bos", "pad", "unk")},
    }


def write_multimodal(
    target: Path,
    model: GPT,
    params: optax.Params,
    base: AnyPath,
    *,
    dtype: str,
    context: int,
    max_shard_size: int,
) -> None:
    """Writes the weights and config of `base`, with its language model replaced.

    The other arguments are those of `hf.save`.
    """
    stored = open_tensors(base, lambda name: name)
    names = {text_tensor_name(name): name for name in stored}
    prefix = names["model.embed_tokens.weight"].removesuffix("embed_tokens.weight")
    language = [
        (names.get(name) or name.replace("model.", prefix, 1), shape, fetch)
        for name, shape, fetch in list_model_tensors(model, params, dtype)
    ]
    vision = _list_vision_tensors(stored, dtype)
    write_safetensors(target, [*language, *vision], dtype, max_shard_size)

    config = read_json_object(base / "config.json")
    config.pop("quantization_config", None)
    text = config.get("text_config") or config
    text |= {"vocab_size": model.vocab, "max_position_embeddings": context}
    changes = {"vocab_size": model.vocab, "dtype": dtype, "torch_dtype": dtype}
    changes["vocab_size_per_layer_input"] = model.vocab
    for section in config, text, config.get("vision_config") or {}:
        section |= {name: x for name, x in changes.items() if name in section}
    write_json(target / "config.json", config)


def _list_vision_tensors(
    stored: dict[str, StoredTensor], dtype: str
) -> Iterator[LazyTensor]:
    """Yields the weights outside the language model; integer buffers are no weights."""

    def fetch(tensor: StoredTensor, shape: tuple[int, ...]) -> np.ndarray:
        values = tensor._replace(shape=tensor.shape or [1]).values()
        return values.reshape(shape).astype(jnp.dtype(dtype))

    for name, tensor in stored.items():
        if text_tensor_name(name) is None and tensor.dtype in FLOAT_DTYPES:
            shape = tuple(tensor.stored_shape)
            yield name, shape, partial(fetch, tensor, shape)
