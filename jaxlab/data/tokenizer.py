"""Tokenizers: raw bytes, byte-level BPE trained on the corpus, or Hugging Face files.

Encoding adds no special tokens, and treats those that occur in the text (`<eos>`) as
ordinary characters, so a document cannot inject a boundary. The exception is
chat-formatted text: a `ChatText`, or text with a chat marker such as `<|im_start|>`.
"""

import functools
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol, SupportsInt, runtime_checkable

import numpy as np

from jaxlab.data import bpe, hub, nanogpt
from jaxlab.errors import ConfigError, UserError
from jaxlab.storage import AnyPath, as_path, write_text

_BYTE_DEFINITION = '{"jaxlab": "bytes"}\n'
_EOS_NAMES = ("<eos>", "</s>", "<|endoftext|>", "<|end_of_text|>")
# Special tokens that do not indicate chat-formatted text.
_GENERIC = "<s> <bos> <unk> <pad> <mask> [CLS] [SEP] [PAD] [UNK] [MASK]".split()
_GENERIC += [*_EOS_NAMES, "<|begin_of_text|>", "<|startoftext|>"]
_WORD_ENCODER_MAX_CPUS = 4  # with more, the library's threads are faster


class ChatText(str):
    """A string in which special tokens are encoded as such, not as characters."""


@runtime_checkable
class Tokenizer(Protocol):
    """Converts between text and token ids.

    Attributes:
        vocab_size: one more than the largest id.
        eos: the end-of-document id.
        fingerprint: hex SHA-256 of the definition; token files and checkpoints store
            it.
    """

    vocab_size: int
    eos: int
    fingerprint: str

    def encode(self, text: str) -> np.ndarray:
        """Returns int32[n] ids, without adding special tokens."""
        ...

    def encode_batch(self, texts: Sequence[str]) -> list[np.ndarray]:
        """Encodes many texts, in parallel where that helps."""
        ...

    def decode(self, ids: Iterable[SupportsInt]) -> str:
        """Returns the text, skipping special tokens and out-of-vocabulary ids."""
        ...

    def save(self, path: str | AnyPath) -> None:
        """Writes a `tokenizer.json` at `path` for `load_tokenizer`.

        A subword tokenizer also writes `tokenizer_config.json` next to it, which names
        the EOS token and lets `transformers.AutoTokenizer` open the folder.
        """
        ...


def byte_tokenizer() -> Tokenizer:
    """Returns a tokenizer with UTF-8 bytes as ids 0 to 255, and 256 as EOS.

    Examples:
        >>> from jaxlab import data
        >>> data.byte_tokenizer().encode("hi").tolist()
        [104, 105]
    """
    return _ByteTokenizer()


def train_bpe(texts: Iterable[str], vocab: int) -> Tokenizer:
    """Trains a lossless byte-level BPE tokenizer, deterministically.

    `texts` are streamed once. `vocab` is the maximum vocabulary size: 256 bytes,
    `<eos>` and the merges. Less than 257 raises `ConfigError`.
    """
    if vocab < 257:
        raise ConfigError(
            f"a BPE vocabulary of {vocab} is too small: 256 bytes and <eos> need 257"
        )
    return _SubwordTokenizer(bpe.train_tokenizer_json(texts, vocab, "<eos>"), "<eos>")


def load_tokenizer(path: str | AnyPath) -> Tokenizer:
    """Loads a saved tokenizer or any Hugging Face `tokenizer.json`.

    EOS is the `eos_token` of a `tokenizer_config.json` in the same folder, or else the
    first of `<eos>`, `</s>`, `<|endoftext|>` and `<|end_of_text|>` in the vocabulary.
    The file's truncation and padding settings are ignored.

    Args:
        path: the file or its folder, which may be in a bucket, or a Hub name
            (`OWNER/NAME[@REVISION]`), or the `meta.pkl` of nanoGPT's characters.

    Raises:
        UserError: the file is missing, is not a tokenizer, or has no EOS token.

    Examples:
        >>> from jaxlab import data
        >>> data.byte_tokenizer().save("tokenizer.json")
        >>> data.load_tokenizer("tokenizer.json").vocab_size
        257
    """
    path = hub.resolve(path, files=hub.TOKENIZER).folder
    if path.is_dir():
        path = path / "tokenizer.json"
    if path.name == nanogpt.META_FILE:
        return _SubwordTokenizer(nanogpt.read_tokenizer_json(path, "<eos>"), "<eos>")
    definition = _read_text(path)
    if definition == _BYTE_DEFINITION:
        return _ByteTokenizer()
    settings = _read_settings(path.parent)
    eos = token_text(settings.get("eos_token"))
    try:
        return _SubwordTokenizer(definition, eos, settings)
    except UserError as error:
        raise UserError(f"{path}: {error}") from None


def to_hf_tokenizer(tokenizer: Tokenizer) -> Tokenizer:
    """Returns an equivalent tokenizer that Hugging Face libraries can load."""
    if isinstance(tokenizer, _ByteTokenizer):
        return _SubwordTokenizer(bpe.byte_tokenizer_json("<eos>"), "<eos>")
    return tokenizer


def is_same_tokenizer(first: Tokenizer, second: Tokenizer) -> bool:
    """Returns whether two tokenizers save the same files, with all their settings."""
    if first.fingerprint != second.fingerprint:
        return False
    if isinstance(first, _SubwordTokenizer) and isinstance(second, _SubwordTokenizer):
        return first.to_config() == second.to_config()
    return True


def special_id(tokenizer: Any, kind: str) -> int | None:
    """Returns the id of the configured `kind` token (bos, eos, pad, ...), or None."""
    settings = getattr(tokenizer, "settings", {})
    name = token_text(settings.get(f"{kind}_token"))
    ids = tokenizer.encode(ChatText(name)).tolist() if name else []
    return ids[0] if len(ids) == 1 else None


def _read_settings(folder: AnyPath) -> dict[str, Any]:
    """Reads the special tokens and chat templates stored next to a tokenizer.json."""
    settings = _read_json_object(folder / "tokenizer_config.json")
    if "added_tokens_decoder" not in settings:  # before transformers 4.34
        settings |= _read_json_object(folder / "special_tokens_map.json")
    # Older vision-language checkpoints keep their template in a separate file.
    settings |= _read_json_object(folder / "chat_template.json")
    others = (folder / "additional_chat_templates").glob("*.jinja")
    files = {file.name.removesuffix(".jinja"): file for file in others}
    if (template := folder / "chat_template.jinja").exists():
        files["default"] = template
    named = [{"name": n, "template": _read_text(f)} for n, f in sorted(files.items())]
    if named:
        only_default = [*files] == ["default"]
        settings["chat_template"] = named[0]["template"] if only_default else named
    return settings


def _read_json_object(file: AnyPath) -> dict[str, Any]:
    if not file.exists():
        return {}
    try:
        return dict(json.loads(_read_text(file)).items())
    except (ValueError, AttributeError) as error:
        raise UserError(f"{file} is not a JSON object: {error}") from None


def token_text(token: Any) -> str | None:
    """Returns a special token's text; `transformers` saves some tokens as dicts."""
    return token.get("content") if isinstance(token, dict) else token


def parse_tokenizer_json(definition: str) -> Any:
    """Parses a `tokenizer.json` with `tokenizers` 0.23 or 1.0.

    Truncation and padding are disabled.

    Raises:
        Exception: the text is invalid; the message gives the position in the JSON.
    """
    from tokenizers import Tokenizer

    tokenizer: Any = Tokenizer.from_str(definition)
    if hasattr(tokenizer, "compile"):  # in 1.0, from_str returns only a specification
        tokenizer.truncation = tokenizer.padding = None
        return tokenizer.compile()
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def split_prompt(tokenizer: Tokenizer, prompt: str) -> tuple[list[int], str]:
    """Returns a prompt's ids, with BOS and without a trailing space, and that space.

    Subword tokens include their leading space ("def name" is "def", " name"), so a
    prompt that ends in a lone space token is out of distribution. The space is dropped,
    and the completion supplies it.
    """
    start = bos_ids(tokenizer)
    space = ""
    joins_space = len(tokenizer.encode("a a")) == len(tokenizer.encode("a")) + 1
    if prompt[1:].endswith(" ") and joins_space:
        prompt = prompt[:-1]
        space = " "
    ids = tokenizer.encode(prompt).tolist()
    return ids if start and ids[: len(start)] == start else [*start, *ids], space


def bos_ids(tokenizer: Tokenizer) -> list[int]:
    """Returns the BOS ids of a document, such as Llama's `<s>`; usually empty."""
    return getattr(tokenizer, "start", [])


def stream_decoder(
    tokenizer: Tokenizer, prompt: Iterable[SupportsInt] = ()
) -> Callable[[SupportsInt], str]:
    """Returns an incremental decoder for streaming output.

    The decoder takes the next id and returns the newly completed text, which is empty
    in the middle of a UTF-8 character. The outputs concatenate to the decoded stream,
    except for an incomplete final character. Invalid bytes give U+FFFD.

    The stream continues the ids `prompt`. Without them, a SentencePiece-style tokenizer
    takes the first token for the start of a text, and drops its space.
    """
    context = [*map(int, prompt)]  # already emitted; needed to decode what follows
    context_text = tokenizer.decode(context)
    ids: list[int] = []  # received since
    emitted = 0  # characters of their text already emitted

    def push(token: SupportsInt) -> str:
        nonlocal context, context_text, ids, emitted
        ids.append(int(token))
        text = tokenizer.decode([*context, *ids])
        # New bytes can invalidate a complete character: Llama 2's decoder decodes each
        # run of byte tokens as a unit.
        invalidated = not text.startswith(context_text)
        text = tokenizer.decode(ids) if invalidated else text[len(context_text) :]
        # An unfinished character has up to 3 bytes, and decodes to one U+FFFD or,
        # with some decoders, to one for each byte.
        incomplete = min(len(text) - len(text.rstrip("\ufffd")), 3)
        ready = text[: len(text) - incomplete]
        new = ready[emitted:]
        emitted = max(emitted, len(ready))
        if text and not incomplete:
            # Keep these ids as context: some decoders drop the first token's space.
            context = ids
            ids = []
            emitted = 0
            context_text = tokenizer.decode(context)
        elif not text and context_text:
            ids = []  # a special token
        return new

    return push


def decode_completion(
    tokenizer: Tokenizer, prompt: Iterable[SupportsInt], ids: Iterable[SupportsInt]
) -> str:
    """Returns the text that `ids` add to the ids `prompt`, with its first space."""
    return "".join(map(stream_decoder(tokenizer, prompt), ids))


class _ByteTokenizer:
    """The tokenizer whose ids are UTF-8 bytes."""

    vocab_size = 257
    eos = 256
    fingerprint = hashlib.sha256(_BYTE_DEFINITION.encode()).hexdigest()

    def encode(self, text: str) -> np.ndarray:
        return np.frombuffer(text.encode(), np.uint8).astype(np.int32)

    def encode_batch(self, texts: Sequence[str]) -> list[np.ndarray]:
        return [self.encode(text) for text in texts]

    def decode(self, ids: Iterable[SupportsInt]) -> str:
        return bytes(i for i in map(int, ids) if i < 256).decode(errors="replace")

    def save(self, path: str | AnyPath) -> None:
        write_text(path, _BYTE_DEFINITION)


@functools.lru_cache(maxsize=1)  # a run loads its tokenizer from several folders
def _parse_definition(
    definition: str,
) -> tuple[Any, dict[str, int], list[str], bpe.WordEncoder | None]:
    """Returns the tokenizer, vocabulary, special tokens and any word encoder."""
    try:
        tokenizer = parse_tokenizer_json(definition)
    except Exception as error:  # the library raises a bare Exception
        raise UserError(f"not a tokenizer.json: {error}") from None
    spec = json.loads(definition)
    added = spec.get("added_tokens") or ()
    special = [token["content"] for token in added if token.get("special")]
    words = None
    is_old_library = hasattr(tokenizer, "encode_batch_fast")  # 1.0 is fast by itself
    has_few_cpus = (os.cpu_count() or 1) <= _WORD_ENCODER_MAX_CPUS
    if is_old_library and has_few_cpus and bpe.encodes_words_independently(spec):
        words = bpe.WordEncoder(tokenizer.model)
    return tokenizer, tokenizer.get_vocab(with_added_tokens=True), special, words


class _SubwordTokenizer:
    """Wraps any tokenizer of the `tokenizers` library."""

    def __init__(
        self, definition: str, eos: str | None, settings: dict[str, Any] | None = None
    ):
        parsed = _parse_definition(definition)
        self._tokenizer, vocab, self._special, self._words = parsed
        names = _EOS_NAMES if eos is None else (eos,)
        self._eos = next((name for name in names if name in vocab), None)
        if self._eos is None:
            raise UserError(
                f"the vocabulary has no token {' or '.join(names)} to use as EOS;"
                ' set one in tokenizer_config.json next to it: {"eos_token": "..."}'
            )
        self._definition = definition
        self.settings = dict(settings or {})
        self.start: list[int] = self._find_bos(vocab)
        self._chat_markers, self._other_special = self._special_token_patterns()
        self.eos: int = vocab[self._eos]
        self.vocab_size: int = max(vocab.values()) + 1  # ids may have gaps
        self.fingerprint: str = hashlib.sha256(
            f"{self.eos}\n{definition}".encode()
        ).hexdigest()

    def __reduce__(self) -> tuple[Any, ...]:  # for Ray's workers
        return _SubwordTokenizer, (self._definition, self._eos, self.settings)

    def _find_bos(self, vocab: dict[str, int]) -> list[int]:
        """Returns the BOS ids, from the config or else from the post-processor."""
        bos = vocab.get(token_text(self.settings.get("bos_token")) or "")
        added = self.settings.get("add_bos_token")
        if added is not None and bos is not None:
            return [bos] if added else []
        with_special = self._tokenizer.encode("a").ids
        text = self._encode(["a"], True)[0]
        return with_special[: with_special.index(text[0])] if text.size else []

    def _special_token_patterns(self) -> tuple[re.Pattern[str], re.Pattern[str]]:
        """Returns patterns that match chat markers and all other special tokens."""
        generic = {self._eos, *map(str, _GENERIC)}
        generic |= {
            token_text(self.settings.get(f"{kind}_token"))
            for kind in ("bos", "eos", "unk", "pad", "sep", "cls", "mask")
        }
        # SmolLM2 declares a chat marker as its BOS token.
        template = str(self.settings.get("chat_template"))
        markers = []
        others = []
        for name in self._special:
            chat = name not in generic or (name in template and name not in _GENERIC)
            (markers if chat else others).append(re.escape(name))
        never = r"\A(?!)"  # anchored, so that a search does not try every position
        chat_pattern = re.compile("|".join(markers) or never)
        return chat_pattern, re.compile("|".join(others) or never)

    def special_in(self, text: str) -> str | None:
        """Describes how a special token in `text` is encoded; None if there is none."""
        if match := self._chat_markers.search(text):
            return f"{match[0]} is read as a special token"
        if match := self._other_special.search(text):
            return f"{match[0]} is read as ordinary characters"
        return None

    def encode(self, text: str) -> np.ndarray:
        return self.encode_batch([text])[0]

    def encode_batch(self, texts: Sequence[str]) -> list[np.ndarray]:
        find_marker = self._chat_markers.search
        chats = [isinstance(x, ChatText) or find_marker(x) is not None for x in texts]
        encoded: list[Any] = [None] * len(texts)
        if self._words is not None:
            for i, text in enumerate(texts):
                if text.isascii() and not chats[i]:
                    encoded[i] = self._words.encode(text)
        remaining = [i for i, ids in enumerate(encoded) if ids is None]
        for is_chat in {chats[i] for i in remaining}:
            indices = [i for i in remaining if chats[i] == is_chat]
            ids = self._encode([texts[i] for i in indices], as_text=not is_chat)
            for i, text_ids in zip(indices, ids, strict=True):
                encoded[i] = text_ids
        return encoded

    def _encode(self, texts: Sequence[str], as_text: bool) -> list[np.ndarray]:
        """Encodes texts; with `as_text`, special tokens are ordinary characters."""
        if hasattr(self._tokenizer, "encode_batch_fast"):  # 0.23: without offsets
            self._tokenizer.encode_special_tokens = as_text
            encodings = self._tokenizer.encode_batch_fast(
                texts, add_special_tokens=False
            )
        else:
            encodings = self._tokenizer.encode_batch(
                texts, add_special_tokens=False, encode_special_tokens=as_text
            )
        return [np.asarray(encoding.ids, np.int32) for encoding in encodings]

    def decode(self, ids: Iterable[SupportsInt]) -> str:
        return self._tokenizer.decode(list(map(int, ids)))

    def spelled(self, ids: Iterable[SupportsInt]) -> str:
        """Decodes ids, special tokens included."""
        return self._tokenizer.decode(list(map(int, ids)), skip_special_tokens=False)

    def to_config(self) -> dict[str, Any]:
        """Returns a tokenizer_config.json that suits any model and any transformers."""
        config = self.settings | {"eos_token": self._eos}
        # Other classes are unknown to some versions of transformers, or build a
        # tokenizer that differs from the file.
        config["tokenizer_class"] = "PreTrainedTokenizerFast"
        # In transformers 4, that class adds token_type_ids, which `generate` rejects.
        config.setdefault("model_input_names", ["input_ids", "attention_mask"])
        if isinstance(extra := config.get("extra_special_tokens"), list):
            # transformers 5 reads both keys; 4 expects a list under the second.
            del config["extra_special_tokens"]
            config["additional_special_tokens"] = extra
        return config

    def save(self, path: str | AnyPath) -> None:
        write_text(path, self._definition)
        config_path = as_path(path).parent / "tokenizer_config.json"
        write_text(config_path, json.dumps(self.to_config()) + "\n")


def _read_text(path: AnyPath) -> str:
    try:
        # Read bytes: text mode would translate a "\r" in the vocabulary.
        return path.read_bytes().decode()
    except OSError as error:
        raise UserError(f"cannot read the tokenizer {path}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise UserError(f"{path} is not UTF-8 at byte {error.start}") from None
