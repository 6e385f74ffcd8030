"""A run knows its base model, its corpus and its length in epochs."""

import dataclasses
import json
import math
import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants

from jaxlab import config, data
from jaxlab.data import hub
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import hf
from jaxlab.train import train
from jaxlab.training import load_tokens, resume
from jaxlab.training.inputs import provenance
from tests.models.support.gpt import make_model
from tests.support.runs import metrics, tiny, write_corpus

NAME, FIRST, SECOND = "someone/tiny", "1" * 40, "2" * 40
REPOSITORY = Path("hub/models--someone--tiny")


def use_project(patch, folder):
    """Changes to a folder, whose Hub cache is used offline."""
    patch.chdir(folder)
    patch.setattr(constants, "HF_HUB_CACHE", str(folder / "hub"))
    patch.setattr(constants, "HF_HUB_OFFLINE", True)
    hub._find_commit.cache_clear()


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A folder and the config of a run in it: one epoch from a Hub model."""
    folder = tmp_path_factory.mktemp("project")
    with pytest.MonkeyPatch.context() as patch:
        use_project(patch, folder)
        run = tiny(
            Path(),
            epochs=1.0,
            batch_size=72,
            seq_len=64,
            init=config.Init(NAME),
            optimizer=config.AdamW(warmup=0),
            evaluate=config.Evaluate(every=0, batches=1),
            checkpoint=config.Checkpoint(every=0),
            # On a loaded machine, the monitor could add a warning of its own.
            health=config.Health(monitor=False, sdc_check_every=0),
        )
        model = run.model.resolved(257)
        for seed, commit in enumerate((FIRST, SECOND)):
            hf.save(REPOSITORY / "snapshots" / commit, *make_model(model, seed))
        (REPOSITORY / "refs").mkdir()
        (REPOSITORY / "refs/main").write_text(FIRST)
        train(run, None)
        (REPOSITORY / "refs/main").write_text(SECOND)
    return folder, run


@pytest.fixture
def run(original, tmp_path, monkeypatch):
    """The same run in a copy of its folder; the Hub's main has moved on since."""
    use_project(monkeypatch, shutil.copytree(original[0], tmp_path / "project"))
    return original[1]


def with_data(run, **fields):
    return dataclasses.replace(run, data=dataclasses.replace(run.data, **fields))


def read_files(folder):
    paths = (path for path in Path(folder).rglob("*") if path.is_file())
    return {path: path.read_bytes() for path in paths if path.name != "lock"}


@pytest.mark.slow
def test_epochs_set_the_steps_and_can_be_raised(run, capsys):
    tokens = load_tokens(run.data, run.data.corpus)
    sequences = data.count_sequences(tokens, run.seq_len, run.data.overlong)
    steps, rows = math.ceil(sequences / run.batch_size), metrics(run.out)
    assert sequences % run.batch_size and max(rows) == steps > 1
    assert rows[1]["train/epoch"] == run.batch_size / sequences
    assert rows[steps]["train/epoch"] == 1
    schedule = run.optimizer.learning_rate(steps)
    assert rows[steps]["train/learning_rate"] == pytest.approx(schedule(steps - 1))
    train(run)
    assert "raise --epochs" in capsys.readouterr().out

    train(dataclasses.replace(run, epochs=2.0))
    rows = metrics(run.out)
    assert rows[max(rows)]["train/epoch"] == 2
    targets = sum(row["train/loss_tokens"] for row in rows.values())
    assert targets == 2 * (len(tokens.train) - 1)
    assert config.load("run/config.json").init == config.Init(NAME, FIRST)
    assert "warning" not in capsys.readouterr().err


def test_epochs_follow_a_changed_batch_size(tmp_path):
    run = config.Run(out=str(tmp_path), batch_size=8, steps=13)
    assert resume.count_steps(run, 0, 100) == 13
    resume.stream_offset(run, 0, 100)
    assert resume.count_steps(run, 5, 100) == resume.count_steps(run, 13, 100) == 13
    assert resume.count_steps(dataclasses.replace(run, batch_size=4), 5, 100) == 5 + 15


@pytest.mark.parametrize("epochs", [0.0, -1.0, math.nan, math.inf])
def test_epochs_must_be_positive(tmp_path, epochs):
    with pytest.raises(ConfigError, match="positive"):
        train(config.Run(out=str(tmp_path), epochs=epochs))


@pytest.mark.slow
@pytest.mark.parametrize("epochs", [1.0, 3.0], ids=["finished", "unfinished"])
def test_another_base_or_corpus_is_rejected_before_anything_is_written(run, epochs):
    run, before = dataclasses.replace(run, epochs=epochs), read_files(run.out)
    with pytest.raises(UserError, match=f"from {NAME}@{FIRST}, .* is {NAME}@main"):
        train(dataclasses.replace(run, init=config.Init(NAME, "main")), None)
    write_corpus(Path("other"), documents=20)
    with pytest.raises(UserError, match="corpus corpus, .* is other; .*allow-change"):
        train(with_data(run, corpus="other"), None)
    assert read_files(run.out) == before


@pytest.mark.slow
def test_changed_data_gets_a_warning_and_moved_data_does_not(run, capsys):
    shutil.copytree("corpus", "moved")
    train(with_data(run, corpus="moved"))
    assert "warning" not in capsys.readouterr().err
    Path("corpus/0.txt").unlink()
    with pytest.raises(UserError, match="has finished, and corpus is not what"):
        train(run)
    train(dataclasses.replace(run, epochs=2.0))
    assert "on corpus, whose tokens have changed" in capsys.readouterr().err
    Path("corpus").rename("other")
    Path("other/1.txt").unlink()
    run = dataclasses.replace(run, epochs=3.0)
    train(with_data(run, corpus="other", allow_change=True))
    assert "on corpus, not other" in capsys.readouterr().err


def record_inputs(run):
    tokens = load_tokens(run.data, run.data.corpus)
    corpus = provenance.Input(run.data.corpus, tokens.content_hash)
    split = provenance.identify_split(tokens)
    return provenance.Provenance(provenance.Input("", ""), corpus, split=split)


ROWS = [json.dumps({"text": f"Row {n}"}) + "\n" for n in range(100)]
TEXTS = {f"{n}.txt": f"Text {n}" for n in range(40)}
SPLIT_FILES = {"train.jsonl": ROWS[:80], "val.jsonl": ROWS[80:90]}


@pytest.mark.parametrize(
    "release, files, changed, moves_rows",
    [
        ("0.10", {"a.jsonl": ROWS[:80]}, {"a.jsonl": ROWS[:10:-1]}, False),
        ("0.10", {"a.txt": ROWS[:80]}, {"a.txt": ROWS}, True),
        ("0.10", {"a.jsonl": ROWS}, {"val.jsonl": ROWS[:30]}, True),
        ("0.10", SPLIT_FILES, {"train.jsonl": ROWS[:70]}, False),
        ("0.10", SPLIT_FILES, {"val.jsonl": ROWS[80:]}, False),
        ("0.10", SPLIT_FILES, {"val.jsonl": ROWS[70:90]}, True),
        ("0.9", {"a.jsonl": ROWS[1:]}, {"a.jsonl": ROWS}, True),
        ("0.9", TEXTS, {"new.txt": "More"}, False),
    ],
)
def test_a_change_that_may_move_rows_across_the_split_is_refused(
    tmp_path, release, files, changed, moves_rows
):
    def write(contents):
        for name, lines in contents.items():
            (tmp_path / "corpus" / name).write_text("".join(lines))

    (tmp_path / "corpus").mkdir()
    run = config.Run(str(tmp_path), data=config.Data(str(tmp_path / "corpus")))
    run = with_data(run, cache=str(tmp_path), eval_fraction=0.2, release=release)
    run = dataclasses.replace(run, checkpoint=config.Checkpoint(keep_best=0))
    write(files)
    before = record_inputs(run)
    if release == "0.9":  # which recorded no split
        before = before._replace(split=provenance.Split())
    config.save(run, tmp_path / "config.json")
    provenance.check_resume(run, before, record_inputs(run), 5)
    write(changed)
    now = record_inputs(run)
    if moves_rows:
        with pytest.raises(UserError, match="rows may move .* undo the change"):
            provenance.check_resume(run, before, now, 5)
    provenance.check_resume(with_data(run, allow_change=moves_rows), before, now, 5)


def test_best_checkpoint_is_not_chosen_by_losses_on_different_rows(tmp_path):
    corpus = tmp_path / "corpus"
    corpus.mkdir()
    for name, lines in SPLIT_FILES.items():
        (corpus / name).write_text("".join(lines))
    options = config.Data(str(corpus), cache=str(tmp_path))
    run = config.Run(str(tmp_path), data=options)
    config.save(run, tmp_path / "config.json")
    before = record_inputs(run)
    (corpus / "train.jsonl").write_text("".join(ROWS[:70]))
    before = provenance.check_resume(run, before, record_inputs(run), 5)
    (corpus / "val.jsonl").write_text("".join(ROWS[80:]))
    now = record_inputs(run)
    with pytest.raises(UserError, match="held-out rows .* --data.allow-change"):
        provenance.check_resume(run, before, now, 5)
    before = provenance.check_resume(with_data(run, allow_change=True), before, now, 5)
    assert provenance.check_resume(run, before, now, 6) == now


@pytest.mark.slow
def test_saved_config_works_from_any_directory(original, run, tmp_path, monkeypatch):
    folder = original[0]
    copied = config.load("run/config.json")  # has all that it needs here
    assert (copied.out, copied.data.corpus) == ("run", "corpus")
    monkeypatch.chdir(tmp_path)
    Path("corpus").mkdir()  # not the run's
    saved = config.load(folder / "run/config.json")
    assert (saved.out, saved.data.corpus) == (f"{folder}/run", f"{folder}/corpus")
    assert (saved.init.path, saved.data.tokenizer) == (NAME, "bytes")


def test_released_run_keeps_its_batches_and_is_compared_by_name(tmp_path, caplog):
    run = config.Run(out=str(tmp_path), data=config.Data("a.jsonl"))
    tree = config.to_json(run)
    del tree["data"]["overlong"]
    (tmp_path / "config.json").write_text(json.dumps(tree))
    (tmp_path / "checkpoints/5").mkdir(parents=True)
    now = provenance.Provenance(provenance.Input("", ""), provenance.Input("b", "1"))
    for _ in range(2):  # the second time from its own record
        before = provenance.read_provenance(run.out)
        assert provenance.pin_inputs(run, before).data.overlong == "split"
        inputs = provenance.check_resume(run, before, now, 5)
        provenance.write_provenance(run.out, inputs)
    (message,) = caplog.messages
    assert "trained on a.jsonl, not b" in message
    (tmp_path / provenance.INPUTS_FILE).write_text("{")
    with pytest.raises(UserError, match="delete it to resume"):
        provenance.read_provenance(run.out)
