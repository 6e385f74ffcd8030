"""Data as the library `datasets` writes it, and its names on a Hub on loopback."""

import json
import random
import re
import socket
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from huggingface_hub import constants

from jaxlab import data
from jaxlab.data import corpora
from jaxlab.data.chat import layouts
from jaxlab.data.chat.messages import parse_cell
from jaxlab.errors import UserError
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows
from tests.data.support.corpora import read_corpus
from tests.support.cases import campaign
from tests.support.hub_server import forget_revisions
from tests.support.hub_server import mock_hub as mock_hub


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    make_tokenizer(tmp_path / "chatml", TEMPLATES["chatml"])


def make_talks(kind="plain"):
    talks = []
    for i in range(12):
        talk = [
            {"content": "Be brief. " * 30, "role": "system"},
            {
                "content": f'What\'s "next",\n[after] {{{i}}} \\ \u00e9/?',
                "role": "user",
            },
            {"content": f"array([{i + 1}], dtype=object) ...", "role": "assistant"},
        ]
        if kind == "extra key" and i == 3:
            talk[1]["name"] = "Ann"
        if kind == "tools" and i % 2:
            arguments = {"n": i} if i % 3 else {"words": ["a", "b"]}
            call = {
                "type": "function",
                "function": {"name": "f", "arguments": arguments},
            }
            talk[2:2] = [
                {"content": "", "role": "assistant", "tool_calls": [call]},
                {"content": "done", "role": "tool"},
            ]
        talks.append(talk)
    return talks


def list_documents(tokens, splits=("train", "eval")):
    """Returns each document's ids and flags, sorted."""
    documents = []
    for split in splits:
        both = np.stack([getattr(tokens, split)[:], tokens.flags(split)[:]])
        documents += np.split(both, np.flatnonzero(both[1] & 2)[1:], axis=1)
    return sorted(x.tolist() for x in documents)


def read(corpus, **options):
    return list_documents(data.load(corpus, "chatml", **options))


def read_talks(talks):
    return read(write_rows(Path("plain.jsonl"), [{"messages": x} for x in talks]))


@pytest.mark.requires("datasets")
@pytest.mark.slow
@pytest.mark.parametrize(
    "kind,layout",
    [
        ("extra key", "completion"),
        ("tools", "messages"),
        campaign("extra key", "messages"),
        campaign("tools", "completion"),
    ],
)
def test_every_output_of_datasets_gives_the_same_tokens(kind, layout):
    import datasets

    rows = [
        {"messages": x}
        if layout == "messages"
        else {"prompt": x[:2], "completion": x[2:]}
        for x in make_talks(kind)
    ]
    expected = read(write_rows(Path("rows.jsonl"), rows))
    even = read(write_rows(Path("even.jsonl"), rows[::2]))
    floats = json.loads(json.dumps(rows), parse_int=float)
    with_floats = read(write_rows(Path("floats.jsonl"), floats))
    sources = {
        "structs": datasets.Dataset.from_list(rows),
        "json": datasets.Dataset.from_json("rows.jsonl", cache_dir="built"),
    }
    for name, source in sources.items():
        source.save_to_disk(name, num_shards=3)
        source.save_to_disk(name, num_shards=2)  # leaves the first shards there
        assert read(name) == expected
        saved = datasets.load_from_disk(name)
        saved.map(lambda row: {"size": 1}).save_to_disk(f"{name}/mapped")
        saved.filter(lambda _, i: i % 2 == 0, with_indices=True).save_to_disk(
            f"{name}-even"
        )
        saved.shuffle(seed=0).save_to_disk(f"{name}-shuffled")
        saved.to_parquet(f"{name}.parquet")
        saved.to_json(f"{name}.jsonl")
        saved.to_csv(f"{name}.csv")
        assert read(f"{name}-even") == even
        for end in "", "/*.arrow", "/mapped", "-shuffled", ".parquet":
            assert read(name + end, cache="again") == expected, name + end
        for file in f"{name}.csv", f"{name}.jsonl":
            # Before 5.0.1, `datasets` prints an integer field with nulls as floats.
            has_floats = re.search(r"\bn\W+1\.0", Path(file).read_text())
            written = with_floats if has_floats else expected
            assert read(file, cache="again") == written, file


@pytest.mark.slow
@pytest.mark.requires("datasets")
def test_a_saved_dict_has_only_its_current_splits():
    import datasets

    talks = make_talks()
    a, b = (datasets.Dataset.from_dict({"messages": x}) for x in (talks[:9], talks[9:]))
    datasets.DatasetDict(train=b, old=b).save_to_disk("saved")
    datasets.DatasetDict(train=a, validation=b).save_to_disk("saved")
    datasets.load_from_disk("saved").map(lambda row: {"size": 1})
    tokens = data.load("saved", "chatml")
    assert list_documents(tokens, ["train"]) == read_talks(talks[:9])
    assert list_documents(tokens, ["eval"]) == read_talks(talks[9:])


def test_without_the_extra_a_folder_is_read_and_a_name_is_rejected(monkeypatch):
    monkeypatch.setitem(sys.modules, "datasets", None)
    table, folder = pa.table({"messages": make_talks()}), Path("saved")
    folder.mkdir()
    for name in "data.arrow", "cache-0123456789abcdef.arrow":
        with pa.ipc.new_stream(str(folder / name), table.schema) as stream:
            stream.write_table(table)
    (folder / "dataset_info.json").write_text("{}")
    assert read("saved") == read_talks(make_talks())  # as in `load_dataset`'s cache
    (folder / "state.json").write_text('{"_data_files": [{"filename": "data.arrow"}]}')
    (folder / "README.md").write_text("Notes")
    tokens = data.load("saved", "chatml", cache="again")
    assert list_documents(tokens) == read_talks(make_talks())
    lines = data.describe_corpus(tokens)
    assert any("not part of the saved" in x and "README.md" in x for x in lines)
    (folder / "data.arrow").unlink()
    with pytest.raises(UserError, match=r"data\.arrow is missing"):
        read("saved")
    (folder / "state.json").write_text("{")
    with pytest.raises(UserError, match="corrupt or has an unknown layout"):
        read("saved")
    with pytest.raises(UserError, match="needs the extra datasets"):
        read("someone/talks:en")
    for path in "typo/a.jsonl.gz", "typo/a.bin", "saved/typo", "s3://a/b", "a/*":
        assert not corpora.is_hub_dataset(path)


CARD = """---
configs:
- config_name: en
  data_files:
  - {split: train, path: a.jsonl}
  - {split: validation, path: b.jsonl}
  - {split: unlabeled, path: b.jsonl}
- config_name: de
  data_files:
  - {split: sft, path: b.jsonl}
  - {split: gen, path: a.jsonl}
---
"""


@pytest.fixture
def dataset_hub(mock_hub, monkeypatch):
    """A Hub that `datasets` uses too."""
    import datasets

    url = datasets.config.HUB_DATASETS_URL.replace(
        datasets.config.HF_ENDPOINT, constants.ENDPOINT
    )
    monkeypatch.setattr(datasets.config, "HUB_DATASETS_URL", url)
    monkeypatch.setattr(datasets.config, "HF_ENDPOINT", constants.ENDPOINT)
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr(datasets.config, "USE_PARQUET_EXPORT", False)
    return mock_hub


@pytest.mark.slow
@pytest.mark.requires("datasets")
def test_a_loading_script_is_never_run(dataset_hub, monkeypatch, tmp_path):
    trust = "datasets.config.HF_DATASETS_TRUST_REMOTE_CODE"
    monkeypatch.setattr(trust, True, raising=False)
    monkeypatch.setattr("datasets.config.HF_MODULES_CACHE", tmp_path, raising=False)
    Path("upload").mkdir()
    Path("upload/talks.py").write_text("open('executed', 'w').close()")
    dataset_hub.publish("someone/talks", tmp_path / "upload")
    with pytest.raises(UserError, match="[Dd]ataset script"):
        read("someone/talks")
    assert not Path("executed").exists()


@pytest.mark.slow
@pytest.mark.requires("datasets")
def test_hub_names_select_a_config_and_a_split(dataset_hub, monkeypatch, tmp_path):
    talks, name = make_talks(), "someone/talks"
    write_rows(Path("upload/a.jsonl"), [{"messages": x} for x in talks[:8]])
    write_rows(Path("upload/b.jsonl"), [{"messages": x} for x in talks[8:]])
    Path("upload/README.md").write_text(CARD)
    assert read("upload") == read_talks(talks)  # a copy, whose card is not data
    first = dataset_hub.publish(name, tmp_path / "upload")

    tokens = data.load(f"{name}:en", "chatml")
    assert list_documents(tokens, ["train"]) == read_talks(talks[:8])
    assert list_documents(tokens, ["eval"]) == read_talks(talks[8:])
    other = data.load(f"{name}:de:gen", "chatml", validation=f"{name}:de:sft")
    assert other.content_hash == tokens.content_hash
    assert read(f"{name}:en:train[:3]") == read_talks(talks[:3])
    for wrong, cause in {
        name: "Config name is missing.*'en'",
        f"{name}:fr": "'fr' not found",
        f"{name}:de": "name one of sft, gen",
        f"{name}:en:dev": 'Unknown split "dev"',
        f"{name}@v9:en": "has no revision v9",
        "someone/else": "no such dataset",
    }.items():
        with pytest.raises(UserError, match=cause):
            read(wrong)

    write_rows(Path("upload/a.jsonl"), [{"messages": x} for x in talks[4:8]])
    dataset_hub.publish(name, tmp_path / "upload")
    forget_revisions()
    assert read(f"{name}:en") == read_talks(talks[4:])
    assert read(f"{name}@{first}:en") == read_talks(talks)
    forget_revisions()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setattr(
            constants, "ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}"
        )
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.05)
        assert read(f"{name}:en") == read_talks(talks[4:])
        with pytest.raises(UserError, match="check the network"):
            read(f"{name}:de:gen")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["json", "string", "map", "json content"])
def test_arrow_types_of_messages(kind):
    messages = [message for talk in make_talks() for message in talk]
    if kind == "map":
        cells = pa.array(messages, pa.map_(pa.string(), pa.string()))
    elif kind == "json content":
        contents = pa.array([json.dumps(m["content"]) for m in messages], pa.json_())
        roles = pa.array([m["role"] for m in messages])
        cells = pa.StructArray.from_arrays([roles, contents], ["role", "content"])
    else:
        cells = pa.array(
            map(json.dumps, messages), pa.json_() if kind == "json" else None
        )
    column = pa.ListArray.from_arrays(range(0, len(cells) + 1, 3), cells)
    pq.write_table(pa.table({"messages": column}), "a.parquet", store_schema=False)
    assert read("a.parquet") == read_talks(make_talks())


@pytest.mark.slow
def test_bare_lists_of_messages():
    talks = make_talks()
    Path("all.json").write_text(json.dumps(talks, indent=1))
    for number, talk in enumerate(talks):
        write_rows(Path(f"each/{number}.json"), [talk])
    for corpus in write_rows(Path("lines.jsonl"), talks), "all.json", "each":
        assert read(corpus) == read_talks(talks)
    assert len(read_corpus("each/0.json", text_field="content")) == 3


def test_printed_arrays_are_parsed_or_rejected():
    rng = random.Random(0)
    pieces = [*"'\"\\\n ,:[]{}()u\u00e9", "array(", ", dtype=object", "nan", "..."]

    def make(depth):
        """Returns a value, and the same with arrays for its lists."""
        if not depth:
            text = "".join(rng.choices(pieces, k=rng.randrange(9)))
            return (rng.choice([text, text, -1, 1e-9, True]),) * 2
        items = [make(rng.randrange(depth)) for _ in range(rng.randrange(4))]
        array = np.empty(len(items), object)
        array[:] = [x[1] for x in items]
        return {"k": [x[0] for x in items]}, {"k": array}

    for _ in range(300):
        value, printed = make(3)
        assert (
            parse_cell(str(printed["k"])) == parse_cell(str(value["k"])) == value["k"]
        )
    talk = make_talks()[0]
    for prompt in str(np.array(talk * 400)), str(np.array(talk))[:-9]:
        with pytest.raises(UserError, match="truncated or malformed"):
            layouts.parse_conversation({"prompt": prompt, "completion": "a"})
    with pytest.raises(UserError, match="the JSON type"):
        parse_cell(
            str(np.array([m | {"content": json.dumps(m["content"])} for m in talk]))
        )
    prompt = json.dumps(talk) + " Summarize this."
    assert (
        layouts.parse_conversation({"prompt": prompt, "completion": "a"})[0]["content"]
        == prompt
    )


@pytest.mark.parametrize(
    "cache",
    [
        "local",
        pytest.param(
            "bucket", marks=[pytest.mark.slow, pytest.mark.requires("weed", "obstore")]
        ),
    ],
)
def test_a_conversation_is_parsed_once(monkeypatch, request, cache):
    cache = str(request.getfixturevalue(cache)) if cache == "bucket" else cache
    rows = [{"messages": talk} for talk in make_talks()]
    rows += [{"input_ids": [1, 2], "labels": [-100, 2]}, {"ids": [3]}, {"text": "a"}]
    expected = read(write_rows(Path("text-first.jsonl"), rows[::-1]))
    calls, parse = [], layouts.parse_conversation
    monkeypatch.setattr(
        layouts, "parse_conversation", lambda *x: calls.append(x[0]) or parse(*x)
    )
    assert read(write_rows(Path("a.jsonl"), rows), cache=cache) == expected
    assert calls == rows[:-1]


def test_an_earlier_readers_cache_is_renewed_only_for_conversations():
    talks = write_rows(Path("talks.jsonl"), make_talks())
    texts = write_rows(Path("texts.jsonl"), [{"text": "ab"}] * 3)
    for corpus in talks, texts:
        path = data.prepare(corpus, "chatml") / "meta.json"
        meta = json.loads(path.read_text())
        del meta["reader"]
        path.write_text(json.dumps(meta))
        for keep in False, True:
            tokens = data.load(corpus, "chatml", keep_outdated=keep)
            assert ("reader" in tokens.meta) == (corpus == talks)
