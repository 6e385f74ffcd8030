"""Each response is in the loss exactly once, or is counted with its reason."""

import csv
import itertools
import json
import random
from collections import Counter

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from jaxlab import data
from jaxlab.commands.data import main as run_data
from jaxlab.data import chat, packing
from jaxlab.data.report import AS_CONTEXT, IN_THE_LOSS, Report
from jaxlab.errors import ConfigError, UserError
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows
from tests.data.support.corpora import read_corpus
from tests.support.cases import campaign, slow_after

ASK = {"role": "user", "content": "Hello"}
REPLY = {"role": "assistant", "content": "Ahoy"}
END = "<|end|>\n"
SCHEMA = {"name": "tides", "parameters": {"type": "object"}}


@pytest.fixture(scope="module")
def renderers(tmp_path_factory):
    root = tmp_path_factory.mktemp("tokenizers")
    return {
        style: chat.Renderer(make_tokenizer(root / style, template))
        for style, template in TEMPLATES.items()
    }


@pytest.fixture
def read(renderers, tmp_path):
    """Returns a function from rows to their texts, their loss and the report."""

    def read(*rows, style="chatml", file=None, **options):
        report, file = Report(), file or write_rows(tmp_path / "a.jsonl", rows)
        options |= {"render": renderers.get(style), "report": report}
        texts = [text for _, text in read_corpus(file, **options)]
        spans = [getattr(text, "answers", [(0, None)]) for text in texts]
        loss = [x[a:b] for x, s in zip(texts, spans, strict=True) for a, b in s]
        return texts, loss, report

    return read


# ------------------------------------------------------------ generated conversations


def generate(rng, words, features):
    """Returns a conversation in OpenAI's format; each of its texts is unique."""

    def text(kind):
        filler = ["", " no", ' "so"', "\nü 東", " <b>", " x" * 20, " user"]
        return f"{kind}{next(words)}_{rng.choice(filler)}"

    def respond(**fields):
        message = {"role": "assistant", "content": text("R")} | fields
        if "reasoning" in features and rng.random() < 0.5:
            message["reasoning_content"] = text("T")
        if "weight" in features and rng.random() < 0.25:
            message["weight"] = 0
        return message

    messages = [{"role": "system", "content": text("S")}] * (rng.random() < 0.5)
    for _ in range(rng.randint(1, 4) if "turns" in features else 1):
        messages.append({"role": "user", "content": text("U")})
        if "tools" in features and rng.random() < 0.4:
            function = {"name": "tides", "arguments": json.dumps({"port": text("A")})}
            call = {"id": "c1", "type": "function", "function": function}
            messages.append(respond(content=None, tool_calls=[call]))
            messages.append({"role": "tool", "content": text("O")})
        messages.append(respond())
    return messages


def split_system(messages):
    has_system = messages[0]["role"] == "system"
    return messages[0]["content"] if has_system else "", messages[has_system:]


def to_anthropic(messages):
    system, messages = split_system(messages)
    turns = []
    for message in messages:
        role, content = message["role"], message["content"]
        parts = (
            [{"type": "text", "text": x} for x in (content[:2], content[2:])]
            if content
            else []
        )
        if role == "tool":
            role, parts = "user", [{"type": "tool_result", "content": parts}]
        if "reasoning_content" in message:
            parts.insert(
                0, {"type": "thinking", "thinking": message["reasoning_content"]}
            )
        for call in message.get("tool_calls", ()):
            arguments = json.loads(call["function"]["arguments"])
            parts.append({"type": "tool_use", "name": "tides", "input": arguments})
        turns.append({"role": role, "content": parts})
    return {"system": system, "messages": turns}


def to_sharegpt(messages):
    system, messages = split_system(messages)
    roles, turns = {"user": "human", "assistant": "gpt", "tool": "observation"}, []
    for message in messages:
        turn = {"from": roles[message["role"]], "value": message["content"]}
        if calls := message.get("tool_calls"):
            turn = {"from": "function_call", "value": json.dumps(calls[0]["function"])}
        turns.append(turn | ({"train": False} if "weight" in message else {}))
    return {"System": system, "Conversations": turns}


def to_gemini(messages):
    system, messages = split_system(messages)
    roles = {"user": "user", "assistant": "model"}
    turns = [
        {"role": roles[m["role"]], "parts": [{"text": m["content"]}]} for m in messages
    ]
    return {"contents": turns} | (
        {"systemInstruction": {"parts": [{"text": system}]}} if system else {}
    )


def to_alpaca(messages):
    system, messages = split_system(messages)
    texts = [message["content"] for message in messages]
    *history, (prompt, response) = zip(texts[::2], texts[1::2], strict=True)
    row = {"instruction": prompt, "input": "", "output": response}
    return row | {"system": system, "history": history}


def to_prompt_completion(messages):
    for message in messages[:-1]:  # the responses of a prompt are context
        message |= {"weight": 0} if message["role"] == "assistant" else {}
    prompt = [{k: v for k, v in m.items() if k != "weight"} for m in messages[:-1]]
    return {"prompt": prompt, "completion": messages[-1:]}


def to_table(messages):
    system, (prompt, response) = split_system(messages)
    return {
        "System Prompt": system,
        "Question": prompt["content"],
        "ANSWER": response["content"],
    }


EVERYTHING = "turns tools reasoning weight"
FORMATS = {
    "openai.jsonl": (lambda messages: {"messages": messages}, EVERYTHING),
    "openai.parquet": (lambda messages: {"messages": messages}, EVERYTHING),
    "openai.csv": (lambda messages: {"messages": json.dumps(messages)}, EVERYTHING),
    "pandas.csv": (lambda messages: {"messages": repr(messages)}, EVERYTHING),
    "anthropic.jsonl": (to_anthropic, "turns tools reasoning"),
    "sharegpt.jsonl": (to_sharegpt, "turns tools weight"),
    "gemini.jsonl": (to_gemini, "turns"),
    "alpaca.jsonl": (to_alpaca, "turns"),
    "trl.jsonl": (to_prompt_completion, EVERYTHING),
    "table.csv": (to_table, ""),
}


def write_corpus(folder, seed, count):
    """Writes `count` conversations in each format; returns them all."""
    rng, words, everything = random.Random(seed), iter(range(10**9)), []
    folder.mkdir()
    for name, (convert, features) in FORMATS.items():
        conversations = [generate(rng, words, features) for _ in range(count)]
        rows = [*map(convert, conversations)]
        everything += conversations
        if name.endswith(".parquet"):
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), folder / name)
        elif name.endswith(".csv"):
            with open(folder / name, "w", newline="", encoding="utf-8") as file:
                csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
        else:
            write_rows(folder / name, rows)
    return everything


def key(message):
    """Returns the unique word of a message's content or tool call."""
    text = message["content"] or message["tool_calls"][0]["function"]["arguments"]
    return text.removeprefix('{"port": "').partition("_")[0] + "_"


def check_accounting(conversations, texts, loss, report):
    """Checks the loss against the source; returns the fates of the responses."""
    loss, fates = "\0".join(loss), Counter()
    for messages in conversations:
        for index, message in enumerate(messages):
            count = loss.count(key(message))
            if message["role"] != "assistant" or "weight" in message:
                assert count == 0, message
                fates[AS_CONTEXT] += message["role"] == "assistant"
                continue
            assert count <= 1, message
            fates[IN_THE_LOSS if count else "dropped response"] += 1
            if count:
                assert (message["content"] or "") in loss
                context = [m for m in messages[:index] if m["role"] != "tool"]
                for text in texts:  # its question and the system prompt precede it
                    if (at := text.find(key(message))) >= 0:
                        assert all(key(m) in text[:at] for m in context if m["content"])
                if thought := message.get("reasoning_content"):
                    assert loss.count(thought) <= 1
                    fates["lost reasoning"] += thought not in loss
    for fate in IN_THE_LOSS, AS_CONTEXT, "dropped response":
        assert report.count(fate) == fates[fate], fate
    assert (
        report.count("dropped: the assistant's reasoning_content")
        >= fates["lost reasoning"]
    )
    assert report.rows == len(conversations) and not report.count("unused column")
    return fates


@pytest.mark.parametrize("style", TEMPLATES)
@pytest.mark.parametrize(
    "seed", [*slow_after(1, range(4)), *map(campaign, range(4, 20))]
)
def test_each_response_is_in_the_loss_once_or_counted(style, seed, read, tmp_path):
    conversations = write_corpus(tmp_path / "corpus", seed, 4)
    fates = check_accounting(
        conversations, *read(style=style, file=tmp_path / "corpus")
    )
    without_calls = style in ("llama2", "gemma", "parts", "only_user")
    assert bool(fates["dropped response"]) == without_calls
    assert fates[IN_THE_LOSS] > 40 and bool(fates["lost reasoning"]) == (
        style != "qwen3"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("style", "overlong"),
    [("qwen3", "truncate"), ("mistral", "truncate"), ("llama2", "drop")],
)
def test_each_response_token_is_in_one_batch_or_counted(
    style, overlong, read, tmp_path
):
    corpus, length = tmp_path / "corpus", 300
    conversations = write_corpus(corpus, 100, 4)
    tokenizer = make_tokenizer(tmp_path / "tokenizer", TEMPLATES[style])
    folder = data.prepare(
        str(corpus), str(tmp_path / "tokenizer"), eval_fraction=0.3, cache=tmp_path
    )
    tokens, trained, lost, segments = data.open_tokens(folder), [], 0, []
    for split in "train", "eval":
        ids, flags = getattr(tokens, split), tokens.flags(split)
        lost += packing.pack(flags, length, overlong).lost_targets
        options = {"eos": tokenizer.eos, "flags": flags, "overlong": overlong}
        for batch in data.eval_batches(ids, length=length, batch=64, **options):
            for _, targets, mask, segment in zip(*(x[0] for x in batch), strict=True):
                trained += targets[mask > 0].tolist()
                for number in np.unique(segment[segment > 0]):
                    assert mask[segment == number].any()
                    segments.append(tokenizer.decode(targets[segment == number]))
    _, loss, report = read(style=style, file=corpus)
    assert tokens.meta["report"] == report.to_json()
    expected = tokenizer.encode_batch([*map(data.ChatText, loss)])
    assert 0 < lost == sum(map(len, expected)) - len(trained)
    trained = tokenizer.decode(trained)
    for messages in conversations:
        for question, message in itertools.pairwise(messages):
            if key(message) in trained:
                assert trained.count(key(message)) == 1
                assert message["role"] == "assistant" and "weight" not in message
                assert (message["content"] or "") in trained
                assert all(key(question) in x for x in segments if key(message) in x)


def test_the_command_prints_the_counts_and_a_loss_mask(tmp_path, capsys):
    rows = [{"Frage": f"7 x {n}?", "Antwort": n * 7, "id": 1} for n in range(6, 14)]
    rows += [{"Frage": "?", "Antwort": None}, {"Frage": "?" * 99, "Antwort": "no"}]
    corpus = write_rows(tmp_path / "a.jsonl", rows)
    options = "--columns prompt=Frage response=Antwort --seq-len 32 --cache"
    run_data([corpus, *options.split(), str(tmp_path)])
    output = capsys.readouterr().out
    assert "  context '7 x 6?\\n'\n  loss    '42'\n" in output
    assert "(3 of 10 tokens)" in output  # EOS is in the loss
    assert "rows: 10 read, 9 used, 1 dropped\n" in output
    assert "dropped response: it is empty (1, first in a.jsonl, line 9)\n" in output
    assert "unused columns, with their rows: id (8)\n" in output
    assert "and 1 dropped, with 3 response tokens" in output


# ------------------------------------------------------------------------ row formats


@pytest.mark.parametrize(
    "row",
    [
        {"Question": "Hello", "Answer": "Ahoy"},
        {"input": "Hello", "output": "Ahoy"},
        {"query": "Hello", "response": "Ahoy", "history": [], "system": ""},
        {"instruction": "", "input": "Hello", "output": "Ahoy"},
        {"prompt": [ASK], "completion": "Ahoy"},
        {"prompt": "Hello", "completion": [REPLY]},
        {"prompt": "Hello", "completion": "Ahoy", "label": True},
        {"messages": [ASK], "response": "Ahoy"},
        {"text": None, "messages": [ASK, REPLY | {"weight": 1, "tool_calls": []}]},
        {"messages": None, "prompt": "Hello", "completion": "Ahoy"},
        {"conversation": ["Hello", "Ahoy"]},
        {"conversation": [{"human": "Hello", "assistant": "Ahoy"}]},
        {"dialog": [["Hello", "Ahoy"]]},
        {"conversations": {"from": ["human", "gpt"], "value": ["Hello", "Ahoy"]}},
    ],
)
def test_layouts_give_the_same_document(row, read):
    texts, loss, report = read(row)
    assert texts == [f"<|start|>user\nHello{END}<|start|>assistant\nAhoy{END}"]
    assert loss == ["Ahoy" + END]
    assert [*report.lines()] == [
        "rows: 1 read, 1 used, 0 dropped",
        "responses: 1 in the loss, 0 as context, 0 dropped",
    ]


@pytest.mark.parametrize("answer", [42, 0, 1.5, False, {"type": "a"}, [1, 2]])
def test_values_that_are_not_text_are_written_as_json(answer, read):
    assert read({"question": "?", "answer": answer})[1] == [json.dumps(answer) + END]


def test_column_mapping(read):
    row = {"Frage": "Hello", "out": {"best": "Ahoy"}, "text": "no", "id": 0}
    _, loss, report = read(row, columns=["prompt=frage", "completion=out.best"])
    assert loss == ["Ahoy" + END]
    assert [*report.lines()][-1] == "unused columns, with their rows: id (1), text (1)"
    row = {"log": [{"who": "user", "said": "Hello"}, {"who": "bot", "said": "Ahoy"}]}
    assert read(row, columns=["messages=log", "role=who", "content=said"])[1] == loss
    row = {"prompt": "Hello", "chosen": [ASK, REPLY], "rejected": []}
    assert read(row, columns=["response=chosen"])[0][0].count("Hello") == 1
    with pytest.raises(
        UserError, match="line 1: .*response=best.* among prompt, chosen"
    ):
        read(row, columns=["response=best"])
    with pytest.raises(ConfigError, match="PART=COLUMN.*prompt"):
        read(row, columns=["promt=chosen"])


@pytest.mark.parametrize("style", ["chatml", "text_arguments"])
@pytest.mark.parametrize(
    "dump", [dict, json.dumps, lambda x: json.dumps(json.dumps(x))]
)
def test_tool_arguments_are_rendered_as_one_json_object(style, dump, read):
    call = {"name": "tides", "arguments": dump({"port": "Brést", "day": None})}
    reply = {"role": "assistant", "content": None, "function_call": call}
    texts, loss, _ = read(
        {"messages": [ASK, reply], "functions": [SCHEMA]}, style=style
    )
    assert loss == ['<call>tides {"port": "Brést", "day": null}</call>' + END]
    assert json.dumps([{"type": "function", "function": SCHEMA}]) in texts[0]


def test_rewritten_turns_get_their_own_documents(read):
    first, second = (REPLY | {"reasoning": x} for x in ("one", "two"))
    texts, loss, _ = read({"messages": [ASK, first, ASK, second]}, style="qwen3")
    assert loss == [f"<think>\n{x}\n</think>\n\nAhoy{END}" for x in ("one", "two")]
    assert [text.count("Hello") for text in texts] == [1, 2] and "one" not in texts[1]
    for style in "qwen3", "phi3", "r1":  # nothing is rewritten but markup
        texts, loss, _ = read({"messages": [ASK, REPLY] * 3}, style=style)
        assert len(texts) == 1 and loss[:2] == ["Ahoy" + END] * 2


@pytest.mark.parametrize(
    ("row", "text", "loss"),
    [
        ({"prompt": "Mood:", "completion": " bad"}, "Mood: bad", " bad"),
        ({"prompt": "Mood: ", "completion": "bad"}, "Mood: bad", " bad"),
        ({"prompt": "Mo", "completion": "od"}, "Mood", "od"),
        ({"system": "Be", "question": "6?", "answer": 7}, "Be\n\n6?\n7", "7"),
    ],
)
def test_base_models_take_pairs_without_a_template(row, text, loss, read):
    texts, losses, _ = read(row, style=None)
    assert (texts, losses, texts[0].plain) == ([text], [loss], True)


IMAGE = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "a"}}]}
CALL = REPLY | {"tool_calls": [{"function": SCHEMA}]}


def with_thought(fields):
    answer = {"type": "text", "text": REPLY["content"]}
    return REPLY | {"content": [{"type": "reasoning", **fields}, answer]}


@pytest.mark.parametrize("name", ["text", "thinking", "reasoning", "content", "value"])
def test_reasoning_part_is_read_from_any_text_field(name, read):
    expected = REPLY | {"reasoning_content": "Count."}
    rows = [{"messages": [ASK, x]} for x in (with_thought({name: "Count."}), expected)]
    (texts, _, report), (expected_texts, _, expected_report) = map(read, rows)
    assert texts == expected_texts
    assert [*report.lines()] == [*expected_report.lines()]


@pytest.mark.parametrize(
    ("style", "row", "line"),
    [
        ("chatml", {"text": ""}, "dropped row: no text"),
        ("chatml", {"question": " ", "answer": "a"}, "its prompt is empty"),
        ("chatml", {"messages": []}, "dropped row: no response"),
        ("chatml", {"messages": [ASK]}, "dropped row: no response"),
        ("chatml", {"question": "?", "answer": None}, "dropped response: it is empty"),
        ("chatml", {"prompt": "a", "completion": "b", "label": False}, "dropped row"),
        ("chatml", {"messages": [IMAGE, REPLY]}, 'part of type "image_url"'),
        (
            "chatml",
            {"messages": [ASK | {"content": [{"type": "text", "body": "Hi"}]}, REPLY]},
            'part of type "text"',
        ),
        (
            "chatml",
            {"messages": [ASK, with_thought({"summary": ["Count."]})]},
            "redacted_thinking",
        ),
        ("chatml", {"messages": [ASK | {"name": "Al"}, REPLY]}, "the user's name"),
        (
            "chatml",
            {"messages": [ASK, REPLY | {"role": "asistant"}, REPLY]},
            "asistant",
        ),
        ("chatml", {"messages": [ASK, REPLY], "tools": "a saw"}, "a tools column"),
        ("llama3", {"messages": [ASK, CALL]}, "omits its content"),
        ("gemma", {"messages": [ASK, CALL]}, "assistant's tool_calls"),
        ("gemma", {"messages": [ASK, REPLY], "tools": [SCHEMA]}, "dropped: tools"),
        ("gemma", {"system": "Be", "messages": [ASK, REPLY]}, "converted: the system"),
        (
            "only_user",  # the lost text also occurs in the template
            {"messages": [ASK, {"role": "tool", "content": "user"}, REPLY]},
            "omits the tool message before it",
        ),
        (
            "chatml",
            {
                "system": "Be",
                "messages": [{"role": "system", "content": "Do"}, ASK, REPLY],
            },
            "dropped: the system column",
        ),
    ],
)
def test_what_is_dropped_is_reported_with_its_line(style, row, line, read):
    report = read({"messages": [ASK, REPLY]}, row, style=style)[2]
    assert any(
        line in x and x.endswith("(1, first in a.jsonl, line 2)")
        for x in report.lines()
    ), [*report.lines()]


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (7, "message 2 is not an object"),
        ({"who": "me"}, "message 2 has no 'role' among who"),
        (REPLY | {"weight": 0.5}, "weight 0.5; it must be 0 or 1"),
        (REPLY | {"train_detail": [{"train": True}]}, "train_detail"),
        (REPLY | {"content": "half \ud83d"}, "not valid Unicode"),
        (
            REPLY | {"tool_calls": [{"name": "f", "arguments": "{a"}]},
            "not a JSON object",
        ),
        (REPLY | {"tool_calls": "f()"}, "not JSON with a name"),
        (REPLY | {"tool_calls": "[" * 200_000}, "nested deeper"),
    ],
)
def test_malformed_messages_are_rejected_with_their_line(message, reason, read):
    with pytest.raises(UserError, match=f"a.jsonl, line 2: .*{reason}"):
        read({"text": "a"}, {"messages": [ASK, message]})


def test_roles_that_the_template_lacks_are_counted_wherever_they_are(read):
    def say(role):
        return {"role": role, "content": "Aye"}

    rows = [
        [say("system"), ASK, say("tool"), say("narrator"), REPLY],
        [ASK, REPLY, say("narrator")],
        [ASK, say("narrator")],
    ]
    rows = [{"messages": messages} for messages in rows]
    note = 'unknown role: the chat template does not know "{}"'
    note += " ({}, first in a.jsonl, line 1)"

    def list_unknown(style):
        return [x for x in read(*rows, style=style)[2].lines() if "unknown role" in x]

    assert list_unknown("llama3") == [note.format("narrator", 3)]
    expected = [note.format("narrator", 3), note.format("tool", 1)]
    assert list_unknown("chatml") == expected


@pytest.mark.slow
def test_arbitrary_rows_are_read_or_rejected_without_a_traceback(read):
    rng = random.Random(0)
    names = "messages prompt completion history system tools role content from value"
    names += " tool_calls function name arguments type text weight parts reasoning user"
    leaves = [None, "", "a", 0, 1.5, True, "user", "assistant", "text", "tool_result"]
    leaves += [
        "tool_use",
        "thinking",
        "functionCall",
        '["a"]',
        '"',
        "{",
        ASK,
        REPLY,
        CALL,
    ]

    def draw(depth):
        kind = rng.random() if depth else 1
        if kind < 0.3:
            return [draw(depth - 1) for _ in range(rng.randrange(3))]
        if kind < 0.6:
            return {k: draw(depth - 1) for k in rng.sample(names.split(), 2)}
        return rng.choice(leaves)

    outcomes = Counter()
    for _ in range(600):
        field = rng.choice(names.split())
        row = rng.choice(
            [
                {"messages": [ASK, REPLY], field: draw(3)},
                {"prompt": "a", "completion": "b", field: draw(3)},
                {"messages": [ASK | {field: draw(3)}, REPLY]},
                {"messages": [ASK, REPLY | {field: draw(3)}]},
                {
                    "messages": [
                        ASK,
                        REPLY | {"content": [{"type": draw(0), field: draw(2)}]},
                    ]
                },
            ]
        )
        try:
            read({"text": "a"}, row, style=rng.choice([None, *TEMPLATES]))
            outcomes["read"] += 1
        except UserError as error:
            assert "a.jsonl, line 2: " in str(error) and "\n" not in str(error)
            outcomes["rejected"] += 1
    assert min(outcomes["read"], outcomes["rejected"]) > 20


def test_reports_merge_through_json_and_stay_small(read):
    report = read(*({"text": "a", f"column{i}": 1} for i in range(300)))[2]
    merged = Report.from_json(json.loads(json.dumps(report.to_json())))
    merged.merge(report)
    assert merged.rows == merged.count("unused column") == 600
    assert len(merged.notes) == 201
