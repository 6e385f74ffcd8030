"""Gives all runs of a seed the same GPUs, and keeps other studies off them meanwhile.

GPUs of one model differ in speed, and sometimes in their results. A difference between
two arms must not come from that.

A GPU consists of several lock files, so that runs can share one. A driver claims files
that nobody has locked, and then shares its locks with the run's worker. A claim thus
lasts as long as either of the two lives.
"""

import contextlib
import fcntl
import json
import os
import platform
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.research.experimentation import environment
from jaxlab.system import files, logs

logger = logs.get_logger(__name__)
LOCKS_PER_GPU = 8


class Claim(NamedTuple):
    """The GPUs of one run."""

    variables: dict[str, str]
    """The environment variables that select them; {} if runs get no GPUs."""
    locks: list[str]


class GpuClaims:
    """The claims of the runs in one folder."""

    def __init__(self, options: Mapping[str, Any], runs: Path) -> None:
        """Seeds keep the GPUs that their earlier runs in the folder `runs` have had."""
        slots = [] if "recorded" in options else environment.gpu_slots(options)
        self._slots = [Claim(x, _list_locks(slots, i)) for i, x in enumerate(slots)]
        self._held: dict[str, contextlib.ExitStack] = {}
        self._by_seed: dict[int | None, dict[str, str]] = {}
        self._has_logged = False
        for path in runs.glob("*/spec.json") if slots else ():
            spec = json.loads(path.read_text())
            if spec.get("gpus") in slots:
                self._by_seed[spec.get("config", {}).get("seed")] = spec["gpus"]

    def close(self) -> None:
        """Releases all runs."""
        for run in list(self._held):
            self.release(run)

    def claim(self, run: str, seed: int | None) -> Claim | None:
        """Returns the GPUs for a run of `seed`; None while they are taken."""
        if not self._slots:
            return Claim({}, [])
        self.release(run)
        for slot in self._slots:
            if self._by_seed.get(seed, slot.variables) != slot.variables:
                continue
            with contextlib.suppress(BlockingIOError):
                self._held[run] = _lock_files(slot.locks)
                self._by_seed[seed] = slot.variables
                return slot
        if not (self._held or self._has_logged):
            logger.info("waiting for a GPU that another run holds")
            self._has_logged = True
        return None

    def release(self, run: str) -> None:
        """Ends the driver's part in a run's claim, if it has one."""
        if run in self._held:
            self._held.pop(run).close()


def _list_locks(slots: list[dict[str, str]], index: int) -> list[str]:
    """Returns a slot's lock files; of a shared GPU, it has only some."""
    home = os.environ.get("JAXLAB_CACHE") or "~/.cache/jaxlab"
    folder = files.require_local(home, "JAXLAB_CACHE") / "gpus"
    # SLURM numbers the GPUs of each job from 0.
    host = platform.node() + os.environ.get("SLURM_JOB_ID", "")
    shares = slots.count(slots[index])
    share = slots[:index].count(slots[index])
    parts = range(max(LOCKS_PER_GPU, shares))[share::shares]
    (gpus,) = slots[index].values()
    names = [f"{host}-{gpu}-{part}" for gpu in gpus.split(",") for part in parts]
    return [str(folder / name.replace("/", "-")) for name in names]


def _lock_files(paths: list[str]) -> contextlib.ExitStack:
    """Returns shared locks on files; raises `BlockingIOError` if one has any lock."""
    with contextlib.ExitStack() as stack:
        for path in map(Path, paths):
            path.parent.mkdir(parents=True, exist_ok=True)
            file = stack.enter_context(path.open("a"))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_SH)
        return stack.pop_all()
