"""Tiny tokenizers and chat templates in the styles of real models."""

import json

from jaxlab.data.tokenizer import (
    train_bpe,
)

CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def write_definition(path, model, specials, **parts):
    """Writes a tokenizer.json that all versions of the library can read."""
    flags = ("single_word", "lstrip", "rstrip", "normalized")
    tokens = [
        dict.fromkeys(flags, False) | {"id": i, "content": token, "special": True}
        for i, token in enumerate(specials)
    ]
    empty = ("normalizer", "pre_tokenizer", "post_processor", "decoder")
    definition = dict.fromkeys(("truncation", "padding", *empty)) | parts
    definition |= {"version": "1.0", "added_tokens": tokens, "model": model}
    (path / "tokenizer.json").write_text(json.dumps(definition))


TEXTS = [
    *["hello world", "  two  before", "after  ", "\ttab\tand   spaces", "\u2581low"],
    *["\n\nline\r\n\n", "def f(x):\n\treturn [x]", "    return x", "<h1>hi</h1>"],
    *["Größe übermäßig", "Привет, мир!", "こんにちは世界", "你好，世界", "안녕하세요"],
    *[
        "مرحبا بالعالم",
        "नमस्ते दुनिया",
        "e\u0301 é",
        "123456789 3.14",
        "don't , stop .",
        "\x01",
    ],
    "😀👩\u200d👩\u200d👧\u200d👦🏳️\u200d🌈 and 𝔘𝔫𝔦",
]
THINKING = """{%- set ns = namespace(last=0) %}
{%- for m in messages if m.role == 'user' %}{% set ns.last = messages.index(m) %}
{%- endfor %}
{%- if tools %}
{{- '<|im_start|>system\n' + (tools | tojson) + '<|im_end|>\n' }}{% endif %}
{%- for m in messages %}
{%- set said = m.content.split('</think>')[-1].lstrip('\n') %}
{%- set thought = m.content.split('</think>')[0].split('<think>')[-1].strip('\n')
    if '</think>' in m.content else m.reasoning_content or '' %}
{%- if m.role == 'assistant' and loop.index0 > ns.last %}
{%- set said = '<think>\n' + thought + '\n</think>\n\n' + said %}
{%- endif %}
{{- '<|im_start|>' + m.role + '\n' + said + '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}
{%- if enable_thinking is defined and not enable_thinking %}
{{- '<think>\n\n</think>\n\n' }}
{%- endif %}{% endif %}"""
HEADERS = """{{- bos_token }}
{{- '<|start|>system<|end|>\n\nToday: ' + strftime_now('%Y') }}
{%- if tools is not none %}{{ tools | tojson(indent=4) }}{% endif %}{{ '<|eot|>' }}
{%- for m in messages %}
{{- '<|start|>' + m.role + '<|end|>\n\n' + m.content | trim + '<|eot|>' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|start|>assistant<|end|>\n\n' }}{% endif %}"""
BRACKETS = """{% for m in messages %}{% if m.role == 'assistant' %}
{{- ' ' + m.content | trim + ' ' + eos_token }}
{%- else %}{{ bos_token + '[INST] ' + m.content | trim + ' [/INST]' }}
{%- endif %}{% endfor %}"""


def byte_level(folder, markers, bos=None, **config):
    """Writes a GPT-2-style byte-level BPE tokenizer with chat markers."""
    train_bpe(TEXTS * 2, 400).save(folder / "tokenizer.json")
    definition = json.loads((folder / "tokenizer.json").read_text())
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    for marker in markers:
        last_id = max(
            [
                *definition["model"]["vocab"].values(),
                *(t["id"] for t in added_tokens(definition)),
            ]
        )
        added_tokens(definition).append(
            {"id": last_id + 1, "content": marker, "special": True} | flags
        )
    if bos:
        definition["post_processor"] = bos_post_processor(bos, id_of(definition, bos))
    (folder / "tokenizer.json").write_text(json.dumps(definition))
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return folder


def added_tokens(definition):
    return definition["added_tokens"]


def id_of(definition, marker):
    return next(t["id"] for t in added_tokens(definition) if t["content"] == marker)


def bos_post_processor(marker, number):
    first, text = (
        {"SpecialToken": {"id": marker, "type_id": 0}},
        {"id": "A", "type_id": 0},
    )
    single = [first, {"Sequence": text}]
    return {
        "type": "TemplateProcessing",
        "single": single,
        "pair": [*single, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {marker: {"id": marker, "ids": [number], "tokens": [marker]}},
    }


def sentencepiece(folder, markers, space_first, **config):
    """Writes a SentencePiece-style tokenizer with byte fallback."""
    letters = sorted({*"".join(TEXTS).replace(" ", "▁")} - {*"😀𝔘𝔫𝔦世界\x00"})
    vocab = ["<unk>", *markers, *(f"<0x{i:02X}>" for i in range(256)), *letters]
    merges = [("▁", "▁"), ("h", "e"), ("l", "l"), ("he", "ll"), ("▁", "hell")]
    merges.append(("▁", "a"))
    vocab += ["".join(pair) for pair in merges]
    model = {"type": "BPE", "vocab": {piece: i for i, piece in enumerate(vocab)}}
    model |= {"merges": [*map(" ".join, merges)], "byte_fallback": True}
    model |= {"unk_token": "<unk>", "fuse_unk": True}
    to_space = {"type": "Replace", "pattern": {"String": "▁"}, "content": " "}
    decoders = [to_space, {"type": "ByteFallback"}, {"type": "Fuse"}]
    replace = {"type": "Replace", "pattern": {"String": " "}, "content": "▁"}
    normalizers = [replace]
    if space_first:
        normalizers = [{"type": "Prepend", "prepend": "▁"}, replace]
        decoders.append({"type": "Strip", "content": " ", "start": 1, "stop": 0})
    write_definition(
        folder,
        model,
        ["<unk>", *markers],
        normalizer={"type": "Sequence", "normalizers": normalizers},
        decoder={"type": "Sequence", "decoders": decoders},
        post_processor=bos_post_processor(markers[0], 1),
    )
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return folder


def llama_2(folder):
    names = {"bos_token": "<s>", "eos_token": "</s>", "chat_template": BRACKETS}
    return sentencepiece(folder, ["<s>", "</s>"], space_first=True, **names)


def llama_3(folder):
    names = {"bos_token": "<|begin|>", "eos_token": "<|eot|>", "chat_template": HEADERS}
    markers = ["<|begin|>", "<|eot|>", "<|start|>", "<|end|>"]
    return byte_level(folder, markers, bos="<|begin|>", **names)


def qwen(folder):
    names = {"bos_token": None, "eos_token": "<|im_end|>", "chat_template": THINKING}
    return byte_level(folder, ["<|im_start|>", "<|im_end|>"], **names)


def make_conversation(*turns, first="user"):
    roles = ["user", "assistant"] if first == "user" else ["assistant", "user"]
    return [{"role": roles[i % 2], "content": text} for i, text in enumerate(turns)]
