"""Writes the samples of format 9, at the commit of release 0.9.0.

    git clone . CHECKOUT && cd CHECKOUT && git checkout 5a6d7e55
    python3.11 -m venv .venv
    .venv/bin/pip install -e '.[dev,gui,research]' -c constraints/py311.txt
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
import os
import random
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

WORDS = "def return self value none for in range if else import class yield".split()
TINY = """--steps 60 --batch-size 8 --seq-len 16 --log-every 20 --sample.tokens 8
 --model.layers 1 --model.width 4 --model.heads 2 --model.kv-heads 1 --model.mlp 8
 --evaluate.every 30 --evaluate.batches 2 --checkpoint.every 0
 --data.corpus texts --data.cache tokens --data.eval-fraction 0.2""".split()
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


WRITERS = {"island": lambda: write_island("--island.inner-steps=100")}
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
