"""Connects a training run to a group of islands that use streaming gossip."""

import contextlib
import dataclasses
import time
from functools import partial
from pathlib import Path
from typing import Any

import chex
import jax
import jax.numpy as jnp

from jaxlab.core.state import State, bypass_frozen, with_frozen
from jaxlab.islands import bootstrap, clock, data_offset, lineage
from jaxlab.islands.run_connection import build_profile, fingerprint_program
from jaxlab.islands.skipped_steps import SkippedSteps, advance_schedules
from jaxlab.islands.streaming import identity
from jaxlab.islands.streaming.arrays import Arrays, GossipArrays, Programs
from jaxlab.islands.streaming.finale import GroupOptions
from jaxlab.islands.streaming.group import Follower, StreamingGroup
from jaxlab.islands.streaming.inner_momentum import measure_inner_momentum
from jaxlab.islands.streaming.processes import Pause, Processes, StateView, name_leaves
from jaxlab.islands.streaming.recovery import reset_moments
from jaxlab.islands.streaming.report import report_to_metrics
from jaxlab.islands.transport.connect import NetworkPeers, connect_island
from jaxlab.optim import weight_copies
from jaxlab.optimizers import find_momentum
from jaxlab.parallel.multihost import broadcast_from_process_0, create_on_process_0
from jaxlab.storage import AnyPath, require_local
from jaxlab.strategies.base import (
    DataParallel,
    NoPeers,
    ProgramSpec,
    Restore,
    WriteScalars,
)
from jaxlab.system.logs import Sink

LINEAGE_S = 2.0
"""The least time between two writes of the lineage."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class IslandStrategy(DataParallel):
    """Data parallelism within the job, and gossip with other jobs between steps."""

    settings: Any

    def open_peers(self, *arguments: Any) -> contextlib.AbstractContextManager[NoPeers]:
        """Joins the group on every process; see `Strategy.open_peers`."""
        program, _, description, log = arguments
        fingerprint = fingerprint_program(program, description)
        profile = build_profile(self.settings, program, description)
        where = self.settings.rendezvous
        final_path = bootstrap.locate_final(where, fingerprint, profile)
        connect = partial(connect_island, self.settings, fingerprint, profile)
        peers = create_on_process_0(connect)
        name = self.settings.resolved_name()
        member = StreamingMember(name, program, peers, final_path, log)
        return contextlib.closing(member)


class StreamingMember(NoPeers):
    """Synchronizes a training run with its group; every process has one."""

    def __init__(
        self,
        name: str,
        program: ProgramSpec,
        peers: NetworkPeers | None,
        final_path: Path | None,
        log: Sink,
    ) -> None:
        """Only process 0 has `peers`."""
        self._name = name
        self._program = program
        self._peers = peers
        self._final_path = final_path
        self._log = log
        self._out = require_local(program.run.out, "--out of an island")
        self._group: StreamingGroup | Follower | None = None
        self._skipped_steps = SkippedSteps()
        self._logged_step = 0
        self._lineage_saved_at = 0.0
        self._saved_id = ""

    def initial_state(
        self, restore: Restore, snapshots: AnyPath
    ) -> tuple[State, int] | None:
        """Returns the local checkpoint; an island that is far behind adopts later."""

        def assign_offset() -> float:
            assert self._peers is not None
            arguments = self._out, self._peers, self._name, self._log
            return data_offset.assign_data_offset(*arguments)

        self.data_offset = broadcast_from_process_0(assign_offset)
        return restore()

    def observe_start(self, state: State, step: int | None, pause: Pause) -> None:
        """Takes the state before the first step; see `ObservesStart`."""
        run = self._program.run
        params = jax.tree.leaves(state.params)
        arrays = GossipArrays(Programs(params, donate=True), params)
        momentum = find_momentum(run.optimizer)
        if momentum is None:
            tx = run.optimizer.build(run.steps)
            remedy = "islands gain little unless you set its decay rate to about 0.3"
            momentum = measure_inner_momentum(tx, state.params, remedy)
        arrays.compile_exchange(params, momentum)
        processes = Processes(build_view(self._program), arrays, pause)
        checksum = arrays.hash_initial()
        start = self._logged_step = step or 0
        if self._peers is None:
            self._group = Follower(processes, start)
        else:
            root = identity.name_root(checksum, start)
            if step is None and not run.init.path:
                # Peers have the same seed, but their devices may round differently.
                root = clock.ROOT
            progress = clock.Progress(clock.make_id(self._name), start, run.steps, {})
            record = lineage.load_lineage(self._out)
            progress, work = identity.start_history(progress, root, record)
            options = GroupOptions(self._find_final(progress), self._out, momentum)
            self._group = StreamingGroup(
                self._peers, processes, progress, work, options, self._log
            )
        self._save_lineage()
        if start >= run.steps:
            self._group.serve_again(state)

    def sync(self, step: int, state: State, write: WriteScalars, final: bool) -> State:
        """Advances the exchanges, and logs their statistics with the other metrics."""
        group = self._group
        assert group is not None
        state = group.sync(step, state, final)
        state = self._skipped_steps.settle(state, group.step - step)
        run = self._program.run
        is_last = final or group.step >= run.steps
        is_due = group.step // run.log_every > self._logged_step // run.log_every
        if isinstance(group, StreamingGroup) and (is_due or is_last):
            self._logged_step = group.step
            write(group.step, report_to_metrics(group.report()))
        if is_last or self._is_lineage_due():
            self._save_lineage()
        return state

    def current_step(self) -> int:
        """Returns the step after `sync`, which may have skipped to the group's."""
        assert self._group is not None
        return self._group.step

    def close(self) -> None:
        """Leaves the group."""
        if self._group is not None:
            self._group.close()
        elif self._peers is not None:
            self._peers.leave()

    def _find_final(self, progress: clock.Progress) -> Path | None:
        """Returns the file that has the group's final model, or that will get it."""
        path = self._final_path
        if path is None or path.exists():
            return path
        return bootstrap.find_final_of_rounds(path.parent, progress) or path

    def _is_lineage_due(self) -> bool:
        if not isinstance(self._group, StreamingGroup):
            return False
        has_adopted = self._group.progress.island != self._saved_id
        return has_adopted or time.monotonic() - self._lineage_saved_at > LINEAGE_S

    def _save_lineage(self) -> None:
        self._lineage_saved_at = time.monotonic()
        group = self._group
        if isinstance(group, StreamingGroup):
            self._saved_id = group.progress.island
            with contextlib.suppress(OSError):  # an older record only costs an adoption
                lineage.save_lineage(self._out, group.progress, **group.record)


def build_view(program: ProgramSpec) -> StateView:
    """Returns the view of the trainer's state, whose model is its weights and EMA."""
    abstract = with_frozen(program.abstract, None)
    shardings = jax.tree.map(lambda x: x.sharding, abstract)
    treedef = jax.tree.structure(abstract.params)

    def set_params(state: State, params: Arrays) -> State:
        return state._replace(params=treedef.unflatten(params))

    @partial(jax.jit, donate_argnums=0, out_shardings=shardings)
    def skip(state: State, steps: chex.Numeric) -> State:
        opt_state = advance_schedules(state.opt_state, steps)
        return state._replace(step=state.step + steps, opt_state=opt_state)

    @partial(jax.jit, donate_argnums=0, out_shardings=shardings)
    def reset_optimizer(state: State) -> State:
        return state._replace(opt_state=reset_moments(state.opt_state))

    def set_model(state: State, model: dict[str, Any]) -> State:
        return state._replace(**model)

    def move_copies(state: State, earlier: Arrays) -> State:
        old = treedef.unflatten(earlier)
        return weight_copies.move_copies(state, old, state.params)

    def restart_averages(state: State) -> State:
        state = weight_copies.reset_copies(state, state.params)
        if state.ema is None:
            return state
        return state._replace(ema=jax.tree.map(jnp.copy, state.params))

    def adopt_ema(state: State, ema: Arrays, age: int) -> State:
        return state._replace(ema=treedef.unflatten(ema))

    copies = weight_copies.find_copies(abstract, abstract.params)
    return StateView(
        names=name_leaves(abstract.params),
        get_params=lambda state: jax.tree.leaves(state.params),
        set_params=set_params,
        skip=bypass_frozen(skip),
        get_model=lambda state: {"params": state.params, "ema": state.ema},
        set_model=set_model,
        after_recovery=bypass_frozen(reset_optimizer),
        after_adoption=restart_averages,
        move_copies=move_copies if copies else None,
        shared_names=name_leaves({"ema": abstract.ema}),
        get_shared=lambda state: jax.tree.leaves(state.ema),
        adopt_shared=adopt_ema,
    )
