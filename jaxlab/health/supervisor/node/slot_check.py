"""Tests an idle slot's devices and CPU, in a process that runs this module."""

import contextlib
import math
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

import numpy as np

from jaxlab.health.messages import SlotTestReply, SlotTestRequest
from jaxlab.health.protocol import format_exit_code
from jaxlab.health.supervisor.diagnostics.process_stats import ProcessStats
from jaxlab.health.supervisor.uninstrumented import STARVED_FRACTION, cpu_share
from jaxlab.system.host_devices import find_slot_devices, list_gpus, make_slot_env
from jaxlab.system.package import jaxlab_command

TIMEOUT_S = 300.0
EXIT_TIMEOUT_S = 2.0
"""Seconds that a killed test gets to exit; a broken driver may hold it forever."""
MATRIX_SIZE = 512


class SlotChecker:
    """Runs the tests of a host's slots in the background, one at a time for each."""

    def __init__(
        self,
        env: Mapping[str, str],
        slots: int,
        reply: Callable[[SlotTestReply], object],
    ) -> None:
        """The tests inherit `env`; `reply` is called on another thread."""
        self._env = env
        self._slots = slots
        self._reply = reply
        self.processes: dict[int, subprocess.Popen] = {}
        """The latest test of each slot, unless it was cancelled."""

    def start(self, request: SlotTestRequest) -> None:
        """Starts a slot's test, unless one is running."""
        index = int(request["index"])
        if index in self.processes and self.processes[index].poll() is None:
            return
        *run_module, _ = jaxlab_command()
        process = subprocess.Popen(
            [*run_module, __name__, str(float(request["cpu_share"]))],
            env=make_test_env(self._env, index, self._slots),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        self.processes[index] = process
        threading.Thread(target=self._wait, args=(index, process), daemon=True).start()

    def cancel(self) -> None:
        """Kills the running tests, which frees their devices; they send no reply."""
        while self.processes:
            _, process = self.processes.popitem()
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_TIMEOUT_S)

    def _wait(self, index: int, process: subprocess.Popen) -> None:
        with process:
            failure = _wait_for_failure(process)
            if self.processes.get(index) is process:
                self._reply(SlotTestReply(index=index, failure=failure))


def _wait_for_failure(process: subprocess.Popen) -> str:
    try:
        output, _ = process.communicate(timeout=TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        return f"its test did not finish in {TIMEOUT_S:g} s"
    if process.returncode == 0:
        return ""
    reason = output.decode(errors="replace").strip()
    return reason or f"its test crashed, {format_exit_code(process.returncode)}"


def make_test_env(env: Mapping[str, str], index: int, slots: int) -> dict[str, str]:
    """Returns `env` restricted to a slot's own GPUs, or else to the CPU.

    Other accelerators are not divided among the slots, so a rank may be using them.
    """
    gpus = list_gpus(env)
    has_gpu = find_slot_devices(env, slots).platform == "gpu" and index < len(gpus)
    return {
        **env,
        **make_slot_env(gpus, index, slots, processes=1),
        # Otherwise JAX would fall back to the CPU if the GPU is broken.
        "JAX_PLATFORMS": "cuda" if has_gpu else "cpu",
        "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
    }


def check_devices() -> str:
    """Returns why a device fails to multiply matrices as NumPy does; "" if none."""
    import jax  # not in the agent, which also imports this module

    shape = MATRIX_SIZE, MATRIX_SIZE
    # Small integers make the result exact at any precision, in any order of summation.
    matrix = np.random.default_rng(0).integers(-8, 8, shape).astype(np.float32)
    expected = matrix @ matrix
    try:
        for device in jax.local_devices():
            operand = jax.device_put(matrix, device)
            if not np.array_equal(jax.numpy.matmul(operand, operand), expected):
                return f"its device {device} computes a wrong matmul"
    except RuntimeError as error:
        return "its devices fail: " + str(error).partition("\n")[0]
    return ""


def check_cpu(share: float, job_share: float) -> str:
    """Returns a sentence if a `cpu_share` is far below that of the job's ranks."""
    if not share < STARVED_FRACTION * job_share:
        return ""
    return (
        f"it is starved of CPU: its test ran for {share:.0%} of its runnable time, "
        f"the job's ranks for {job_share:.0%}"
    )


def _read_own_share() -> float:
    """Returns the main thread's `cpu_share` so far; importing JAX has kept it busy."""
    with contextlib.suppress(OSError, ValueError):
        ran, waited, _ = map(int, Path("/proc/self/schedstat").read_text().split())
        return cpu_share(ProcessStats(), ProcessStats(ran / 1e9, waited / 1e9), 1.0)
    return math.nan


def _main(job_share: str) -> int:
    failure = check_devices() or check_cpu(_read_own_share(), float(job_share))
    sys.stdout.write(failure)
    return 1 if failure else 0


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
