"""Chat templates: rendering conversations and masking the loss to responses."""

import io
import json
import shutil

import numpy as np
import pytest

from jaxlab import config, data, inference
from jaxlab.commands.generate import main as generate
from jaxlab.data import chat
from jaxlab.data.tokenizer import load_tokenizer
from jaxlab.errors import UserError
from jaxlab.train import train
from tests.data.support.tokenizers import CHATML, write_definition
from tests.support.runs import tiny

CONVERSATION = [
    {"role": "user", "content": "hello"},
    {"role": "assistant", "content": "world"},
    {"role": "user", "content": "more"},
    {"role": "assistant", "content": "no"},
]
HELD_OUT = [*CONVERSATION[:3], {"role": "assistant", "content": "hello"}]
"""A conversation whose hash is lower."""
WORDS = ["[UNK]", "hello", "world", "more", "no", "user", "assistant", "system"]


@pytest.fixture
def tokenizer(tmp_path):
    """Returns the folder of a word-level tokenizer with ChatML markers."""
    specials = ["<|im_start|>", "<|im_end|>", "<|endoftext|>"]
    vocab = {word: i for i, word in enumerate([*specials, *WORDS])}
    model = {"type": "WordLevel", "vocab": vocab, "unk_token": "[UNK]"}
    folder = tmp_path / "tokenizer"
    folder.mkdir()
    write_definition(folder, model, specials, pre_tokenizer={"type": "Whitespace"})
    settings = {"eos_token": "<|im_end|>", "chat_template": CHATML}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


@pytest.mark.parametrize(
    "row",
    [
        {"messages": CONVERSATION[:2]},
        {
            "conversations": [
                {"from": "human", "value": "hello"},
                {"from": "gpt", "value": "world"},
            ]
        },
        {"prompt": "hello", "completion": "world"},
        {"prompt": CONVERSATION[:1], "completion": CONVERSATION[1:2]},
        {"instruction": "hello", "input": "", "output": "world"},
        {"question": "hello", "answer": "world", "text": None},
        {
            "messages": [
                {"role": "User", "content": "hello"},
                {"role": " Assistant", "content": "world"},
            ]
        },
    ],
)
def test_supported_layouts_parse_to_the_same_messages(row):
    assert chat.parse_conversation(row) == CONVERSATION[:2]
    assert chat.parse_conversation({"text": "hello", "messages": None}) is None


def test_assistant_spans_are_inferred_from_the_template(tokenizer):
    template = chat.Template(load_tokenizer(tokenizer))
    [text] = chat.Renderer(load_tokenizer(tokenizer))(chat.Messages(CONVERSATION), [])
    assert text.startswith("<|im_start|>user\nhello<|im_end|>\n<|im_start|>assistant\n")
    answers = [text[start:stop] for start, stop in text.answers]
    assert answers == ["world<|im_end|>\n", "no<|im_end|>\n"]
    assert template.text(CONVERSATION[:1], ask=True).endswith("<|im_start|>assistant\n")


def write_conversations(path, count=12):
    """Writes copies of `CONVERSATION` to train on, and `HELD_OUT`."""
    rows = [CONVERSATION] * (count - 1) + [HELD_OUT]
    path.write_text("".join(json.dumps({"messages": row}) + "\n" for row in rows))
    return str(path)


def test_loss_covers_only_responses_and_conversations_are_isolated(tokenizer, tmp_path):
    corpus = write_conversations(tmp_path / "talk.jsonl")
    folder = data.prepare(
        corpus, str(tokenizer), eval_fraction=0.2, cache=tmp_path / "c"
    )
    tokens = data.open_tokens(folder)
    names = [tokens.tokenizer._tokenizer.id_to_token(int(i)) for i in tokens.train[:8]]
    assert (
        names
        == (
            "<|im_start|> user hello <|im_end|> <|im_start|> assistant world <|im_end|>"
        ).split()
    )
    # A conversation's last token is not an input.
    size = len(tokens.train) // tokens.meta["documents"]["train"] - 1
    flags = tokens.flags("train")
    assert flags is not None and len(flags) == len(tokens.train)
    batch = data.train_batches(
        tokens.train,
        length=2 * size,
        batch=1,
        seed=0,
        eos=tokens.tokenizer.eos,
        flags=flags,
    )[1]  # batch 0 has the leftover conversation alone
    loss_targets = batch.targets_abt[batch.mask_abt > 0].tolist()
    word = {w: i + 3 for i, w in enumerate(WORDS)}
    assert loss_targets == [word["world"], 1, word["no"], 1] * 2
    assert batch.segments_abt is not None
    assert np.array_equal(batch.segments_abt[0, 0], np.repeat([1, 2], size))


def test_summary_shows_a_loss_mask_and_the_counts(tokenizer, tmp_path):
    def describe(conversations):
        records = [{"messages": conversation} for conversation in conversations]
        (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
        folder = data.prepare(str(tmp_path / "a.jsonl"), str(tokenizer), cache=tmp_path)
        return [*data.describe_corpus(data.open_tokens(folder))]

    assert describe([CONVERSATION] * 7 + [HELD_OUT] + [CONVERSATION[:1]] * 40) == [
        "starts with: '<|im_start|> user hello'",
        "example with its loss mask (4 of 16 tokens):",
        "  context '<|im_start|> user hello <|im_end|> <|im_start|> assistant'",
        "  loss    'world <|im_end|>'",
        "  context '<|im_start|> user more <|im_end|> <|im_start|> assistant'",
        "  loss    'no <|im_end|>'",
        "rows: 48 read, 8 used, 40 dropped",
        "responses: 16 in the loss, 0 as context, 0 dropped",
        "dropped row: no response to train on (40, first in a.jsonl, line 9)",
    ]
    with pytest.raises(UserError, match="no conversation has a response"):
        describe([CONVERSATION[:1]] * 4)


def test_special_tokens_in_plain_text_are_reported(tokenizer, tmp_path):
    settings = {
        "bos_token": "<|im_start|>",  # as in SmolLM2
        "eos_token": "<|im_end|>",
        "chat_template": CHATML,
    }
    (tokenizer / "tokenizer_config.json").write_text(json.dumps(settings))
    texts = ["<|im_start|>user hello<|im_end|>", "hello <|endoftext|> world", "more"]
    rows = [json.dumps({"text": text}) for text in texts * 9]
    (tmp_path / "a.jsonl").write_text("\n".join(rows))
    folder = data.prepare(str(tmp_path / "a.jsonl"), str(tokenizer), cache=tmp_path)
    tokens = data.open_tokens(folder)
    assert [*data.describe_corpus(tokens)][1:] == [
        "<|im_start|> is read as a special token, in 9 texts",
        "<|endoftext|> is read as ordinary characters, in 9 texts",
        "rows: 27 read, 27 used, 0 dropped",
    ]
    both = np.concatenate([tokens.train, tokens.eval])
    assert [int((both == i).sum()) for i in (0, 2)] == [9, 0]


def test_chat_formatted_text_gets_no_duplicate_bos_or_eos(tokenizer, tmp_path):
    settings = json.loads((tokenizer / "tokenizer_config.json").read_text())
    settings |= {"bos_token": "<|endoftext|>", "add_bos_token": True}
    (tokenizer / "tokenizer_config.json").write_text(json.dumps(settings))
    texts = [
        f"<|endoftext|><|im_start|> user hello{' ' * n}<|im_end|>" for n in range(9)
    ]
    lines = [json.dumps({"text": text}) for text in texts]
    (tmp_path / "rows.jsonl").write_text("\n".join(lines))
    folder = data.prepare(str(tmp_path / "rows.jsonl"), str(tokenizer), cache=tmp_path)
    tokens = data.open_tokens(folder)
    assert tokens.train[:10].tolist() == [2, 0, 8, 4, 1] * 2


def test_template_is_in_the_cache_key_and_compiled_only_for_chat(tokenizer, tmp_path):
    conversation, text = (
        write_conversations(tmp_path / "talk.jsonl"),
        tmp_path / "a.txt",
    )
    text.write_text("hello world " * 9)
    first = data.prepare(conversation, str(tokenizer), cache=tmp_path)
    settings = {"eos_token": "<|im_end|>", "chat_template": "{% no such tag %}"}
    (tokenizer / "tokenizer_config.json").write_text(json.dumps(settings))
    assert data.prepare(str(text), str(tokenizer), cache=tmp_path) != first
    with pytest.raises(UserError, match="chat template is invalid"):
        data.prepare(conversation, str(tokenizer), cache=tmp_path)
    (first / "train.flags").write_bytes(b"")
    with pytest.raises(UserError, match="train.flags has 0 bytes instead of"):
        data.open_tokens(first)


def test_conversations_without_a_template_raise(tmp_path):
    with pytest.raises(UserError, match="no chat template.*--data.tokenizer"):
        data.prepare(
            write_conversations(tmp_path / "talk.jsonl"), cache=tmp_path / "cache"
        )


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("{{ raise_exception('roles must alternate') }}", "roles must alternate"),
        ("{{ messages.__class__.__mro__ }}", "unsafe"),
        (
            "{% for m in messages %}{{ m.content.nothing.more }}{% endfor %}",
            "no attribute",
        ),
    ],
)
def test_template_errors_and_sandbox_violations_raise(tokenizer, template, reason):
    settings = {"eos_token": "<|im_end|>", "chat_template": template}
    (tokenizer / "tokenizer_config.json").write_text(json.dumps(settings))
    with pytest.raises(UserError, match=reason):
        chat.Template(load_tokenizer(tokenizer)).text(CONVERSATION)


def test_rejected_conversation_error_names_the_line(tokenizer, tmp_path):
    rows = [
        {"messages": CONVERSATION},
        {"messages": [{"role": "user", "content": None}]},
    ]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    settings = {
        "eos_token": "<|im_end|>",
        "chat_template": "{{ messages[0].content + '' }}",
    }
    (tokenizer / "tokenizer_config.json").write_text(json.dumps(settings))
    with pytest.raises(UserError, match=r"a\.jsonl, line 2: .*'content'"):
        data.prepare(str(tmp_path / "a.jsonl"), str(tokenizer), cache=tmp_path / "c")


@pytest.mark.slow
@pytest.mark.requires("transformers")
def test_rendering_matches_transformers(tokenizer):
    import transformers

    reference = transformers.AutoTokenizer.from_pretrained(tokenizer)
    ours = chat.Template(load_tokenizer(tokenizer))
    for add_prompt in False, True:
        expected = reference.apply_chat_template(
            CONVERSATION, tokenize=False, add_generation_prompt=add_prompt
        )
        assert ours.text(CONVERSATION, add_prompt) == expected


def change_settings(tokenizer, **changes):
    path = tokenizer / "tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    return tokenizer


def test_tokens_have_the_tokenizer_of_the_model_whoever_cached_them(
    tokenizer, tmp_path
):
    other = shutil.copytree(tokenizer, tmp_path / "other/tokenizer")
    change_settings(other, chat_template=CHATML + " ", padding_side="left")
    text = tmp_path / "text.txt"
    text.write_text("hello world " * 100)
    first = data.load(str(text), str(tokenizer), cache=tmp_path / "cache")
    folder = first.meta["location"]
    for corpus in str(text), folder:
        second = data.load(corpus, str(other), cache=tmp_path / "cache")
        assert second.meta["location"] == folder
        assert second.tokenizer.settings == load_tokenizer(other).settings


def test_tokenized_conversations_keep_their_template(tokenizer, tmp_path):
    talks = write_conversations(tmp_path / "talk.jsonl", 10)
    folder = data.prepare(talks, str(tokenizer), cache=tmp_path / "cache")
    change_settings(tokenizer, chat_template=CHATML + " ")
    tokens = data.load(str(folder), str(tokenizer))
    assert chat.get_chat_template(tokens.tokenizer) == CHATML
    assert "another chat template" in tokens.meta["notes"][-1]


def test_system_prompt_starts_each_prompt_or_is_rejected(tokenizer):
    def list_prompts():
        loaded = load_tokenizer(tokenizer)
        prompts = []

        def answer_no(batch, **options):
            prompts.append(loaded.decode(batch[0]))
            yield loaded.encode("no")

        generator = inference.TextGenerator(loaded, lambda text: ([], ""), answer_no)
        for answer in inference.stream_chat(generator, ["hello"] * 2, system="more"):
            assert "".join(answer) == "no"
        return prompts

    first = "system more user hello assistant"
    assert list_prompts() == [first, f"{first} no user hello assistant"]
    without_system = CHATML.replace("in messages", "in messages if m.role != 'system'")
    change_settings(tokenizer, chat_template=without_system)
    with pytest.raises(UserError, match="drops the system prompt"):
        list_prompts()


@pytest.mark.slow
def test_finetuned_model_chats(tokenizer, tmp_path, capsys, monkeypatch):
    """A model that has memorized one conversation reproduces its responses."""
    change_settings(tokenizer, eos_token="<|endoftext|>")  # which ends no turn
    run = tiny(
        tmp_path,
        steps=40,
        batch_size=1,  # all examples are equal
        seq_len=32,
        data=config.Data(
            write_conversations(tmp_path / "talk.jsonl", 40),
            str(tokenizer),
            cache=str(tmp_path / "c"),
        ),
        model=config.GPT(layers=1, width=32, heads=2),
        optimizer=config.AdamW(lr=3e-2, warmup=5),
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=0),
        sample=config.Sample(tokens=9, temperature=0.0),
    )
    lines = []
    train(run, lines.append)
    assert lines[-1] == "sample:\nuser hello assistant world"  # a held-out prompt
    argv = [run.out, "--temperature", "0", "--tokens", "9", "--chat"]
    generate([*argv, "--prompt", "hello"])
    assert capsys.readouterr().out == "world\n"
    monkeypatch.setattr("sys.stdin", io.StringIO("hello\nmore\n"))
    generate(argv)
    assert capsys.readouterr().out == "world\nno\n"
    change_settings(tmp_path / "run", chat_template="{{ messages[-1].content }}")
    with pytest.raises(UserError, match="drops the system prompt"):
        generate([run.out, "--system", "more", "--prompt", "hello"])
