"""Prepares and times the arms of each row, in processes of their own."""

import itertools
import json
import shutil
import time
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from benchmarks.common.machine import median_and_range
from benchmarks.device.support import workloads
from benchmarks.device.support.outcomes import Outcomes
from benchmarks.device.support.processes import Launcher, Worker
from jaxlab.errors import UserError

MIN_ROUNDS = 3
DECODE_BATCH_SIZES = {"batch 1": 1, "batch 64": 64}
TIMED_MEMORY_FRACTION = "0.92"
"""JAX's limit while a step is timed. A pool that grows on demand is fragmented, so it
needs more than the 75 % that the fit has planned for."""


class Context(NamedTuple):
    """The things that all rows use."""

    launcher: Launcher
    outcomes: Outcomes
    platform: str
    tiny: bool


class Row(Protocol):
    """A workload and its arms; those with a stored result do not run."""

    name: str
    arms: list[str]

    def start(self) -> None:
        """Starts the processes that compile or write files."""

    def finish_preparation(self) -> None:
        """Starts the processes that need the results of those."""

    def measure(self) -> None:
        """Times the arms, records their outcomes, and ends their processes."""


class StepRow:
    """The train step of a shipped config, in jaxlab and in PyTorch."""

    def __init__(self, context: Context, name: str, with_rival: bool) -> None:
        self.name = name
        self.arms = ["jaxlab", "torch"] if with_rival else ["jaxlab"]
        self._context = context
        self._fit: Worker | None = None
        self._workers: dict[str, Worker] = {}
        self._results: dict[str, dict[str, Any]] = {arm: {} for arm in self.arms}

    def start(self) -> None:
        """Starts jaxlab's fit and PyTorch's compilation."""
        launcher, outcomes, platform, tiny = self._context
        name = self.name
        missing = outcomes.list_missing(name, self.arms)
        if "jaxlab" in missing:
            self._fit = launcher.start(
                f"{name}_fit", "jaxlab_step.fit_run", name, tiny, f"{name}.json"
            )
        if "torch" in missing:
            self._workers["torch"] = launcher.start(
                f"{name}_torch", "torch_step.TorchStep", name, tiny, platform
            )

    def finish_preparation(self) -> None:
        """Starts the process that times the fitted step."""
        if self._fit is None:
            return
        with self._context.outcomes.catch_failure(self.name, "jaxlab"):
            self._results["jaxlab"] |= self._fit.wait()
            self._workers["jaxlab"] = self._context.launcher.start(
                f"{self.name}_jaxlab",
                "jaxlab_step.JaxlabStep",
                f"{self.name}.json",
                XLA_CLIENT_MEM_FRACTION=TIMED_MEMORY_FRACTION,
            )

    def measure(self) -> None:
        """Times the arms in turns, or one after the other if memory is short."""
        arms = self._warm_up("jaxlab")
        if arms and not self._has_room_for_torch():
            self._time_rounds(arms)
            arms = []
        self._time_rounds(arms + self._warm_up("torch"))

    def _has_room_for_torch(self) -> bool:
        try:
            return "torch" in self._workers and self._workers["torch"].call("has_room")
        except UserError:  # its warm-up reports the failure
            return False

    def _warm_up(self, arm: str) -> list[str]:
        """Returns a list of the arm if it is then ready to be timed, or else []."""
        if worker := self._workers.get(arm):
            with self._context.outcomes.catch_failure(self.name, arm):
                self._results[arm] |= worker.wait()
                self._results[arm]["first_loss"] = worker.call("warm_up")
                return [arm]
        return []

    def _time_rounds(self, arms: list[str]) -> None:
        outcomes = self._context.outcomes
        least_seconds = workloads.get_sizes(self._context.tiny).seconds
        seconds: dict[str, list[float]] = {arm: [] for arm in arms}
        while any(
            len(x) < MIN_ROUNDS or sum(x) < least_seconds for x in seconds.values()
        ):
            previous, seconds = seconds, {}
            for arm, times in previous.items():  # an arm that fails drops out
                with outcomes.catch_failure(self.name, arm):
                    seconds[arm] = [*times, self._workers[arm].call("time_round")]
        for arm, times in seconds.items():
            self._workers[arm].close()
            result = self._results[arm]
            rates = [result["tokens_per_step"] / x for x in times]
            timing = {
                "tokens_per_second": median_and_range(rates),
                "rounds": len(times),
                "interleaved": len(seconds) > 1,
            }
            outcomes.record(self.name, arm, timing | result)


class DecodeRow:
    """Decoding at each batch size, in one process."""

    name = "decode"
    arms = list(DECODE_BATCH_SIZES)

    def __init__(self, context: Context) -> None:
        self._context = context
        self._missing = context.outcomes.list_missing(self.name, self.arms)

    def start(self) -> None:
        """Starts the compilation."""
        if sizes := [DECODE_BATCH_SIZES[arm] for arm in self._missing]:
            self._worker = self._context.launcher.start(
                "decode", "decoding.Decoder", sizes, self._context.tiny
            )

    def finish_preparation(self) -> None:
        """Does nothing."""

    def measure(self) -> None:
        """Times one batch size after the other."""
        outcomes = self._context.outcomes
        for arm in self._missing:
            with outcomes.catch_failure(self.name, arm):
                outcomes.record(self.name, arm, self._time(DECODE_BATCH_SIZES[arm]))
        if self._missing:
            self._worker.close()

    def _time(self, batch_size: int) -> dict[str, Any]:
        end = time.monotonic() + workloads.get_sizes(self._context.tiny).seconds
        milliseconds = []
        while len(milliseconds) < MIN_ROUNDS or time.monotonic() < end:
            milliseconds.append(1e3 * self._worker.call("time_round", batch_size))
        return self._worker.wait() | {
            "ms_per_token": median_and_range(milliseconds),
            "bytes_per_step": self._worker.call("count_bytes", batch_size),
            "rounds": len(milliseconds),
        }


class LoraRow:
    """An epoch of LoRA as a whole command, in jaxlab and with each setting of TRL."""

    name = "lora"

    def __init__(self, context: Context, trl_settings: tuple[str, ...]) -> None:
        self.arms = ["jaxlab", *dict.fromkeys(trl_settings)]
        self._context = context
        self._missing = context.outcomes.list_missing(self.name, self.arms)

    def start(self) -> None:
        """Starts to write the model and the conversations."""
        launcher, _, _, tiny = self._context
        if self._missing:
            self._inputs = launcher.start("lora_inputs", "inputs.write_inputs", tiny)
        if set(self._missing) - {"jaxlab"} and not tiny:
            self._rival = launcher.start("lora_imports", "trl_epoch.describe_rival")

    def finish_preparation(self) -> None:
        """Does nothing."""

    def measure(self) -> None:
        """Runs one command after the other."""
        outcomes = self._context.outcomes
        for arm in self._missing:
            with outcomes.catch_failure(self.name, arm):
                tokens = self._inputs.wait()["tokens"]
                is_jaxlab = arm == "jaxlab"
                result = self._run_jaxlab(tokens) if is_jaxlab else self._run_trl(arm)
                outcomes.record(self.name, arm, result)

    def _run_jaxlab(self, tokens: int) -> dict[str, Any]:
        launcher = self._context.launcher
        command = (
            "jaxlab train finetune_hf --init.path model --data.corpus rows.jsonl "
            f"--data.validation held_out.jsonl --lora.rank {workloads.LORA_RANK} "
            "--epochs 1 --out lora"
        )
        seconds = launcher.time_command("lora_jaxlab", command.split())
        metrics = launcher.logs / "lora_jaxlab.jsonl"
        shutil.copy(launcher.folder / "lora" / "metrics.jsonl", metrics)
        laps = read_laps(metrics)
        return {
            "tokens": tokens,
            "steps": laps[-1]["step"],
            "tokens_per_second": tokens / compute_epoch_seconds(laps),
            "command_seconds": seconds,
        }

    def _run_trl(self, setting: str) -> dict[str, Any]:
        launcher, _, platform, tiny = self._context
        if not tiny and self._rival.wait()["platform"] != platform:
            raise UserError("torch has no access to the GPU; install its CUDA build")
        name = f"lora_trl_{setting.replace(':', '_')}"
        path = launcher.folder / f"{name}.json"
        argv = [f"{__package__}.trl_epoch", setting, str(path)]
        seconds = launcher.time_command(name, argv)
        return json.loads(path.read_text()) | {"command_seconds": seconds}


def read_laps(path: Path) -> list[dict[str, float]]:
    """Returns the lines of a run's metrics.jsonl that have a step time."""
    lines = map(json.loads, path.read_text().splitlines())
    return [line for line in lines if "time/step" in line]


def compute_epoch_seconds(laps: list[dict[str, float]]) -> float:
    """Returns an epoch's time at the pace after the first tenth of the steps.

    The trainer's `time/step` is the mean since the previous lap, without compilation,
    evaluation and checkpoints.
    """
    warmup_steps = laps[-1]["step"] // 10
    seconds = 0.0
    steps = 0
    for previous, lap in itertools.pairwise(laps):
        if previous["step"] >= warmup_steps:
            count = lap["step"] - previous["step"]
            seconds += count * lap["time/step"]
            steps += count
    steps_per_epoch = laps[0]["step"] / laps[0]["train/epoch"]
    return steps_per_epoch * seconds / steps
