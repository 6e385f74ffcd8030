"""Finds the training commands of the manual, and runs them shortened.

Shortening keeps the batch, the micro-batches, the mesh and the optimizer. The model and
the sequences shrink, so `test_validity.py` checks their real sizes against the mesh.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab import config
from jaxlab.checkpoint.layout import list_committed
from jaxlab.system.package import shipped_configs
from tests.support import ROOT, forked
from tests.support.markdown import blocks
from tests.support.runs import write_corpus

TIMEOUT_S = 900
NOT_RUN = {
    r"^finetune_hf$": "needs --init.path, which other commands give it",
    r"^(mine\.py|runs/mine/config\.json)": "a copy of gpt_tiny",
    r"^gemma4\.py": "needs Tunix and a checkpoint; see core/test_tunix_guide.py",
    r"--loggers .*wandb": "needs an account",
    r"^train_(todo|admin)\.py": "needs a web application and recordings",
    r"^gui_(web|miniwob)": "needs a browser",
    r"^gui_(smolvlm|vlm$|vlm_7b)": "needs a Hub model, and a browser or a desktop",
    r"^gui_osworld": "needs a Hub model and virtual machines",
}
"""Patterns of the commands that are not run, with the reason."""
REPLACED = re.compile(
    r"--(out|steps|seq-len|model\.layers|data\.(corpus|tokenizer)|checkpoint\.every)$"
)
"""Flags that `shorten` sets."""
OF_OTHER_HOSTS = re.compile(r"--(distributed\.|island\.(rendezvous|address|key|relay))")
STAND_INS = {
    "--checkpoint.snapshot-folder": "snapshots",
    "--island.name": "a",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "base",
}
"""Local values, by the flag or the value that they stand in for."""


class Command(NamedTuple):
    arguments: tuple[str, ...]
    """Those of `jaxlab train`."""
    ranks: int = 1
    """The supervisor's `--local`."""

    def __str__(self):
        name = "_".join(word.removeprefix("--") for word in self.arguments)
        return name + f"_local_{self.ranks}" * (self.ranks > 1)


def extract_commands(page: str) -> list[Command]:
    """Returns the training commands in a page's blocks and inline code."""
    code = "\n".join(code for info, _, code in blocks(page) if "python" not in info)
    lines = code.replace("\\\n", " ").splitlines() + re.findall(r"`([^`\n]+)`", page)
    commands = []
    for line in lines:
        match = re.search(r"(?:jaxlab train|scripts/train\.py) +([a-z][^#>&|]*)", line)
        if match and not re.search(r"--help|--dry-run", line):
            words = shlex.split(match[1].removesuffix('"]'))  # the end of a YAML list
            local = re.search(r"supervise .*--local (\d+)", line)
            commands.append(Command(tuple(words), int(local[1]) if local else 1))
    return commands


def list_commands() -> list[Command]:
    """Returns the manual's commands, and one for each shipped config."""
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    commands = [x for page in pages for x in extract_commands(page.read_text())]
    commands += [Command((name,)) for name in shipped_configs()]
    return list(dict.fromkeys(commands))


def is_run(command: Command) -> bool:
    return not any(re.search(x, " ".join(command.arguments)) for x in NOT_RUN)


def localize(command: Command, omitted: re.Pattern = REPLACED) -> Command:
    """Returns a command for this host alone, without the `omitted` flags."""
    name, *options = re.split(r" (?=--)", shlex.join(command.arguments))
    words = [name]
    for flag, *values in map(shlex.split, options):
        if flag == "--island.rendezvous" and "--island.name" not in command.arguments:
            words.append("--island")
        if not (omitted.match(flag) or OF_OTHER_HOSTS.match(flag)):
            words += [flag, *(STAND_INS.get(flag, STAND_INS.get(x, x)) for x in values)]
    return command._replace(arguments=tuple(words))


def classify(command: Command) -> str:
    """Returns the name of the test file that runs a command."""
    name = command.arguments[0]
    if name.startswith(("gui_", "train_")):
        return "agents"
    if name == "finetune_hf" or name.endswith(".py"):
        return "other_models"
    return "gpt_tiny" if name == "gpt_tiny" else "configs"


def list_cases(group: str) -> list[Command]:
    """Returns a group's commands that still differ after shortening."""
    commands = dict.fromkeys(map(localize, filter(is_run, list_commands())))
    return [command for command in commands if classify(command) == group]


def write_programs(folder: Path) -> None:
    """Writes the Python files that the guides have the reader save."""
    sources = {}
    for page in "own_model.md", "rl.md":
        text = (ROOT / "docs" / page).read_text()
        saved = r"[Ss]ave [^`]*`(\w+\.py)`.*?```python[^\n]*\n(.*?)```"
        sources |= dict(re.findall(saved, text, re.DOTALL))
        sources |= {info: code for info, _, code in blocks(text)}
    # The guide edits this file twice.
    names = sources['python title="in build"'].replace("\n", "\n" + 8 * " ")
    model = sources['python title="attention.py"'].replace("return init, apply", names)
    sources["attention.py"] = model + "\n" + sources['python title="in attention.py"']
    for name, source in sources.items():
        if name.endswith(".py"):
            (folder / name).write_text(source)


def write_inputs(folder: Path) -> None:
    write_programs(folder)
    write_corpus(folder / "corpus")
    (folder / "manual.txt").write_text("to be or not to be\n" * 2000)
    rows = [
        {"prompt": "hello " * (i % 3 + 1), "completion": "world"} for i in range(40)
    ]
    (folder / "talks.jsonl").write_text("".join(json.dumps(x) + "\n" for x in rows))


def shorten(command: Command, steps: int) -> list[str]:
    """Returns the arguments that train a tiny model for `steps` steps or epochs."""
    run = config.parse(command.arguments)
    flags = f"--out run {'--epochs' if run.epochs else '--steps'} {steps}"
    # A conversation's template alone can take 32 tokens.
    flags += f" --seq-len {64 if run.init.path == 'base' else 32}"
    flags += " --evaluate.batches 1 --data.eval-fraction 0.2 --data.cache cache"
    flags += f" --data.corpus {'talks.jsonl' if run.init.path == 'base' else 'corpus'}"
    if "--batch-size" not in command.arguments:  # the others sample on a partial mesh
        flags += " --sample.tokens 0"
    if run.init.path is None:
        flags += " --data.tokenizer bytes"
        if isinstance(run.model, config.GPT):
            flags += f" --model.layers {run.mesh.stage} --model.width 16 --model.mlp 32"
            flags += " --model.head-dim 4 --model.vocab 320"
    return ["train", *command.arguments, *flags.split()]


def start_python(arguments: Sequence[str], devices: int) -> subprocess.Popen:
    env = {"JAX_NUM_CPU_DEVICES": str(devices), "PYTHONPATH": str(ROOT)}
    return forked.Popen(
        [sys.executable, *arguments],
        env=os.environ | env,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def start_jaxlab(arguments: Sequence[str], devices: int) -> subprocess.Popen:
    return start_python(["-m", "jaxlab", *arguments], devices)


def read_output(process: subprocess.Popen) -> str:
    """Waits for a process, which must succeed."""
    with process:
        try:
            output = process.communicate(timeout=TIMEOUT_S)[0]
        finally:
            process.kill()
    assert process.returncode == 0, f"{process.args}:\n{output}"
    assert "is saved, but" not in output, output  # a failed evaluation or sample
    return output


def run_jaxlab(arguments: Sequence[str], devices: int) -> str:
    return read_output(start_jaxlab(arguments, devices))


def run_commands(commands: Sequence[Sequence[str]], devices: int) -> str:
    """Runs several commands in one new process."""
    lines = ["from jaxlab.cli import run_command"]
    lines += [f"run_command({list(command)!r})" for command in commands]
    return read_output(start_python(["-c", "\n".join(lines)], devices))


def check_training(command: Command) -> None:
    """Trains on 8 devices a process and on 1, alone and supervised.

    Each launch resumes from the one before. To save time, only the README's commands
    get all four combinations. Given 1 device, jaxlab adds those that a mesh names.
    """
    supervise = f"supervise --local {command.ranks} -- jaxlab".split()
    launches = [(supervise, 8), (supervise if command.ranks > 1 else [], 1)]
    if command in map(localize, extract_commands((ROOT / "README.md").read_text())):
        launches += [([], 8), (supervise, 1)]
    saved = 0
    for steps, (prefix, devices) in enumerate(launches, start=2):
        output = run_jaxlab([*prefix, *shorten(command, steps)], devices)
        assert f"{command.ranks} process(es)" in output, output
        assert "generation 1:" not in output, output  # a restart
        assert not saved or f"restored from step {saved}," in output, output
        latest = max(list_committed(Path("run/checkpoints")))
        assert latest > saved
        saved = latest
