"""The per-host agent: starts that host's workers and reports on them.

It follows the supervisor's commands and makes one decision itself: after `patience`
seconds without a connection to a supervisor, it kills its workers and exits, leaving no
orphans. A supervisor that returns sooner adopts the running workers.

Workers get `JAX_COORDINATOR_ADDRESS`, `JAX_NUM_PROCESSES` and `JAX_PROCESS_ID`, which
`in_worker/sitecustomize.py` passes to JAX, and the path of their status file in
`JAXLAB_HEALTH_BOARD`. Even if the agent is killed, its workers die with it (`setpriv
--pdeathsig`, on Linux), and so do their descendants (`system.process_tree`); only those
of a job that has succeeded live on. JAX's coordinator runs in an agent instead of rank
0, so rank 0 can fail like any other rank.
"""

import atexit
import contextlib
import functools
import json
import math
import os
import resource
import secrets
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, cast

from jaxlab.errors import UserError
from jaxlab.health import messages
from jaxlab.health._compat import coordination_service, load_coordinator
from jaxlab.health.hardware.listener import Listener, node_name
from jaxlab.health.measurement import pause_file, socket_probe, status_file
from jaxlab.health.protocol import (
    AGENTS_DIR,
    CHECKPOINT_GRACE_S,
    REQUEST_FILE,
    RESPONSE_FILE,
    STATUS_FILE_ENV,
    WARNED_FILE,
    encode_delays,
    has_moving_save,
    is_saving,
)
from jaxlab.health.supervisor.clock import AwakeClock
from jaxlab.health.supervisor.diagnostics.collect import (
    collect_in_background,
    is_traced,
)
from jaxlab.health.supervisor.diagnostics.process_stats import ThreadTimes
from jaxlab.health.supervisor.diagnostics.transfers import read_io, read_uploads
from jaxlab.health.supervisor.diagnostics.worker_log import WorkerLog
from jaxlab.health.supervisor.node import signals, standby
from jaxlab.health.supervisor.node.exiting import ExitingProcesses
from jaxlab.health.supervisor.node.in_worker import sitecustomize as hook
from jaxlab.health.supervisor.node.rank_process import make_invocation, start_process
from jaxlab.health.supervisor.node.reply_queue import ReplyQueue
from jaxlab.health.supervisor.node.slot_check import SlotChecker
from jaxlab.health.supervisor.node.status_folder import StatusFolder
from jaxlab.health.types import Phase, RankSample
from jaxlab.system.channel import (
    Channel,
    Keys,
    Message,
    connect_watched,
    find_bind_address,
)
from jaxlab.system.files import write_text
from jaxlab.system.host_devices import find_slot_devices, list_gpus
from jaxlab.system.process import DEAD_STATES, cpu_time, open_pidfd, read_state
from jaxlab.system.process_tree import find_marked, kill_marked, watchdog
from jaxlab.system.save_reports import read_saves

COORDINATOR_EXIT_S = 3.0
LOG_FLUSH_S = 60.0
"""Seconds for which an exiting agent waits for its log files."""
IDLE_POLL_S = 0.25
"""Polling interval while all workers are healthy; an exit is noticed immediately."""
FAST_POLL_S = 0.05
"""Polling interval while a worker is lagging."""
REPORT_PERIOD_S = 0.1
"""Minimum interval between reports, unless something has changed."""
STALL_S = 0.5
"""Seconds without progress after which a worker's CPU time is reported."""
OUTPUT_BYTES = 2**16
"""Maximum bytes of a worker's output per read from its pipe."""
FINAL_OUTPUT_BYTES = 2**18
"""Maximum bytes of output per report."""
BLOCK_BYTES = 512
"""The unit in which `getrusage` counts writes."""
WRAPPED_EXIT_S = 5.0
"""Seconds for which a wrapper script's failed command must linger to fail the rank."""
STOP_RESPONSE_S = 600.0
"""Seconds after a stop request in which an exit counts as the response to it."""
KILL_WAIT_S = 2.0
"""Seconds for which the agent waits for killed workers, before it reports again."""
UPLOAD_PERIOD_S = 0.5
"""Minimum seconds between two readings of a worker's connections."""
MIN_UPLOAD_BYTES = 2**16
"""The bytes from which a connection counts as an upload, and not as a request."""


@dataclass
class Worker:
    """A worker process and the agent's record of it."""

    rank: int
    generation: int
    process: subprocess.Popen
    board: Path
    """The path of its status file."""
    log: WorkerLog
    num_samples: int = 0
    """Number of samples already read from its status file."""
    entry: messages.WorkerReport = field(default_factory=dict)  # pyright: ignore
    """Its entry in the next report; empty until it has been polled."""
    log_thread: threading.Thread | None = None
    """Copies its output to the log."""
    step_time: float = 0.0
    """Duration of its last step, in seconds."""
    pidfd: int | None = None
    """A file descriptor that becomes readable when the process exits."""
    threads: ThreadTimes = field(default_factory=dict)
    """State for `read_process_stats`."""
    written: int = 0
    """The bytes that it is known to have written to files."""
    uploads: dict[int, int] = field(default_factory=dict)
    """The bytes that it is known to have sent to servers, by connection."""
    uploads_read_at: float = -math.inf
    signaled: set[int] = field(default_factory=set)
    """The processes that have been asked to stop."""
    start_cold: Callable[[str], Worker] | None = None
    """Starts its replacement, given the reason; only a former standby has this."""

    def read_marker(self, suffix: str) -> list[float]:
        """Returns the numbers in a marker file; [] if there is none."""
        with contextlib.suppress(OSError, ValueError):
            return [*map(float, Path(f"{self.board}{suffix}").read_bytes().split())]
        return []

    def marker_age(self, suffix: str) -> float:
        """Returns the seconds since a marker file was created, or infinity."""
        with contextlib.suppress(OSError):
            return time.time() - os.stat(f"{self.board}{suffix}").st_mtime
        return math.inf

    def has_marker(self, suffix: str) -> bool:
        """Returns whether a marker file exists."""
        return self.marker_age(suffix) < math.inf

    def exit_code(self) -> int | None:
        """Returns the program's exit code; None while it is running."""
        code = self._reap()
        failure = self.read_marker(hook.FAILED_SUFFIX)
        if code is not None or len(failure) != 2:
            return code
        pid, code = map(int, failure)
        if pid == self.process.pid:
            return code
        # A wrapper script may go on after a failed command, if that ever exits.
        lingers = self.marker_age(hook.FAILED_SUFFIX) > WRAPPED_EXIT_S
        return code if lingers and read_state(pid)[0] not in DEAD_STATES else None

    def _reap(self) -> int | None:
        """Polls the process; the writes of one that has exited count as the agent's."""
        before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_oublock
        code = self.process.poll()
        blocks = resource.getrusage(resource.RUSAGE_CHILDREN).ru_oublock - before
        self.written = max(self.written, BLOCK_BYTES * blocks)
        return code

    def count_written(self) -> int:
        """Returns the bytes that its program has written to files, or uploaded."""
        if self.process.returncode is None:
            pids = {self.process.pid, *map(int, self.read_marker(hook.PROGRAM_SUFFIX))}
            for pid in pids:
                with contextlib.suppress(OSError, KeyError):  # it has exited
                    counts = read_io(Path(f"/proc/{pid}/io"))
                    self.written = max(self.written, counts["write_bytes"])
            # With a monitor, steps and declared saves show the progress.
            is_due = time.monotonic() >= self.uploads_read_at + UPLOAD_PERIOD_S
            if is_due and "phase" not in self.entry:
                self.uploads_read_at = time.monotonic()
                with contextlib.suppress(OSError):
                    self.uploads |= read_uploads(pids)
        uploaded = sum(x for x in self.uploads.values() if x >= MIN_UPLOAD_BYTES)
        return self.written + uploaded

    def detach(self) -> None:
        """Lets its remaining descendants outlive the agent and write to its log."""
        pipe = self.process.stdout
        if pipe is not None and not pipe.closed:
            with contextlib.suppress(OSError, ValueError):
                log = self.log.path, os.O_WRONLY | os.O_APPEND, 0
                actions = [
                    (os.POSIX_SPAWN_DUP2, pipe.fileno(), 0),
                    (os.POSIX_SPAWN_OPEN, 1, *log),
                    (os.POSIX_SPAWN_DUP2, 1, 2),
                ]
                os.posix_spawnp("cat", ["cat"], os.environ, file_actions=actions)
        self.close_pidfd()

    def terminate(self, received: int = signal.SIGTERM) -> None:
        """Asks the worker to stop; call it repeatedly until the worker has exited.

        The first call signals only the training program. A later call signals the
        worker's remaining processes, such as a wrapper script, once the program has
        exited without handling the request. Otherwise they get the grace period.

        `received` is the signal to pass on. No process gets the signal twice, since
        many programs take a second signal as the order to exit without saving.
        """
        if self._reap() is not None:
            return
        if not self.signaled:
            self._signal_programs(received)
            return
        pids = signals.list_processes(self.process.pid)
        # A script may still copy the checkpoint.
        if self.signaled.isdisjoint(pids) and not self.has_marker(hook.STOP_SUFFIX):
            self.signaled.update(pids)
            for pid in pids:
                signals.send_signal(pid, signals.choose_signal(pid, received, None))

    def _signal_programs(self, received: int) -> None:
        registered = [int(pid) for pid in self.read_marker(hook.PROGRAM_SUFFIX)]
        programs = signals.find_programs(self.process.pid, registered)
        self.signaled.update(programs)
        if self.has_marker(hook.STOP_SUFFIX):  # a scheduler has signaled it too
            return
        handlers = signals.Handlers(
            sigterm=self.has_marker(hook.LISTENS_SUFFIX),
            sigint=self.has_marker(hook.INTERRUPTS_SUFFIX),
        )
        for pid in programs:
            known = handlers if pid in registered else None
            signals.send_signal(pid, signals.choose_signal(pid, received, known))

    def kill(self) -> None:
        """Kills the process group and waits for the process to exit."""
        signals.send_signal(-self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.close_pidfd()

    def close_pidfd(self) -> None:
        """Stops watching for the process's exit."""
        if self.pidfd is not None:
            os.close(self.pidfd)
            self.pidfd = None

    def is_lagging(self) -> bool:
        """Returns whether it may be about to hang, and so should be polled faster."""
        entry = self.entry
        limit = max(STALL_S, 3 * self.step_time)
        if entry.get("code") is not None or "heartbeat" not in entry:
            return False
        stalled = entry.get("phase") == Phase.STEP and entry.get("progress", 0) > limit
        return entry["stopped"] or entry["heartbeat"] > IDLE_POLL_S or stalled


def run_agent(
    keys: Keys,
    host: str,
    slots: int,
    folder: Path,
    *,
    address: str = "127.0.0.1",
    patience: float = 30.0,
    clock: Callable[[], float] = time.monotonic,
    grace: float = 20.0,
    stop_signals: Sequence[str] = (),
) -> bool:
    """Runs the agent until the supervisor dismisses it or the host must stop.

    The host is called `host` in the job, is reachable at `address`, and runs up to
    `slots` workers, whose logs go to `folder` (created if missing). It stops once
    `stop_signals`, which a signal handler may append to, is non-empty; the workers then
    get `grace` seconds to checkpoint, or more while the job is saving. Returns whether
    the job is complete; if not, an agent may be needed here again.

    Raises:
        UserError: the supervisor was unreachable for `patience` seconds.
    """
    load_coordinator()  # once connected, a slow disk would delay the reports
    logs = folder / "logs"
    logs.mkdir(parents=True, exist_ok=True)
    shm = Path("/dev/shm") if os.access("/dev/shm", os.W_OK) else None
    with contextlib.ExitStack() as stack:
        status_dir = stack.enter_context(
            tempfile.TemporaryDirectory(dir=shm, ignore_cleanup_errors=True)
        )
        cancel_watchdog = stack.enter_context(watchdog(_env_marker(status_dir)))
        token = keys.agent_secret.encode()
        listener = socket_probe.Listener(token, host=find_bind_address(address))
        stack.callback(listener.close)
        hello: messages.Hello = {
            "host": host,
            "slots": slots,
            "address": address,
            "instance": secrets.token_hex(8),
            "probe": listener.address[1],
            "node": node_name(),
            "gpus": list(list_gpus(os.environ)),
            "devices": find_slot_devices(os.environ, slots),
            "running": [],
            "port": 0,
        }
        with contextlib.suppress(OSError):  # the job then gets no compilation cache
            proof = folder / AGENTS_DIR / hello["instance"]
            proof.parent.mkdir(exist_ok=True)
            proof.write_text(str(folder.resolve()))
            stack.callback(proof.unlink, missing_ok=True)
        hardware = stack.enter_context(contextlib.closing(Listener()))
        pool = _WorkerPool(Path(status_dir), logs, token, slots)
        stack.callback(pool.close)
        workers = pool.workers
        # The name lets it keep its identity when it reconnects, as after a suspension.
        channel = stack.enter_context(connect_watched(keys, hello["instance"].encode()))
        clock = AwakeClock(clock)

        def send_hello() -> None:
            hello["running"] = [(w.generation, rank) for rank, w in workers.items()]
            hello["port"] = free_port(address)
            channel.send("hello", hello)

        send_hello()
        last_contact = clock()
        last_report = -math.inf
        leave_at = math.inf
        while True:
            has_unread = any(w.log.has_unread() for w in workers.values())
            for message in _receive(channel, pool, has_unread):
                if message.kind == "bye":
                    return pool.dismiss(bool(message.body.get("done")), cancel_watchdog)
                if message.kind == "who":
                    send_hello()
                else:
                    _handle_command(message, pool, channel)
            now = clock()
            if channel.is_connected():
                last_contact = now
            else:
                pool.is_job_saving = False
            if now > pool.extend_for_saves(last_contact + patience):
                raise UserError(
                    f"{host}: no supervisor at {keys.address} for {patience:g} s; "
                    "killing the workers"
                )
            _forward_replies(pool, channel)

            if stop_signals and leave_at == math.inf:
                leave_at = now + grace
                last_report = -math.inf  # so that the supervisor learns of it at once
                pool.terminate(stop_signals[0])
            is_leaving = leave_at < math.inf

            changed = pool.poll()
            has_crashed = any(w.entry["code"] for w in changed)
            pids = [w.process.pid for w in workers.values()]
            events = hardware.poll(pids, has_crashed)
            is_report_due = now - last_report >= REPORT_PERIOD_S
            if changed or events or has_unread or is_report_due:
                last_report = now
                report: messages.Report = {
                    "workers": [_pop_entry(w) for w in workers.values()],
                    "leaving": is_leaving,
                    "is_busy": pool.exiting.poll(),
                    "facts": [event._asdict() for event in events],
                }
                channel.send("report", report)
            if is_leaving and (now > pool.extend_for_saves(leave_at) or not workers):
                return False


def _receive(
    channel: Channel, pool: _WorkerPool, has_unread_output: bool
) -> list[Message]:
    """Waits for messages, but only until a worker exits, or a poll or reply is due."""
    workers = pool.workers
    is_lagging = any(w.is_lagging() for w in workers.values())
    timeout = FAST_POLL_S if is_lagging or has_unread_output else IDLE_POLL_S
    pidfds = [w.pidfd for w in workers.values() if w.pidfd is not None]
    return channel.receive(timeout, [*pidfds, pool.replies.fileno()])


class _WorkerPool:
    """The workers of this host; `close` kills them."""

    def __init__(self, status_dir: Path, logs: Path, token: bytes, slots: int) -> None:
        self.status_dir = status_dir
        self.logs = logs
        self.token = token
        self.workers: dict[int, Worker] = {}
        self.exiting = ExitingProcesses()
        self.coordinator = contextlib.ExitStack()
        self.clock = AwakeClock()
        """Measures the ages of the times in status files."""
        self._standbys = standby.Standbys(status_dir, self.clock)
        self._open_logs: list[WorkerLog] = []
        self._stop_signal: int | None = None
        self._status_folder = StatusFolder(status_dir)
        self.is_job_saving = False
        """The supervisor's latest `Ping`, while it is connected."""
        self.response_mtime = 0
        self.replies = ReplyQueue()
        """Messages from background threads, ready to send."""
        # The variable marks the tests for the watchdog, so they die with the agent.
        env = {**os.environ, STATUS_FILE_ENV: str(status_dir / "test")}
        put = self.replies.put
        self.checker = SlotChecker(env, slots, lambda reply: put(("tested", reply)))

    def close(self) -> None:
        self._standbys.close()
        self.kill()
        self.exiting.wait(LOG_FLUSH_S)
        self._flush_logs()
        self.replies.close()
        self._status_folder.close()

    def _flush_logs(self) -> None:
        deadline = time.monotonic() + LOG_FLUSH_S
        for log in self._open_logs:
            log.flush(deadline - time.monotonic())

    def start(self, body: messages.Start) -> None:
        """Replaces the workers by those of a new generation."""
        self.kill()
        if coordinator := body["coordinator"]:
            host, _, port = coordinator["address"].rpartition(":")
            address = f"{find_bind_address(host)}:{port}"
            n = int(coordinator["processes"])
            self.coordinator.enter_context(coordination_service(address, n))
        self._open_logs = [log for log in self._open_logs if not log.flush(0.0)]
        specs = body["workers"]
        with_standby = specs if body.get("standby") else []
        self._standbys.begin_generation({int(spec["rank"]) for spec in with_standby})
        for spec in specs:
            self._add(self._start_rank(body, spec))

    def _add(self, worker: Worker) -> None:
        self.workers[worker.rank] = worker
        self._open_logs.append(worker.log)

    def _start_rank(self, body: messages.Start, spec: messages.WorkerSpec) -> Worker:
        """Releases the rank's standby, or starts a new process."""
        offer = None
        if body.get("standby"):
            offer = self._standbys.take(int(spec["rank"]), make_invocation(body, spec))
        if not isinstance(offer, standby.Standby):
            return self._start_cold(body, spec, offer if body["generation"] else None)
        preface = offer.output
        process = offer.process
        worker = _follow_process(process, offer.board, body, spec, self.logs, preface)
        worker.start_cold = functools.partial(self._start_cold, body, spec)
        return worker

    def _start_cold(
        self, body: messages.Start, spec: messages.WorkerSpec, reason: str | None
    ) -> Worker:
        text = f"standby: this rank starts cold, as {reason}\n" if reason else ""
        return start_worker(body, spec, self.status_dir, self.logs, text.encode())

    def _replace_failed_standbys(self) -> None:
        """Starts a rank cold if its standby has exited before it passed the call."""
        for worker in [*self.workers.values()]:
            start_cold = worker.start_cold
            if start_cold is None:
                continue
            has_exited = worker.process.poll() is not None
            if standby.has_passed_call(worker.board):
                worker.start_cold = None
                worker.log.write(b"standby: this rank continues in its standby\n")
            elif self._stop_signal is not None:
                worker.start_cold = None
            elif has_exited:
                worker.start_cold = None
                worker.kill()
                kill_marked(_mark_worker(worker))
                reason = standby.read_reason(worker.board) or standby.EXITED
                with contextlib.suppress(OSError):  # then the rank has failed
                    self._add(start_cold(reason))

    def poll(self) -> list[Worker]:
        """Refreshes the workers' entries; returns those to report immediately."""
        self._status_folder.maintain()
        self._replace_failed_standbys()
        changed = [w for w in self.workers.values() if _poll_worker(w, self.clock)]
        if not any(w.start_cold for w in self.workers.values()):
            self._standbys.poll(self.workers, is_stopping=self._stop_signal is not None)
        if self._stop_signal is not None:
            for worker in self.workers.values():
                worker.terminate(self._stop_signal)
        return changed

    def extend_for_saves(self, deadline: float) -> float:
        """Returns when to kill the workers: later while the job is still saving."""
        entries = [w.entry for w in self.workers.values() if not w.entry.get("exited")]
        is_extended = self.is_job_saving or any(
            is_saving(x) or has_moving_save(x) for x in entries
        )
        return deadline + CHECKPOINT_GRACE_S * is_extended

    def terminate(self, signal_name: str) -> None:
        """Has `poll` ask all workers to checkpoint and exit; by default by SIGTERM."""
        self._stop_signal = signal.Signals.__members__.get(signal_name, signal.SIGTERM)

    def dismiss(self, done: bool, cancel_watchdog: Callable[[], None]) -> bool:
        """Spares the background processes of a job that is `done`; returns `done`."""
        if done:
            self._standbys.close()
            cancel_watchdog()
            self._flush_logs()
            while self.workers:
                self.workers.popitem()[1].detach()
        return done

    def kill(self) -> None:
        """Kills all workers now, and shuts the coordinator down in the background."""
        self.checker.cancel()
        self._stop_signal = None
        for worker in self.workers.values():
            self.exiting.add(worker.process, find_marked(_mark_worker(worker)))
            signals.send_signal(-worker.process.pid, signal.SIGKILL)
        if self.workers:
            marker = _env_marker(self.status_dir)
            kill_marked(marker, KILL_WAIT_S / 2, exclude=self._standbys.list_pids())
            self.exiting.wait(KILL_WAIT_S / 2)
        for worker in self.workers.values():
            worker.close_pidfd()
            for path in self.status_dir.glob(f"{worker.board.name}*"):
                path.unlink(missing_ok=True)
        self.workers.clear()
        # The shutdown waits for dead ranks, so it must not block the agent.
        closing = self.coordinator.pop_all()
        thread = threading.Thread(target=closing.close, daemon=True)
        thread.start()
        # A thread that leaves native code while Python shuts down aborts it.
        atexit.register(thread.join, COORDINATOR_EXIT_S)
        for name in (REQUEST_FILE, RESPONSE_FILE, WARNED_FILE):
            (self.status_dir / name).unlink(missing_ok=True)

    def probe(
        self, peers: Sequence[tuple[str, int] | None], timeout: float, request_id: int
    ) -> None:
        """Measures the links to `peers`, which may outlast the timeout of a report."""
        delay = encode_delays(socket_probe.tcp_probe(peers, self.token, timeout))
        self.replies.put(("probed", messages.ProbeReply(id=request_id, delay=delay)))

    def read_response(self) -> messages.ProfileReply | None:
        """Returns rank 0's response to a profile request, if there is a new one."""
        path = self.status_dir / RESPONSE_FILE
        with contextlib.suppress(OSError, ValueError):
            mtime = path.stat().st_mtime_ns
            if mtime != self.response_mtime:
                self.response_mtime = mtime
                return json.loads(path.read_text())
        return None


def _forward_replies(pool: _WorkerPool, channel: Channel) -> None:
    """Sends the supervisor a finished profile, and the replies of other threads."""
    response = pool.read_response()
    if response is not None:
        channel.send("looked", response)
    for kind, body in pool.replies.pop_all():
        channel.send(kind, body)


def _handle_command(message: Message, pool: _WorkerPool, channel: Channel) -> None:
    body = message.body
    try:
        if message.kind == "start":
            pool.start(cast(messages.Start, body))
        elif message.kind == "ping":
            pool.is_job_saving = bool(body.get("saving"))
        elif message.kind == "end":
            pool.terminate(str(body.get("signal")))
        elif message.kind == "kill":
            pool.kill()
            port = free_port(body["address"])
            channel.send("killed", {"port": port, "is_busy": pool.exiting.poll()})
        elif message.kind == "request":
            write_text(pool.status_dir / REQUEST_FILE, json.dumps(body))
        elif message.kind == "warned":
            (pool.status_dir / WARNED_FILE).touch()
        elif message.kind == "tell":
            workers = [*pool.workers.values()]
            put = pool.replies.put
            request = cast(messages.DiagnosticsRequest, body)
            collect_in_background(request, workers, lambda reply: put(("told", reply)))
        elif message.kind == "test":
            pool.checker.start(cast(messages.SlotTestRequest, body))
        elif message.kind == "probe":
            peers = [p and (str(p[0]), int(p[1])) for p in body["peers"]]
            args = peers, float(body["timeout"]), int(body["id"])
            threading.Thread(target=pool.probe, args=args, daemon=True).start()
    except (KeyError, TypeError, ValueError, OSError, RuntimeError) as error:
        channel.send("failed", {"what": message.kind, "why": repr(error)})


def free_port(address: str) -> int:
    """Returns an unused port on this host."""
    with socket.create_server((find_bind_address(address), 0)) as server:
        return server.getsockname()[1]


def start_worker(
    body: messages.Start,
    spec: messages.WorkerSpec,
    status_dir: Path,
    logs: Path,
    preface: bytes = b"",
) -> Worker:
    """Starts a worker, with its status file in `status_dir` and its log in `logs`.

    The log begins with `preface`.
    """
    board = status_dir / f"g{int(body['generation'])}-r{int(spec['rank'])}.board"
    settings = {} if body.get("standby") else None
    process = start_process(make_invocation(body, spec), board, settings)
    return _follow_process(process, board, body, spec, logs, preface)


def _follow_process(
    process: subprocess.Popen,
    board: Path,
    body: messages.Start,
    spec: messages.WorkerSpec,
    logs: Path,
    preface: bytes,
) -> Worker:
    """Makes a process a worker, whose log has its output after `preface`."""
    rank = int(spec["rank"])
    generation = int(body["generation"])
    assert process.stdout is not None
    log = WorkerLog(logs / f"g{generation}-r{rank}.log", is_displayed=rank == 0)
    log.write(preface)
    log_thread = threading.Thread(
        target=_copy_output, args=(process.stdout, log), daemon=True
    )
    log_thread.start()
    worker = Worker(rank, generation, process, board, log, log_thread=log_thread)
    worker.pidfd = open_pidfd(process.pid)
    return worker


def _copy_output(pipe: IO[bytes], log: WorkerLog) -> None:
    """Copies output to the log; a worker writing it would crash on a full disk."""
    with pipe, contextlib.closing(log):
        while data := os.read(pipe.fileno(), OUTPUT_BYTES):
            log.write(data)


def _env_marker(status_dir: str | Path) -> str:
    """Returns the environment prefix that marks all of this agent's descendants."""
    return f"{STATUS_FILE_ENV}={status_dir}/"


def _mark_worker(worker: Worker) -> str:
    """Returns the environment entry that marks a worker's descendants."""
    return f"{STATUS_FILE_ENV}={worker.board}"


def _poll_worker(worker: Worker, clock: AwakeClock) -> bool:
    """Refreshes the worker's report entry; returns whether to report immediately."""
    # A standby that exits before the call is replaced, and so is no failed rank.
    code = None if worker.start_cold else worker.exit_code()
    if worker.process.returncode is not None and worker.log_thread is not None:
        worker.log_thread.join(0.5)  # its children may still be writing
        worker.log_thread = None
        worker.close_pidfd()
    state = None
    with contextlib.suppress(FileNotFoundError, UserError):
        state = status_file.read_status_file(worker.board, worker.num_samples)
    letter, _ = read_state(worker.process.pid)
    stalled = clock.measure_age(state.progress) > STALL_S if state else False
    exited = worker.process.returncode is not None and worker.log_thread is None
    finished = not exited and worker.has_marker(hook.FINISHED_SUFFIX)
    has_left = code is not None or finished
    timeouts = worker.read_marker(hook.JOINED_SUFFIX) if has_left else []
    before = worker.entry
    worker.entry = {
        "rank": worker.rank,
        "generation": worker.generation,
        "pid": worker.process.pid,
        "code": code,
        "exited": exited,
        "finished": finished,
        "timeout": timeouts[exited] if len(timeouts) == 2 else 0,
        "stopped": letter == "T",
        "traced": (letter == "t" or stalled)
        and is_traced(state.pid if state else worker.process.pid),
        "listens": worker.has_marker(hook.LISTENS_SUFFIX),
        "written": worker.count_written(),
        "is_unjoined": worker.has_marker(hook.JAX_SUFFIX)
        and not worker.has_marker(hook.JOINED_SUFFIX),
        "asked": has_left and worker.marker_age(hook.STOP_SUFFIX) < STOP_RESPONSE_S,
    }
    if (saves := read_saves(worker.board)) is not None:
        worker.entry["saves"] = saves
    if state is not None:
        worker.num_samples = state.count
        samples = [_mark_suspended(sample, clock) for sample in state.samples]
        for sample in samples[-1:]:
            worker.step_time = sample.t_exit - sample.t_start
        worker.entry = {
            **worker.entry,
            "heartbeat": clock.measure_age(state.heartbeat),
            "progress": clock.measure_age(state.progress),
            "enter_seq": state.enter_seq,
            "exit_seq": state.exit_seq,
            "phase": int(state.phase),
            "step": state.step,
            "samples": [*before.get("samples", []), *samples],
        }
        if stalled:
            worker.entry["used"] = cpu_time(state.pid)
        if pauses := pause_file.read_pauses(worker.board):
            worker.entry["pauses"] = pauses
        if state.saved is not None:
            worker.entry["saved"] = clock.measure_age(state.saved)
    watched = ("code", "exited", "finished", "stopped", "phase")
    return any(before.get(name) != worker.entry.get(name) for name in watched)


def _mark_suspended(sample: RankSample, clock: AwakeClock) -> RankSample:
    """Turns a step that overlaps a gap into a pause, which the detectors ignore."""
    is_suspended = clock.count_skipped(sample.t_start, sample.t_exit) > 0
    return sample._replace(phase=int(Phase.OTHER)) if is_suspended else sample


def _pop_entry(worker: Worker) -> messages.WorkerReport:
    # The escapes keep the bytes as they are.
    data = worker.log.read(FINAL_OUTPUT_BYTES)
    output = data.decode(errors="surrogateescape")
    unread = worker.log.has_unread()
    entry: messages.WorkerReport = {**worker.entry, "output": output, "unread": unread}
    worker.entry = {**worker.entry, "samples": []}
    return entry
