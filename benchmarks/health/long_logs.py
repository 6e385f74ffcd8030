"""Measures the CPU time and peak memory of `jaxlab analyze` on long logs.

    python -m benchmarks.health.long_logs [--rows 1000000] [--only csv megatron]

Each log has noisy steps, a stall every 1,000 steps, a slowdown and a loss. The command
runs in a process of its own, so the figures include starting Python.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.common.report import print_report

LOGS = {
    "csv": ("step,step_seconds,loss,lr,data_time", "{step},{s},{loss},3e-4,{data}"),
    "csv_dates": ("step,timestamp,loss", "{step},{date},{loss}"),
    "json_lines": (
        "",
        '{{"step": {step}, "train": {{"loss": {loss}, "lr": 0.0003}}, '
        '"step_time": {s}, "data_time": {data}, "timestamp": {unix}}}',
    ),
    "nanogpt": ("", "iter {step}: loss {loss:.4f}, time {ms:.2f}ms, mfu 41.20%"),
    "pattern": ("", "at {step} took {ms:.2f}ms, loss {loss:.4f}"),
    "maxtext": (
        "",
        "completed step: {step}, seconds: {s:.3f}, TFLOP/s/device: 240.512, "
        "Tokens/s/device: 9120.4, total_weights: 30000, loss: {loss:.3f}",
    ),
    "megatron": (
        "",
        " [{date:.19}] iteration {step:8}/ 9000000 | consumed samples: {step:12} | "
        "elapsed time per iteration (ms): {ms:.1f} | learning rate: 3.000000E-04 | "
        "global batch size:   512 | lm loss: {loss:.6E} | loss scale: 1.0 | grad norm: "
        "0.512 | number of skipped iterations:   0 | number of nan iterations:   0 |",
    ),
    "torchtitan": (
        "",
        "[rank0]:[titan] {date} - root - INFO - \x1b[31mstep: {step:2}  \x1b[32mloss: "
        "{loss:7.4f}  \x1b[33mmemory: 48.51GiB(61.31%)  \x1b[34mtps: 6,512\x1b[39m",
    ),
    "tqdm": ("", " 10%|#  | {step}/9000000 [{span}<10:00,  2.00it/s, loss={loss:.4f}]"),
}
START = 1.75e9
PATTERN = r"at (?P<step>\d+) took (?P<step_ms>[\d.]+)ms, loss (?P<loss>\S+)"


def write_log(path: Path, header: str, template: str, rows: int) -> None:
    """Writes the log of a simulated run, in little memory, which a child inherits."""
    rng = random.Random(0)
    clock = START
    with path.open("w") as file:
        print(header, file=file)
        for step in range(1, rows + 1):
            seconds = rng.uniform(0.48, 0.52) * (1.5 if step > 0.7 * rows else 1)
            seconds += 100 * (step % 1000 == 0)
            clock += seconds
            date = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(clock))
            line = template.format(
                step=step,
                span="{}:{:02}".format(*divmod(int(clock - START), 60)),
                s=seconds,
                ms=1e3 * seconds,
                data=seconds / 100,
                loss=2 + 100 / (step + 20) + rng.random() / 10,
                unix=clock,
                date=f"{date}.{int(clock % 1 * 1000):03}",
            )
            print(line, file=file)


def measure_command(path: Path, *flags: str) -> dict:
    """Returns the CPU time and peak memory of analyzing a file, and the findings."""
    command = [sys.executable, "-m", "jaxlab", "analyze", str(path), "--json", *flags]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdout is not None and process.stderr is not None
    output = process.stdout.read()
    _, status, usage = os.wait4(process.pid, 0)
    result = {
        "file_mb": round(path.stat().st_size / 1e6),
        "cpu_seconds": round(usage.ru_utime + usage.ru_stime, 2),
        "peak_mb": round(usage.ru_maxrss * 1024 / 1e6),
    }
    if status:
        return result | {"error": process.stderr.read().decode().strip()}
    return result | {"findings": [x["message"] for x in json.loads(output)["findings"]]}


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--only", nargs="+", choices=LOGS, default=[*LOGS])
    options = parser.parse_args()
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "log")
        for name in options.only:
            write_log(path, *LOGS[name], options.rows)
            flags = ["--pattern", PATTERN] if name == "pattern" else []
            results[name] = measure_command(path, *flags)
        with path.open("wb") as file:
            file.writelines(b"x" * 10**6 for _ in range(320))
        results["one_line"] = measure_command(path)
    print_report(results)


if __name__ == "__main__":
    main()
