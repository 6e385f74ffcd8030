"""Reads the stored samples and returns values that later versions must reproduce.

A reader runs on 8 CPU devices, in a folder that holds the extracted archive. The commit
that wrote a sample recorded the reader's result in a JSON file beside it. A reader
follows today's API, and the recorded values never change.
"""

import contextlib
import dataclasses
import functools
import hashlib
import http.server
import io
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import jax
import numpy as np

PROMPT = "def "
SEEDS = range(1000000, 1000004)
REPLICA_METHODS = "gossip", "noloco"
# These runs log every loss, and their evaluations cover all held-out data.
_LOGGED = "--log-every 1 --sample.tokens 0 --evaluate.batches 100 --loggers jsonl"
_SHORT = f"""{_LOGGED} --steps 20 --batch-size 8 --seq-len 16 --model.layers 1
 --model.width 4 --model.heads 2 --model.kv-heads 1 --model.mlp 8 --data.corpus texts
 --data.tokenizer bytes --data.cache tokens --data.eval-fraction 0.2"""
PACKED_ARGV = f"""finetune_hf --out runs/packed {_LOGGED} --init.path base --epochs 2
 --model.window 32 --batch-size 8 --seq-len 64 --optimizer.lr 0.003
 --data.corpus chats.jsonl --data.cache chat_tokens --data.eval-fraction 0.2""".split()
RECIPE_ARGV = f"""gpt_tiny --out runs/recipe {_SHORT} --evaluate.every 15 --ema 0.99
 --checkpoint.every 15 --optimizer muon --optimizer.warmup 5
 --model.experts 4 --model.experts-per-token 1""".split()
GOSSIP_ARGV = f"""gpt_gossip --out runs/gossip {_SHORT} --mesh.replica 4 --mesh.data 2
 --optimizer.inner.b1 0.9 --optimizer.inner.lr 0.02 --optimizer.inner.warmup 5
 --optimizer.inner.schedule constant""".split()
# In these, a flag that `_SHORT` has too replaces that one.
BOOK_ARGV = f"""gpt_tiny --out runs/book {_SHORT} --steps 26 --data.corpus book
 --data.tokenizer bpe:280 --optimizer.lr 0.02 --optimizer.warmup 2""".split()
ACCUMULATED_ARGV = f"""gpt_tiny --out runs/accumulated {_SHORT} --steps 45
 --data.corpus letters --data.eval-fraction 0.4 --grad-accum-steps 2
 --evaluate.batches 3 --evaluate.every 5 --checkpoint.every 5 --checkpoint.keep-last 1
 --optimizer.lr 0.05 --optimizer.warmup 2 --optimizer.schedule constant""".split()
LOCAL_STEPS_ARGV = f"""gpt_gossip --out runs/gossip {_SHORT} --steps 24
 --optimizer.inner-steps 4 --optimizer.inner.lr 0.02 --optimizer.inner.warmup 5
 --optimizer.inner.schedule constant""".split()
TINY = """--steps 60 --batch-size 8 --seq-len 16 --log-every 20 --sample.tokens 8
 --model.layers 1 --model.width 4 --model.heads 2 --model.kv-heads 1 --model.mlp 8
 --evaluate.every 30 --evaluate.batches 2 --checkpoint.every 0
 --data.corpus texts --data.cache tokens --data.eval-fraction 0.2""".split()
FINETUNE_ARGV = f"""finetune_hf --out runs/finetune {_LOGGED} --init.path base
 --epochs 2 --batch-size 8 --seq-len 64 --optimizer.lr 0.003 --data.corpus chats.jsonl
 --data.cache chat_tokens --data.eval-fraction 0.2 --health.no-monitor""".split()
LORA_ARGV = f"""finetune_hf --out runs/lora {_LOGGED} --init.path runs/base --steps 12
 --lora.rank 2 --batch-size 8 --seq-len 16 --optimizer.lr 0.01 --data.corpus texts
 --data.cache tokens --data.eval-fraction 0.2 --health.no-monitor""".split()
DPO_ARGV = f"""finetune_hf --out runs/dpo {_LOGGED} --init.path base --epochs 2
 --lora.rank 2 --batch-size 8 --seq-len 64 --optimizer.lr 0.003 --data.cache tokens
 --data.corpus pairs.jsonl --data.eval-fraction 0.2 --health.no-monitor""".split()
EXPERTS_ARGV = f"""gpt_tiny --out runs/experts {_SHORT} --steps 12 --model.experts 4
 --model.experts-per-token 2 --optimizer.lr 0.02 --optimizer.warmup 2
 --health.no-monitor""".split()
REPLICA_FLAGS = {
    "gossip": "",
    "local_steps": "--optimizer.inner-steps 4",
    "drift": "--optimizer.correct-drift",
    "drift_local_steps": "--optimizer.correct-drift --optimizer.inner-steps 4",
    "diloco": "--optimizer.inner-steps 4",
}
"""The trainer's flags for each method of format 9."""
SUPERVISED_COMMAND = "python", "job.py"


def checksum(tree: Any) -> str:
    """Returns the SHA-256 of the dtype, shape and bytes of all leaves, in order."""
    sha = hashlib.sha256()
    for leaf in jax.tree.leaves(tree):
        array = np.ascontiguousarray(leaf)
        sha.update(f"{array.dtype}{array.shape}".encode() + array.tobytes())
    return sha.hexdigest()


def read_language_model(folder: str) -> dict[str, Any]:
    """Returns the latest checkpoint's step, weights, eval loss and greedy sample."""
    from jaxlab import training
    from jaxlab.models import generate

    trained = training.load_trained(folder)
    tokenizer = trained.tokenizer
    loss, targets, size = training.held_out_loss(trained, trained.run.data.corpus)
    completion = generate.generate_tokens(
        trained.model,
        trained.params,
        [tokenizer.encode(PROMPT).tolist()],
        tokens=12,
        key=jax.random.key(0),
        temperature=0.0,
        eos=tokenizer.eos,
        vocab=tokenizer.vocab_size,
    )
    return {
        "step": trained.step,
        "weights": checksum(trained.params),
        "loss": loss,
        "targets": targets,
        "bytes": size,
        "ids": [int(token[0]) for token in completion],
    }


def resume_training(
    folder: str, steps: int, on_log: Callable[[], Any] = lambda: None, **mesh: int
) -> dict[str, Any]:
    """Resumes a run up to `steps`, calling `on_log` for each line that it logs.

    Returns:
        The restored step, the final eval loss, and metric tags no longer logged.
    """
    from jaxlab import config
    from jaxlab.train import train
    from jaxlab.training import metrics

    run = config.load(f"{folder}/config.json")
    run = dataclasses.replace(
        run,
        steps=steps,
        mesh=config.MeshShape(**mesh),
        distributed=config.Distributed(),
        evaluate=config.Evaluate(every=0, batches=2),
        sample=dataclasses.replace(run.sample, tokens=0),  # no result depends on it
        log_every=steps,
    )
    before, lines = metrics.read_jsonl(f"{folder}/metrics.jsonl"), []

    def log(line: str) -> None:
        lines.append(line)
        on_log()

    train(run, log)
    after = metrics.read_jsonl(f"{folder}/metrics.jsonl")
    restored = int(re.findall(r"restored from step (\d+)", " ".join(lines))[0])
    old_tags = {tag for row in before for tag in row}
    new_tags = {tag for row in after if row not in before for tag in row}
    return {
        "from": restored,
        "loss": after[-1]["eval/loss"],
        "lost curves": sorted(old_tags - new_tags),
    }


def read_exported() -> dict[str, Any]:
    """Returns the weights and tokenizer of a Hugging Face export."""
    from jaxlab.data.tokenizer import load_tokenizer
    from jaxlab.models import hf

    model, params = hf.load_params("exported")
    tokenizer = load_tokenizer("exported")
    return {
        "weights": checksum(params),
        "layers": model.layers,
        "tokenizer": tokenizer.fingerprint,
    }


def read_snapshot(folder: str, local: str = "") -> dict[str, Any]:
    """Returns the latest snapshot's step, number of processes, and train state."""
    from jaxlab import config
    from jaxlab.checkpoint import snapshot
    from jaxlab.data.tokenizer import load_tokenizer
    from jaxlab.training.program import build_program
    from jaxlab.training.restore import describe_checkpoint

    run = config.load(f"{folder}/config.json")
    run = dataclasses.replace(run, mesh=config.MeshShape())
    tokenizer = load_tokenizer(f"{folder}/tokenizer.json")
    program = build_program(run, tokenizer.vocab_size)
    description = describe_checkpoint(program, tokenizer.fingerprint)
    path = f"{folder}/checkpoints/snapshots"
    with snapshot.open_snapshots(path, 0.0, local=local) as snapshots:
        latest = snapshot.latest_snapshot(snapshots)
        assert latest is not None
        state, step = snapshot.restore_snapshot(
            snapshots, program.abstract, description=description
        )
    return {"step": step, "processes": latest[1], "state": checksum(state)}


def read_store(folder: str) -> dict[str, Any]:
    """Returns an RL run's row counts, experience pool, and latest policy version."""
    from jaxlab import config
    from jaxlab.rl.data_manager import queries
    from jaxlab.rl.data_manager.store import Store

    run = config.load(f"{folder}/config.json")
    with Store(folder, run.store) as store:
        query = store.database.query
        rows = query("SELECT state, COUNT(*) FROM rollout GROUP BY state ORDER BY 1")
        pool = {task: store.experience(task) for task in run.envs.tasks}
        latest = queries.latest_version(store.database)
        groups = dict(query("SELECT state, COUNT(*) FROM grouping GROUP BY state"))
        checksums = [checksum(store.load(row)) for task in pool for row in pool[task]]
    return {
        "rollouts": dict(rows),
        "groups": groups,
        "experience": {task: len(entries) for task, entries in pool.items()},
        "trajectories": checksums,
        "version": latest and latest.version,
    }


def read_agent(folder: str) -> dict[str, Any]:
    """Returns an RL run's store, and evaluation episodes of its latest weights."""
    from jaxlab import rl

    store = read_store(folder)
    report = rl.evaluate_run(folder, (), SEEDS, ("policy", "oracle"))
    with open(f"{folder}/eval/episodes.jsonl") as file:
        episodes = [json.loads(line) for line in file]
    fields = "actor", "task", "seed", "success", "reward", "steps", "outcome"
    return store | {
        "weights": report["weights"],
        "episodes": [[episode[name] for name in fields] for episode in episodes],
    }


def read_finished_agent(folder: str) -> dict[str, Any]:
    """Returns an RL run's store and latest weights, without compiling the policy."""
    from jaxlab import config
    from jaxlab.rl import launch
    from jaxlab.rl.data_manager import queries
    from jaxlab.rl.data_manager.store import Store
    from jaxlab.rl.rollout_service.weight_store import load_weights

    run = config.load(f"{folder}/config.json")
    policy = run.policy.build(launch.probe_env(run))
    template = jax.eval_shape(policy.init, jax.random.key(0))
    with Store(folder, run.store) as store:
        latest = queries.latest_version(store.database)
    assert latest is not None
    params = load_weights(Path(folder, latest.path), latest.sha256, template)
    return read_store(folder) | {"weights": checksum(params)}


def resume_agent(folder: str) -> dict[str, Any]:
    """Resumes a finished RL run for one more update."""
    from jaxlab import config
    from jaxlab.rl import launch
    from jaxlab.training import metrics

    run = config.load(f"{folder}/config.json")
    launch.train(dataclasses.replace(run, steps=run.steps + 1), print)
    rows = metrics.read_jsonl(f"{folder}/metrics.jsonl")
    return {"steps": [row["step"] for row in rows]}


def resume_cloning(folder: str) -> dict[str, Any]:
    """Resumes an RL run's interrupted behavior cloning, and stops before RL.

    The folders in `imitation/` are named by a hash of the config. A version that
    computes another hash creates new ones and silently starts over.
    """
    from jaxlab import config
    from jaxlab.rl import launch
    from jaxlab.training import metrics

    names = set()

    def watch(*_: Any) -> None:
        with contextlib.suppress(FileNotFoundError):  # removed when cloning ends
            names.update(path.name for path in Path(folder, "imitation").iterdir())

    run = config.load(f"{folder}/config.json")
    launch.train(dataclasses.replace(run, steps=0), print, watch)
    rows = metrics.read_jsonl(f"{folder}/metrics.jsonl")
    losses = [row["imitation/loss"] for row in rows if "imitation/loss" in row]
    return {
        "folders": sorted(names),
        "steps": [row["step"] for row in rows],
        "first losses": losses[:2],  # later ones amplify rounding differences
    }


def read_health() -> dict[str, Any]:
    """Returns the status, job, key sizes and events in a supervisor's folder."""
    from jaxlab.health import steer
    from jaxlab.health.supervisor.reporting import event_log, prometheus
    from jaxlab.system.channel import read_keys

    folder = Path("runs/supervised/health")
    status = json.loads((folder / "status.json").read_text())
    job = steer.from_json(json.loads((folder / "job.json").read_text()))
    events = (folder / "events.jsonl").read_text().splitlines()
    table = event_log.format_status(status, status["time"])
    diagnoses = prometheus.DiagnosisCounter(folder / "events.jsonl").read()
    return {
        "shown": f"step {status['step']}" in table,
        "step": status["step"],
        "members": [str(slot) for slot in job.members],
        "generation": job.generation,
        "keys": [len(read_keys(folder / f"{of}.key")) for of in ("master", "agent")],
        "events": [json.loads(line)["event"] for line in events],
        "diagnoses": sum(diagnoses.values()),
    }


def verify_study(folder: str) -> dict[str, Any]:
    """Recomputes a study; returns the findings and the numbers of facts and runs."""
    from jaxlab.research.review.verify import verify

    report = verify(folder)
    return {"findings": report.findings, "facts": report.facts, "runs": report.runs}


def read_study(folder: str) -> dict[str, Any]:
    """Returns a study's verification result, status and notes."""
    from jaxlab.research import memory, study

    status, summary = study.status(folder), memory.summarize_study(folder)
    return verify_study(folder) | {
        "question": status["question"],
        "state": status["state"],
        "code": status["ending"]["code"],
        "events": status["events"],
        "notes": [note["text"] for note in summary["notes"]],
        "runs to take over": len(summary["runs"]),
    }


def resume_study(folder: str) -> dict[str, Any]:
    """Resumes a study that ran out of budget, up to its reviewed paper.

    It continues in a new study, which needs the trainer and the configs again.
    """
    from tests.research.support.study import TRAINER, write_config

    copy_package()
    Path("tests").mkdir()
    shutil.copy(TRAINER, "tests")
    for name, level in ("a", 2.0), ("b", 1.5):
        write_config(Path(), name, level=level)
    process = run_research("resume", folder, "--budget=runs=60", "--budget=turns=400")
    return verify_study(f"{folder}-continued") | {"code": process.returncode}


def read_lora() -> dict[str, Any]:
    """Returns a LoRA run's eval loss and adapters, and the result of resuming it."""
    from jaxlab import training

    trained = training.load_trained("runs/lora")
    loss, targets, _ = training.held_out_loss(trained, trained.run.data.corpus)
    _, adapters = training.load_trainable("runs/lora")
    return {
        "step": trained.step,
        "loss": loss,
        "targets": targets,
        "adapters": {name: checksum(adapter) for name, adapter in adapters.items()},
        "resumed": resume_training("runs/lora", 45),
    }


def read_tokens(folder: Path) -> dict[str, Any]:
    """Returns checksums of conversations' token files and of their packed batches."""
    from jaxlab import data

    tokens = data.open_tokens(folder, verify=True)
    values: dict[str, Any] = {"tokenizer": tokens.tokenizer.fingerprint}
    for split, ids in (("train", tokens.train), ("eval", tokens.eval)):
        flags, eos = tokens.flags(split), tokens.tokenizer.eos
        batches = list(data.eval_batches(ids, length=64, batch=4, eos=eos, flags=flags))
        values[split] = {
            "tokens": checksum(ids[:]),
            "flags": checksum(flags[:]),
            "batches": checksum(batches),
            "targets in the loss": sum(int(batch.mask_abt.sum()) for batch in batches),
        }
    return values


def read_chat() -> dict[str, Any]:
    """Returns the stored token files, and those from encoding the corpus again."""
    from jaxlab import data

    (stored,) = Path("chat_tokens").glob("chats-*")
    options: dict[str, Any] = {"eval_fraction": 0.2, "cache": "new", "release": "0.2"}
    encoded = Path(data.load("chats.jsonl", "tokenizer", **options).meta["location"])
    return {"stored": read_tokens(stored), "encoded again": read_tokens(encoded)}


def read_island() -> dict[str, Any]:
    """Returns a killed island's lease and weights, and the result of resuming it.

    Islands pair only if version, fingerprint and key in their leases are equal, so it
    returns those of the stored lease and of the resumed island's.
    """
    from jaxlab import training
    from jaxlab.islands.membership import leases
    from jaxlab.islands.membership.rendezvous import open_store

    identities = set()

    def read_lease() -> Any:
        data = open_store("runs/islands", create=False).read().get("b")
        lease = data and leases.decode_lease(data)
        if lease:
            identities.add((lease.version, lease.fingerprint, lease.key))
        return lease

    lease, trained = read_lease(), training.load_trained("runs/b")
    # Fewer steps than a round: the timing of an outer step is not deterministic.
    resumed = resume_training("runs/b", trained.step + 5, read_lease)
    return {
        "lease": list(lease),
        "step": trained.step,
        "weights": checksum(trained.params),
        "resumed": {name: resumed[name] for name in ("from", "loss")},
        "identities": sorted(identities),
        "data offset": json.loads(Path("runs/b/island.json").read_text()),
    }


def read_weights(folder: str) -> dict[str, Any]:
    """Returns the step and the weights of a run's latest checkpoint."""
    from jaxlab import training

    trained = training.load_trained(folder)
    return {"step": trained.step, "weights": checksum(trained.params)}


def read_and_resume(folder: str, **mesh: int) -> dict[str, Any]:
    """Returns a run's latest weights, and the result of training for 20 more steps."""
    values = read_weights(folder)
    return values | {"resumed": resume_training(folder, values["step"] + 20, **mesh)}


def read_adapters() -> dict[str, Any]:
    """Returns a LoRA run's adapters, after verifying its base model."""
    from jaxlab import training

    _, adapters = training.load_trainable("runs/lora", base="base")
    return {name: checksum(adapter) for name, adapter in adapters.items()}


def read_step_times(folder: str) -> str:
    """Returns the checksum of the step times that a run's monitor logged."""
    from jaxlab.health.offline.reading.sources import load_trace

    times = load_trace(folder).times
    return checksum([times.steps, times.seconds, times.causes])


def read_bucket(
    folder: str, read_run: Callable[[str], dict[str, Any]]
) -> dict[str, Any]:
    """Uploads a run to the S3 server of `s3_server.environment`, and reads it."""
    from obstore.store import S3Store

    from jaxlab import data

    assert os.environ["AWS_ENDPOINT_URL"].startswith("http://127.0.0.1:")
    store = S3Store("runs", client_options={"allow_http": True})
    for path in filter(Path.is_file, Path(folder).rglob("*")):
        store.put(str(path), path.read_bytes())
    (meta,) = Path(folder, "tokens").glob("*/meta.json")
    tokens = data.open_tokens(f"s3://runs/{meta.parent}", verify=True)
    return read_run(f"s3://runs/{folder}/run") | {"tokens": checksum(tokens.train[:])}


def read_token_parts() -> dict[str, Any]:
    """Returns token files in parts, and the hash by which a run recognizes them."""
    from jaxlab import data

    (meta,) = Path("token_parts").glob("*/meta.json")
    content = data.open_tokens(meta.parent).content_hash
    return read_tokens(meta.parent) | {"content": content}


def read_verbs_study(folder: str) -> dict[str, Any]:
    """Returns a study's verification result, tries, notes and claims."""
    from jaxlab.research import verbs

    report, study = verify_study(folder), verbs.open(folder)
    return report | {
        "tries": study["tries"],
        "notes": [note["text"] for note in study["notes"]],
        "claims": verbs.facts(folder)["claims"],
    }


def read_two_processes() -> dict[str, Any]:
    """Returns a killed run's checkpoint and snapshot, and resumes it in one process."""
    folder = "runs/pair"
    snapshot = read_snapshot(folder)
    return {
        "checkpoint": read_weights(folder),
        "snapshot": snapshot,
        "resumed": resume_training(folder, snapshot["step"] + 20),
    }


def read_state() -> dict[str, Any]:
    """Returns the step and the leaves of a checkpoint from a user's own loop."""
    from jaxlab import checkpoint

    target = {
        "weights": [jax.ShapeDtypeStruct((2, 3), jax.numpy.bfloat16), None],
        "count": jax.ShapeDtypeStruct((), np.int32),
        "key": jax.random.key(0),
        "mask": np.zeros(2, bool),
        "empty": (),
    }
    with checkpoint.open_checkpoints("state", read_only=True) as manager:
        restored = checkpoint.restore(manager, target, description={"model": "own"})
    assert restored is not None
    state, step = restored
    state["key"] = jax.random.key_data(state["key"])
    return {"step": step} | {name: checksum(leaf) for name, leaf in state.items()}


def evaluate_spinner() -> dict[str, Any]:
    """Returns a stored policy's success in a browser, and the elements that it sees."""
    from jaxlab import config, rl
    from jaxlab.rl.env_cluster.factory import make_env

    seeds = range(1_000_000, 1_000_015)
    report = rl.evaluate_run("runs/spinner", (), seeds, ["policy"])
    results = report["success"]["policy"]["tasks"]
    values = {}
    with make_env(config.load("runs/spinner/config.json").envs) as env:
        for task, result in results.items():
            env.reset(seed=0, options={"task": task})
            elements = env.unwrapped.page.elements[:4]
            seen = [f"{x.role}|{x.name}|{x.context}|{x.hint}" for x in elements]
            values[task] = {"success": result["success"], "elements": seen}
    return values


def read_element_agent(
    folder: str = "runs/elements", temperature: float = 1.0
) -> dict[str, Any]:
    """Returns `score_experience`'s values; an element policy needs no environment."""
    return score_experience(folder, {}, temperature)


def read_vlm() -> dict[str, Any]:
    """Returns `score_experience`'s values for a policy that reads screenshots."""
    from jaxlab import config
    from jaxlab.rl import launch

    space = launch.probe_env(config.load("runs/vlm/config.json"))
    return score_experience("runs/vlm", space, temperature=1.0)


def score_experience(folder: str, space: Any, temperature: float) -> dict[str, Any]:
    """Returns an RL run's store, and how its latest weights score the stored steps."""
    from jaxlab import config
    from jaxlab.rl.data_manager import queries
    from jaxlab.rl.data_manager.store import Store
    from jaxlab.rl.data_manager.trajectory import collate
    from jaxlab.rl.rollout_service.weight_store import load_weights

    run = config.load(f"{folder}/config.json")
    policy = run.policy.build(space)
    with Store(folder) as store:
        latest = queries.latest_version(store.database)
        rows = [row for task in run.envs.tasks for row in store.experience(task)]
        batch = collate([[store.load(row) for row in rows]], 0)
    assert latest is not None
    template = jax.eval_shape(policy.init, jax.random.key(0))
    params = load_weights(Path(folder, latest.path), latest.sha256, template)
    inputs = batch.images, batch.instruction, batch.tokens, batch.mask
    scores = jax.jit(policy.score)(params, *inputs, temperature)
    return read_store(folder) | {
        "weights": checksum(params),
        "log-probabilities": np.asarray(scores.logp)[batch.mask].tolist(),
    }


def read_git_study() -> dict[str, Any]:
    """Returns a study's results, its commits, and the code of the kept try.

    The study cannot run further tries, since its project has moved.
    """
    folder = "studies/git"
    values = read_verbs_study(folder)
    git = ["git", f"--git-dir={folder}/code.git"]
    branches = subprocess.check_output([*git, "show-ref", "--heads"], text=True)
    code = subprocess.check_output([*git, "show", "try1:lib.py"], text=True)
    return values | {"branches": branches.splitlines(), "code": code}


def read_final_model() -> dict[str, Any]:
    """Returns a finished island's weights, and those of one that resumes later."""
    from jaxlab import config
    from jaxlab.train import train

    values = {name: read_weights(f"runs/{name}") for name in ("first", "partner")}
    train(config.load("runs/partner/config.json"), print)
    return values | {"resumed": read_weights("runs/partner")}


def train_unstacked(method: str, steps: int) -> dict[str, Any]:
    """Resumes a loop that had unstacked replicas; returns them before and after."""
    import jax.numpy as jnp
    import optax

    from jaxlab import checkpoint, optim

    tx = optax.adamw(3e-2, b1=0)
    if method == "gossip":
        tx = optim.compressed_gossip(tx, axis_size=4)
    else:
        tx = optim.noloco(tx, axis_size=4, inner_steps=4)

    def train_step(params, opt_state, x):
        grads = jax.grad(lambda w: jnp.mean((x @ w - 1) ** 2))(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    step = optim.replicate_step(train_step, 4)
    state = optim.replicate_state((jnp.ones(4), tx.init(jnp.ones(4))), 4)
    state, start, save = checkpoint.resume(f"unstacked/{method}", state)
    restored = np.asarray(state[0]).tolist()
    for number in range(start, steps):
        batch = np.random.default_rng(number).normal(size=(16, 4)).astype(np.float32)
        state = jax.block_until_ready(step(*state, batch))
    save(steps, state)
    save.wait()
    trained = np.asarray(state[0]).tolist()
    return {"from": start, "restored": restored, "trained": trained}


def read_objects() -> dict[str, Any]:
    """Returns the NNX module, Python values and NumPy values of a checkpoint."""
    from flax import nnx

    from jaxlab import checkpoint

    target = {
        "model": nnx.Linear(2, 3, rngs=nnx.Rngs(0)),
        "values": [0, 0.0, False, ""],
        "order": np.zeros(2, np.int64),
    }
    state, step, _ = checkpoint.resume("objects", target)
    return {
        "step": step,
        "model": checksum(nnx.state(state["model"])),
        "values": repr(state["values"]),
        "order": state["order"].tolist(),
    }


def read_recordings() -> dict[str, Any]:
    """Returns each recording, with a checksum of its screenshots."""
    from jaxlab.rl.recording.archive import Archive

    values = {}
    for archive in map(Archive, sorted(Path("recordings").iterdir())):
        for name in archive.list_names():
            recording = archive.read(name)
            images = [archive.read_image(name, i) for i in range(len(recording.texts))]
            values[name] = recording._asdict() | {"images": checksum(images)}
    return values


def import_recordings(config_file: str) -> list[Any]:
    """Returns the demonstrations that a new run makes of the recordings."""
    from jaxlab import config
    from jaxlab.rl.config import resolve_defaults
    from jaxlab.rl.data_manager import pool
    from jaxlab.rl.data_manager.store import Store
    from jaxlab.rl.recording import transfer

    # The archive's configs are programs of 0.5.0, which a user upgrades like this.
    code = Path(config_file).read_text().replace("GuiPolicy", "PointerPolicy")
    Path(config_file).write_text(code.replace("batch=", "batch_size="))
    run = resolve_defaults(config.load(config_file))
    run = dataclasses.replace(run, out=f"{run.out}-new")
    with Store(run.out) as store:
        transfer.import_recordings(run, store)
        demos = [store.load(entry) for entry in pool.list_entries(store)]
    return sorted((demo.task, len(demo.tokens)) for demo in demos)


def read_events_study() -> dict[str, Any]:
    """Returns a study's results, and its records of outputs and of changed data."""
    from jaxlab.research.storage.journal import read_journal

    events = read_journal(Path("studies/git/journal.jsonl"))
    return read_git_study() | {
        kind: [event.data for event in events if event.kind == kind]
        for kind in ("outputs", "data_change")
    }


def score_and_resume(folder: str) -> dict[str, Any]:
    """Returns a run's weights and their eval loss, and the result of resuming it."""
    from jaxlab import training

    trained = training.load_trained(folder)
    loss, _, _ = training.held_out_loss(trained, trained.run.data.corpus)
    return {
        "step": trained.step,
        "weights": checksum(trained.params),
        "loss": loss,
        "resumed": resume_training(folder, trained.step + 20),
    }


class GossipLoop(NamedTuple):
    """A user's own loop, as `checkpoint.resume` has restored it."""

    step: Callable[..., Any]
    state: Any
    start: int
    save: Any

    @property
    def checksum(self) -> str:
        """The checksum of the state, without the steering that format 10 added."""
        params, opt_state = self.state
        return checksum((params, opt_state._replace(steering=None)))


def restore_gossip(replicas: int = 4, **settings: Any) -> GossipLoop:
    """Restores a user's loop around plain AdamW."""
    import jax.numpy as jnp
    import optax

    from jaxlab import checkpoint, optim

    tx = optim.compressed_gossip(optax.adamw(3e-2), axis_size=replicas, **settings)

    def train_step(params, opt_state, x):
        grads = jax.grad(lambda w: jnp.mean((x @ w - 1) ** 2))(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    step = optim.replicate_step(train_step, replicas)
    state = optim.replicate_state((jnp.ones(4), tx.init(jnp.ones(4))), replicas)
    return GossipLoop(step, *checkpoint.resume("own_loop", state))


def train_gossip(steps: int, **settings: Any) -> dict[str, Any]:
    """Resumes that loop; returns the weights."""
    from jaxlab import optim

    loop = restore_gossip(**settings)
    restored = loop.checksum
    step, state, start, save = loop
    for number in range(start, steps):
        batch = np.random.default_rng(number).normal(size=(16, 4)).astype(np.float32)
        state = jax.block_until_ready(step(*state, batch))
    save(steps, state)
    save.wait()
    return {
        "from": start,
        "restored": restored,
        "trained": optim.merge_replicas(state[0]).tolist(),
        "replicas": np.asarray(state[0]).tolist(),
    }


def read_gossip_loop(
    steps: int = 10, direct: float = 0.25, **settings: Any
) -> dict[str, Any]:
    """Resumes that loop with its release's default of `direct`, and with today's.

    Only the first continues as in that release: 0.6.0 let the two momenta add up, and
    0.8.0 had one default for any number of replicas.
    """
    shutil.copytree("own_loop", "today/own_loop")
    explicit = train_gossip(steps, direct=direct, **settings)
    with contextlib.chdir("today"):
        default = train_gossip(steps, **settings)
    assert default["restored"] == explicit["restored"]
    # A few steps at a learning rate of 0.03 cannot take the two further apart.
    np.testing.assert_allclose(default["trained"], explicit["trained"], atol=0.2)
    return explicit


@contextlib.contextmanager
def serve_store(folder: str) -> Iterator[None]:
    """Loads `store.sql` into a new server, and makes that the store of a run.

    0.6.0 named the schema after the folder's path, so its dump gets the name that it
    would have had here.
    """
    from tests.support import postgres

    digest = hashlib.sha256(str(Path(folder).resolve()).encode()).hexdigest()
    dump = Path("store.sql").read_text()
    dump = re.sub(r"rl_agent_[0-9a-f]{8}", f"rl_agent_{digest[:8]}", dump)
    config_file = Path(folder, "config.json")
    with postgres.server() as address:
        psql = postgres.find_binaries() / "psql", "--set=ON_ERROR_STOP=1", address
        subprocess.check_output(psql, input=dump, text=True)
        stored = json.loads(config_file.read_text())
        config_file.write_text(json.dumps(stored | {"store": address}))
        yield


def read_postgres(resumes: bool = True) -> dict[str, Any]:
    """Reads a run whose store is on PostgreSQL, and with `resumes` trains it on."""
    folder = "runs/agent"
    with serve_store(folder):
        values = read_finished_agent(folder)
        if resumes:
            values["resumed"] = resume_agent(folder)
    return values


@contextlib.contextmanager
def serve_folder(folder: str) -> Iterator[str]:
    """Serves a folder's files on loopback, and yields the URL."""
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


UNASKED: dict[str, Any] = {"confirm": lambda _: True, "log_fn": None}
"""Options with which `act` of every release carries out free text silently."""


def act_on_list() -> dict[str, Any]:
    """Returns what a policy does in a browser, if a row exists and if it does not."""
    from jaxlab import rl

    values = {}
    with serve_folder("page") as url:
        for name in ("tea", "jam"):
            page = f"{url}?items=soap,tea,olives"
            result = rl.act("runs/declining", page, f'Delete "{name}"', **UNASKED)
            values[name] = {
                "outcome": result.outcome,
                "actions": result.actions,
                "page": result.url.removeprefix(url),
            }
    return values


def read_idea_study() -> dict[str, Any]:
    """Returns a study's results, and the output of the winner that it hands over."""
    from jaxlab.research import verbs

    values = read_study("studies/idea")
    winner = verbs.apply("studies/idea")
    return values | {
        "winner": winner["arm"],
        "score": winner["score"],
        "output": subprocess.check_output([winner["script"]], text=True),
    }


def relocate_tokens(tokens: Path, corpus: Path, tokenizer: str) -> Path:
    """Renames a token folder to the cache entry of a corpus that has moved.

    The folder's name ends in a hash of the cache key: the fields of `meta.json` before
    `split`, with the tokenizer's fingerprint or, if it was trained, its size.
    """

    def folder_name(key: dict[str, Any]) -> str:
        text = json.dumps(key).encode()
        return re.sub(r"\w+$", hashlib.sha256(text).hexdigest()[:12], tokens.name)

    meta = json.loads((tokens / "meta.json").read_text())
    size = re.fullmatch(r"bpe:(\d+)", tokenizer)
    key = dict(itertools.takewhile(lambda field: field[0] != "split", meta.items()))
    key["tokenizer"] = int(size[1]) if size else meta["tokenizer"]["fingerprint"]
    assert tokens.name == folder_name(key)
    moved = {"corpus": str(corpus)}
    (tokens / "meta.json").write_text(json.dumps(meta | moved))
    return tokens.rename(tokens.with_name(folder_name(key | moved)))


def repeat_command(argv: list[str], *tags: str) -> dict[str, Any]:
    """Finishes a run by the arguments of `jaxlab train` with which it began.

    Unlike `config.json`, a command gets today's defaults wherever jaxlab fails to keep
    those of the stored run.

    Returns:
        The stored weights, and the losses and `tags` that the run then logs, by step.
    """
    from jaxlab import cli
    from jaxlab.training import metrics

    folder = argv[argv.index("--out") + 1]
    values = read_weights(folder)
    before = metrics.read_jsonl(f"{folder}/metrics.jsonl")
    cli.run_command(["train", *argv])
    after = metrics.read_jsonl(f"{folder}/metrics.jsonl")
    rows = [row for row in after if row not in before]
    for tag in ("train/loss", "eval/loss", *tags):
        values[tag] = [(row["step"], row[tag]) for row in rows if tag in row]
    return values


def resume_from_cache(
    argv: list[str], resume: Callable[[list[str]], dict[str, Any]] = repeat_command
) -> dict[str, Any]:
    """Resumes a fine-tune with its token cache, which gets no further entry."""
    (stored,) = Path("chat_tokens").glob("chats-*")
    stored = relocate_tokens(stored, Path("chats.jsonl").resolve(), "base")
    values = {"tokens": read_tokens(stored)} | resume(argv)
    entries = list(Path("chat_tokens").glob("*/meta.json"))
    return values | {"cache entries": len(entries)}


def init_adam_state() -> dict[str, Any]:
    """Returns the initial state of a user's own loop."""
    import optax

    params = {"w": jax.numpy.linspace(-1, 2, 4)}
    return {"params": params, "opt_state": optax.adam(0.1).init(params)}


@jax.jit
def take_adam_step(state: dict[str, Any]) -> dict[str, Any]:
    """Returns that state after a step on the loss `sum(w ** 2) / 2`."""
    import optax

    params = state["params"]
    updates, opt_state = optax.adam(0.1).update(params, state["opt_state"])
    return {"params": optax.apply_updates(params, updates), "opt_state": opt_state}


def train_adam(folder: str, steps: int) -> dict[str, Any]:
    """Resumes that loop, saving every step; returns its state before and after."""
    from jaxlab import checkpoint

    state, start, save = checkpoint.resume(folder, init_adam_state())
    restored = checksum(state)
    # `save` needs each JSON item that orbax stored.
    items = {"notes": {"epoch": 1}} if Path(folder, "1/notes").is_dir() else {}
    for step in range(start, steps):
        state = take_adam_step(state)
        save(step + 1, state | items)
    save.wait()
    trained = state["params"]["w"].tolist()
    return {"from": start, "restored": restored, "trained": trained}


def list_steps(folder: str) -> list[str]:
    """Returns the names in a checkpoint folder that begin with a step."""
    return sorted(path.name for path in Path(folder).glob("[0-9]*"))


def read_switched_folder(folder: str) -> dict[str, Any]:
    """Reads and resumes a folder with steps 1 and 2 of orbax, and 3 and 4 of jaxlab."""
    import orbax.checkpoint as ocp

    from jaxlab import checkpoint

    target = init_adam_state()
    values: dict[str, Any] = {}
    with checkpoint.open_checkpoints(folder, read_only=True) as manager:
        for step in range(1, 5):
            restored = checkpoint.restore(manager, target, step=step)
            assert restored is not None
            values[f"step {step}"] = checksum(restored[0])
    with ocp.StandardCheckpointer() as orbax:
        state = orbax.restore(Path(folder, "4/state").resolve(), target)
    values["step 4, by orbax"] = checksum(state)
    values["resumed"] = train_adam(folder, steps=6)
    values["resumed again"] = train_adam(folder, steps=6)["from"]
    files = sorted(filter(Path.is_file, Path(folder).glob("[12]/**/*")))
    values["files of orbax"] = checksum([np.fromfile(x, np.uint8) for x in files])
    return values


def build_tied_model(seed: int) -> Any:
    """Returns an NNX module in which one variable has two names."""
    from flax import nnx

    class Tied(nnx.Module):
        def __init__(self, rngs: nnx.Rngs) -> None:
            self.first = nnx.Linear(2, 2, rngs=rngs)
            self.second = nnx.Linear(2, 2, rngs=rngs)
            self.second.kernel = self.first.kernel

    return Tied(nnx.Rngs(seed))


def read_tied() -> dict[str, Any]:
    """Returns tied weights, and the steps that remain after a further save.

    Step 3 is the best only by metrics that were added after its save. The remains of
    the killed save of step 1 are removed.
    """
    from flax import nnx

    from jaxlab import checkpoint

    model, step, save = checkpoint.resume("tied", build_tied_model(0), keep_last=1)
    # This target has a separate variable for each name.
    abstract = jax.eval_shape(lambda: build_tied_model(0))
    untied, _, _ = checkpoint.resume("tied", abstract)
    save(step + 1, model, {"eval/loss": 0.4})
    save.wait()
    return {
        "step": step,
        "model": checksum(nnx.state(model)),
        "tied": model.first.kernel is model.second.kernel,
        "second kernel": untied.second.kernel[...].tolist(),
        "kept": list_steps("tied"),
    }


def read_averaging_island() -> dict[str, Any]:
    """Returns `read_island`'s values, and the stored ancestors that a resume keeps."""
    path = Path("runs/b/lineage.json")
    stored = json.loads(path.read_text())["ancestors"]
    values = read_island()
    resumed = json.loads(path.read_text())["ancestors"]
    return values | {"ancestors": sorted(stored.keys() & resumed.keys())}


def train_island(
    name: str, last_step: int = 20, step_seconds: float = 0.0
) -> dict[str, Any]:
    """Runs or resumes a user's loop that shares its moving average with its group."""
    import optax

    from jaxlab import checkpoint, islands

    state = init_adam_state() | {"lineage": ""}
    state["average"] = state["params"]
    state, start, save = checkpoint.resume(f"loops/{name}", state)
    island = islands.join(
        state["params"],
        steps=20,
        start=start,
        lineage=state["lineage"],
        optimizer=optax.adam(0.1),
        name=name,
        rendezvous="group",
    )
    params, opt_state, average = state["params"], state["opt_state"], state["average"]
    steps = []
    for step in island:
        time.sleep(step_seconds)
        trained = take_adam_step({"params": params, "opt_state": opt_state})
        params, opt_state = trained["params"], trained["opt_state"]
        average = optax.incremental_update(params, average, 0.1)
        params, opt_state, average = island.sync(params, opt_state, average)
        steps.append(step + 1)
        if step + 1 == last_step:
            state = {"params": params, "opt_state": opt_state, "average": average}
            save(last_step, state | {"lineage": island.lineage()})
            save.wait()
            break
    island.close()
    return {
        "from": start,
        "params": checksum(params),
        "average": checksum(average),
        "steps": steps,
    }


def read_island_loop() -> dict[str, Any]:
    """Resumes b, which gets the final model; returns that, and the copy of its own.

    A copy is named `previous` only if the final model has the same lineage.
    """
    values = train_island("b")
    return values | {"copies": sorted(x.name for x in Path("group").glob("*.npz"))}


def read_recovered_job() -> dict[str, Any]:
    """Returns `read_health`'s values, the job's faults, and the phases' lengths."""
    from jaxlab.health import steer
    from jaxlab.health.supervisor.history import load_lengths

    folder = Path("runs/supervised/health")
    job = steer.from_json(json.loads((folder / "job.json").read_text()))
    return read_health() | {
        "spares": [str(slot) for slot in job.spares],
        "evicted": [str(slot) for slot, _ in job.evicted],
        "restarted at": [step for _, step in job.restarts],
        "phases": load_lengths(folder, SUPERVISED_COMMAND),
    }


def act_on_form() -> dict[str, Any]:
    """Returns what a policy does in a browser, with a name that it has not seen.

    The actions give each element's index, which changes if other elements are listed.
    """
    from jaxlab import rl

    with serve_folder("form") as url:
        result = rl.act("runs/form", url, 'Sign up "Ivy" for gold', **UNASKED)
    return {
        "outcome": result.outcome,
        "actions": result.actions,
        "page": result.url.removeprefix(url),
    }


def resume_evaluation() -> dict[str, Any]:
    """Finishes an evaluation; returns its episodes, and how many were not repeated."""
    from jaxlab import rl

    folder = Path("runs/evaluated")
    lines = "".join(x.read_text() for x in folder.glob("eval/unfinished-*")).split("\n")
    durations = {json.loads(line)["seconds"] for line in lines if line}
    rl.evaluate_run(folder, ["click"], SEEDS, ["policy"], workers=1)
    lines = (folder / "eval/episodes.jsonl").read_text().splitlines()
    episodes = [json.loads(line) for line in lines]
    fields = "seed", "success", "reward", "steps", "outcome"
    return {
        "episodes": [[episode[name] for name in fields] for episode in episodes],
        "reused": sum(episode["seconds"] in durations for episode in episodes),
    }


def copy_package() -> None:
    """Copies jaxlab into the working directory, for `run_research`.

    A study resolves its configs relative to the checkout.
    """
    import jaxlab

    package = Path(jaxlab.__file__).parent
    shutil.copytree(package, "jaxlab")
    shutil.copytree(package.parent / "configs", "configs")
    programs = Path("bin")  # without TeX, which would take most of the time
    programs.mkdir()
    (programs / "python3").symlink_to(sys.executable)
    for name in ("env", "git", "sh"):
        if path := shutil.which(name):
            (programs / name).symlink_to(path)


def run_research(*argv: str) -> subprocess.CompletedProcess[str]:
    """Runs `jaxlab research` from the copy of `copy_package`."""
    folder = Path.cwd()
    return subprocess.run(
        [sys.executable, "-m", "jaxlab", "research", *argv],
        env=os.environ | {"PYTHONPATH": str(folder), "PATH": str(folder / "bin")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def read_results(folder: str) -> dict[str, Any]:
    """Returns the findings of `verify`, and the means and tests in a study's paper."""
    from jaxlab.research.storage.workspace import open_workspace
    from jaxlab.research.writeup import facts

    ledger = facts.load_ledger(open_workspace(folder))
    names = [name for name in ledger if re.match(r"p\d+\.(mean|verdict)\.", name)]
    return {
        "findings": verify_study(folder)["findings"],
        "results": {name: ledger[name]["value"] for name in names},
    }


def read_continued_study() -> dict[str, Any]:
    """Returns a continuation's results, and what a further one would inherit."""
    from jaxlab import research
    from jaxlab.research.storage.journal import read_journal

    values = {"first": verify_study("studies/first")["findings"]}
    shutil.rmtree("studies/first")  # a continuation no longer needs it
    settings = research.Settings(research.Budget(turns=0))
    past = ("studies/finished",)
    research.run("Go further.", "studies/next", past=past, settings=settings)
    options = read_journal(Path("studies/next/journal.jsonl"))[0].data["options"]
    values["holdout uses"] = options["holdout_uses"]
    values["runs taken over"] = len(options["taken_over"])
    return values | read_results("studies/finished")


def rerun_study(folder: str, *argv: str) -> dict[str, Any]:
    """Runs a command without any earlier study; returns the results in `folder`."""
    shutil.rmtree("studies/first", ignore_errors=True)
    copy_package()
    process = run_research(*argv)
    assert process.returncode == 0, process.stdout
    return read_results(folder)


def read_uncached(argv: list[str]) -> dict[str, Any]:
    """Scores and resumes a run, each without a token cache; returns its tokens too."""
    from jaxlab import training

    trained = training.load_trained(argv[argv.index("--out") + 1])
    loss, targets, size = training.held_out_loss(trained, trained.run.data.corpus)
    values = {"score": {"loss": loss, "targets": targets, "bytes": size}}
    shutil.rmtree("tokens")
    return values | repeat_command(argv, "train/epoch") | read_new_tokens()


def read_new_tokens() -> dict[str, Any]:
    """Returns the tokenizer and the tokens of the only entry in the cache `tokens`."""
    from jaxlab import data

    (meta,) = Path("tokens").glob("*/meta.json")
    tokens = data.open_tokens(meta.parent, verify=True)
    values: dict[str, Any] = {"tokenizer": tokens.tokenizer.fingerprint}
    for split, ids in (("train", tokens.train), ("eval", tokens.eval)):
        values[f"{split} tokens"] = {"count": len(ids), "ids": checksum(ids[:])}
    return values


def read_best(folder: str) -> dict[str, Any]:
    """Returns a run's best step, and the steps of all of its checkpoints."""
    from jaxlab import training

    best = training.load_trained(folder, step="best")
    return {"best": best.step, "kept": list_steps(f"{folder}/checkpoints")}


def read_accumulated() -> dict[str, Any]:
    """Resumes a run whose evaluations cover a part of the held-out data.

    Its later losses compete with the stored best one, so they need the same sequences.
    """
    folder = "runs/accumulated"
    stored = read_best(folder)
    values = repeat_command(ACCUMULATED_ARGV)
    return values | {"stored": stored, "resumed": read_best(folder)}


def read_restarting_job() -> dict[str, Any]:
    """Returns `read_recovered_job`'s values, and what decides the next restart."""
    from jaxlab.health import steer

    stored = json.loads(Path("runs/supervised/health/job.json").read_text())
    job = steer.from_json(stored)
    return read_recovered_job() | {
        "crashes": [(str(slot), at) for slot, at in job.crashes],
        "furthest step": job.retries.furthest_step,
        "worked": job.retries.worked,
        "failures": [failure.attempt._asdict() for failure in job.retries.failures],
    }


def read_pointer() -> dict[str, Any]:
    """Returns an RL run's store and weights, and its actions on new first screens."""
    from jaxlab import config
    from jaxlab.rl.data_manager import queries
    from jaxlab.rl.data_manager.store import Store
    from jaxlab.rl.env_cluster.factory import make_env
    from jaxlab.rl.rollout_service.weight_store import load_weights

    folder = "runs/agent"
    run = config.load(f"{folder}/config.json")
    with make_env(run.envs) as env:
        policy = run.policy.build(env.observation_space)
        problems = itertools.product(run.envs.tasks, SEEDS)
        screens = [env.reset(seed=x, options={"task": task})[0] for task, x in problems]
    with Store(folder) as store:
        latest = queries.latest_version(store.database)
    assert latest is not None
    template = jax.eval_shape(policy.init, jax.random.key(0))
    params = load_weights(Path(folder, latest.path), latest.sha256, template)
    images = np.stack([screen["image"] for screen in screens])
    instructions = np.stack([screen["instruction"] for screen in screens])
    keys = jax.random.split(jax.random.key(0), len(screens))
    sampled = jax.jit(policy.act)(params, images, instructions, keys, 1.0)
    return read_store(folder) | {
        "weights": checksum(params),
        "tokens": sampled.tokens.tolist(),
        "log-probabilities": sampled.logp.tolist(),
    }


def read_comparisons() -> dict[str, Any]:
    """Returns two stored verdicts, and makes a further comparison.

    That one gets the alpha that the undecided comparison has left.
    """
    from jaxlab.research.storage.journal import read_journal

    folder = Path("project/.git/jaxlab-compare")
    events = read_journal(folder / "comparisons.jsonl")
    half, same = (event.data["result"] for event in events if event.kind == "verdict")
    values: dict[str, Any] = {"half": half, "same": same}
    values["studies"] = sorted(read_stored_comparisons())
    return values | {"further": compare_further()}


def score(folder: str) -> dict[str, Any]:
    """Returns a run's latest weights, and their loss on its held-out data."""
    from jaxlab import training

    trained = training.load_trained(folder)
    loss, targets, _ = training.held_out_loss(trained, trained.run.data.corpus)
    return {
        "step": trained.step,
        "weights": checksum(trained.params),
        "loss": loss,
        "targets": targets,
    }


def read_finetune() -> dict[str, Any]:
    """Scores and resumes a fine-tune without its cache; returns the new tokens too."""
    shutil.rmtree("chat_tokens")
    values = {"score": score("runs/finetune")}
    shutil.rmtree("chat_tokens")
    values |= repeat_command(FINETUNE_ARGV, "train/epoch")
    (meta,) = Path("chat_tokens").glob("*/meta.json")
    return values | {"tokens": read_tokens(meta.parent)}


def relocate_run(folder: Path) -> None:
    """Points a run's JSON files at its base, which has moved here with it."""
    original = json.loads((folder / "versions.json").read_text())["directory"]
    for path in folder.glob("*.json"):
        path.write_text(path.read_text().replace(original, os.getcwd()))


def read_lora_on_run() -> dict[str, Any]:
    """Scores and resumes a LoRA run whose base is another run's checkpoint."""
    from jaxlab import training

    relocate_run(Path("runs/lora"))
    _, adapters = training.load_trainable("runs/lora")
    values = {"adapters": checksum(adapters), "score": score("runs/lora")}
    values |= repeat_command(LORA_ARGV)
    del values["weights"]  # merged ones, which depend on a matmul's rounding
    del values["score"]["weights"]
    return values


def make_corpus_argv(corpus: str) -> list[str]:
    """Returns the arguments of `jaxlab train` for a short run on a corpus."""
    return f"""gpt_tiny --out runs/corpus {_SHORT} --steps 12 --data.corpus {corpus}
     --optimizer.lr 0.02 --optimizer.warmup 2 --health.no-monitor""".split()


def make_replicas_argv(method: str) -> list[str]:
    """Returns the arguments of `jaxlab train` for a method of `REPLICA_FLAGS`."""
    name = "gpt_diloco" if method == "diloco" else "gpt_gossip"
    return f"""{name} --out runs/replicas {_SHORT} --steps 24 {REPLICA_FLAGS[method]}
     --mesh.replica 4 --mesh.data 2 --optimizer.inner.lr 0.02 --optimizer.inner.warmup 5
     --optimizer.inner.schedule constant --health.no-monitor""".split()


def resume_replicas(method: str) -> dict[str, Any]:
    """Finishes the trainer's run with a method of `REPLICA_FLAGS`."""
    values = repeat_command(make_replicas_argv(method), "noloco/replica_std")
    if method == "gossip":  # quantizing every step amplifies a compiler's rounding
        del values["noloco/replica_std"][4:]
    return values


def train_replicas(method: str, steps: int) -> dict[str, Any]:
    """Runs or resumes a user's loop; returns its replicas' weights before and after."""
    import jax.numpy as jnp
    import optax

    from jaxlab import checkpoint, optim

    wrap = optim.diloco if method == "diloco" else optim.compressed_gossip
    inner_steps = 1 if method in ("gossip", "drift") else 4
    tx = wrap(optax.adamw(3e-2), axis_size=4, inner_steps=inner_steps)
    if method.startswith("drift"):
        tx = optax.chain(optim.correct_drift(axis_size=4), tx)

    def train_step(params, opt_state, x):
        grads = jax.grad(lambda w: jnp.mean((x @ w - 1) ** 2))(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    step = optim.replicate_step(train_step, 4)
    state = jnp.ones(4), tx.init(jnp.ones(4))
    state, start, save = checkpoint.resume(f"loops/{method}", state)
    restored = jax.tree.map(np.array, jax.tree.leaves(state[0]))
    for number in range(start, steps):
        batch = np.random.default_rng(number).normal(size=(16, 4)).astype(np.float32)
        state = jax.block_until_ready(step(*state, batch))
    save(steps, state)
    save.wait()
    return {
        "from": start,
        "restored": restored[0].tolist(),
        "trained": optim.merge_replicas(state[0]).tolist(),
    }


def read_stored_comparisons() -> dict[str, Any]:
    """Returns the verification and the tries of each study that `compare` has made."""
    studies = sorted(Path("project/.git/jaxlab-compare/studies").iterdir())
    return {study.name: read_verbs_study(str(study)) for study in studies}


def compare_further() -> dict[str, Any]:
    """Makes a further comparison, which gets the alpha that the stored ones left."""
    from jaxlab.research import verbs

    result = verbs.compare("base", "quarter", config="project/fit.toml", seeds=2)
    return {name: result[name] for name in ("verdict", "alpha", "alpha_left")}


def list_replay(folder: str) -> list[tuple[str, str]]:
    """Returns the source and the actions of each success that a run replays."""
    from jaxlab.rl.data_manager import pool
    from jaxlab.rl.data_manager.store import Store

    # Training migrates the store, but reading it must not.
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(folder, copy, dirs_exist_ok=True)
        with Store(copy) as store:
            pool.merge_replay_table(store)
            entries = pool.list_entries(store)
    with Store(folder) as store:
        return sorted((x.source, checksum(store.load(x).tokens)) for x in entries)


def read_web_agent() -> dict[str, Any]:
    """Returns `read_element_agent`'s values, and the successes for replay."""
    values = read_element_agent("runs/form", temperature=5.0)
    return values | {"replay": list_replay("runs/form")}


def resume_web_agent() -> dict[str, Any]:
    """Trains for one more update; returns the steps, and the successes that it lost."""
    stored = list_replay("runs/form")
    with (
        serve_folder("form") as url,
        mock.patch.dict(os.environ, FORM_URL=url),
        mock.patch.object(sys, "path", [os.getcwd(), *sys.path]),  # has `signup`
    ):
        values = resume_agent("runs/form")
    lost = Counter(stored) - Counter(list_replay("runs/form"))
    return values | {"lost successes": lost.total()}


def resume_dpo() -> dict[str, Any]:
    """Finishes a DPO run, whose corpus is tokenized and split again."""
    values = repeat_command(DPO_ARGV, "train/pairs", "train/epoch")
    del values["weights"]  # merged ones, which depend on a matmul's rounding
    return values


def resume_steered_gossip() -> dict[str, Any]:
    """Resumes a run and a loop for only three steps: quantizing amplifies rounding."""
    return {
        "run": repeat_command(make_replicas_argv("gossip")),
        "own loop": train_replicas("gossip", steps=24),
    }


READERS = {
    "v1": {
        "text": lambda: {
            "bytes": read_language_model("runs/bytes"),
            "bpe": read_language_model("runs/bpe"),
            "replicas": read_language_model("runs/replicas"),
            "exported": read_exported(),
            "bytes, on": resume_training("runs/bytes", 320),
            "replicas, on": resume_training("runs/replicas", 320, replica=2),
        },
        "snapshots": lambda: {
            "killed": (snapshot := read_snapshot("runs/killed")),
            "killed, on": resume_training("runs/killed", snapshot["step"] + 20),
            "lost": read_snapshot("runs/lost", local="disks/host0"),
        },
        "agent": lambda: {
            "agent": read_agent("runs/agent"),
            "agent, on": resume_agent("runs/agent"),
        },
        "health": read_health,
        "study": lambda: {
            "first": read_study("studies/first"),
            "second": read_study("studies/second"),
            "second, on": resume_study("studies/second"),
        },
    },
    "v2": {
        "lora": read_lora,
        "chat": read_chat,
        "island": read_island,
        "cloning": lambda: {
            "finished": read_finished_agent("runs/finished"),
            "interrupted": read_store("runs/interrupted"),
            "resumed": resume_cloning("runs/interrupted"),
        },
        "patch_study": lambda: read_study("studies/patch"),
    },
    "v3": {
        "noloco": lambda: {
            "step times": read_step_times("runs/noloco"),
            "run": read_and_resume("runs/noloco", replica=2),
        },
        "bucket": lambda: read_bucket("v3", read_weights),
        "bucket.resumed": lambda: read_bucket("v3", read_and_resume),
        "token_parts": read_token_parts,
        "lora": read_adapters,
        "lora.resumed": read_lora,
        "agent": lambda: read_finished_agent("runs/agent"),
        "agent.resumed": lambda: resume_agent("runs/agent"),
        "verbs_study": lambda: read_verbs_study("studies/verbs"),
    },
    "v4": {
        "two_processes": read_two_processes,
        "state": read_state,
        "bucket": lambda: read_bucket("v4", read_and_resume),
        "gossip": lambda: read_and_resume("runs/gossip", replica=4),
        "elements": read_element_agent,
        "elements.resumed": lambda: resume_agent("runs/elements"),
        "spinner": evaluate_spinner,
        "git_study": read_git_study,
    },
    "v5": {
        "island": read_island,
        "final_model": read_final_model,
        "gossip": lambda: read_and_resume("runs/gossip", replica=4),
        "unstacked": lambda: {x: train_unstacked(x, steps=10) for x in REPLICA_METHODS},
        "objects": read_objects,
        "recordings": read_recordings,
        "recordings.imported": lambda: {
            name: import_recordings(name) for name in ("agent.py", "elements.py")
        },
        "elements": read_element_agent,
        "elements.resumed": lambda: resume_agent("runs/elements"),
        "spinner": evaluate_spinner,
        "events_study": read_events_study,
    },
    "v6": {
        "ema": lambda: score_and_resume("runs/ema"),
        "muon": lambda: score_and_resume("runs/muon"),
        "experts": lambda: {x: score_and_resume(f"runs/{x}") for x in ("top1", "top2")},
        "gossip": lambda: {
            "run": read_and_resume("runs/gossip", replica=4),
            "own loop": read_gossip_loop(),
        },
        "island": read_island,
        "postgres": read_postgres,
        # At temperature 1, its log-probabilities are too near zero to compare.
        "declining": lambda: read_element_agent("runs/declining", temperature=5.0),
        "declining.acted": act_on_list,
        "idea_study": read_idea_study,
    },
    "v7": {
        # The corpus has moved, so it is tokenized and split again.
        "packed": lambda: repeat_command(PACKED_ARGV),
        "packed.cached": lambda: resume_from_cache(PACKED_ARGV),
        "recipe": lambda: repeat_command(RECIPE_ARGV),
        "gossip": lambda: {
            "run": repeat_command(GOSSIP_ARGV),
            "own loop": train_gossip(steps=10),
        },
        "orbax": lambda: {
            x: read_switched_folder(f"orbax/{x}") for x in ("standard", "composite")
        },
        "tied": read_tied,
        "island": read_averaging_island,
        "island_loop": read_island_loop,
        "health": read_recovered_job,
        "form": lambda: read_element_agent("runs/form", temperature=5.0),
        "form.acted": act_on_form,
        "evaluation": resume_evaluation,
        "postgres": lambda: read_postgres(resumes=False),
        "postgres.resumed": read_postgres,
        "continued_study": read_continued_study,
        "continued_study.replayed": lambda: rerun_study(
            "replayed", "replay", "studies/finished", "--into=replayed"
        ),
        "continued_study.resumed": lambda: rerun_study(
            "studies/stopped-continued",
            "resume",
            "studies/stopped",
            "--budget=turns=400",
        ),
    },
    "v8": {
        "book": lambda: read_uncached(BOOK_ARGV),
        "accumulated": read_accumulated,
        "gossip": lambda: {
            "run": repeat_command(LOCAL_STEPS_ARGV, "noloco/replica_std"),
            "own loop": read_gossip_loop(24, direct=1.4, replicas=8, inner_steps=4),
        },
        "health": read_restarting_job,
        "agent": read_pointer,
        "agent.resumed": lambda: resume_agent("runs/agent"),
        "form": lambda: read_element_agent("runs/form", temperature=5.0),
        "form.acted": act_on_form,
        "comparisons": read_comparisons,
    },
    "v9": {
        "finetune": read_finetune,
        "finetune.cached": lambda: resume_from_cache(FINETUNE_ARGV),
        "lora": read_lora_on_run,
        "utf16": lambda: read_uncached(make_corpus_argv("utf16")),
        "semicolons": lambda: read_uncached(make_corpus_argv("table.csv")),
        "duplicates": lambda: read_uncached(make_corpus_argv("copies")),
        **{x: functools.partial(resume_replicas, x) for x in REPLICA_FLAGS},
        "loops": lambda: {x: train_replicas(x, steps=24) for x in REPLICA_FLAGS},
        "island": lambda: score("runs/b"),
        "island.resumed": read_island,
        "health": read_restarting_job,
        "tries": read_git_study,
        "agents_study": lambda: {
            "study": read_study("studies/finished"),
            "paper": read_results("studies/finished"),
        },
        "agents_study.resumed": lambda: rerun_study(
            "studies/stopped", "resume", "studies/stopped", "--budget=turns=400"
        ),
        "comparisons": read_stored_comparisons,
        "comparisons.further": compare_further,
        "form": read_web_agent,
        "form.acted": act_on_form,
        "form.resumed": resume_web_agent,
    },
    "v10": {
        "finetune": read_finetune,
        "finetune.cached": lambda: resume_from_cache(FINETUNE_ARGV),
        "dpo": resume_dpo,
        "experts": lambda: {
            "score": score("runs/experts"),
            "resumed": repeat_command(EXPERTS_ARGV),
        },
        "gossip": resume_steered_gossip,
        "island": read_averaging_island,
        "health": read_restarting_job,
        "tries": read_git_study,
        "agents_study": lambda: {
            "study": read_study("studies/finished"),
            "paper": read_results("studies/finished"),
        },
        "agents_study.resumed": lambda: rerun_study(
            "studies/stopped", "resume", "studies/stopped", "--budget=turns=400"
        ),
        "vlm": read_vlm,
        "vlm.resumed": lambda: resume_agent("runs/vlm"),
    },
}
"""By format version and sample name; NAME.SUFFIX is another reader of NAME."""


def extract(folder: Path, sample: str) -> None:
    """Extracts a sample's archive into the working directory."""
    with tarfile.open((folder / sample).with_suffix(".tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall()


def read(version: str, sample: str) -> dict[str, Any]:
    """Returns a sample's values after a round trip through JSON; discards stdout."""
    with contextlib.redirect_stdout(io.StringIO()):
        return json.loads(json.dumps(READERS[version][sample]()))


def main(folder: Path, samples: list[str]) -> None:
    """Records the values of the given samples, or of all of the folder's version."""
    jax.config.update("jax_num_cpu_devices", 8)
    for sample in samples or READERS[folder.name]:
        extract(folder, sample)
        with contextlib.ExitStack() as stack:
            if sample.startswith("bucket"):
                from tests.support import s3_server

                os.environ |= stack.enter_context(s3_server.server()).environment
            text = json.dumps(read(folder.name, sample), indent=1) + "\n"
        (folder / f"{sample}.json").write_text(text)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
