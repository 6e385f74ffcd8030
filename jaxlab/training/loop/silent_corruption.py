"""Detects silent data corruption by comparing replicated arrays across devices.

A device with faulty memory or arithmetic changes weights without raising an error. The
replicated arrays of the train state are therefore compared every
`health.sdc_check_every` steps and before every save, so a run always resumes from
uncorrupted weights.
"""

import socket
from typing import NoReturn

import jax
import numpy as np

from jaxlab.core.state import State
from jaxlab.errors import UserError
from jaxlab.health.detectors.silent_corruption import (
    ReplicaMismatch,
    make_replica_comparator,
)
from jaxlab.health.worker import Monitor
from jaxlab.parallel.multihost import all_gather_text
from jaxlab.system.logs import Sink
from jaxlab.training.program import Program
from jaxlab.training.restore import to_checkpoint

MAX_MISMATCH_FRACTION = 0.5
"""If more than this fraction of the arrays differs and no value has a majority, the
program is nondeterministic across devices and no device is at fault."""


class ReplicaConsistencyCheck:
    """Compares state hashes periodically and before saves; UserError on a mismatch."""

    def __init__(
        self, program: Program, state: State, step: int, health: Monitor, log: Sink
    ) -> None:
        """Checks the initial state, which also compiles the hash function."""
        self._program = program
        self._health = health
        self._log = log
        self._every = program.run.health.sdc_check_every
        self._comparator = (
            make_replica_comparator(program.abstract) if self._every else None
        )
        self._hashes: jax.Array | None = None
        self._step = self._last_good_step = step
        self._check_now(state)

    def check(self, step: int, state: State) -> None:
        """Hashes the state if that is due, and compares the hashes one step later."""
        self._compare_pending()
        self._step = step
        if self._comparator is not None and step % self._every == 0:
            self._hashes = self._comparator.hash_shards(state)

    def verify_for_saving(self, state: State) -> State:
        """Checks the state now, and returns the part that a checkpoint holds."""
        self._check_now(state)
        return to_checkpoint(self._program, state)

    def _check_now(self, state: State) -> None:
        if self._comparator is not None and self._hashes is None:
            self._hashes = self._comparator.hash_shards(state)
        self._compare_pending()

    def _compare_pending(self) -> None:
        hashes = self._hashes
        self._hashes = None
        if hashes is None or self._comparator is None:
            return
        mismatch = self._comparator.find_mismatch(np.asarray(hashes))
        if mismatch is None:
            self._last_good_step = self._step
        elif not mismatch.known and mismatch.share > MAX_MISMATCH_FRACTION:
            self._comparator = None
            self._log(
                f"the replicas of {mismatch.share:.0%} of the state's arrays have "
                "drifted: this program is nondeterministic across devices, so the "
                "check for silent corruption is now off"
            )
        else:
            self._fail(mismatch)

    def _fail(self, mismatch: ReplicaMismatch) -> NoReturn:
        hosts = all_gather_text(socket.gethostname())
        where = ", ".join(f"process {i} on {hosts[i]}" for i in mismatch.processes)
        message = (
            f"silent corruption between steps {self._last_good_step} and {self._step} "
            f"in {where}, {mismatch}; the checkpoints in {self._program.run.out} are "
            "older and intact"
        )
        ranks = mismatch.processes if mismatch.known else range(len(hosts))
        self._health.report_corruption(ranks, message)
        raise UserError(f"{message}: rerun without that device to resume")
