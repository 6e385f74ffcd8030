"""The trainer's guarantees, which docs/guarantees.md lists.

A setting takes effect or is rejected. A run that starts can save. No secret reaches a
file or a log. `test_paths.py` and `test_secrets.py` check
the other commands, and real servers.
"""

import dataclasses
import os
import random
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from jaxlab import checkpoint, config, health, training
from jaxlab.checkpoint.manager import check_free_space
from jaxlab.cli import run_command, run_main
from jaxlab.errors import ConfigError, UserError
from jaxlab.system import logs
from jaxlab.system.flatten import flatten_config
from jaxlab.train import train
from jaxlab.training.loggers import open_loggers
from jaxlab.training.run_info import write_run_files
from tests.core.support.pair import Pair
from tests.support.runs import find_files_with, tiny
from tests.support.spellings import SPELLINGS, enter_tree, spell
from tests.training.support.programs import tiny_pair

SECRET = "hunter2"

# ------------------------------------------------------------------ settings


def read_settings(run):
    return flatten_config(config.to_json(run, stored=False))


def draw_other(rng, value):
    if isinstance(value, bool):
        return not value
    if isinstance(value, str):
        return f"{value}x"
    return value + rng.choice([1, 2, 5]) if isinstance(value, int) else rng.random()


@pytest.mark.seeds(0)
def test_flag_reaches_its_field_or_is_rejected(seed):
    rng = random.Random(seed)
    name = rng.choice(["gpt_tiny", "gpt_noloco", "gpt_islands", "finetune_hf"])
    defaults = read_settings(config.load(name))
    scalars = [k for k, v in defaults.items() if isinstance(v, int | float | str)]
    accepted = 0
    for fields in (rng.sample(scalars, 3) for _ in range(6)):
        values = {field: draw_other(rng, defaults[field]) for field in fields}
        flags = [
            f"--{k.replace(*rng.choice(['_-', '__']))}={v}" for k, v in values.items()
        ]
        try:
            settings = read_settings(config.parse([name, *flags]))
        except ConfigError as error:
            assert "\n" not in str(error)
        else:
            assert {field: settings[field] for field in fields} == values
            accepted += 1
    assert accepted
    with pytest.raises(ConfigError):
        config.parse([name, f"--{rng.choice(scalars)}x=1"])


# ------------------------------------------------------------------ saving


def list_steps(folder):
    return sorted(int(x.name) for x in Path(folder).iterdir() if x.name.isdigit())


def test_own_loop_saves_and_resumes_under_every_spelling(tmp_path, monkeypatch):
    target = enter_tree(tmp_path, monkeypatch)
    for step, kind in enumerate(SPELLINGS):
        folder = spell(kind, "checkpoints")
        state, start, save = checkpoint.resume(folder, {"w": np.zeros(2)}, log=len)
        assert start == step == state["w"][0], kind
        save(step + 1, {"w": state["w"] + 1})
        save.wait()
        assert list_steps(target / "checkpoints")[-1] == step + 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", SPELLINGS)
def test_monitor_writes_under_every_spelling(tmp_path, monkeypatch, kind):
    target = enter_tree(tmp_path, monkeypatch)
    with health.monitor(spell(kind, "logs")) as monitor:
        train_step = monitor.wrap(jax.jit(lambda x: x + 1))
        for batch in monitor.iterate(range(3)):
            train_step(batch)
    assert any((target / "logs").iterdir())


def block_with_file(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("")
    return path


def nest_deeply(path):
    """Returns a path that is valid, but leaves no room for a checkpoint's files."""
    limit = os.pathconf("/", "PC_PATH_MAX") - 70
    while len(str(path)) < limit:
        path /= "x" * min(200, limit - len(str(path)))
    return path


UNUSABLE = {
    "a file": block_with_file,
    "below a file": lambda path: block_with_file(path) / "a",
    "a dangling link": lambda path: path.symlink_to("nowhere/a") or path,
    "reserved by TensorStore": lambda path: path / "a.__lock",
    "not UTF-8": lambda path: path / os.fsdecode(b"caf\xe9"),
    "too long": nest_deeply,
}


@pytest.mark.parametrize("kind", UNUSABLE)
def test_folder_that_cannot_take_a_checkpoint_is_rejected_when_opened(tmp_path, kind):
    with pytest.raises(UserError, match=r"^cannot write the checkpoint folder .*$"):
        checkpoint.resume(UNUSABLE[kind](tmp_path / "run"), {"w": np.zeros(2)})


def test_checkpoint_that_exceeds_the_disk_is_rejected(tmp_path):
    with checkpoint.open_checkpoints(tmp_path) as manager:
        check_free_space(manager, {"w": np.zeros(2), "name": "a"})
        with pytest.raises(
            UserError, match="a checkpoint takes 1,000,000,000,000.0 MB"
        ):
            check_free_space(manager, {"w": np.broadcast_to(np.int8(0), 10**18)})
    assert not any(tmp_path.iterdir())


def fail_on_step(*_):
    pytest.fail("the run has trained")


@pytest.mark.slow
@pytest.mark.parametrize("kind", UNUSABLE)
def test_run_that_cannot_save_does_not_train(tmp_path, kind):
    run = tiny(tmp_path, out=str(UNUSABLE[kind](tmp_path / "run")))
    with pytest.raises(UserError, match=r"^cannot write .*$"):
        train(run, None, fail_on_step)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["checkpoints", "config.json/a", "metrics.jsonl/a"])
def test_run_with_an_obstacle_in_its_folder_does_not_train(tmp_path, name):
    block_with_file(tmp_path / "run" / name)
    with pytest.raises(UserError, match=r"^cannot write .*$"):
        train(tiny(tmp_path, model=Pair()), None, fail_on_step)


@pytest.mark.slow
def test_run_on_a_full_disk_does_not_train(tmp_path, monkeypatch):
    block, *_ = os.statvfs(tmp_path)
    full = os.statvfs_result((block, block, 100, 1, 1, 1, 1, 1, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: full)
    with pytest.raises(UserError, match="MB free; free some space"):
        train(tiny(tmp_path), None, fail_on_step)


# ------------------------------------------------------------------ secrets


@dataclasses.dataclass(frozen=True)
class FailingLogger:
    """A user's logger, whose error quotes its URL."""

    url: str

    def build(self, folder):
        raise OSError(f"cannot reach {self.url} now")


def train_with_secret(tmp_path, monkeypatch, url, out, steps):
    monkeypatch.setattr(sys, "argv", ["train.py", f"--url={url}"])
    loggers = ("jsonl", "tensorboard", FailingLogger(url))
    run = tiny_pair(tmp_path, out=out, steps=steps, loggers=loggers)
    assert int(train(run).step) == steps


def test_start_of_a_run_records_no_secret(tmp_path, monkeypatch):
    url = f"https://me:{SECRET}@host/a?token={SECRET}"
    monkeypatch.setattr(sys, "argv", ["train.py", f"--url={url}"])
    run = tiny(tmp_path, loggers=(FailingLogger(url),), sample=config.Sample(url))
    tokens = training.load_tokens(run.data, run.data.corpus)
    program = training.build_program(run, tokens.tokenizer.vocab_size)
    lines = []
    with logs.forward_to(lines.append), training.open_writer(run.out, None) as writer:
        write_run_files(program, tokens, writer, 0)
        open_loggers(run.loggers, Path(run.out))
    assert "https://...@host" in lines[0] and SECRET not in lines[0]
    assert len(find_files_with("https://...@host", tmp_path)) == 3
    assert not find_files_with(SECRET, tmp_path)


@pytest.mark.slow
def test_run_saves_and_keeps_no_secret(tmp_path, monkeypatch, capfd):
    target = enter_tree(tmp_path, monkeypatch)
    url = f"https://me:{SECRET}@host/a?token={SECRET}"
    train_with_secret(tmp_path, monkeypatch, url, spell("parent", "run"), steps=6)
    output = "".join(capfd.readouterr())
    assert list_steps(target / "run/checkpoints")[-1] == 6
    assert "https://...@host" in output and SECRET not in output
    assert not find_files_with(SECRET, tmp_path)


@pytest.mark.slow
@pytest.mark.seeds(0)
def test_run_resumes_with_any_spelling_and_secret(tmp_path, monkeypatch, capfd, seed):
    rng = random.Random(seed)
    target = enter_tree(tmp_path, monkeypatch)
    forms = ["redis://:{}@h", "postgresql://me:{}@h/db", "http://h/?a=1&api_key={}"]
    form = rng.choice(forms)
    for steps in (2, 4):
        url = form.format(f"{rng.random()}{rng.choice('@/:!%')}{SECRET}")
        out = spell(rng.choice(SPELLINGS), "run")
        train_with_secret(tmp_path, monkeypatch, url, out, steps)
    output = "".join(capfd.readouterr())
    assert list_steps(target / "run/checkpoints") == [2, 4]
    assert "restored from step 2" in output and SECRET not in output
    assert not find_files_with(SECRET, tmp_path)


def test_dry_run_prints_no_secret(tmp_path, capsys):
    corpus = block_with_file(tmp_path / "a.txt")
    flags = f"--data.corpus={corpus}", f"--island.rendezvous=redis://:{SECRET}@host"
    run_command(["train", "gpt_islands", *flags, "--dry-run"])
    assert '"where": "redis://...@host"' in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "data {}",
        "data stdlib --tokenizer {}",
        "train {}",
        "train gpt_tiny --out {}",
        "train gpt_tiny --steps {}",
        "train gui_pix --store {}",
        "generate {}",
        "eval {}",
        "analyze {}",
        "islands status {}",
        "islands relay --address {}",
        "supervise status {}",
        "research resume {}",
    ],
)
def test_rejected_url_is_not_quoted_with_its_secret(
    command, tmp_path, monkeypatch, capfd
):
    monkeypatch.chdir(tmp_path)
    for url in (
        f"https://me:{SECRET}@127.0.0.1/a",
        f"https://127.0.0.1/a?token={SECRET}",
    ):
        with pytest.raises(SystemExit) as caught:
            run_main(run_command, [*command.format(url).split(), "--debug"])
        assert caught.value.code and SECRET not in "".join(capfd.readouterr())
