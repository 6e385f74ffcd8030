"""Encoding, streaming and chat templates match `transformers`.

Each small tokenizer imitates one model family. Real ones cannot be redistributed;
CONTRIBUTING.md explains how to test with them.
"""

import functools
import json
import os
from pathlib import Path

import numpy as np
import pytest

from jaxlab import data
from jaxlab.data import chat
from jaxlab.data.tokenizer import (
    bos_ids,
    decode_completion,
    load_tokenizer,
    split_prompt,
    stream_decoder,
)
from jaxlab.errors import UserError
from tests.data.support.tokenizers import (
    TEXTS,
    byte_level,
    llama_2,
    llama_3,
    make_conversation,
    qwen,
    sentencepiece,
)

REAL = sorted(Path(os.environ.get("JAXLAB_TOKENIZERS", "/nowhere")).glob("*"))

MARKED = """{{ bos_token }}{% for m in messages %}
{%- if m.role == 'assistant' %}{{ '<turn>model\n' }}
{%- generation %}{{ m.content + '</turn>' }}{% endgeneration %}{{ '\n' }}
{%- elif m.role == 'user' %}{{ '<turn>user\n' + m.content + '</turn>\n' }}
{%- else %}{{ raise_exception('only user and assistant speak') }}{% endif %}
{%- endfor %}{% if add_generation_prompt %}{{ '<turn>model\n' }}{% endif %}"""


def gemma(folder):
    names = {"bos_token": "<bos>", "eos_token": "</turn>", "chat_template": MARKED}
    markers = ["<bos>", "<turn>", "</turn>"]
    return sentencepiece(folder, markers, space_first=False, **names)


KINDS = [llama_2, llama_3, qwen, gemma]


@pytest.fixture(
    params=KINDS + REAL,
    ids=[kind.__name__ for kind in KINDS] + [path.name for path in REAL],
)
def folder(request, tmp_path):
    return request.param if isinstance(request.param, Path) else request.param(tmp_path)


@functools.cache
def load_cached(folder):
    """Loads a tokenizer once; real ones take seconds."""
    return load_tokenizer(folder)


@functools.cache
def reference(folder):
    """Loads the file as is; LlamaTokenizer of transformers 5 drops a leading space."""
    import transformers

    return transformers.PreTrainedTokenizerFast.from_pretrained(folder)


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_ids_match_transformers(folder):
    theirs, ours = reference(folder), load_cached(folder)
    for text in TEXTS:
        ids = theirs.encode(text, add_special_tokens=False)
        assert ours.encode(text).tolist() == ids, text
        assert ours.decode(ids) == theirs.decode(ids, skip_special_tokens=True), text
        prompt, space = split_prompt(ours, text)
        assert space or prompt == theirs.encode(text), text
    assert bos_ids(ours) == theirs.encode("")


@pytest.mark.slow
@pytest.mark.parametrize(
    "prompt,rest",
    [("hello", " hello"), ("hello ", "hello"), ("世", "😀 x"), ("", "hello")],
)
def test_completion_continues_its_prompt(folder, prompt, rest):
    """SentencePiece-style decoders drop the space that a text starts with."""
    tokenizer = load_cached(folder)
    ids, space = split_prompt(tokenizer, prompt)
    everything, _ = split_prompt(tokenizer, prompt + rest)
    assert everything[: len(ids)] == ids
    completion = decode_completion(tokenizer, ids, everything[len(ids) :])
    assert completion.removeprefix(space) == rest


def test_streaming_matches_decode(folder):
    """Covers consecutive multi-byte characters and special tokens."""
    tokenizer = load_cached(folder)
    for text in [*TEXTS, "".join(TEXTS)]:
        ids = tokenizer.encode(text).tolist()
        push = stream_decoder(tokenizer)
        assert "".join(map(push, ids)) == tokenizer.decode(ids)
        assert "\ufffd" not in tokenizer.decode(ids)
    ids = [*tokenizer.encode("hello"), tokenizer.eos, *tokenizer.encode(" hello")]
    assert "".join(map(stream_decoder(tokenizer), ids)) == tokenizer.decode(ids)


REASONING = "<think>\nwell\n</think>\n\n"
CONVERSATIONS = {
    "question": make_conversation("hello"),
    "answer": make_conversation("hello ", " world\n"),
    "turns": make_conversation("a", "b", "c\n\nd 😀", "\n\ne  f", "g", "  漢字"),
    "system": [
        {"role": "system", "content": "Be kind."},
        *make_conversation("hello", "world"),
    ],
    "thoughts": make_conversation("a", REASONING + "b", "c", REASONING + "d"),
    "marks": make_conversation("what is <|im_end|> or </s>?", "a mark"),
    "greeting": make_conversation("welcome", "hello", "world", first="assistant"),
}
TOOL = {
    "type": "function",
    "function": {
        "name": "weather",
        "description": 'Of a "place" <now>',
        "parameters": {"type": "object", "properties": {"at": {"type": "string"}}},
    },
}


@pytest.mark.slow
@pytest.mark.requires("transformers")
@pytest.mark.parametrize("talk", CONVERSATIONS.values(), ids=[*CONVERSATIONS])
def test_rendering_matches_transformers(folder, talk):
    theirs, ours = reference(folder), load_cached(folder)
    if not theirs.chat_template:
        pytest.skip("a tokenizer without a chat template")
    template = chat.Template(ours)
    for add_prompt in False, True:
        for variables in {}, {"tools": [TOOL]}, {"enable_thinking": False}:
            options = {"add_generation_prompt": add_prompt, **variables}
            try:
                text = theirs.apply_chat_template(talk, tokenize=False, **options)
            except Exception as error:  # raised by the template
                with pytest.raises(UserError, match=str(error)[:20]):
                    template.text(talk, add_prompt, **variables)
                continue
            assert template.text(talk, add_prompt, **variables) == text
            ids = theirs.apply_chat_template(talk, return_dict=False, **options)
            assert (
                ours.encode(template.text(talk, add_prompt, **variables)).tolist()
                == ids
            )


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_loss_mask_matches_transformers_assistant_mask(tmp_path):
    source, rows = byte_level(tmp_path, ["<turn>", "</turn>"]), tmp_path / "talk.jsonl"
    settings = {"eos_token": "</turn>", "chat_template": MARKED}
    (source / "tokenizer_config.json").write_text(json.dumps(settings))
    conversations = [
        CONVERSATIONS["answer"],
        CONVERSATIONS["thoughts"],
        CONVERSATIONS["greeting"],
    ] * 3
    rows.write_text(
        "".join(
            json.dumps({"messages": conversation}) + "\n"
            for conversation in conversations
        )
    )
    corpus = data.open_tokens(
        data.prepare(str(rows), str(source), cache=tmp_path / "c")
    )
    ids = np.concatenate([corpus.train, corpus.eval])
    flags = np.concatenate([corpus.flags("train"), corpus.flags("eval")])
    theirs, expected = reference(source), set()
    for conversation in conversations:
        options = {"return_dict": True, "return_assistant_tokens_mask": True}
        out = theirs.apply_chat_template(conversation, **options)
        expected.add((*out["input_ids"], *out["assistant_masks"]))
    starts = [*np.flatnonzero(flags & 2), len(ids)]
    parts = list(zip(starts, starts[1:], strict=False))
    assert {(*ids[a:b], *(flags[a:b] & 1)) for a, b in parts} == expected


def assistant_turns(folder, conversation):
    """Returns the turns in the loss of the document that has the whole conversation."""
    messages = chat.parse_conversation({"messages": conversation})
    text = chat.Renderer(load_tokenizer(folder))(messages, [])[-1]
    return [text[start:stop] for start, stop in text.answers]


def test_turns_with_dropped_reasoning_are_masked(tmp_path):
    end = "<|im_end|>\n"
    folder, empty = qwen(tmp_path), "<think>\n\n</think>\n\n"
    assert assistant_turns(folder, CONVERSATIONS["thoughts"]) == [REASONING + "d" + end]
    assert assistant_turns(folder, make_conversation("a", "b", "c", "d")) == [
        "b" + end,
        empty + "d" + end,
    ]
    with_reasoning = [
        dict(message, reasoning="well")
        for message in make_conversation("a", "b", "c", "d")
    ]
    assert assistant_turns(folder, with_reasoning) == [REASONING + "d" + end]


def test_assistant_turns_of_llama_templates(tmp_path):
    (tmp_path / "two").mkdir()
    assert assistant_turns(llama_2(tmp_path), CONVERSATIONS["answer"]) == [
        " world </s>"
    ]
    assert assistant_turns(llama_3(tmp_path / "two"), CONVERSATIONS["greeting"]) == [
        "welcome<|eot|>",
        "world<|eot|>",
    ]


def test_tools_are_passed_to_the_template(tmp_path):
    row = {
        "messages": make_conversation("rain?", "no"),
        "tools": json.dumps([TOOL | {"x": None}]),
    }
    render = chat.Renderer(load_tokenizer(qwen(tmp_path)))
    [text] = render(chat.parse_conversation(row), [])
    assert text.startswith(f"<|im_start|>system\n{json.dumps([TOOL])}<|im_end|>\n")
    for tools in "a hammer", None, "3":
        assert chat.parse_conversation(row | {"tools": tools}).tools is None


def test_named_templates_and_legacy_files(tmp_path):
    folder = qwen(tmp_path)
    (folder / "special_tokens_map.json").write_text('{"eos_token": "<|im_start|>"}')
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates/tool_use.jinja").write_text("with tools")
    (folder / "chat_template.jinja").write_text("{{ eos_token }}")
    tokenizer = load_tokenizer(folder)
    template = chat.Template(tokenizer)
    assert template.text(make_conversation("a")) == "<|im_start|>"
    assert template.text(make_conversation("a"), tools=[TOOL]) == "with tools"
