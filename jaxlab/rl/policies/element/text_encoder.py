"""Frozen sentence embeddings from a BERT encoder, such as all-MiniLM-L6-v2.

It runs in NumPy: env hosts have no accelerator, and every page brings texts of other
lengths, which would each be compiled.

Shape suffixes: n texts, t tokens, h heads, k head size, d width.
"""

import itertools
import json
import zlib
from collections.abc import Iterable, Sequence

import numpy as np
from threadpoolctl import ThreadpoolController

from jaxlab.data import hub
from jaxlab.data.tokenizer import parse_tokenizer_json
from jaxlab.errors import ConfigError, UserError

MAX_TOKENS = 128
"""Longer texts are truncated, as in the training of all-MiniLM-L6-v2."""
TRIGRAM_BUCKETS = 384
MAX_EMBEDDINGS = 2**14
"""An `EmbeddingCache` that has more starts afresh."""


class SentenceEncoder:
    """A BERT model with mean pooling, from a Hub name or a folder."""

    def __init__(self, model: str) -> None:
        from safetensors.numpy import load

        self._thread_pools = ThreadpoolController()
        files = "config.json", "tokenizer.json", "model.safetensors"
        folder = hub.resolve(model, files=files).folder
        try:
            self.config = json.loads((folder / files[0]).read_bytes())
            _check_architecture(model, self.config)
            definition = (folder / files[1]).read_bytes().decode("utf-8-sig")
            self.tokenizer = parse_tokenizer_json(definition)
            tensors = load((folder / files[2]).read_bytes())
            self.weights = {
                _normalize_name(name): np.asarray(tensor, np.float32)
                for name, tensor in tensors.items()
            }
            self.embed([""])  # fails if a weight is missing
        except UserError:
            raise
        except Exception as error:  # tokenizers and safetensors have their own types
            raise UserError(
                f"cannot load policy.text_encoder {model} ({type(error).__name__}: "
                f"{error}); it needs valid {', '.join(files)}"
            ) from error

    def embed(self, texts: Sequence[str]) -> np.ndarray:
        """Returns the embeddings of one or more texts, float32 [n, d] of norm 1."""
        limit = min(MAX_TOKENS, self.config["max_position_embeddings"])
        encodings = self.tokenizer.encode_batch(list(texts), add_special_tokens=True)
        ids = [[*x.ids[:-1][: limit - 1], x.ids[-1]] for x in encodings]
        bounds = np.cumsum([0, *map(len, ids)])
        return scale_to_unit(np.add.reduceat(self._encode(ids), bounds[:-1]))

    def embed_words(self, words: Sequence[str], depth: float = 1.0) -> np.ndarray:
        """Returns the embeddings of a text's words in context, float32 [n, d].

        Their norm is 1, or 0 for empty words and those past the model's length.
        `depth` is the fraction of the model's layers to apply.
        """
        limit = self.config["max_position_embeddings"] - 2
        first, last = self.tokenizer.encode("", add_special_tokens=True).ids
        pieces = self.tokenizer.encode_batch(list(words), add_special_tokens=False)
        tokens = [token for piece in pieces for token in piece.ids]
        owners_t = [i for i, piece in enumerate(pieces) for _ in piece.ids]
        x_td = self._encode([[first, *tokens[:limit], last]], depth)
        sums = np.zeros((len(words), x_td.shape[1]), np.float32)
        np.add.at(sums, np.array(owners_t[:limit], int), x_td[1:-1])
        return scale_to_unit(sums)

    def _encode(self, ids: Sequence[Sequence[int]], depth: float = 1.0) -> np.ndarray:
        """Returns the hidden states of several texts' tokens, concatenated."""
        bounds = np.cumsum([0, *map(len, ids)])
        positions_t = np.concatenate([np.arange(len(x)) for x in ids])
        x_td = (
            self.weights["embeddings.word_embeddings.weight"][np.concatenate(ids)]
            + self.weights["embeddings.position_embeddings.weight"][positions_t]
            + self.weights["embeddings.token_type_embeddings.weight"][0]
        )
        x_td = self._normalize("embeddings", x_td)
        # BLAS threads spin while they wait for each other. On a busy machine, that
        # makes these small matmuls tens of times slower than one thread does.
        with self._thread_pools.limit(limits=1, user_api="blas"):
            for index in range(round(depth * self.config["num_hidden_layers"])):
                x_td = self._apply_layer(f"encoder.layer.{index}", x_td, bounds)
        return x_td

    def _apply_layer(
        self, name: str, x_td: np.ndarray, bounds: np.ndarray
    ) -> np.ndarray:
        attended_td = self._attend(f"{name}.attention.self", x_td, bounds)
        x_td = self._add(f"{name}.attention.output", attended_td, x_td)
        hidden = _gelu(self._project(f"{name}.intermediate.dense", x_td))
        return self._add(f"{name}.output", hidden, x_td)

    def _attend(self, name: str, x_td: np.ndarray, bounds: np.ndarray) -> np.ndarray:
        """Runs self-attention within each of the concatenated texts."""
        shape = len(x_td), self.config["num_attention_heads"], -1
        q_htk, k_htk, v_htk = (
            self._project(f"{name}.{part}", x_td).reshape(shape).swapaxes(0, 1)
            for part in ("query", "key", "value")
        )
        outputs = []
        for text in itertools.starmap(slice, itertools.pairwise(bounds)):
            logits = q_htk[:, text] @ k_htk[:, text].mT * q_htk.shape[-1] ** -0.5
            weights = np.exp(logits - logits.max(-1, keepdims=True))
            outputs.append(weights / weights.sum(-1, keepdims=True) @ v_htk[:, text])
        return np.concatenate(outputs, 1).swapaxes(0, 1).reshape(x_td.shape)

    def _add(self, name: str, x: np.ndarray, residual_td: np.ndarray) -> np.ndarray:
        return self._normalize(name, self._project(f"{name}.dense", x) + residual_td)

    def _project(self, name: str, x: np.ndarray) -> np.ndarray:
        return x @ self.weights[f"{name}.weight"].T + self.weights[f"{name}.bias"]

    def _normalize(self, name: str, x_td: np.ndarray) -> np.ndarray:
        variance = x_td.var(1, keepdims=True) + self.config.get("layer_norm_eps", 1e-12)
        x_td = (x_td - x_td.mean(1, keepdims=True)) / np.sqrt(variance)
        scale, bias = (
            self.weights[f"{name}.LayerNorm.{x}"] for x in ("weight", "bias")
        )
        return x_td * scale + bias


def _check_architecture(model: str, config: dict) -> None:
    supported = {
        "model_type": "bert",
        "hidden_act": "gelu",
        "position_embedding_type": "absolute",
    }
    for key, value in supported.items():
        if config.get(key, value) != value:
            raise ConfigError(
                f"policy.text_encoder {model} has {key} {config[key]}, not {value}; "
                "use a BERT model such as sentence-transformers/all-MiniLM-L6-v2"
            )


def _normalize_name(name: str) -> str:
    """Maps the weight names of older checkpoints, and of those with a head."""
    name = name.removeprefix("bert.")
    return name.replace(".gamma", ".weight").replace(".beta", ".bias")


def _gelu(x: np.ndarray) -> np.ndarray:
    """Returns GELU's tanh approximation, since NumPy has no erf."""
    return 0.5 * x * (1 + np.tanh((2 / np.pi) ** 0.5 * (x + 0.044715 * x * x * x)))


class TrigramEncoder:
    """Embeds texts by their hashed character trigrams, which needs no model."""

    def embed(self, texts: Sequence[str]) -> np.ndarray:
        """Like `SentenceEncoder.embed`."""
        counts_nd = np.zeros((len(texts), TRIGRAM_BUCKETS), np.float32)
        for counts, text in zip(counts_nd, texts, strict=True):
            padded = f" {text.casefold()} "
            for start in range(len(padded) - 2):
                trigram = padded[start : start + 3].encode()
                counts[zlib.crc32(trigram) % len(counts)] += 1
        return scale_to_unit(counts_nd)

    def embed_words(self, words: Sequence[str], depth: float = 1.0) -> np.ndarray:
        """Like `SentenceEncoder.embed_words`, but without context."""
        return self.embed(words)


def load_encoder(model: str | None) -> SentenceEncoder | TrigramEncoder:
    """Returns the encoder that `ElementPolicy.text_encoder` names."""
    return TrigramEncoder() if model is None else SentenceEncoder(model)


class EmbeddingCache(dict[str, np.ndarray]):
    """An encoder's embeddings by text; that of the empty text is 0."""

    def __init__(self, model: SentenceEncoder | TrigramEncoder) -> None:
        self._model = model
        self.width = model.embed([""]).shape[1]

    def add_missing(self, texts: Iterable[str]) -> None:
        """Makes the cache hold these texts, and perhaps no others."""
        if not 0 < len(self) <= MAX_EMBEDDINGS:
            self.clear()
            self[""] = np.zeros(self.width, np.float32)
        if missing := sorted({x for x in texts if x not in self}):
            embeddings = self._model.embed([make_valid(text) for text in missing])
            self.update(zip(missing, embeddings, strict=True))


def scale_to_unit(x_nd: np.ndarray) -> np.ndarray:
    """Scales each nonzero row to norm 1."""
    return x_nd / np.maximum(np.linalg.norm(x_nd, axis=1, keepdims=True), 1e-9)


def make_valid(text: str) -> str:
    """Replaces the half of a surrogate pair that a truncated text may end with."""
    return text.encode(errors="replace").decode()
