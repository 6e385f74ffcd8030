"""A tiny training run on generated text, and helpers to launch it."""

import dataclasses
import json
import os
import random
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

from jaxlab import config
from tests.support import ROOT, forked

WORDS = "def return self value none for in range if else import class yield".split()


def without_gloo_lines(output: str) -> list[str]:
    """Returns the output lines that are neither blank nor Gloo's.

    Gloo's threads interleave their messages word by word, so a line may have only a
    number of one. But each message has one "[Gloo]", and ends one line.
    """
    lines = []
    open_messages = 0
    for line in output.splitlines():
        open_messages += line.count("[Gloo]")
        if open_messages:
            open_messages -= 1
        elif line.strip():
            lines.append(line)
    return lines


def write_corpus(folder: Path, documents: int = 24) -> Path:
    """Writes a deterministic corpus of random words."""
    rng = random.Random(0)
    folder.mkdir(parents=True, exist_ok=True)
    for i in range(documents):
        text = " ".join(rng.choices(WORDS, k=200))
        (folder / f"{i}.txt").write_text(text)
    return folder


def tiny(tmp_path: Path, **fields) -> config.Run:
    """Returns a six-step run of a model with a few thousand weights."""
    model = config.GPT(layers=1, width=16, heads=2, mlp=32, vocab=320)
    run = config.Run(
        out=str(tmp_path / "run"),
        steps=6,
        batch_size=8,
        seq_len=16,
        log_every=1,
        model=model,
        optimizer=config.AdamW(lr=1e-2, warmup=2),
        data=config.Data(
            corpus=str(write_corpus(tmp_path / "corpus")),
            cache=str(tmp_path / "cache"),
            eval_fraction=0.2,
        ),
        evaluate=config.Evaluate(every=3, batches=1),
        checkpoint=config.Checkpoint(every=2, keep_last=3),
        sample=config.Sample(tokens=0),
        deterministic=bool(os.environ.get("JAXLAB_TEST_DEVICE")),
    )
    return dataclasses.replace(run, **fields)


def read_rows(path: Path) -> list[dict]:
    """Parses a JSON Lines file, except for a last line that is still being written."""
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]


def metrics(out: str | Path) -> dict[int, dict[str, float]]:
    """Returns the rows of metrics.jsonl, merged by step."""
    rows: dict[int, dict[str, float]] = {}
    for row in read_rows(Path(out) / "metrics.jsonl"):
        rows.setdefault(row["step"], {}).update(row)
    return rows


def losses(out: str | Path) -> list[float]:
    """Returns the training loss of each logged step, in order."""
    rows = metrics(out)
    return [rows[s]["train/loss"] for s in sorted(rows) if "train/loss" in rows[s]]


def find_files_with(text: str, folder: Path) -> list[Path]:
    """Returns the files below a folder that contain a text."""
    files = filter(Path.is_file, folder.rglob("*"))
    return [file for file in files if text.encode() in file.read_bytes()]


def xla_flags(devices: int) -> str:
    """Returns XLA_FLAGS for a subprocess that compiles as the tests do."""
    flags = os.environ.get("XLA_FLAGS", "")
    return f"{flags} --xla_force_host_platform_device_count={devices}".strip()


def launch(
    run: config.Run, *arguments: str, devices: int = 1, **variables: str
) -> subprocess.Popen:
    """Starts scripts/train.py on a saved config, as a user would."""
    path = Path(run.out).parent / f"{Path(run.out).name}.json"
    config.save(run, path)
    environment = os.environ | {
        "JAX_PLATFORMS": "cpu",
        "XLA_FLAGS": xla_flags(devices),
    }
    return forked.Popen(
        [sys.executable, ROOT / "scripts/train.py", path, *arguments],
        env=environment | variables,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )


def free_port() -> int:
    """Returns an unused loopback port."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return free.getsockname()[1]


def launch_pair(run: config.Run, devices: int = 2) -> list[subprocess.Popen]:
    """Starts a run on two processes over loopback, each with its rank in RANK."""
    address = f"127.0.0.1:{free_port()}"
    return [
        launch(
            run,
            "--distributed.coordinator",
            address,
            "--distributed.processes",
            "2",
            "--distributed.index",
            str(i),
            devices=devices,
            RANK=str(i),
        )
        for i in range(2)
    ]


def run_ranks(
    program: str, count: int, *arguments: str | Path
) -> list[tuple[int, str, str]]:
    """Runs a program on `count` single-device processes; returns code, stdout, stderr.

    Its arguments are a free port, its rank, and `arguments`.
    """
    port = free_port()
    environment = os.environ | {
        "PYTHONPATH": str(ROOT),
        "JAX_PLATFORMS": "cpu",
        "XLA_FLAGS": xla_flags(1),
    }
    processes = [
        forked.Popen(
            [sys.executable, "-c", textwrap.dedent(program), str(port), str(rank)]
            + [str(argument) for argument in arguments],
            env=environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        for rank in range(count)
    ]
    try:
        outputs = [process.communicate(timeout=600) for process in processes]
    finally:
        for process in processes:
            process.kill()
    return [
        (process.returncode, *output)
        for process, output in zip(processes, outputs, strict=True)
    ]


def finish(process: subprocess.Popen) -> tuple[int, str, str]:
    """Waits for a process, and returns its exit code, stdout and stderr."""
    out, err = process.communicate(timeout=600)
    return process.returncode, out, err
