"""Writes the samples of format 10, at the commit of release 0.10.0.

    git clone . CHECKOUT && cd CHECKOUT && git checkout 9bd50137
    python3.14 -m venv .venv
    .venv/bin/pip install -e '.[dev,gui,research]' -c constraints/py314.txt
    .venv/bin/python .../tests/promises/write_samples.py .../v10 [SAMPLE ...]
    mkdir EMPTY && cd EMPTY
    CHECKOUT/.venv/bin/python .../tests/promises/read_samples.py .../v10 [SAMPLE ...]

This script writes an archive per sample, each from an empty folder of its own.
`read_samples.py` then records beside each archive what the same commit reads from it.
The writers of earlier formats ran at their own commits, which `test_data.py` lists, and
are in this file's git history. Those of the next format replace the ones here.

The stored files contain the path of CHECKOUT and the host name, so choose neutral ones.
"""

import contextlib
import functools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import read_samples
from read_samples import TINY

WORDS = "def return self value none for in range if else import class yield".split()
ENDLESS = "--steps 1000000 --evaluate.every 0 --optimizer.schedule constant".split()


def start(*argv: str, devices: int = 1, **variables: str) -> subprocess.Popen:
    """Starts Python with these arguments."""
    flags = f"--xla_force_host_platform_device_count={devices}"
    env = {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": flags} | variables
    return subprocess.Popen([sys.executable, *argv], env=os.environ | env)


def run(*argv: str, devices: int = 1, code: int = 0) -> None:
    """Runs Python with these arguments and checks its exit code."""
    assert start(*argv, devices=devices).wait() == code, argv


def train_argv(config: str, out: str, *flags: str) -> list[str]:
    """Returns the command line that trains a tiny language model."""
    return ["-m", "jaxlab", "train", config, "--out", out, *TINY, *flags]


def wait_until(condition: Callable[[], Any], processes: list[subprocess.Popen]) -> None:
    """Polls a condition; fails if one of the processes exits first."""
    while not condition():
        assert all(process.poll() is None for process in processes)
        time.sleep(0.01)


def has_metric(folder: str, tag: str) -> bool:
    """Returns whether a run has logged a metric."""
    path = Path(folder, "metrics.jsonl")
    return path.exists() and tag in path.read_text()


def write_corpus_file(path: Path, text: str) -> None:
    """Writes a file with a fixed mtime, which is part of the token cache key."""
    path.write_text(text)
    os.utime(path, (1.7e9, 1.7e9))


def write_corpus() -> None:
    """Writes the deterministic corpus `texts`."""
    rng = random.Random(0)
    Path("texts").mkdir(exist_ok=True)
    for i in range(20):
        write_corpus_file(Path(f"texts/{i}.txt"), " ".join(rng.choices(WORDS, k=200)))


def train_until(argv: list[str], last_step: int) -> None:
    """Trains with the arguments of `jaxlab train`, until a SIGTERM at `last_step`."""
    from jaxlab import config
    from jaxlab.train import train
    from jaxlab.training.signals import Stopped

    def stop(step: int, *_: Any) -> None:
        if step == last_step - 1:  # the next step notices it
            signal.raise_signal(signal.SIGTERM)

    with contextlib.suppress(Stopped):
        train(config.parse(argv), print, stop)


EOS = "<|end|>"
CHAT_TEMPLATE = (
    "{% for m in messages %}{{ m.role + '\n' + m.content + eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant\n' }}{% endif %}"
)


def draw_message(rng: random.Random, role: str, words: int) -> dict[str, str]:
    """Returns a message of so many words."""
    return {"role": role, "content": " ".join(rng.choices(WORDS, k=words))}


def write_rows(name: str, rows: list[dict[str, Any]]) -> None:
    """Writes a JSONL corpus."""
    write_corpus_file(Path(name), "".join(json.dumps(row) + "\n" for row in rows))


def write_conversations() -> None:
    """Writes `chats.jsonl`, whose rows and prompts repeat, and are partly long."""
    rng = random.Random(0)
    draw = functools.partial(draw_message, rng)
    system = draw("system", 8)
    prompts = [draw("user", 3) for _ in range(60)]
    rows = [[system, rng.choice(prompts), draw("assistant", 3)] for _ in range(100)]
    rows += [[rng.choice(prompts), draw("assistant", 6)] for _ in range(60)]
    rows += rng.choices(rows, k=30)
    for _ in range(10):
        rows.append([draw(role, 6) for role in ("user", "assistant") * 2])
    rows.append([draw("user", 70), draw("assistant", 3)])
    rng.shuffle(rows)
    write_rows("chats.jsonl", [{"messages": row} for row in rows])


def write_pairs() -> None:
    """Writes `pairs.jsonl`, whose chosen answers are the shorter ones."""
    draw = functools.partial(draw_message, random.Random(0))
    rows = [
        {
            "prompt": [draw("user", 4)],
            "chosen": [draw("assistant", 3)],
            "rejected": [draw("assistant", 6)],
        }
        for _ in range(80)
    ]
    write_rows("pairs.jsonl", rows)


def write_tokenizer() -> None:
    """Writes `tokenizer`: byte-level BPE with a chat template."""
    from jaxlab.data import bpe

    text = " ".join(WORDS * 2) + "\n" + "\n".join(["system", "user", "assistant"])
    Path("tokenizer").mkdir()
    trained = bpe.train_tokenizer_json([text] * 2, 340, EOS)
    Path("tokenizer/tokenizer.json").write_text(trained)
    settings = {"eos_token": EOS, "chat_template": CHAT_TEMPLATE}
    Path("tokenizer/tokenizer_config.json").write_text(json.dumps(settings))


def write_base() -> None:
    """Writes `base`, a Hugging Face model with a chat template."""
    write_corpus()
    write_tokenizer()
    flags = "--data.tokenizer=tokenizer", "--model.width=8", "--seq-len=64"
    run(*train_argv("gpt_tiny", "runs/base", *flags, "--optimizer.lr=0.05"))
    run("-m", "jaxlab", "export", "runs/base", "base")


def write_finetune() -> list[str]:
    """Writes a fine-tuning run with shared prefixes, stopped in its first epoch."""
    write_base()
    write_conversations()
    train_until(read_samples.FINETUNE_ARGV, last_step=3)
    return ["chats.jsonl", "base", "chat_tokens", "runs/finetune"]


def write_dpo() -> list[str]:
    """Writes a DPO run with adapters, stopped in its first epoch."""
    write_base()
    write_pairs()
    train_until(read_samples.DPO_ARGV, last_step=2)
    return ["pairs.jsonl", "base", "runs/dpo"]


def write_experts() -> list[str]:
    """Writes a stopped run of four experts, of which each token takes two."""
    write_corpus()
    train_until(read_samples.EXPERTS_ARGV, last_step=6)
    return ["texts", "runs/experts"]


def write_gossip() -> list[str]:
    """Writes steered gossip: a stopped run, and the checkpoint of a user's own loop."""
    write_corpus()
    train_until(read_samples.make_replicas_argv("gossip"), last_step=21)
    read_samples.train_replicas("gossip", steps=21)
    return ["texts", "runs/replicas", "loops"]


def write_island() -> list[str]:
    """Writes an island's folder after some exchanges, and the rendezvous folder.

    The island is killed, so its lease stays behind. Its partner exits cleanly.
    """
    write_corpus()
    flags = *ENDLESS, "--log-every=200", "--island.max-mbit=10"
    flags += "--checkpoint.every=500", "--checkpoint.keep-last=1"

    def start_island(name: str) -> subprocess.Popen:
        argv = train_argv("gpt_islands", f"runs/{name}", *flags)
        return start(*argv, f"--island.name={name}")

    def latest_step() -> int:
        names = (path.name for path in Path("runs/b/checkpoints").glob("*"))
        return max((int(name) for name in names if name.isdecimal()), default=0)

    a = start_island("a")
    wait_until(Path("runs/a/island.json").exists, [a])  # so b gets the second ticket
    b = start_island("b")
    wait_until(lambda: has_metric("runs/b", "island/distance"), [a, b])
    step = latest_step() + 1000  # the next checkpoint may predate the exchange
    wait_until(lambda: latest_step() >= step, [a, b])
    b.kill()
    b.wait()
    a.terminate()
    a.wait()
    return ["texts", "runs/b", "runs/islands"]


RESTARTING_PROGRAM = """import os, pathlib, signal, time
import jax
from jaxlab.health import monitor

jax.distributed.initialize()
faults = pathlib.Path("faults")
count = len(faults.read_text())
if count == 2:
    pathlib.Path("restarting").touch()
    time.sleep(600)
with monitor("runs/supervised/monitor") as health:
    train_step = health.wrap(jax.jit(lambda x: x + 1))
    for step in range(1, 1000):
        health.step(step)
        train_step(0.0)
        time.sleep(0.05)
        if step == 10:
            with health.pause("checkpoint"):
                time.sleep(0.1)
        if step == (35, 15)[count] and jax.process_index() == count:
            faults.write_text("x" * (count + 1))
            os.kill(os.getpid(), signal.SIGKILL)
"""


def write_restarting_job() -> list[str]:
    """Writes the folder of a job as it is during the start-up after a second crash.

    The second attempt has got less far than the first, so it counts as a failure.
    """
    Path("job.py").write_text(RESTARTING_PROGRAM)
    Path("faults").write_text("")
    argv = ["-m", "jaxlab", "supervise", "--local=3", "--sizes", "2", "--"]
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    supervisor = start(*argv, *read_samples.SUPERVISED_COMMAND, PATH=path)
    folder = "runs/supervised/health"
    wait_until(Path("restarting").exists, [supervisor])
    shutil.copytree(folder, "restarting_health")  # a stop would record the job's end
    supervisor.terminate()
    supervisor.wait()
    shutil.rmtree(folder)
    Path("restarting_health").rename(folder)
    return [folder]


LIBRARY = "def loss(x, seed):\n    return x * (1 + seed / 100)\n"
PROJECT = {
    "fit.toml": 'command = "python3 fit.py"\nholdout = "python3 fit.py --rows 20"\n'
    'metric = "loss"\nrows = "rows.json"\nmeasures = ["fit.py"]\n[fields]\nx = 1\n',
    "fit.py": """import argparse, json, pathlib, statistics
from lib import loss

parser = argparse.ArgumentParser()
for flag in ("--x", "--seed", "--rows"):
    parser.add_argument(flag, type=int, default=10)
flags = parser.parse_args()
rows = [loss(flags.x, flags.seed % 7 + row) for row in range(flags.rows)]
pathlib.Path("rows.json").write_text(json.dumps(rows))
pathlib.Path("metrics.json").write_text(json.dumps({"loss": statistics.mean(rows)}))
""",
    "lib.py": LIBRARY,
}
PAPER = """# The loss of a program

## Abstract

We replace $x$ by $x / 2$ in a program's loss.

## Results

{claim:%s}.

![The best loss by attempt.](progress)
"""


GIT = "git -C project -c user.name=A -c user.email=a@localhost".split()


def commit_project() -> None:
    """Writes `project`, a git repository with one commit."""
    Path("project").mkdir()
    for name, text in PROJECT.items():
        Path("project", name).write_text(text)
    subprocess.run([*GIT, "init", "--quiet", "--template="], check=True)
    subprocess.run([*GIT, "add", "."], check=True)
    subprocess.run([*GIT, "commit", "--quiet", "--message=Fit"], check=True)


def scale_loss(factor: float) -> None:
    """Edits the project's code, so that its loss is `factor` times the original."""
    Path("project/lib.py").write_text(LIBRARY.replace("x *", f"{factor} * x *"))


def write_tries() -> list[str]:
    """Writes a study with kept and discarded tries, a confirmation and a paper."""
    from jaxlab.research import verbs

    commit_project()
    study = "studies/git"
    verbs.open(study, "project/fit.toml", "Lower the loss")
    scale_loss(0.5)
    assert verbs.try_(study, "Count half of x.", note="Halving helps.")["kept"]
    assert not verbs.try_(study, "A larger x.", {"x": 3})["kept"]
    scale_loss(2.0)  # this edit stays in the working tree
    assert not verbs.try_(study, "Count x twice.")["kept"]
    assert verbs.confirm(study)["holdout_uses"] == 1
    claim = next(iter(verbs.facts(study)["claims"]))
    result = verbs.paper(study, PAPER % claim)
    assert not result.get("problems"), result
    return ["project", study]


def write_agents_study() -> list[str]:
    """Writes a finished study by the built-in agents, and a stopped one."""
    commit_project()
    read_samples.copy_package()
    argv = ["run", "Does x=1 beat x=3 for fit?"]
    # A file that the question names would be stored with its absolute path.
    argv += ["--option", "seeds=3", 'configs=["project/fit.toml"]']
    for name, budget, code in (("finished", 400, 0), ("stopped", 6, 3)):
        flags = f"--workspace=studies/{name}", f"--budget=turns={budget}"
        process = read_samples.run_research(*argv, *flags)
        assert process.returncode == code, process.stdout
    return ["project", "studies"]


VLM_AGENT = '''"""A tiny VLM agent: behavior cloning, then reinforcement learning."""

from jaxlab.config import AdamW, Checkpoint
from jaxlab.rl.config import Cloning, Curation, Envs, RLRun, Rollout, VLMPolicy


def config() -> RLRun:
    """Returns the config."""
    return RLRun(
        out="runs/vlm",
        steps=2,
        groups=2,
        policy=VLMPolicy(
            max_new_tokens=8,
            layers=1,
            width=16,
            heads=1,
            vision_layers=1,
            vision_width=8,
            vision_heads=1,
            micro_batch_size=8,
        ),
        cloning=Cloning(updates=20, batch_size=8, episodes=8),
        envs=Envs(tasks=("color", "enter"), hosts=1, slots=2, max_steps=4),
        rollout=Rollout(workers=1, buckets=(2,)),
        curation=Curation(n_max=2, per_task=2, keep_uninformative=True),
        optimizer=AdamW(lr=1e-3, schedule="constant", warmup=1),
        checkpoint=Checkpoint(every=2, keep_last=1),
        loggers=("jsonl",),
        monitor=False,
    )
'''


def write_vlm() -> list[str]:
    """Writes the RL run of a vision-language model, with an experience pool."""
    Path("vlm.py").write_text(VLM_AGENT)
    run("-m", "jaxlab", "train", "vlm.py")
    return ["runs/vlm"]


WRITERS = {
    "finetune": write_finetune,
    "dpo": write_dpo,
    "experts": write_experts,
    "gossip": write_gossip,
    "island": write_island,
    "health": write_restarting_job,
    "tries": write_tries,
    "agents_study": write_agents_study,
    "vlm": write_vlm,
}
"""By sample name; each returns the paths to archive."""


def strip_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Removes the user and group from an archive entry."""
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def main(folder: Path, samples: list[str]) -> None:
    """Writes the archives of the given samples, or of all, into `folder`."""
    import jax

    jax.config.update("jax_num_cpu_devices", 8)
    for sample in samples or WRITERS:
        Path(sample).mkdir()
        path = folder / f"{sample}.tar.xz"
        with contextlib.chdir(sample):
            names = WRITERS[sample]()
            with tarfile.open(path, "w:xz", preset=9) as archive:
                for name in names:
                    archive.add(name, filter=strip_owner)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2:])
