"""Connects a training run to a group of islands that exchange in rounds.

The steps that such an island skips do not advance `optax.MultiSteps` or a schedule-free
optimizer's average.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any

import chex
import jax
import optax

from jaxlab.core.state import State, with_frozen
from jaxlab.errors import ConfigError, UserError
from jaxlab.islands import bootstrap, clock, data_offset, lineage
from jaxlab.islands.clock import Progress
from jaxlab.islands.finale import STATE_TIMEOUT_S
from jaxlab.islands.peers import Peers
from jaxlab.islands.rounds.group import Group, StateFormat
from jaxlab.islands.rounds.runner import ExchangeSpec, ExchangeStats
from jaxlab.islands.run_connection import connect_run, locate_final
from jaxlab.optim import islands
from jaxlab.storage import AnyPath, require_local
from jaxlab.strategies.base import (
    NoPeers,
    ProgramSpec,
    Restore,
    WriteScalars,
)
from jaxlab.system.logs import Sink

MAX_LAG_ROUNDS = 3
"""Rounds by which an island may lag its peers and still resume its own state."""
FETCH_RETRY_S = 60.0
"""Time for which to retry while peers are too busy to answer."""
DISCOVERY_DELAY_S = 3.0
"""Time after which every island has seen which peers share their state."""


def wrap_optimizer(
    settings: Any, tx: optax.GradientTransformation
) -> optax.GradientTransformation:
    """Adds the outer step's state to `tx`; ConfigError if its settings are unstable."""
    try:
        return islands.island_optimizer(tx, **settings.outer_kwargs())
    except ValueError as error:
        raise ConfigError(f"island: {error}") from error


@contextlib.contextmanager
def open_member(
    settings: Any,
    program: ProgramSpec,
    to_saved: Callable[[State], State],
    description: dict[str, Any],
    log: Sink,
) -> Iterator["Member"]:
    """Joins the group of islands, and leaves it on exit.

    `settings` is the run's `Island` config, `to_saved` maps a train state to the tree
    that a checkpoint stores, and `description` is the checkpoint's metadata.

    Raises:
        UserError: `connect_peers` fails, or the job has several processes.
    """
    if jax.process_count() > 1:
        raise ConfigError(
            f"island: this job has {jax.process_count()} processes, but an island that "
            "exchanges in rounds must be a single process; remove the settings for "
            "rounds, and pass --island.exchange streaming"
        )
    peers = connect_run(settings, program, description)
    member = Member(settings, program, to_saved, description, log, peers)
    with contextlib.closing(member):
        yield member


def build_exchange(settings: Any, program: ProgramSpec) -> ExchangeSpec:
    """Builds the jitted `optim.islands` functions for a run's train state."""
    outer_kwargs = {"fragments": settings.fragments, **settings.outer_kwargs()}
    shardings = jax.tree.map(lambda x: x.sharding, program.abstract)

    @partial(jax.jit, static_argnums=1)
    def offer(state: State, fragment: int) -> Any:
        return islands.start_exchange(
            state.params,
            state.opt_state,
            inner_steps=settings.inner_steps,
            fragment=fragment,
            **outer_kwargs,
        )

    @partial(
        jax.jit, static_argnums=1, donate_argnums=0, out_shardings=(shardings, None)
    )
    def absorb(
        state: State,
        fragment: int,
        offer: islands.PendingExchange,
        received: Sequence[chex.Array],
        weights: tuple[chex.Numeric, chex.Numeric],
        catch_up: tuple[chex.Numeric, chex.Numeric] | None = None,
    ) -> tuple[Any, jax.Array]:
        params, opt_state = islands.finish_exchange(
            state.params,
            state.opt_state,
            offer,
            received,
            weights,
            late=settings.delay > 0,
            catch_up=catch_up,
            fragment=fragment,
            **outer_kwargs,
        )
        new_state = state._replace(params=params, opt_state=opt_state)
        return new_state, opt_state.replica_std

    @partial(jax.jit, donate_argnums=0, out_shardings=shardings)
    def skip(state: State, steps: chex.Numeric) -> State:
        opt_state = islands.advance_schedules(state.opt_state, steps)
        return state._replace(step=state.step + steps, opt_state=opt_state)

    return ExchangeSpec(
        offer,
        absorb,
        settings.inner_steps,
        settings.fragments,
        settings.delay,
        weight=float(
            settings.inner_steps * program.run.batch_size * program.run.seq_len
        ),
        skip=skip,
    )


class Member(NoPeers):
    """Synchronizes a training run with the other islands of its group."""

    def __init__(
        self,
        settings: Any,
        program: ProgramSpec,
        to_saved: Callable[[State], State],
        description: dict[str, Any],
        log: Sink,
        peers: Peers,
    ) -> None:
        """Takes the arguments of `open_member`, and the connected peers."""
        self._settings = settings
        self._program = program
        self._peers = peers
        self._to_saved = to_saved
        self._description = description
        self._log = log
        self._name = settings.resolved_name()
        self._out = require_local(program.run.out, "--out of an island")
        self._group: Future[Group] = Future()
        self._saved_ancestors: object = None
        self._stats = ExchangeStats()
        self._unlogged_step: int | None = None

    def initial_state(
        self, restore: Restore, snapshots: AnyPath
    ) -> tuple[State, int] | None:
        """Returns the local checkpoint, or a live peer's state if that is far ahead."""
        snapshots = require_local(snapshots, "--out of an island")
        if any((self._out / "checkpoints").glob("[0-9]*")):
            # Share before restoring, so a joining island waits and does not start anew.
            self._peers.share(self._serialize_state)
        self.data_offset = data_offset.assign_data_offset(
            self._out, self._peers, self._name, self._log
        )
        restored = restore()
        peer_round = self._peers.place()
        progress = self._load_progress(restored)
        exchange = build_exchange(self._settings, self._program)
        if restored is None or self._is_behind(restored[1], peer_round):
            if adopted := self._restore_from_peer(restore, snapshots, progress):
                state, theirs = adopted
                progress = clock.adopt_progress(progress, theirs)
                if progress.step != theirs.step and exchange.skip is not None:
                    state = exchange.skip(state, progress.step - theirs.step)
                restored = state, progress.step
        else:
            self._log(f"island    {self._name} resumes from its own checkpoint")
        group = self._open_group(exchange, progress)
        self._group.set_result(group)
        self._peers.share(self._serialize_state)
        self._save_lineage(progress)
        if restored is not None and group.is_done:
            group.serve_final(restored[0])  # to islands that missed the end
        return restored

    def _load_progress(self, restored: tuple[State, int] | None) -> Progress:
        """Returns the clock and the lineage of the state in the run folder."""
        run = self._program.run
        step = restored[1] if restored else 0
        ancestors = lineage.load_ancestors(self._out, step)
        if restored is None:
            ancestors[clock.ROOT + Path(run.init.path or "").name] = 0
        elif not ancestors:  # a warm start, or a run of version 0.2
            ancestors[lineage.identify_weights(restored[0].params)] = step
        return Progress(clock.make_id(self._name), step, run.steps, ancestors)

    def _open_group(self, exchange: ExchangeSpec, progress: Progress) -> Group:
        def replace(state: State, saved: Any) -> State:
            saved = saved._replace(skipped=state.skipped)
            return with_frozen(saved, state.frozen)

        final_path = locate_final(self._settings, self._program, self._description)
        state_format = StateFormat(self._to_saved, replace, self._description)
        return Group(
            self._peers, exchange, progress, state_format, final_path, self._log
        )

    def _is_behind(self, step: int, peer_round: int | None) -> bool:
        """Returns whether this island is over `MAX_LAG_ROUNDS` behind its peers.

        The opposite case needs no check here: peers that are far behind this island
        adopt its state later.
        """
        own_round = step // self._settings.inner_steps
        return (peer_round or 0) - own_round > MAX_LAG_ROUNDS

    def _restore_from_peer(
        self, restore: Restore, folder: Path, own: Progress
    ) -> tuple[State, Progress] | None:
        """Fetches and restores a peer's state; None if no peer shares a later one."""
        data = self._fetch_state()
        if data is None and self._peers.place() is not None:
            time.sleep(DISCOVERY_DELAY_S)
            data = self._fetch_state()
        if data is None:
            self._log(f"island    {self._name} is the first one")
            return None
        path, description = bootstrap.install_snapshot(data, folder)
        del data
        theirs = bootstrap.read_progress(description, own.steps)
        # The final model is taken after a step, so that the loop saves it.
        is_later = own.step <= clock.rescale(theirs, own.steps).step < own.steps
        restored = restore() if is_later else None
        path.unlink(missing_ok=True)
        if restored is None or restored[1] != theirs.step:
            return None
        step = theirs.step
        self._log(f"island    {self._name} starts from a peer's state, step {step}")
        return restored[0], theirs

    def _fetch_state(self) -> bytes | None:
        """Requests a peer's state, retrying on failure because hosts may be busy."""
        deadline = time.monotonic() + FETCH_RETRY_S
        while True:
            try:
                return self._peers.fetch(STATE_TIMEOUT_S)
            except UserError:
                if time.monotonic() > deadline:
                    raise

    def _serialize_state(self) -> bytes:
        """Serializes the train state for a joining island; runs in another thread."""
        return self._group.result(STATE_TIMEOUT_S).serialize()

    def sync(self, step: int, state: State, write: WriteScalars, final: bool) -> State:
        """Advances the exchanges; logs metrics a step late to avoid blocking."""
        group = self._group.result()
        before = self._stats
        state = group.sync(step, state, final)
        self._save_lineage(group.progress)
        if self._unlogged_step is not None:
            write(self._unlogged_step, stats_to_metrics(before))
        step = group.progress.step
        stats = group.runner.stats
        is_new = (stats.rounds, stats.adoptions) != (before.rounds, before.adoptions)
        self._stats = stats
        self._unlogged_step = step if is_new else None
        if is_new and (final or group.is_done):
            write(step, stats_to_metrics(stats))
        return state

    def current_step(self) -> int:
        """Returns the step after `sync`, which may have skipped to the group's."""
        return self._group.result().progress.step

    def _save_lineage(self, progress: Progress) -> None:
        if progress.ancestors is not self._saved_ancestors:
            self._saved_ancestors = progress.ancestors
            with contextlib.suppress(OSError):  # an older record only costs an adoption
                lineage.save_lineage(self._out, progress)

    def close(self) -> None:
        """Leaves the group."""
        if self._group.done():
            self._group.result().close()
        else:
            self._peers.leave()


def stats_to_metrics(stats: ExchangeStats) -> dict[str, float]:
    """Converts cumulative exchange statistics to scalar metrics."""
    scalars = {
        "island/rounds": float(stats.rounds),
        "island/alone": float(stats.alone),
        "island/bytes": float(stats.bytes),
        "island/seconds_waited": stats.waited,
        "island/steps_skipped": float(stats.skipped),
        "island/adoptions": float(stats.adoptions),
    }
    if stats.distance is not None:
        scalars["island/distance"] = float(stats.distance)
    return scalars
