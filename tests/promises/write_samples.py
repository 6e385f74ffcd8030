"""Writes samples of the stored formats, using the checked-out version of jaxlab.

    git clone . CHECKOUT && cd CHECKOUT && git checkout COMMIT
    python3.11 -m venv .venv
    .venv/bin/pip install -e '.[dev,gui,research]' -c constraints/py311.txt
    .venv/bin/python .../tests/promises/write_samples.py FOLDER [SAMPLE ...]
    mkdir EMPTY && cd EMPTY
    CHECKOUT/.venv/bin/python .../tests/promises/read_samples.py FOLDER [SAMPLE ...]

FOLDER is named after the release: v1 (commit 85003c3), v2 (c4eba03), v3 (b4d7005),
v4 (bc19d50), v5 (05fd7a6), v6 (090eb897), v7 (88865647) or v8 (3fac2711). This script
writes an archive per sample into it. Samples on PostgreSQL need the extra `cluster`.
`PYTHONPATH=CHECKOUT` gives both scripts its `tests.support`.
`read_samples.py` then records beside each archive what the same commit reads from it.
Both scripts must run at those commits, so they import jaxlab by the names it had there.

The stored files contain the path of CHECKOUT and the host name. Choose a neutral path,
and set the host name to localhost under `unshare -u`. Remove the samples' files from
CHECKOUT before reading, so that no stored path finds them.
"""

import contextlib
import functools
import json
import os
import random
import shutil
import signal
import socket
import string
import struct
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

WORDS = "def return self value none for in range if else import class yield".split()
# About 1,000 parameters on 20 kB of text: trains in seconds.
TINY = """--steps 60 --batch 8 --length 16 --log-every 20 --sample.tokens 8
 --model.layers 1 --model.width 4 --model.heads 2 --model.kv-heads 1 --model.mlp 8
 --evaluate.every 30 --evaluate.batches 2 --checkpoint.every 0
 --data.corpus texts --data.cache tokens --data.eval-fraction 0.2""".split()
ENDLESS = "--steps 1000000 --evaluate.every 0 --optimizer.schedule constant".split()
SNAPSHOTS = [*ENDLESS, "--checkpoint.snapshot-seconds=0.2"]


def start(*argv: str, devices: int = 1, **variables: str) -> subprocess.Popen:
    """Starts a script of the checkout."""
    flags = f"--xla_force_host_platform_device_count={devices}"
    env = {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": flags} | variables
    return subprocess.Popen([sys.executable, *argv], env=os.environ | env)


def run(*argv: str, devices: int = 1, code: int = 0) -> None:
    """Runs a script of the checkout and checks its exit code."""
    assert start(*argv, devices=devices).wait() == code, argv


def start_pair(*argv: str) -> list[subprocess.Popen]:
    """Starts a job of two processes, whose HOST variables are host0 and host1."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    argv += ("--distributed.coordinator", address, "--distributed.processes=2")
    return [start(*argv, f"--distributed.index={i}", HOST=f"host{i}") for i in (0, 1)]


def train_argv(config: str, out: str, *flags: str) -> list[str]:
    """Returns the command line that trains a tiny language model."""
    return ["scripts/train.py", f"configs/{config}.py", "--out", out, *TINY, *flags]


def wait_until(condition: Callable[[], Any], processes: list[subprocess.Popen]) -> None:
    """Polls a condition; fails if one of the processes exits first."""
    while not condition():
        assert all(process.poll() is None for process in processes)
        time.sleep(0.01)


def kill_after(pattern: str, count: int, processes: list[subprocess.Popen]) -> None:
    """Kills the processes once `count` files match `pattern`."""
    wait_until(lambda: len(list(Path().glob(pattern))) >= count, processes)
    for process in processes:
        process.send_signal(signal.SIGKILL)
    for process in processes:
        process.wait()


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


def write_text() -> list[str]:
    """Writes byte-level, BPE and NoLoCo runs, token files, and exported weights."""
    write_corpus()
    longer = "--steps=300", "--batch=16"  # enough to generate a word
    flags = *longer, "--optimizer.lr=0.05"
    ema = "--ema=0.9", "--checkpoint.every=150"
    run(*train_argv("gpt_tiny", "runs/bytes", *flags, *ema))
    run(*train_argv("gpt_tiny", "runs/bpe", *flags, "--data.tokenizer=bpe:300"))
    flags = *longer, "--optimizer.inner.lr=0.02", "--mesh.replica=2"
    run(*train_argv("gpt_noloco", "runs/replicas", *flags), devices=2)
    from jaxlab import program
    from jaxlab.models import hf

    trained = program.load("runs/bytes")
    hf.save("exported", trained.model, trained.params, trained.tokenizer, context=16)
    return ["texts", "tokens", "runs/bytes", "runs/bpe", "runs/replicas", "exported"]


def write_snapshots() -> list[str]:
    """Writes killed runs, with snapshots in the run folder and on two hosts' disks."""
    write_corpus()
    single = start(*train_argv("gpt_tiny", "runs/killed", *SNAPSHOTS))
    kill_after("runs/killed/checkpoints/snapshots/*.snapshot", 2, [single])
    argv = train_argv("gpt_tiny", "runs/lost", *SNAPSHOTS, "--mesh.fsdp=2")
    argv += ["--checkpoint.snapshot-folder=disks/$HOST"]
    kill_after("disks/*/*/*.snapshot", 4, start_pair(*argv))
    return ["texts", "runs/killed", "runs/lost", "disks"]


AGENT = '''"""A tiny GUI agent: behavior cloning, then reinforcement learning."""

from jaxlab.config import Checkpoint
from jaxlab.optimizers import AdamW
from jaxlab.rl.config import Cloning, Curation, Envs, GuiPolicy, RLRun, Rollout


def config() -> RLRun:
    """The run."""
    return RLRun(
        out="runs/agent",
        steps=2,
        groups=2,
        policy=GuiPolicy(cell=16, stride=8, patch=8, features=4, width=4, heads=1),
        cloning=Cloning(updates=20, batch=8, episodes=8),
        envs=Envs(tasks=("color", "click"), hosts=1, slots=2, max_steps=2),
        rollout=Rollout(workers=1, buckets=(1,)),
        curation=Curation(n_max=2, per_task=2, keep_uninformative=True),
        optimizer=AdamW(lr=1e-3, schedule="constant", warmup=1),
        checkpoint=Checkpoint(every=2, keep_last=1),
    )
'''


def write_agent() -> list[str]:
    """Writes an RL run: trajectory store, weights, checkpoint, and an evaluation."""
    Path("agent.py").write_text(AGENT)
    run("scripts/train.py", "agent.py")
    run("scripts/eval.py", "runs/agent", "--seeds", "1000000:1000004")
    return ["runs/agent"]


def write_health() -> list[str]:
    """Writes the folder of a supervisor whose job has finished."""
    write_corpus()
    command = train_argv("gpt_tiny", "runs/supervised", "--health.plan-mesh")
    run("scripts/supervise.py", "--local=2", "--", sys.executable, *command)
    return ["runs/supervised/health"]


ARM = """{"seed": 0, "steps": 3, "level": %s, "shared": 0.05, "noise": 0.01,
"seconds": 0.0, "salt": "a", "diverge": 0, "crash": 0, "model": {"vocab": null}}"""


def write_study_configs() -> None:
    """Writes the configs of the arms of `write_study`, which its archive lacks."""
    for name, level in (("a", 2.0), ("b", 1.5)):
        Path(f"{name}.py").write_text(f'"""{ARM % level}"""\n')


def write_study() -> list[str]:
    """Writes a finished study, and one that builds on it and ran out of budget."""
    write_study_configs()
    argv = ["scripts/research.py", "run", "Is b better than a?", "--metric=eval/loss"]
    argv += ["--option", "trainer=tests/fake_trainer.py", 'configs=["a.py", "b.py"]']
    run(*argv, "--workspace=studies/first", "--budget=runs=60")
    argv += ["--workspace=studies/second", "--past=studies/first"]
    run(*argv, "--budget=runs=60,turns=17", code=3)
    return ["studies"]


CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content"
    " + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def write_conversations(count: int = 40) -> None:
    """Writes `chats.jsonl`, and `tokenizer`: byte-level BPE with a chat template."""
    from tokenizers import ByteLevelBPETokenizer

    rng = random.Random(0)
    roles = "system", "user", "assistant", "user", "assistant"
    lines = []
    for i in range(count):
        messages = [
            {"role": role, "content": " ".join(rng.choices(WORDS, k=3))}
            for role in roles[i % 2 : 3 if i % 3 else 5]
        ]
        lines.append(json.dumps({"messages": messages}) + "\n")
    write_corpus_file(Path("chats.jsonl"), "".join(lines))
    tokenizer = ByteLevelBPETokenizer()
    special = ["<|im_start|>", "<|im_end|>"]
    text = " ".join([*WORDS, *roles])
    tokenizer.train_from_iterator([text] * 2, 320, special_tokens=[*special])
    Path("tokenizer").mkdir(exist_ok=True)
    tokenizer.save("tokenizer/tokenizer.json")
    settings = {"eos_token": special[1], "chat_template": CHATML}
    Path("tokenizer/tokenizer_config.json").write_text(json.dumps(settings))


def write_chat() -> list[str]:
    """Writes the token files of conversations, with their loss mask."""
    from jaxlab import data

    write_conversations()
    data.prepare("chats.jsonl", "tokenizer", eval_fraction=0.2, cache="chat_tokens")
    return ["chats.jsonl", "tokenizer", "chat_tokens"]


def write_lora() -> list[str]:
    """Writes a Hugging Face folder, and a LoRA run on conversations based on it."""
    write_corpus()
    write_conversations()
    flags = "--data.tokenizer=tokenizer", "--model.width=8", "--length=64"
    run(*train_argv("gpt_tiny", "runs/base", *flags, "--optimizer.lr=0.05"))
    run("-m", "jaxlab", "export", "runs/base", "base")
    flags = """--out runs/lora --init.path base --lora.rank 2 --optimizer.lr 0.01
     --model.dtype float32 --steps 40 --batch 8 --length 64 --log-every 20
     --sample.tokens 8 --evaluate.every 20 --evaluate.batches 2 --checkpoint.every 0
     --data.corpus chats.jsonl --data.cache tokens --data.eval-fraction 0.2""".split()
    run("scripts/train.py", "configs/finetune_hf.py", *flags)
    return ["chats.jsonl", "base", "runs/lora"]


def write_island(*island_flags: str, resumes: int = 0) -> list[str]:
    """Writes an island's run folder after some exchanges, and the rendezvous folder.

    The island is killed, and again after each of its `resumes`, so its lease stays
    behind. Its partner exits cleanly.
    """
    write_corpus()
    flags = *ENDLESS, "--log-every=200", *island_flags
    flags += "--checkpoint.every=500", "--checkpoint.keep-last=1"

    def start_island(name: str) -> subprocess.Popen:
        argv = train_argv("gpt_islands", f"runs/{name}", *flags)
        return start(*argv, f"--island.name={name}")

    def latest_step() -> int:
        names = (path.name for path in Path("runs/b/checkpoints").glob("*"))
        return max((int(name) for name in names if name.isdecimal()), default=0)

    a = start_island("a")
    wait_until(Path("runs/a/island.json").exists, [a])  # so b gets the second ticket
    for _ in range(1 + resumes):
        b = start_island("b")
        wait_until(lambda: has_metric("runs/b", "island/distance"), [a, b])
        step = latest_step() + 1000  # the next checkpoint may predate the exchange
        wait_until(lambda step=step: latest_step() >= step, [a, b])
        b.kill()
        b.wait()
    a.terminate()
    a.wait()
    return ["texts", "runs/b", "runs/islands"]


def write_cloning() -> list[str]:
    """Writes two RL runs: one finished, one interrupted during behavior cloning."""
    Path("agent.py").write_text(AGENT)
    argv = "scripts/train.py", "agent.py", "--cloning.entropy=0.01"
    run(*argv, "--out=runs/finished")
    flags = "--out=runs/interrupted", "--cloning.updates=200", "--steps=1"
    process = start(*argv, *flags)
    wait_until(lambda: has_metric("runs/interrupted", "imitation/loss"), [process])
    process.terminate()
    process.wait()
    assert list(Path("runs/interrupted/imitation").glob("state-*/[0-9]*"))
    return ["runs/finished", "runs/interrupted"]


PROJECT = {
    "fit.toml": f'command = "{sys.executable} fit.py"\nmetric = "loss"\n'
    'measures = ["fit.py"]\n[fields]\nx = 1\n',
    "fit.py": "import json, sys\nfrom lib import loss\n"
    "value = loss(int(sys.argv[2]), int(sys.argv[4]))\n"
    "with open('metrics.json', 'w') as file:\n    json.dump({'loss': value}, file)\n",
    "lib.py": "def loss(x, seed):\n    return x * (1 + seed / 100)\n",
    "pytest.ini": "[pytest]\n",
    "test_lib.py": "from lib import loss\n\n\n"
    "def test_sign():\n    assert loss(1, 1) > 0\n",
}


def write_project() -> None:
    """Writes `project`, a git checkout of a program that reports a loss."""
    Path("project").mkdir()
    for name, text in PROJECT.items():
        Path("project", name).write_text(text)
    subprocess.run(["git", "init", "--quiet", "project"], check=True)


def run_patch_experiment(view: Any) -> Any:
    """Returns the experiment agent's next call: read, patch, plan, run, finish."""
    assert all(call.status == "ok" for call in view.done), view.done[-1]
    config = "project/fit.toml"
    if not view.last("read_code"):
        return view.call("read_code", path="lib.py", of=config)
    if not (patch := view.last("propose_patch")):
        return view.call(
            "propose_patch",
            why="The loss counts half of x.",
            tests=["test_lib.py"],
            edits=[{"file": "lib.py", "old": "x *", "new": "x / 2 *"}],
            of=config,
        )
    if not (plan := view.last("propose_plan")):
        arms = {"patched": {"patch": patch.data["patch"]}, "original": {}}
        weights = {"patched": 1, "original": -1}
        return view.call(
            "propose_plan",
            metric="loss",
            direction="lower",
            arms=[
                {"name": name, "config": config, "overrides": overrides}
                for name, overrides in arms.items()
            ],
            seeds=[1, 2, 3],
            comparisons=[{"name": "patched_vs_original", "weights": weights}],
        )
    if not view.last("run_plan"):
        return view.call("run_plan", plan=plan.data["plan"])
    return view.finish("The plan has run.", view.refs("run"))


def build_scripted_agents(idea: str, run_experiment: Callable[[Any], Any]) -> Any:
    """Returns a registry whose agents take one experiment to a reviewed paper."""
    from jaxlab.research import parts, rules

    def manage(view: Any) -> Any:
        """Delegates to each agent in turn, without parsing the question."""
        if len(view.done) == len(rules.TASKS):
            return view.finish("The paper is compiled and reviewed.")
        agent, task = rules.TASKS[len(view.done)]
        return view.call("delegate", agent=agent, task=task)

    registry = parts.builtin_parts()
    registry.rule("manager", manage)
    registry.rule("ideation", lambda view: view.finish(idea))
    registry.rule("experiment", run_experiment)
    return registry


def write_patch_study() -> list[str]:
    """Writes a project, and a finished study of it with a code patch as one arm."""
    from jaxlab.research import study

    write_project()
    registry = build_scripted_agents("Compare with a patch.", run_patch_experiment)
    options = {"allow_code": True, "configs": ["project/fit.toml"], "parallel": 1}
    question = "Does halving x in the code lower the loss?"
    ending = study.run(question, "studies/patch", options=options, parts=registry)
    assert ending.code == 0, ending
    return [*(f"project/{name}" for name in PROJECT), "studies/patch"]


def write_noloco() -> list[str]:
    """Writes llm.c shards, and a sharded NoLoCo run on them that ends mid-round."""
    rng = random.Random(0)
    Path("shards").mkdir()
    for name in ("train_000", "train_001", "val_000"):
        ids = " ".join(rng.choices(WORDS, k=400)).encode()
        header = struct.pack("<3i", 20240520, 1, len(ids)).ljust(1024, b"\0")
        body = struct.pack(f"<{len(ids)}H", *ids)
        Path(f"shards/words_{name}.bin").write_bytes(header + body)
    flags = "--mesh.replica=2", "--mesh.fsdp=2", "--optimizer.inner-steps=25"
    flags += "--data.corpus=shards", "--data.tokenizer=bytes"
    run(*train_argv("gpt_noloco", "runs/noloco", *flags), devices=4)
    return ["shards", "runs/noloco"]


@contextlib.contextmanager
def capture_bucket(folder: str) -> Iterator[str]:
    """Yields a URL on a new S3 server, and then copies its objects into `folder`."""
    from obstore.store import S3Store

    from tests.support import s3_server

    url = f"s3://{s3_server.BUCKET}/{folder}"
    with s3_server.server() as s3, mock.patch.dict(os.environ, s3.environment):
        yield url
        store = S3Store.from_url(url, client_options={"allow_http": True})
        for entry in store.list().collect():
            path = Path(folder, entry["path"])
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(store.get(entry["path"]).bytes())


def write_bucket(folder: str) -> list[str]:
    """Writes the objects of a run with an EMA and two checkpoints, and its tokens."""
    write_corpus()
    with capture_bucket(folder) as url:
        flags = f"--data.cache={url}/tokens", "--ema=0.9", "--checkpoint.every=30"
        run(*train_argv("gpt_tiny", f"{url}/run", *flags))
    return ["texts", folder]


def write_token_parts() -> list[str]:
    """Writes conversations' token files as a bucket holds them, in two parts."""
    from jaxlab import data

    write_conversations()
    lines = Path("chats.jsonl").read_text().splitlines(keepends=True)
    Path("chats").mkdir()
    for i in (0, 1):
        write_corpus_file(Path(f"chats/{i}.jsonl"), "".join(lines[i::2]))
    small_parts = mock.patch("jaxlab.data.token_files.job._PART_BYTES", 1000)
    with capture_bucket("token_parts") as url, small_parts:
        data.prepare("chats", "tokenizer", eval_fraction=0.2, cache=url)
    return ["token_parts"]


PAPER = """# The loss of a program

## Abstract

We replace $x$ by $x / 2$ in a program's loss.

## Results

{claim:%s}.

![The best loss by attempt.](progress)
"""


def write_verbs_study() -> list[str]:
    """Writes a study led by verbs: a kept edit, a discarded setting, and a paper."""
    from jaxlab.research import verbs

    write_project()
    study = "studies/verbs"
    verbs.open(study, "project/fit.toml", "Lower the loss")
    Path("project/lib.py").write_text(PROJECT["lib.py"].replace("x *", "x / 2 *"))
    assert verbs.try_(study, "Count half of x.", note="Halving helps.")["kept"]
    assert not verbs.try_(study, "A larger x.", {"x": 3})["kept"]
    verbs.confirm(study)
    claim = next(iter(verbs.facts(study)["claims"]))
    result = verbs.paper(study, PAPER % claim)
    assert not result.get("problems"), result
    return [*(f"project/{name}" for name in PROJECT), study]


def write_two_processes() -> list[str]:
    """Writes a sharded run of two processes: checkpoints, and then newer snapshots."""
    write_corpus()
    flags = "--mesh.fsdp=2", "--ema=0.9", "--optimizer.schedule=constant"
    argv = train_argv("gpt_tiny", "runs/pair", *flags)
    for process in start_pair(*argv, "--checkpoint.every=30"):
        assert process.wait() == 0
    # Each process keeps two snapshots, so four files include a complete state.
    pattern = "runs/pair/checkpoints/snapshots/*.snapshot"
    kill_after(pattern, 4, start_pair(*argv, *SNAPSHOTS))
    return ["texts", "runs/pair"]


def write_state() -> list[str]:
    """Writes a checkpoint of the kinds of leaves that a user's own loop may save."""
    import jax
    import jax.numpy as jnp
    import numpy as np

    from jaxlab import checkpoint

    state = {
        "weights": [jnp.linspace(-1, 1, 6, dtype=jnp.bfloat16).reshape(2, 3), None],
        "count": jnp.int32(7),
        "key": jax.random.key(3),
        "mask": np.array([True, False]),
        "empty": (),
    }
    with checkpoint.open_checkpoints("state") as manager:
        checkpoint.save(manager, 7, state, {"model": "own"}, {"eval/loss": 0.5})
    return ["state"]


def write_gossip(*flags: str) -> list[str]:
    """Writes a run of four replicas with compressed gossip."""
    write_corpus()
    # An odd number of steps leaves the queue of neighbors rotated.
    flags += "--mesh.replica=4", "--steps=61"
    run(*train_argv("gpt_gossip", "runs/gossip", *flags), devices=4)
    return ["texts", "runs/gossip"]


ELEMENT_AGENT = '''"""A tiny web agent that acts by element."""

from jaxlab.config import AdamW, Checkpoint
from jaxlab.rl.config import Cloning, Curation, ElementPolicy, Envs, RLRun, Rollout


def config() -> RLRun:
    """Returns the config."""
    return RLRun(
        out="runs/elements",
        steps=2,
        groups=2,
        policy=ElementPolicy(text_encoder=None, hidden_size=4),
        cloning=Cloning(updates=20, batch_size=8, episodes=4),
        envs=Envs(
            id="jaxlab/MiniWoB-v0",
            tasks=("click-button", "enter-text"),
            hosts=1,
            slots=2,
            max_steps=3,
            screenshots="none",
            max_actions=16,
        ),
        rollout=Rollout(workers=1, buckets=(1,)),
        curation=Curation(n_max=2, per_task=2, keep_uninformative=True),
        optimizer=AdamW(lr=1e-3, schedule="constant", warmup=1),
        checkpoint=Checkpoint(every=2, keep_last=1),
    )
'''


def write_elements() -> list[str]:
    """Writes an RL run of an element policy on MiniWoB++, which needs Chromium."""
    Path("elements.py").write_text(ELEMENT_AGENT)
    run("scripts/train.py", "elements.py")
    return ["runs/elements"]


def write_spinner() -> list[str]:
    """Writes an element policy for two tasks whose buttons are only icons."""
    Path("elements.py").write_text(ELEMENT_AGENT)
    flags = """--out=runs/spinner --steps=0 --envs.tasks use-spinner social-media
        --envs.max-steps=14 --envs.max-actions=48 --policy.hidden-size=16
        --cloning.episodes=30 --cloning.updates=200 --cloning.batch-size=32
        --no-monitor --loggers=jsonl"""
    run("scripts/train.py", "elements.py", *flags.split())
    shutil.rmtree("runs/spinner/checkpoints")  # evaluation needs only the weights
    return ["runs/spinner"]


HOLDOUT_PROJECT = {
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
    "lib.py": PROJECT["lib.py"],
}


def commit_project(files: dict[str, str]) -> None:
    """Writes `project`, a git repository with one commit."""
    Path("project").mkdir()
    for name, text in files.items():
        Path("project", name).write_text(text)
    git = ["git", "-C", "project", "-c", "user.name=A", "-c", "user.email=a@localhost"]
    subprocess.run([*git, "init", "--quiet", "--template="], check=True)
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "--quiet", "--message=Fit"], check=True)


def write_git_study() -> list[str]:
    """Writes a study whose tries are commits, confirmed on a holdout, with a paper."""
    from jaxlab.research import verbs

    commit_project(HOLDOUT_PROJECT)
    study = "studies/git"
    verbs.open(study, "project/fit.toml", "Lower the loss")
    Path("project/lib.py").write_text(PROJECT["lib.py"].replace("x *", "x / 2 *"))
    assert verbs.try_(study, "Count half of x.", note="Halving helps.")["kept"]
    assert not verbs.try_(study, "A larger x.", {"x": 3})["kept"]
    assert verbs.confirm(study)["holdout_uses"] == 1
    claim = next(iter(verbs.facts(study)["claims"]))
    result = verbs.paper(study, PAPER % claim)
    assert not result.get("problems"), result
    return ["project", study]


def write_final_model() -> list[str]:
    """Writes a finished streaming island, one that left early, and the final model."""
    write_corpus()
    flags = "--steps=3000", "--log-every=200", "--evaluate.every=0"
    flags += ("--island.rendezvous=runs/group",)
    first, partner = (
        start(*train_argv("gpt_islands", f"runs/{x}", *flags, f"--island.name={x}"))
        for x in ("first", "partner")
    )
    wait_until(lambda: has_metric("runs/partner", "island/distance"), [first, partner])
    partner.terminate()
    partner.wait()
    assert first.wait() == 0
    assert list(Path("runs/group").glob("final-*"))
    return ["texts", "runs/first", "runs/partner", "runs/group"]


def write_unstacked() -> list[str]:
    """Writes the checkpoints of own loops with `replicate_step(stacked=False)`."""
    import read_samples

    for method in read_samples.REPLICA_METHODS:
        read_samples.train_unstacked(method, steps=7)  # in the middle of a round
    return ["unstacked"]


def write_objects() -> list[str]:
    """Writes a checkpoint of an NNX module, Python values and NumPy values."""
    import numpy as np
    from flax import nnx

    from jaxlab import checkpoint

    state = {
        "model": nnx.Linear(2, 3, rngs=nnx.Rngs(1)),
        "values": [3, 0.1, True, "größe"],
        "order": np.array([2**40, 1]),
    }
    _, _, save = checkpoint.resume("objects", state)
    save(7, state)
    save.wait()
    return ["objects"]


def record_episodes(config_file: str) -> None:
    """Records until each task is solved, with the expert in place of the user."""
    from jaxlab import config
    from jaxlab.rl.config import resolve_defaults
    from jaxlab.rl.dashboard.manual import serialize_manual_action
    from jaxlab.rl.env_cluster.factory import make_env
    from jaxlab.rl.envs.api import expert_action, parse_action
    from jaxlab.rl.envs.elements import ElementAction
    from jaxlab.rl.recording.archive import Archive, find_folder
    from jaxlab.rl.recording.encoding import Encoder
    from jaxlab.rl.recording.session import Session

    agent = resolve_defaults(config.load(config_file))
    archive = Archive(find_folder(agent))
    with contextlib.closing(make_env(agent.envs)) as env:
        encoder = Encoder(agent, env)
        words = encoder.vocabulary
        session = Session(agent, encoder, archive, agent.envs.tasks, 1, print)
        session.start_next()
        while attempt := session.attempt:
            action = expert_action(encoder.raw_env)
            if not isinstance(action, ElementAction):
                action, _ = parse_action(action, len(words))
            page = attempt.observations[-1]["text"]
            session.act(serialize_manual_action(action, page, words))
            if attempt.outcome:
                assert attempt.outcome != "crashed", attempt.message
                session.start_next()


def write_recordings() -> list[str]:
    """Writes recordings of actions by pixel and by element, and their configs."""
    configs = {"agent.py": AGENT, "elements.py": ELEMENT_AGENT}
    for name, text in configs.items():
        Path(name).write_text(text)
        record_episodes(name)
    return [*configs, "recordings"]


CHANGING_PROJECT = {
    "fit.toml": 'command = "python3 fit.py {x} {seed}"\nmetric = "loss"\n'
    'metrics = "output"\nrows = "rows.csv"\nstatistic = "rmse"\n'
    'data = ["scale.txt"]\nmeasures = ["fit.py"]\n[fields]\nx = 1\n',
    "fit.py": """import pathlib, statistics, sys
from lib import loss

x, seed = map(int, sys.argv[1:])
scale = float(pathlib.Path("scale.txt").read_text())
errors = [scale * loss(x, seed % 7 + row) for row in range(24)]
lines = [f"{row // 2},0,{error}\\n" for row, error in enumerate(errors)]
pathlib.Path("rows.csv").write_text("".join(["group,target,prediction\\n", *lines]))
print("loss:", statistics.mean(error**2 for error in errors) ** 0.5)
""",
    "lib.py": PROJECT["lib.py"],
    ".gitignore": "scale.txt\n",
    "scale.txt": "1",
}


def write_events_study() -> list[str]:
    """Writes a study with the events `outputs` and `data_change`, and grouped rows."""
    from jaxlab.research import verbs

    commit_project(CHANGING_PROJECT)
    study = "studies/git"
    verbs.open(study, "project/fit.toml", "Lower the loss")
    Path("project/lib.py").write_text(PROJECT["lib.py"].replace("x *", "x / 2 *"))
    assert verbs.try_(study, "Count half of x.", note="Halving helps.")["kept"]
    Path("project/scale.txt").write_text("0.25")
    assert not verbs.try_(study, "A larger x.", {"x": 3})["kept"]
    assert verbs.confirm(study)["groups"] == 12
    claim = next(iter(verbs.facts(study)["claims"]))
    result = verbs.paper(study, PAPER % claim)
    assert not result.get("problems"), result
    return ["project", study]


def write_recipe(name: str, *flags: str) -> list[str]:
    """Writes a run whose warm-up is short, so that its recipe shows in the loss."""
    write_corpus()
    run(*train_argv("gpt_tiny", f"runs/{name}", "--optimizer.warmup=5", *flags))
    return ["texts", f"runs/{name}"]


def write_experts() -> list[str]:
    """Writes two mixtures of four experts, with one and with two experts a token."""
    for count in (1, 2):
        flags = "--model.experts=4", f"--model.experts-per-token={count}"
        write_recipe(f"top{count}", *flags)
    return ["texts", "runs/top1", "runs/top2"]


def write_gossip_with_momentum() -> list[str]:
    """Writes gossip around AdamW with its usual b1, in a run and in a user's loop."""
    import read_samples

    read_samples.train_gossip(steps=7)
    return [*write_gossip("--optimizer.inner.b1=0.9"), "own_loop"]


def write_postgres() -> list[str]:
    """Writes an RL run whose store is on PostgreSQL, and a dump of the database."""
    from tests.support import postgres

    Path("agent.py").write_text(AGENT)
    with postgres.server() as address:
        run("scripts/train.py", "agent.py", f"--store={address}")
        dump = postgres.find_binaries() / "pg_dump"
        subprocess.run([dump, "--no-owner", "--file=store.sql", address], check=True)
    return ["runs/agent", "store.sql"]


LIST_PAGE = """<!doctype html>
<title>Shopping list</title>
<table></table>
<script>
  const table = document.querySelector("table");
  const list = () => [...table.rows].map((row) => row.cells[0].textContent).join();
  for (const item of new URLSearchParams(location.search).get("items").split(",")) {
    const row = table.insertRow();
    row.insertCell().textContent = item;
    const button = row.insertCell().appendChild(document.createElement("button"));
    button.textContent = "Delete";
    button.onclick = () => {
      row.remove();
      history.replaceState(null, "", "?items=" + list());
    };
  }
</script>
"""
LIST_AGENT = '''"""A tiny web agent that deletes a row of a list, or declines."""

import os

from jaxlab.config import AdamW
from jaxlab.rl.config import Cloning, ElementPolicy, Envs, RLRun, Rollout
from jaxlab.rl.envs import WebAppEnv, WebProblem

NAMES = "rice|beans|sea salt|rye flour|honey|lemons|butter|black pepper".split("|")


def reset(task, rng):
    """Returns the problem of deleting a random row."""
    items = rng.sample(NAMES, rng.randint(2, 4))
    name = rng.choice(items)
    remaining = ",".join(item for item in items if item != name)
    return WebProblem(
        f'Delete "{name}"',
        f"list() === '{remaining}'",
        [("click", "Delete", name)],
        path="?items=" + ",".join(items),
    )


def make():
    """Returns the environment."""
    return WebAppEnv(os.environ["LIST_URL"], reset, size=(200, 200), exclusive=False)


def config() -> RLRun:
    """Returns the config."""
    optimizer = AdamW(lr=5e-3, weight_decay=0.0)
    return RLRun(
        out="runs/declining",
        steps=0,
        policy=ElementPolicy(text_encoder=None, hidden_size=16),
        cloning=Cloning(updates=400, batch_size=32, episodes=8, optimizer=optimizer),
        envs=Envs(
            id="shopping:make",
            tasks=("delete",),
            hosts=1,
            slots=1,
            max_steps=4,
            screenshots="none",
            max_actions=8,
        ),
        rollout=Rollout(workers=1, buckets=(1,)),
    )
'''


def write_declining() -> list[str]:
    """Writes a web page, and an element policy that has learned to decline on it."""
    import read_samples

    Path("page").mkdir()
    Path("page/index.html").write_text(LIST_PAGE)
    Path("shopping.py").write_text(LIST_AGENT)
    with read_samples.serve_folder("page") as url:
        assert start("scripts/train.py", "shopping.py", LIST_URL=url).wait() == 0
    shutil.rmtree("runs/declining/checkpoints")  # acting needs only the weights
    return ["page", "shopping.py", "runs/declining"]


WRITTEN_PROGRAM = {
    "task": 'TARGETS = {"valid": 10, "test": 11}',
    "train": """import sys
flags = dict(zip(sys.argv[1::2], map(float, sys.argv[2::2])))
guess = flags["--x"] * (1 + flags["--seed"] % 97 / 100)
open("guess.txt", "w").write(str(guess))
""",
    "score": """import sys, task
print("loss:", abs(task.TARGETS[sys.argv[1]] - float(open("guess.txt").read())))
""",
    "metric": "loss",
    "direction": "lower",
    "settings": {"x": 1},
}


def run_idea_experiment(view: Any) -> Any:
    """Returns the experiment agent's next call: write a program, plan, run, finish."""
    assert all(call.status == "ok" for call in view.done), view.done[-1]
    if not (program := view.last("write_program")):
        return view.call("write_program", **WRITTEN_PROGRAM)
    if not (plan := view.last("propose_plan")):
        arms = {"large": {"x": 4}, "small": {}}
        weights = {"large": 1, "small": -1}
        return view.call(
            "propose_plan",
            metric="loss",
            direction="lower",
            arms=[
                {"name": name, "config": program.data["config"], "overrides": overrides}
                for name, overrides in arms.items()
            ],
            seeds=[1, 2, 3],
            comparisons=[{"name": "large_vs_small", "weights": weights}],
        )
    if not view.last("run_plan"):
        return view.call("run_plan", plan=plan.data["plan"])
    return view.finish("The plan has run.", view.refs("run"))


def write_idea_study() -> list[str]:
    """Writes a finished study whose agents wrote the program and its scorer."""
    from jaxlab.research import study

    registry = build_scripted_agents("Compare two guesses.", run_idea_experiment)
    options = {"allow_code": True, "parallel": 1}
    question = "Is a larger guess closer to the target?"
    ending = study.run(question, "studies/idea", options=options, parts=registry)
    assert ending.code == 0, ending
    return ["studies/idea"]


def train_until(argv: list[str], last_step: int) -> None:
    """Trains with the arguments of `jaxlab train`, until a SIGTERM at `last_step`."""
    from jaxlab import config
    from jaxlab.train import train

    def stop(step: int, *_: Any) -> None:
        if step == last_step - 1:  # the next step notices it
            signal.raise_signal(signal.SIGTERM)

    train(config.parse(argv), print, stop)


def write_packed() -> list[str]:
    """Writes a fine-tuning run on packed conversations, stopped in its first epoch."""
    import read_samples

    write_corpus()
    write_conversations(count=120)
    flags = "--data.tokenizer=tokenizer", "--model.width=8", "--length=64"
    flags += "--optimizer.lr=0.05", "--data.cache=base_tokens"
    run(*train_argv("gpt_tiny", "runs/base", *flags))
    run("-m", "jaxlab", "export", "runs/base", "base")
    train_until(read_samples.PACKED_ARGV, last_step=3)
    return ["chats.jsonl", "base", "chat_tokens", "runs/packed"]


def write_killed_evaluation() -> list[str]:
    """Writes a run of recipe 2 that died in an evaluation, after saving that step."""
    import read_samples

    from jaxlab import cli

    write_corpus()
    die = mock.patch("jaxlab.train._evaluate", side_effect=SystemExit)
    with die, contextlib.suppress(SystemExit):
        cli.run_command(["train", *read_samples.RECIPE_ARGV])
    assert Path("runs/recipe/evaluating").exists()
    return ["texts", "runs/recipe"]


def write_plain_gossip() -> list[str]:
    """Writes gossip around plain AdamW, in a stopped run and in a user's loop."""
    import read_samples

    write_corpus()
    train_until(read_samples.GOSSIP_ARGV, last_step=15)
    read_samples.train_gossip(steps=7)
    return ["texts", "runs/gossip", "own_loop"]


def write_orbax() -> list[str]:
    """Writes two folders with steps 1 and 2 by orbax, and steps 3 and 4 by jaxlab."""
    import orbax.checkpoint as ocp
    import read_samples

    def save_composite(state: dict[str, Any]) -> Any:
        items = {name: ocp.args.StandardSave(item) for name, item in state.items()}
        return ocp.args.Composite(**items, notes=ocp.args.JsonSave({"epoch": 1}))

    layouts = {"standard": ocp.args.StandardSave, "composite": save_composite}
    for name, to_arguments in layouts.items():
        state = read_samples.init_adam_state()
        with ocp.CheckpointManager(Path("orbax", name).resolve()) as manager:
            for step in (1, 2):
                state = read_samples.take_adam_step(state)
                manager.save(step, args=to_arguments(state))
        read_samples.train_adam(f"orbax/{name}", steps=4)
    return ["orbax"]


KILLED_SAVE = """import os
from unittest import mock
from jaxlab import checkpoint

_, _, save = checkpoint.resume("tied", {})
with mock.patch("jaxlab.checkpoint.layout.commit", lambda *_: os._exit(9)):
    save(1, {"unfinished": 1.0})
    save.wait()
"""


def write_tied() -> list[str]:
    """Writes checkpoints of tied weights with added metrics, and a killed save."""
    import read_samples

    from jaxlab import checkpoint

    run("-c", KILLED_SAVE, code=9)
    (unfinished,) = Path("tied").iterdir()
    aside = unfinished.rename(unfinished.name)  # the next save would remove it
    model = read_samples.build_tied_model(seed=1)
    _, _, save = checkpoint.resume("tied", model, keep_last=1)
    for step, loss in enumerate((0.5, 0.25, 0.75), start=2):
        model.first.kernel[...] += 1
        save(step, model)
        save.wait()
        save(step, model, {"eval/loss": loss})
    save.wait()
    aside.rename(unfinished)
    return ["tied"]


def write_island_loop() -> list[str]:
    """Writes a group of users' loops: b has stopped early, and a has finished."""
    import read_samples

    # The steps are slow, so that the two exchange before b stops.
    train_slowly = functools.partial(read_samples.train_island, step_seconds=0.5)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train_slowly, ("a", "b"), (20, 12)))
    assert list(Path("group").glob("final-*"))
    return ["group", "loops/b"]


SUPERVISED_PROGRAM = """import os, pathlib, signal, time
import jax
from jaxlab.health import monitor

jax.distributed.initialize()
faults = pathlib.Path("faults")
with monitor("runs/supervised/monitor") as health:
    train_step = health.wrap(jax.jit(lambda x: x + 1))
    for step in range(1, 41):
        health.step(step)
        train_step(0.0)
        time.sleep(0.05)
        if step % 10 == 0:
            with health.pause("checkpoint"):
                time.sleep(0.1)
        if step == 25 and jax.process_index() == 1 and len(faults.read_text()) < 2:
            faults.write_text(faults.read_text() + "x")
            os.kill(os.getpid(), signal.SIGKILL)
"""


def write_recovered_job() -> list[str]:
    """Writes the folder of a job that replaced a slot by its spare after two kills."""
    import read_samples

    Path("job.py").write_text(SUPERVISED_PROGRAM)
    Path("faults").write_text("")
    argv = ["scripts/supervise.py", "--local=3", "--sizes", "2", "--"]
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    assert start(*argv, *read_samples.SUPERVISED_COMMAND, PATH=path).wait() == 0
    return ["runs/supervised/health"]


FORM_PAGE = """<!doctype html>
<title>Sign up</title>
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

from jaxlab.config import AdamW
from jaxlab.rl.config import Cloning, ElementPolicy, Envs, RLRun, Rollout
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
    return WebAppEnv(os.environ["FORM_URL"], reset, size=(200, 200), exclusive=False)


def config() -> RLRun:
    """Returns the config."""
    optimizer = AdamW(lr=5e-3, weight_decay=0.0)
    return RLRun(
        out="runs/form",
        steps=0,
        policy=ElementPolicy(text_encoder=None, hidden_size=16),
        cloning=Cloning(updates=400, batch_size=32, episodes=12, optimizer=optimizer),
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
    )
'''


def write_form(page: str = FORM_PAGE, agent: str = FORM_AGENT) -> list[str]:
    """Writes a form with sliders, and an element policy that fills it in."""
    import read_samples

    Path("form").mkdir()
    Path("form/index.html").write_text(page)
    Path("signup.py").write_text(agent)
    with read_samples.serve_folder("form") as url:
        assert start("scripts/train.py", "signup.py", FORM_URL=url).wait() == 0
    shutil.rmtree("runs/form/checkpoints")  # acting needs only the weights
    return ["form", "signup.py", "runs/form"]


def write_unfinished_evaluation() -> list[str]:
    """Writes an RL run whose evaluation was interrupted after two episodes."""
    import read_samples

    from jaxlab.rl.evaluation.resume import EpisodeLog

    Path("agent.py").write_text(AGENT)
    run("scripts/train.py", "agent.py", "--out=runs/evaluated", "--steps=0")
    shutil.rmtree("runs/evaluated/checkpoints")  # evaluation needs only the weights
    append = EpisodeLog.append

    def append_or_exit(log: Any, episode: Any) -> None:
        if len(log.read()) == 2:
            raise SystemExit
        append(log, episode)

    interrupt = mock.patch.object(EpisodeLog, "append", append_or_exit)
    with interrupt, contextlib.suppress(SystemExit):
        read_samples.resume_evaluation()
    assert list(Path("runs/evaluated/eval").glob("unfinished-*"))
    return ["runs/evaluated"]


def write_continued_study() -> list[str]:
    """Writes an applied study by verbs, and two by agents that continue it.

    The first of those has finished, and the second has stopped before its runs.
    """
    from jaxlab.research import verbs

    commit_project(HOLDOUT_PROJECT)
    first = "studies/first"
    verbs.open(first, "project/fit.toml", "Lower the loss")
    Path("project/lib.py").write_text(PROJECT["lib.py"].replace("x *", "x / 2 *"))
    assert verbs.try_(first, "Count half of x.", note="Halving helps.")["kept"]
    assert verbs.confirm(first)["holdout_uses"] == 1
    claim = next(iter(verbs.facts(first)["claims"]))
    assert not verbs.paper(first, PAPER % claim).get("problems")
    verbs.apply(first)
    argv = ["scripts/research.py", "run", "Does x=1 beat x=3 for fit?"]
    # A file that the question names would be stored with its absolute path.
    options = "seeds=3", 'configs=["project/fit.toml"]'
    argv += [f"--past={first}", "--option", *options]
    run(*argv, "--workspace=studies/finished")
    run(*argv, "--workspace=studies/stopped", "--budget=turns=6", code=3)
    return ["project", "studies"]


def write_book() -> list[str]:
    """Writes a folder that 0.8.0 reads in part, and a run on it that stops mid-epoch.

    The archive lacks the token cache, so a resume lists and tokenizes the files again.
    """
    import read_samples

    rng = random.Random(0)
    Path("book/part").mkdir(parents=True)
    Path("appendix").mkdir()
    Path("book/appendix").symlink_to("../appendix")
    for i in range(6):
        for name in (f"book/{i}.txt", f"book/part/{i}.md"):
            write_corpus_file(Path(name), " ".join(rng.choices(WORDS, k=100)))
    skipped = ["book/LICENSE"]
    for i in range(3):
        skipped += [f"book/{i}.asc", f"book/{i}.adoc", f"book/part/{i}.mdx"]
        skipped.append(f"appendix/{i}.txt")
    for name in skipped:  # in capitals, unlike the text that is read
        write_corpus_file(Path(name), " ".join(rng.choices(WORDS, k=100)).upper())
    Path("book/cover.png").write_bytes(b"\x89PNG\r\n\x1a\n\0" + rng.randbytes(200))
    train_until(read_samples.BOOK_ARGV, last_step=6)
    return ["book", "appendix", "runs/book"]


def write_accumulated() -> list[str]:
    """Writes a stopped run with gradient accumulation and a limited evaluation.

    Each file has its own letters, so the loss depends on which sequences are evaluated.
    The held-out loss soon rises, so the best checkpoint is not the latest.
    """
    import read_samples

    rng = random.Random(0)
    Path("letters").mkdir()
    for i in range(20):
        letters = rng.sample(string.ascii_letters + string.digits, 3)
        text = "".join(rng.choices(letters, k=rng.randrange(100, 300)))
        write_corpus_file(Path(f"letters/{i}.txt"), text)
    train_until(read_samples.ACCUMULATED_ARGV, last_step=33)
    return ["letters", "runs/accumulated"]


def write_local_steps() -> list[str]:
    """Writes gossip of eight replicas in mid-round, in a run and in a user's loop."""
    import read_samples

    write_corpus()
    train_until(read_samples.LOCAL_STEPS_ARGV, last_step=10)
    read_samples.train_gossip(steps=10, replicas=8, inner_steps=4)
    return ["texts", "runs/gossip", "own_loop"]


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
    import read_samples

    Path("job.py").write_text(RESTARTING_PROGRAM)
    Path("faults").write_text("")
    argv = ["scripts/supervise.py", "--local=3", "--sizes", "2", "--"]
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


def write_pointer() -> list[str]:
    """Writes an RL run of a pointer policy that clicks and types."""
    Path("agent.py").write_text(AGENT)
    flags = "--envs.tasks click enter --envs.max-steps=4 --cloning.updates=100"
    run("scripts/train.py", "agent.py", *flags.split())
    return ["runs/agent"]


KEYS_PAGE = """<!doctype html>
<title>Sign up</title>
<form>
  <label>Coupon <input name="coupon" value="EXPIRED"></label>
  <label>Name <input name="name" value="Guest"></label>
  <input name="keys" type="hidden">
  <div role="slider" tabindex="0" aria-label="Price" aria-valuenow="5">5</div>
  <label>Plan <select name="plan"><option>free<option>basic<option>gold</select></label>
  <button>Save</button>
</form>
<script>
  const fields = document.forms[0].elements;
  fields.name.onkeydown = (event) => {
    if (event.key === "Escape") fields.keys.value += event.key;
  };
</script>
"""
KEYS_AGENT = '''"""A tiny web agent that clears, types, presses, selects and clicks."""

import os

from jaxlab.config import AdamW
from jaxlab.rl.config import Cloning, ElementPolicy, Envs, RLRun, Rollout
from jaxlab.rl.envs import WebAppEnv, WebProblem

NAMES = "Ada Bo Cyrus Dara Emil Fay Gus Hana".split()


def reset(task, rng):
    """Returns the problem of saving a random name and plan, without the coupon."""
    name = rng.choice(NAMES)
    plan = rng.choice(["basic", "gold"])
    return WebProblem(
        f'Sign up "{name}" for {plan}',
        f"location.search === '?coupon=&name={name}&keys=Escape&plan={plan}'",
        [
            ("clear", "Coupon"),
            ("type", "Name", name),
            ("press", "Escape"),
            ("select", "Plan", plan),
            ("click", "Save"),
        ],
    )


def make():
    """Returns the environment."""
    return WebAppEnv(os.environ["FORM_URL"], reset, size=(200, 200), exclusive=False)


def config() -> RLRun:
    """Returns the config."""
    optimizer = AdamW(lr=5e-3, weight_decay=0.0)
    return RLRun(
        out="runs/form",
        steps=0,
        policy=ElementPolicy(text_encoder=None, hidden_size=16),
        cloning=Cloning(updates=400, batch_size=32, episodes=12, optimizer=optimizer),
        envs=Envs(
            id="signup:make",
            tasks=("save",),
            hosts=1,
            slots=1,
            max_steps=8,
            screenshots="none",
            max_actions=24,
        ),
        rollout=Rollout(workers=1, buckets=(1,)),
    )
'''


def write_comparisons() -> list[str]:
    """Writes a repository in which `compare` has found a gain, and then none."""
    from jaxlab.research import verbs

    commit_project(HOLDOUT_PROJECT)
    git = ["git", "-C", "project", "-c", "user.name=A", "-c", "user.email=a@localhost"]
    subprocess.run([*git, "tag", "base"], check=True)
    for tag, factor in (("half", "0.5"), ("same", "1.0"), ("quarter", "0.25")):
        code = PROJECT["lib.py"].replace("x *", f"{factor} * x *")
        Path("project/lib.py").write_text(code)
        subprocess.run([*git, "commit", "--quiet", "--all", "-m", tag], check=True)
        subprocess.run([*git, "tag", tag], check=True)
    for head, verdict in (("half", "better"), ("same", "undecided")):
        result = verbs.compare("base", head, "project/fit.toml", seeds=2)
        assert result["verdict"] == verdict, result
    return ["project"]


WRITERS = {
    "v1": {
        "text": write_text,
        "snapshots": write_snapshots,
        "agent": write_agent,
        "health": write_health,
        "study": write_study,
    },
    "v2": {
        "lora": write_lora,
        "chat": write_chat,
        "island": lambda: write_island("--island.inner-steps=100"),
        "cloning": write_cloning,
        "patch_study": write_patch_study,
    },
    "v3": {
        "noloco": write_noloco,
        "bucket": lambda: write_bucket("v3"),
        "token_parts": write_token_parts,
        "lora": write_lora,
        "agent": write_agent,
        "verbs_study": write_verbs_study,
    },
    "v4": {
        "two_processes": write_two_processes,
        "state": write_state,
        "bucket": lambda: write_bucket("v4"),
        "gossip": write_gossip,
        "elements": write_elements,
        "spinner": write_spinner,
        "git_study": write_git_study,
    },
    "v5": {
        "island": lambda: write_island("--island.max-mbit=10"),
        "final_model": write_final_model,
        "gossip": write_gossip,
        "unstacked": write_unstacked,
        "objects": write_objects,
        "recordings": write_recordings,
        "elements": write_elements,
        "spinner": write_spinner,
        "events_study": write_events_study,
    },
    "v6": {
        "ema": lambda: write_recipe("ema", "--ema=0.99"),
        "muon": lambda: write_recipe("muon", "--optimizer", "muon"),
        "experts": write_experts,
        "gossip": write_gossip_with_momentum,
        "island": lambda: write_island("--island.max-mbit=10", resumes=1),
        "postgres": write_postgres,
        "declining": write_declining,
        "idea_study": write_idea_study,
    },
    "v7": {
        "packed": write_packed,
        "recipe": write_killed_evaluation,
        "gossip": write_plain_gossip,
        "orbax": write_orbax,
        "tied": write_tied,
        "island": lambda: write_island("--island.max-mbit=10", "--ema=0.9"),
        "island_loop": write_island_loop,
        "health": write_recovered_job,
        "form": write_form,
        "evaluation": write_unfinished_evaluation,
        "postgres": write_postgres,
        "continued_study": write_continued_study,
    },
    "v8": {
        "book": write_book,
        "accumulated": write_accumulated,
        "gossip": write_local_steps,
        "health": write_restarting_job,
        "agent": write_pointer,
        "form": lambda: write_form(KEYS_PAGE, KEYS_AGENT),
        "comparisons": write_comparisons,
    },
}
"""By format version and sample name; each returns the paths to archive."""


def strip_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Removes the user and group from an archive entry."""
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


def main(folder: Path, samples: list[str]) -> None:
    """Writes the archives of the given samples, or of all of the folder's version."""
    import jax

    jax.config.update("jax_num_cpu_devices", 8)
    writers = WRITERS[folder.name]
    for sample in samples or writers:
        paths = writers[sample]()
        with tarfile.open(folder / f"{sample}.tar.xz", "w:xz", preset=9) as archive:
            for path in paths:
                archive.add(path, filter=strip_owner)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
