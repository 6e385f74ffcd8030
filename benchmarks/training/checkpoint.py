"""Times saves, restores and the start of a run, beside orbax and another checkout.

python -m benchmarks.training.checkpoint --baseline ../other-checkout > checkpoint.json

Every measurement runs in a new process, and the sides alternate. The state has 75
arrays and 102 MB. The run has a tiny model and a warm compilation cache, so its time to
the first step consists of fixed costs, such as imports.
"""

import dataclasses
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

SAVES = """
import json, statistics, sys, time
import jax, numpy as np

values = np.random.default_rng(0).random((75, 583, 583), np.float32)
if sys.argv[2] == "orbax":
    import orbax.checkpoint as ocp
    handler = ocp.PyTreeCheckpointHandler(use_zarr3=True, use_compression=False)
    options = ocp.CheckpointManagerOptions(max_to_keep=1)
    manager = ocp.CheckpointManager(sys.argv[1], options=options, item_handlers=handler)
    save = lambda: manager.save(step, args=ocp.args.PyTreeSave(state))
    wait = manager.wait_until_finished
    restore = lambda: manager.restore(step, args=ocp.args.PyTreeRestore(
        state, ocp.checkpoint_utils.construct_restore_args(state)))
else:
    from jaxlab import checkpoint
    manager = checkpoint.open_checkpoints(sys.argv[1], keep_last=1)
    save, wait = lambda: checkpoint.save(manager, step, state, {}), manager.wait
    restore = lambda: checkpoint.restore(manager, state, description={})
phases = {"blocking": save, "background": wait, "restore": restore}
seconds = {name: [] for name in phases}
for step in range(5):
    state = {f"w{i}": jax.device_put(x) for i, x in enumerate(values)}
    jax.block_until_ready(state)
    for name, work in phases.items():
        start = time.perf_counter()
        jax.block_until_ready(work())
        seconds[name].append(time.perf_counter() - start)
print(json.dumps({name: statistics.median(x) for name, x in seconds.items()}))
"""
START = """
import json, os, sys, time
start = time.perf_counter()
from jaxlab.config import GPT, Checkpoint, Data, Run
from jaxlab.train import train

out, corpus, name = sys.argv[1:]
def report(step, state, metrics):
    float(metrics["loss"])
    if name != "warmup" or step == 5:
        times = {name: time.perf_counter() - start, f"{name}_cpu": time.process_time()}
        print(json.dumps(times), flush=True)
        os._exit(0)

model, data = GPT(layers=2, width=16, heads=2), Data(corpus)
run = Run(out=out, seq_len=16, model=model, data=data, checkpoint=Checkpoint(every=2))
train(run, None, report)
"""


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the seconds that checkpoints cost, as JSON."""

    baseline: str = ""
    """folder of another checkout of jaxlab to compare with"""
    rounds: int = 3
    """interleaved rounds; medians and extremes are reported"""


def measure(checkout: Path, cache: Path, *argv: object) -> dict[str, float]:
    """Runs a program with a checkout's jaxlab, and returns the times that it prints."""
    env = os.environ | {
        "JAXLAB_CACHE": str(cache),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    }
    command = [sys.executable, "-c", *map(str, argv)]
    return json.loads(subprocess.check_output(command, cwd=checkout, env=env))


def main(arguments: list[str]) -> None:
    """Runs the benchmark."""
    program = "python -m benchmarks.training.checkpoint"
    options = parse_options(Options, arguments, program)
    sides: dict[str, Path] = dict.fromkeys(
        ("jaxlab", "orbax"), Path(__file__).parents[2]
    )
    sides |= {"baseline": Path(options.baseline)} if options.baseline else {}
    seconds = {side: defaultdict(list) for side in sides}
    with tempfile.TemporaryDirectory() as scratch:
        corpus, cache = Path(scratch, "text.txt"), Path(scratch, "cache")
        corpus.write_text("to be or not to be " * 2000)
        for index in range(options.rounds):
            for side in sorted(sides, reverse=index % 2 == 0):
                where, out = (sides[side], cache), f"{scratch}/{side}"
                times = measure(*where, SAVES, f"{out}-saves-{index}", side)
                if side != "orbax":
                    if index == 0:
                        measure(*where, START, out, corpus, "warmup")
                    times |= measure(
                        *where, START, f"{out}{index}", corpus, "first_step"
                    )
                    times |= measure(*where, START, out, corpus, "first_step_resumed")
                for name, value in times.items():
                    seconds[side][name].append(value)
    result = {
        "benchmark": "checkpoint",
        "options": dataclasses.asdict(options),
        "seconds": {
            side: {name: median_and_range(x) for name, x in times.items()}
            for side, times in seconds.items()
        },
    }
    print_report(result, "orbax-checkpoint")


if __name__ == "__main__":
    run_main(main)
