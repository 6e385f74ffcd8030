"""Measures training, fine-tuning and decoding on one GPU, beside PyTorch and TRL.

    make bench-device
    make bench-device ARGS="--rows gpt_124m decode --no-rivals"
    python -m benchmarks.device.speed --tiny    # on any device; only tests the code

It downloads nothing, and prints JSON and then a Markdown table. A row has an arm for
jaxlab, and one for each rival or batch size. Each result is written to `--out` at once,
and the same command measures only the missing ones. After a failure the other arms
still run, and the exit code is 1.

First all arms compile, in parallel processes. Nothing is timed until they are idle, and
then one arm runs at a time. Their autotuners do share the GPU, unless `--serial` is
set.

`gpt_124m` and `gpt_1b` are the train steps of those configs, with the micro-batch and
rematerialization that the trainer fits into 75 % of the memory. To save time, the
global batches of both sides have 128 and 64 sequences. The rival is the same model
under `torch.compile`; see `support/torch_step.py`. The arms take turns if both fit into
the memory, and the result is the median step after one of warm-up. MFU counts FLOPs as
PaLM's appendix B does, over the data sheet's peak.

`lora` is an epoch at rank 16 over 3,000 generated conversations of 32 to 1,000 tokens,
on random weights of Llama 3.2 1B's shape. jaxlab runs `jaxlab train finetune_hf` with
its defaults, so it also evaluates, saves checkpoints and generates a sample. For the
rival, see `support/trl_epoch.py`. Each command runs once, with empty compilation and
token caches. Its steady speed counts the tokens without padding, after the first tenth
of the steps. Each comparison is with the rival that is best in it.

`decode` samples from that model in bfloat16, without a scan, after prompts of 1,024
tokens. The result is the median of rounds of 128 tokens. The bytes of a step are those
of the weights and of the cache's filled slots.
"""

import dataclasses
import os
import tempfile
import time
from pathlib import Path
from typing import Any, Literal

from benchmarks.common.namespaces import stop_on_signals
from benchmarks.common.report import print_report
from benchmarks.device.support import rows, table
from benchmarks.device.support.outcomes import Outcomes, log
from benchmarks.device.support.processes import Launcher
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError, UserError
from jaxlab.system.flags import parse_options

PACKAGES = "jaxlib", "torch", "transformers", "peft", "trl"
PREPARATION_FRACTION = 0.5
"""The fraction of the time limit after which an arm that still compiles has failed."""


@dataclasses.dataclass(frozen=True)
class Options:
    """The speed of jaxlab and its rivals on one GPU, as JSON and a Markdown table."""

    rows: tuple[Literal["decode", "gpt_124m", "gpt_1b", "lora"], ...] = (
        "decode",
        "gpt_124m",
        "gpt_1b",
        "lora",
    )
    """rows to measure"""
    rivals: bool = True
    """also measure torch.compile and TRL"""
    trl: tuple[str, ...] = ("eager:32", "compiled:32")
    """settings of TRL, each as eager:N or compiled:N, with N conversations a step"""
    out: Path = Path("runs/bench_device")
    """folder for the logs and the finished results, which are not measured again"""
    seconds: float = 600.0
    """time limit; the arms that have not finished by then have failed"""
    serial: bool = False
    """compile in one process at a time, which is slower and needs less memory"""
    tiny: bool = False
    """use tiny models and no torch.compile, to test the benchmark on any device"""


def check_options(options: Options) -> None:
    """Raises ConfigError if a setting of TRL is malformed."""
    for setting in options.trl:
        mode, _, size = setting.partition(":")
        if mode not in ("eager", "compiled") or not size.isdecimal():
            raise ConfigError(f"--trl has {setting}; write eager:N or compiled:N")


def describe_device(launcher: Launcher, tiny: bool) -> dict[str, Any]:
    """Returns the device's name and peak rates; raises UserError on a CPU."""
    device = launcher.start("device", "device.describe_device").wait()
    if device["platform"] != "gpu" and not tiny:
        raise UserError(
            f"JAX runs on {device['kind']}, and the benchmark needs a GPU; install "
            "the extra gpu, or pass --tiny"
        )
    return device | {"label": f"{device['kind']}, tiny" if tiny else device["kind"]}


def make_rows(options: Options, context: rows.Context) -> list[rows.Row]:
    """Returns the selected rows, in an order that leaves `gpt_1b` all the memory."""
    trl = options.trl if options.rivals else ()
    if options.tiny:
        trl = tuple(setting for setting in trl if setting.startswith("eager"))
    by_name = {
        "decode": rows.DecodeRow(context),
        "gpt_124m": rows.StepRow(context, "gpt_124m", options.rivals),
        "gpt_1b": rows.StepRow(context, "gpt_1b", options.rivals),
        "lora": rows.LoraRow(context, trl),
    }
    return [row for name, row in by_name.items() if name in options.rows]


def measure(options: Options, folder: Path) -> dict[str, Any]:
    """Prepares all rows together, and then times one after the other."""
    begin = time.monotonic()
    deadline = begin + PREPARATION_FRACTION * options.seconds
    with Launcher(folder, options.out, deadline, options.serial) as launcher:
        device = describe_device(launcher, options.tiny)
        outcomes = Outcomes(options.out / "results.json", device["label"])
        context = rows.Context(launcher, outcomes, device["platform"], options.tiny)
        selected = make_rows(options, context)
        for row in selected:
            row.start()
        for row in selected:
            row.finish_preparation()
        launcher.wait_until_idle()
        log("timing begins")
        launcher.deadline = begin + options.seconds
        for row in selected:
            row.measure()
    return {
        "options": dataclasses.asdict(options) | {"out": os.fspath(options.out)},
        "device": device,
        "seconds": round(time.monotonic() - begin, 1),
        "rows": {row.name: outcomes.collect(row.name, row.arms) for row in selected},
    }


def main(arguments: list[str]) -> None:
    """Measures, and prints JSON and the table."""
    options = parse_options(Options, arguments, "python -m benchmarks.device.speed")
    check_options(options)
    stop_on_signals()
    options.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        report = measure(options, Path(folder))
    print_report(report, *PACKAGES)
    print(f"\n{table.format_table(report['rows'], report['device'])}", flush=True)
    results = [result for row in report["rows"].values() for result in row.values()]
    if any("error" in result for result in results):
        raise UserError(f"some arms failed; their logs are in {options.out}")


if __name__ == "__main__":
    run_main(main)
