"""The coordinator's thread for store writes and rollout scheduling."""

import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.retention import prune_blobs
from jaxlab.rl.data_manager.scheduler import RolloutScheduler
from jaxlab.rl.data_manager.schema import RolloutRequest
from jaxlab.rl.data_manager.store import Store
from jaxlab.system import logs

logger = logs.get_logger(__name__)
_BLOB_THREADS = 4
"""Blobs are written in parallel, since each write waits for the disk."""
_MAX_BATCH_ITEMS = 64
"""Bounds a transaction, so that a full inbox does not hold up the scheduling."""
_POLL_INTERVAL_S = 0.05
"""The scheduler also runs without messages, as new versions appear in the store."""
_PRUNE_INTERVAL_S = 10.0


class StoreWriter:
    """Writes to the store and schedules rollouts; communicates through two queues."""

    def __init__(self, run: RLRun) -> None:
        self.run = run
        self.inbox: queue.SimpleQueue[tuple[str, Any]] = queue.SimpleQueue()
        self.outbox: queue.SimpleQueue[tuple[str, Any]] = queue.SimpleQueue()
        self.demand: tuple[int, int, int] = (0, 0, 0)
        """Numbers of live slots, running rollouts and queued rollouts."""
        self.dropped: dict[tuple[str, str], int] = {}
        """Rollouts that will never be trained on, by reason and task."""
        self.curation: dict[str, float] = {}
        self._next_count = 0.0
        self.failure: BaseException | None = None
        self.thread = threading.Thread(target=self._main, daemon=True, name="keeper")

    def _main(self) -> None:
        try:
            with Store(self.run.out, self.run.store) as store:
                with ThreadPoolExecutor(_BLOB_THREADS) as pool:
                    self._loop(store, pool)
        except BaseException as error:  # re-raised in the main thread
            if not isinstance(error, UserError):
                logger.exception("the store writer failed")
            self.failure = error

    def _loop(self, store: Store, pool: ThreadPoolExecutor) -> None:
        scheduler = RolloutScheduler(self.run, store)
        # Rollouts that a previous coordinator started and no spool has submitted.
        store.requeue()
        self.outbox.put(("tickets", (scheduler.version, store.queued())))
        self._restore_pauses(store)
        last_plan = 0.0
        last_prune = time.monotonic()
        while True:
            items = self._drain_inbox()
            self._write(store, pool, items)
            if any(kind == "stop" for kind, _ in items):
                self._recount(store)
                return
            if time.monotonic() > self._next_count:
                self._recount(store)
            if (
                self.run.keep_blobs is not None
                and time.monotonic() - last_prune > _PRUNE_INTERVAL_S
            ):
                last_prune = time.monotonic()
                prune_blobs(store, self.run.keep_blobs)
            if items or time.monotonic() - last_plan > _POLL_INTERVAL_S:
                last_plan = time.monotonic()
                previous = scheduler.version
                requests = store.database.retry(lambda: scheduler.plan(*self.demand))
                if scheduler.version != previous:
                    self.outbox.put(("version", scheduler.latest))
                if requests:
                    # The next plan may come before the coordinator has counted these.
                    slots, running, queued = self.demand
                    self.demand = (slots, running, queued + len(requests))
                    self.outbox.put(("tickets", (scheduler.version, requests)))

    def _restore_pauses(self, store: Store) -> None:
        """Keeps the stored pauses only if there is a dashboard that can lift them."""
        paused = queries.paused_tasks(store.database)
        if self.run.dashboard_port is not None:
            self.outbox.put(("paused", paused))
        elif paused:
            for task in paused:
                store.pause(task, False)
            names = ", ".join(sorted(paused))
            line = f"resuming the paused tasks {names}, as this run has no dashboard"
            self.outbox.put(("line", line))

    def _recount(self, store: Store) -> None:
        """Recounts, and schedules the next count so that they take 1 % of the time."""
        start = time.monotonic()
        self.dropped = queries.dropped_rollouts(store.database)
        self.curation = queries.curation_shares(store.database, self.run.curation.n_max)
        self._next_count = start + 100 * min(time.monotonic() - start, 5.0)

    def _drain_inbox(self) -> list[tuple[str, Any]]:
        items = []
        try:
            items.append(self.inbox.get(timeout=_POLL_INTERVAL_S))
            while len(items) < _MAX_BATCH_ITEMS:
                items.append(self.inbox.get_nowait())
        except queue.Empty:
            pass
        return items

    def _write(
        self, store: Store, pool: ThreadPoolExecutor, items: list[tuple[str, Any]]
    ) -> None:
        """Writes the blobs in parallel, then all rows in one transaction."""
        blobs = [item for kind, item in items if kind == "done"]
        paths = list(pool.map(lambda b: store.write(b[1], b[2].id), blobs))
        for reply in store.database.retry(
            lambda: self._write_rows(store, items, paths)
        ):
            self.outbox.put(reply)

    def _write_rows(
        self, store: Store, items: list[tuple[str, Any]], paths: list[tuple[str, str]]
    ) -> list[tuple[str, Any]]:
        written = iter(paths)
        pool_size = self.run.curation.per_task if self.run.curation.experience else None
        replay = self.run.objective.replay > 0
        replies: list[tuple[str, Any]] = []
        retries: list[RolloutRequest] = []
        with store.database.transaction():
            for kind, item in items:
                if kind == "begun":
                    store.start(*item)
                elif kind == "done":
                    peer, _, trajectory = item
                    new = store.record(trajectory, *next(written), pool_size, replay)
                    replies.append(("stored", (peer, trajectory, new)))
                elif kind == "died":
                    request, error = item
                    if store.fail(request.rollout, error, self.run.rollout.attempts):
                        retries.append(request)
                elif kind == "note":
                    store.log_event(item[0], **item[1])
                elif kind == "pause":
                    store.pause(*item)
                    replies.append(("paused", queries.paused_tasks(store.database)))
        return replies + ([("tickets", (-1, retries))] if retries else [])
