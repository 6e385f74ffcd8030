"""Opens the samples that only campaigns resume, without compiling their train steps.

An opener returns a part of the values that the sample's reader has recorded.
"""

import dataclasses
import functools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jaxlab import config, training
from jaxlab.commands._stored_run import parse_run
from jaxlab.islands.membership import leases
from jaxlab.islands.membership.rendezvous import open_store
from jaxlab.training.loop.setup import open_job, restore_or_init
from tests.promises import read_samples

Values = dict[str, Any]


def restore_run(run: config.Run) -> Values:
    """Starts a run up to its first step; returns the restored step, and its weights.

    The trainer migrates the config, checks the tokens, and restores the whole state.
    """
    values = read_samples.read_weights(run.out)
    with open_job(run) as job:
        _, _, step = restore_or_init(job)
    return values | {"step": step}


def open_folder(folder: str, **mesh: int) -> Values:
    """Restores a run by its `config.json`."""
    run = config.load(f"{folder}/config.json")
    return restore_run(dataclasses.replace(run, mesh=config.MeshShape(**mesh)))


def open_command(argv: list[str]) -> Values:
    """Restores a run by the arguments of `jaxlab train` with which it began."""
    return restore_run(parse_run(argv, "train"))


def open_uncached(argv: list[str]) -> Values:
    """Restores a run without its token cache; returns its new tokens too."""
    return open_command(argv) | read_samples.read_new_tokens()


def open_cached(argv: list[str]) -> Values:
    """Restores a fine-tune with its token cache."""
    return read_samples.resume_from_cache(argv, open_command)


def open_lora_on_run() -> Values:
    """Restores a LoRA run, whose merged weights depend on a matmul's rounding."""
    read_samples.relocate_run(Path("runs/lora"))
    _, adapters = training.load_trainable("runs/lora")
    step = open_command(read_samples.LORA_ARGV)["step"]
    return {"adapters": read_samples.checksum(adapters), "step": step}


def open_island() -> Values:
    """Returns a killed island's lease, and restores its run."""
    lease = leases.decode_lease(open_store("runs/islands", create=False).read()["b"])
    assert lease is not None
    values = {"lease": list(lease)} | open_folder("runs/b")
    offset = json.loads(Path("runs/b/island.json").read_text())
    return values | {"data offset": {x: offset[x] for x in ("start", "ticket")}}


def open_gossip(run: Callable[[], Values], **settings: Any) -> Values:
    """Restores the trainer's run, and the state of a user's own loop."""
    loop = read_samples.restore_gossip(**settings)
    return {"run": run(), "own loop": {"from": loop.start, "restored": loop.checksum}}


def open_corpus_run(corpus: str) -> Values:
    """Restores one of the runs of format 9 that differ in their corpus."""
    return open_uncached(read_samples.make_corpus_argv(corpus))


def open_replicas(method: str) -> Values:
    """Restores the trainer's run with a method of `REPLICA_FLAGS`."""
    return open_command(read_samples.make_replicas_argv(method))


open_four_replicas = functools.partial(open_folder, "runs/gossip", replica=4)

OPENERS: dict[str, Callable[[], Values]] = {
    "v2-island": open_island,
    "v4-gossip": open_four_replicas,
    "v5-island": open_island,
    "v5-gossip": open_four_replicas,
    "v6-ema": lambda: open_folder("runs/ema"),
    "v6-muon": lambda: open_folder("runs/muon"),
    "v6-experts": lambda: {x: open_folder(f"runs/{x}") for x in ("top1", "top2")},
    "v6-gossip": lambda: open_gossip(open_four_replicas),
    "v6-island": open_island,
    "v7-packed": lambda: open_command(read_samples.PACKED_ARGV),
    "v7-packed.cached": lambda: open_cached(read_samples.PACKED_ARGV),
    "v7-gossip": lambda: open_gossip(lambda: open_command(read_samples.GOSSIP_ARGV)),
    "v7-island": open_island,
    "v8-gossip": lambda: open_gossip(
        lambda: open_command(read_samples.LOCAL_STEPS_ARGV), replicas=8, inner_steps=4
    ),
    "v9-finetune": lambda: open_command(read_samples.FINETUNE_ARGV),
    "v9-finetune.cached": lambda: open_cached(read_samples.FINETUNE_ARGV),
    "v9-lora": open_lora_on_run,
    "v9-utf16": lambda: open_corpus_run("utf16"),
    "v9-semicolons": lambda: open_corpus_run("table.csv"),
    "v9-duplicates": lambda: open_corpus_run("copies"),
    "v9-gossip": lambda: open_replicas("gossip"),
    "v9-local_steps": lambda: open_replicas("local_steps"),
    "v9-drift": lambda: open_replicas("drift"),
    "v10-finetune.cached": lambda: open_cached(read_samples.FINETUNE_ARGV),
}
"""By format version and sample name."""
