"""Writes the samples of format 9, at the commit of release 0.9.0.

    git clone . CHECKOUT && cd CHECKOUT && git checkout 5a6d7e55
    python3.14 -m venv .venv
    .venv/bin/pip install -e '.[dev,gui,research]' -c constraints/py314.txt
    .venv/bin/python .../tests/promises/write_samples.py .../v9 [SAMPLE ...]
    mkdir EMPTY && cd EMPTY
    CHECKOUT/.venv/bin/python .../tests/promises/read_samples.py .../v9 [SAMPLE ...]

This script writes an archive per sample, each from an empty folder of its own.
`read_samples.py` then records beside each archive what the same commit reads from it.
The writers of earlier formats ran at their own commits, which `test_data.py` lists, and
are in this file's git history. Those of the next format replace the ones here.

The stored files contain the path of CHECKOUT and the host name, so choose neutral ones.
"""

import contextlib
import csv
import functools
import io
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


def write_corpus_file(path: Path, text: str, encoding: str = "utf-8") -> None:
    """Writes a file with a fixed mtime, which is part of the token cache key."""
    path.write_bytes(text.encode(encoding))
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

    def stop(step: int, *_: Any) -> None:
        if step == last_step - 1:  # the next step notices it
            signal.raise_signal(signal.SIGTERM)

    train(config.parse(argv), print, stop)


CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content"
    " + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def write_conversations() -> None:
    """Writes `chats.jsonl`, whose rows and prompts repeat, and are partly long."""
    rng = random.Random(0)

    def draw(role: str, words: int) -> dict[str, str]:
        return {"role": role, "content": " ".join(rng.choices(WORDS, k=words))}

    prompts = [draw("user", 3) for _ in range(30)]
    rows = [[rng.choice(prompts), draw("assistant", 3)] for _ in range(60)]
    rows += rng.choices(rows, k=30)
    for _ in range(10):
        rows.append([rng.choice(prompts), draw("assistant", 80)])
        rows.append([draw(role, 12) for role in ("user", "assistant") * 3])
    rng.shuffle(rows)
    lines = [json.dumps({"messages": row}) + "\n" for row in rows]
    write_corpus_file(Path("chats.jsonl"), "".join(lines))


def write_tokenizer() -> None:
    """Writes `tokenizer`: byte-level BPE with a chat template."""
    from tokenizers import ByteLevelBPETokenizer

    tokenizer = ByteLevelBPETokenizer()
    special = ["<|im_start|>", "<|im_end|>"]
    text = " ".join([*WORDS, "user", "assistant"])
    tokenizer.train_from_iterator([text] * 2, 320, special_tokens=[*special])
    Path("tokenizer").mkdir()
    tokenizer.save("tokenizer/tokenizer.json")
    settings = {"eos_token": special[1], "chat_template": CHATML}
    Path("tokenizer/tokenizer_config.json").write_text(json.dumps(settings))


def write_finetune() -> list[str]:
    """Writes a fine-tuning run on those conversations, stopped in its first epoch."""
    write_corpus()
    write_conversations()
    write_tokenizer()
    flags = "--data.tokenizer=tokenizer", "--model.width=8", "--seq-len=64"
    run(*train_argv("gpt_tiny", "runs/base", *flags, "--optimizer.lr=0.05"))
    run("-m", "jaxlab", "export", "runs/base", "base")
    train_until(read_samples.FINETUNE_ARGV, last_step=3)
    return ["chats.jsonl", "base", "chat_tokens", "runs/finetune"]


def write_lora() -> list[str]:
    """Writes a finished run, and a stopped LoRA run on that run's checkpoint."""
    write_corpus()
    flags = "--optimizer.lr=0.05", "--health.no-monitor", "--loggers=jsonl"
    run(*train_argv("gpt_tiny", "runs/base", *flags))
    train_until(read_samples.LORA_ARGV, last_step=6)
    return ["texts", "runs/base", "runs/lora"]


def draw_documents(count: int) -> list[str]:
    """Returns documents with accents, and with the characters that delimit fields."""
    rng = random.Random(0)
    words = [*WORDS, "größe", "café", "日本", "a,b,", "c;d", '"quoted"', "\n"]
    return [" ".join(rng.choices(words, k=30)) for _ in range(count)]


def write_corpus_run(corpus: str) -> list[str]:
    """Writes a run that stops in mid-epoch; the archive lacks its token cache."""
    train_until(read_samples.make_corpus_argv(corpus), last_step=6)
    return [corpus, "runs/corpus"]


def write_utf16() -> list[str]:
    """Writes a run on UTF-16 files of both byte orders, with Windows' line endings."""
    Path("utf16").mkdir()
    for i, document in enumerate(draw_documents(20)):
        text = "\N{BYTE ORDER MARK}" + document.replace("\n", "\r\n")
        encoding = "utf-16-be" if i % 4 == 0 else "utf-16-le"
        write_corpus_file(Path(f"utf16/{i}.txt"), text, encoding)
    return write_corpus_run("utf16")


def write_semicolons() -> list[str]:
    """Writes a run on a CSV file with `;` as its delimiter, and decimal commas."""
    table = io.StringIO()
    writer = csv.writer(table, delimiter=";")
    writer.writerow(["price", "text"])
    writer.writerows((f"{i},50", text) for i, text in enumerate(draw_documents(20)))
    write_corpus_file(Path("table.csv"), table.getvalue(), "utf-8-sig")
    return write_corpus_run("table.csv")


def write_duplicates() -> list[str]:
    """Writes a run on a folder that has each of its documents three times."""
    Path("copies").mkdir()
    for i, document in enumerate(draw_documents(8) * 3):
        write_corpus_file(Path(f"copies/{i}.txt"), document)
    return write_corpus_run("copies")


def write_replicas(method: str) -> list[str]:
    """Writes a run of four replicas, stopped in the middle of any round."""
    write_corpus()
    train_until(read_samples.make_replicas_argv(method), last_step=13)
    return ["texts", "runs/replicas"]


def write_loops() -> list[str]:
    """Writes the checkpoints of a user's own loop, with each method for replicas."""
    for method in read_samples.REPLICA_FLAGS:
        read_samples.train_replicas(method, steps=13)
    return ["loops"]


def write_island() -> list[str]:
    """Writes the folder of an island in rounds after some, and the rendezvous folder.

    The island is killed, so its lease stays behind. Its partner exits cleanly.
    """
    write_corpus()
    flags = *ENDLESS, "--log-every=200", "--island.inner-steps=100"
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


def write_comparisons() -> list[str]:
    """Writes a repository in which `compare` has found a gain, and then none."""
    from jaxlab.research import verbs

    commit_project()
    subprocess.run([*GIT, "tag", "base"], check=True)
    for tag, factor in (("half", 0.5), ("same", 1.0), ("quarter", 0.25)):
        scale_loss(factor)
        subprocess.run([*GIT, "commit", "--quiet", "--all", "-m", tag], check=True)
        subprocess.run([*GIT, "tag", tag], check=True)
    for head in ("half", "same"):
        verbs.compare("base", head, "project/fit.toml", seeds=2)
    return ["project"]


FORM_PAGE = """<!doctype html>
<title>Sign up</title>
<!-- The scrollbar covers this button, so 0.9.0 does not list it. -->
<div style="height: 40px; overflow: scroll">
  <button style="height: 14px; margin-top: 26px">Help</button>
</div>
<form>
  <label>Name <input name="name" value="Guest"></label>
  <label>Volume <input name="volume" type="range" value="30"></label>
  <div role="slider" tabindex="0" aria-label="Price" aria-valuenow="5">5</div>
  <label>Plan <select name="plan"><option>free<option>basic<option>gold</select></label>
  <button>Save</button>
</form>
"""
FORM_AGENT = '''"""A tiny web agent that types, selects and clicks."""

import os

from jaxlab.config import AdamW, Checkpoint
from jaxlab.rl.config import Cloning, Curation, ElementPolicy, Envs, Objective
from jaxlab.rl.config import RLRun, Rollout
from jaxlab.rl.envs import WebAppEnv, WebProblem

NAMES = "Ada Bo Cyrus Dara Emil Fay Gus Hana".split()


def reset(task, rng):
    """Returns the problem of saving a random name and plan."""
    name = rng.choice(NAMES)
    plan = rng.choice(["basic", "gold"])
    return WebProblem(
        f'Sign up "{name}" for {plan}',
        f"location.search === '?name={name}&volume=30&plan={plan}'",
        [("type", "Name", name), ("select", "Plan", plan), ("click", "Save")],
    )


def make():
    """Returns the environment."""
    return WebAppEnv(os.environ["FORM_URL"], reset, size=(200, 240), exclusive=False)


def config() -> RLRun:
    """Returns the config."""
    optimizer = AdamW(lr=5e-3, weight_decay=0.0)
    return RLRun(
        out="runs/form",
        steps=2,
        groups=2,
        policy=ElementPolicy(text_encoder=None, hidden_size=8),
        cloning=Cloning(updates=300, batch_size=32, episodes=8, optimizer=optimizer),
        envs=Envs(
            id="signup:make",
            tasks=("save",),
            hosts=1,
            slots=1,
            max_steps=6,
            screenshots="none",
            max_actions=12,
        ),
        rollout=Rollout(workers=1, buckets=(1,)),
        curation=Curation(n_max=2, per_task=4, keep_uninformative=True),
        objective=Objective(beta=0.0, replay=4),
        optimizer=AdamW(lr=1e-4, schedule="constant", warmup=1),
        checkpoint=Checkpoint(every=2, keep_last=1),
        loggers=("jsonl",),
        monitor=False,
    )
'''


def write_web_agent() -> list[str]:
    """Writes a form, and an RL run on it with an experience pool and replay."""
    Path("form").mkdir()
    Path("form/index.html").write_text(FORM_PAGE)
    Path("signup.py").write_text(FORM_AGENT)
    with read_samples.serve_folder("form") as url:
        assert start("-m", "jaxlab", "train", "signup.py", FORM_URL=url).wait() == 0
    return ["form", "signup.py", "runs/form"]


WRITERS = {
    "finetune": write_finetune,
    "lora": write_lora,
    "utf16": write_utf16,
    "semicolons": write_semicolons,
    "duplicates": write_duplicates,
    **{x: functools.partial(write_replicas, x) for x in read_samples.REPLICA_FLAGS},
    "loops": write_loops,
    "island": write_island,
    "health": write_restarting_job,
    "tries": write_tries,
    "agents_study": write_agents_study,
    "comparisons": write_comparisons,
    "form": write_web_agent,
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
