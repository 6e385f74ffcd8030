"""The supervisor's view of hosts and ranks, and its connection to their agents."""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxlab.health import messages, protocol
from jaxlab.health.steer import Slot
from jaxlab.health.supervisor import observation
from jaxlab.health.supervisor.clock import AwakeClock
from jaxlab.health.supervisor.diagnostics import stack_report
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.hardware_history import HostEvent, parse_host_events
from jaxlab.health.supervisor.observation import HOST_TIMEOUT_S, Observation, Ranks
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.types import RankSample
from jaxlab.system.channel import Channel, Message
from jaxlab.system.host_devices import make_slot_env

STACK_DUMP_TIMEOUT_S = 1.5
"""Seconds that the agents get to read stacks."""
MIN_MEASURED_CPU_S = 0.5
"""CPU seconds that a rank must have used for its CPU share to be meaningful."""
RESUME_S = 30.0
"""Seconds by which the rest of a suspended job may resume after its supervisor."""
BACKLOG_S = 1.0
"""Seconds after resuming in which messages may still be from before the suspension."""
RELAUNCH_DELAY_S = 30.0
"""Seconds before a stopping host's agent is relaunched: the host may be going away."""


class Roster:
    """Sends commands to the agents and keeps the latest state of each rank."""

    def __init__(
        self,
        channel: Channel,
        event_log: EventLog,
        *,
        start_agent: Callable[[str], object] = lambda host: None,
        show: Callable[[str], object] = lambda text: None,
        clock: Callable[[], float] = time.monotonic,
        standby: bool = False,
    ) -> None:
        """`start_agent` launches a host's agent; `show` receives rank 0's output.

        With `standby`, the agents keep a waiting process for each rank.
        """
        self._standby = standby
        self._channel = channel
        self._event_log = event_log
        self._clock = clock
        self._show = show
        self._start_agent = start_agent
        self.agents: dict[str, protocol.AgentInfo] = {}
        self.ranks = Ranks(launched_at=clock())
        self.samples: dict[int, list[RankSample]] = {}
        """Step samples by rank. `observe` empties this and the next three fields."""
        self.slot_results: dict[Slot, str] = {}
        """The reason why each tested slot has failed; "" if it has passed."""
        self.responses: list[dict[str, Any]] = []
        """The bodies that arrived as a `messages.ProfileReply`, not yet validated."""
        self.host_events: list[HostEvent] = []
        self.absent: frozenset[str] = frozenset()
        """Hosts that have stopped reporting, or were asked to stop."""
        self._lost_hosts: frozenset[str] = frozenset()
        self._busy: dict[str, bool] = {}  # as each host has last reported
        self._leaving: dict[str, float] = {}
        self._relaunched: set[str] = set()
        self._generation = -1
        self._members = ()
        self._killed: set[str] = set()
        self._replies: dict[str, Any] = {}  # to the latest request, by host
        self._request_id = 0
        self._skipped = 0.0

    def observe(self, is_stopping: bool) -> Observation:
        """Returns the job's state, and the news since the last call.

        Lost agents are relaunched, unless the supervisor `is_stopping`.
        """
        unreported = () if is_stopping else self.check_liveness()
        observed = Observation(
            self._clock(),
            self.ranks,
            absent=self.absent,
            busy=frozenset(host for host, is_busy in self._busy.items() if is_busy),
            unreported=unreported,
            stopping=self.stopping_ranks(),
            samples=self.samples,
            host_events=tuple(self.host_events),
            profiles=tuple(self.responses),
            slot_tests=self.slot_results,
        )
        self.samples = {rank: [] for rank in self.samples}
        self.host_events = []
        self.responses = []
        self.slot_results = {}
        return observed

    def receive(self, seconds: float) -> None:
        """Handles pending messages, waiting up to `seconds` for the first one."""
        self._handle_pending(seconds)
        if isinstance(self._clock, AwakeClock):
            self._wait_for_resumption(self._clock)

    def _handle_pending(self, seconds: float) -> None:
        for message in self._channel.receive(seconds):
            try:
                self._handle(message)
            except (KeyError, TypeError, ValueError, AttributeError) as error:
                self._event_log.record("refused", text=f"{message.kind}: {error!r}")

    def _wait_for_resumption(self, clock: AwakeClock) -> None:
        """After a gap in the clock, waits until the hosts and ranks run again too."""
        now = clock()
        deadline = now + min(clock.skipped - self._skipped, RESUME_S)
        while clock() < deadline and not self._has_run_since(now + BACKLOG_S):
            self._handle_pending(0.05)
        self._skipped = clock.skipped

    def _has_run_since(self, since: float) -> bool:
        if any(state["stopped"] for state in self.ranks.states.values()):
            return False
        return all(agent.last_seen > since for _, agent in self._live_agents())

    def receive_until(self, done: Callable[[], bool], seconds: float) -> None:
        """Handles messages until `done()` is true or `seconds` have passed."""
        deadline = self._clock() + seconds
        while not done() and self._clock() < deadline:
            self.receive(0.05)

    def _handle(self, message: Message) -> None:
        body = message.body
        now = self._clock()
        if message.kind == "hello":
            self._register_agent(message, now)
            return
        senders = {agent.sender: host for host, agent in self.agents.items()}
        host = senders.get(message.sender)
        if host is None:
            self._channel.send("who", {}, message.sender)
            return
        self.agents[host].last_seen = now
        if message.kind in ("report", "killed"):
            self._busy[host] = bool(body.get("is_busy"))
        if message.kind == "report":
            if body.get("leaving"):
                self._leaving.setdefault(host, now)
            self._update_ranks(body["workers"], now)
            self.host_events += parse_host_events(host, self.agents[host], body)
        elif message.kind == "killed":
            self.agents[host].port = int(body["port"])
            self._killed.add(host)
        elif message.kind == "probed" and body["id"] == self._request_id:
            self._replies[host] = protocol.decode_delays(body["delay"])
        elif message.kind == "told" and body["id"] == self._request_id:
            self._replies[host] = stack_report.parse_response(body)
        elif message.kind == "tested":
            self.slot_results[Slot(host, int(body["index"]))] = str(body["failure"])
        elif message.kind == "looked":
            self.responses.append(body)
        elif message.kind == "failed":
            text = f"{host} could not {body['what']}: {body['why']}"
            self._event_log.record("failed", text=text)

    def _register_agent(self, message: Message, now: float) -> None:
        agent = protocol.parse_hello(message.sender, message.body, now)
        host = str(message.body["host"])
        previous = self.agents.get(host)
        is_new_instance = previous is not None and previous.instance != agent.instance
        is_live = previous is not None and now - previous.last_seen < HOST_TIMEOUT_S
        if is_new_instance and is_live and host not in self._leaving:
            self._channel.send("bye", {}, message.sender)
            return
        if is_new_instance:
            self._leaving.pop(host, None)
        self.agents[host] = agent

    def _update_ranks(self, entries: list[messages.WorkerReport], now: float) -> None:
        entries = [x for x in entries if int(x["generation"]) == self._generation]
        self.ranks, samples = observation.add_reports(self.ranks, entries, now)
        for rank, new in samples.items():
            self.samples[rank] += new
        for output in filter(None, map(observation.read_output, entries)):
            self._show(output)

    def drain_output(self, seconds: float) -> None:
        """Displays the rest of rank 0's output, for up to `seconds`."""

        def is_drained() -> bool:
            state = self.ranks.states.get(0)
            return (
                state is None
                or not state.get("unread")
                or self._clock() - state["told"] > HOST_TIMEOUT_S
            )

        self.receive_until(is_drained, seconds)

    def check_liveness(self) -> tuple[int, ...]:
        """Returns ranks unreported for `HOST_TIMEOUT_S`; relaunches lost agents."""
        now = self._clock()
        ages = {host: now - agent.last_seen for host, agent in self.agents.items()}
        lost = {host for host, age in ages.items() if age > HOST_TIMEOUT_S}
        for host in sorted(lost - self._lost_hosts):
            text = f"no report from {host} for {HOST_TIMEOUT_S:g} s"
            self._event_log.record("lost", text=text)
        self._relaunched &= lost
        for host in sorted(lost - self._relaunched):
            if now - self._leaving.get(host, -math.inf) > RELAUNCH_DELAY_S:
                self._relaunched.add(host)
                self._start_agent(host)
        self._lost_hosts = frozenset(lost)
        self.absent = frozenset(lost | {*self._leaving})
        if now - self.ranks.launched_at < HOST_TIMEOUT_S:
            return ()
        n = len(self._members)
        since = now - HOST_TIMEOUT_S
        unreported = protocol.find_unreported(self.ranks.states, n, since)
        codes = self.ranks.exit_codes()
        return tuple(rank for rank in unreported if codes[rank] != 0)

    def wait_for_agents(
        self, hosts: Sequence[str], seconds: float, grace: float
    ) -> list[str]:
        """Waits for the hosts' agents; returns the hosts that have connected.

        Running agents get `grace` seconds to connect. The missing ones are then
        launched, and get `seconds` more.
        """
        expected = set(hosts)
        self.receive_until(lambda: expected <= set(self.agents), grace)
        for host in hosts:
            if host not in self.agents:
                self._start_agent(host)
        self.receive_until(lambda: expected <= set(self.agents), seconds)
        missing = [host for host in hosts if host not in self.agents]
        if missing:
            self._event_log.record("absent", text=f"no agent on {', '.join(missing)}")
        return [host for host in hosts if host in self.agents]

    def adopt(self, generation: int, members: Sequence[Slot]) -> bool:
        """Adopts the running workers if they all belong to this generation."""
        running = {g for agent in self.agents.values() for g, _ in agent.running}
        if running != {generation}:
            return False
        self._reset(generation, members)
        return True

    def _reset(self, generation: int, members: Sequence[Slot]) -> None:
        self._generation = generation
        self._members = tuple(members)
        now = self._clock()
        self.ranks = observation.start_generation(self.ranks, len(members), now)
        self.responses = []
        self.samples = {rank: [] for rank in range(len(members))}

    def start(
        self,
        generation: int,
        members: Sequence[Slot],
        command: Sequence[str],
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """Runs `command` in each slot, in rank order, with extra env `variables`."""
        self._reset(generation, members)
        first = self.agents[members[0].host]
        n = len(members)
        # A single process needs no coordinator.
        coordinator = messages.Coordinator(
            address=f"{first.address}:{first.port}", processes=n
        )
        env = {**(variables or {}), "JAX_NUM_PROCESSES": str(n)}
        if n > 1:
            env["JAX_COORDINATOR_ADDRESS"] = coordinator["address"]
            env["JAX_COORDINATOR_BIND_ADDRESS"] = "127.0.0.1:0"
        for host, agent in self._live_agents():
            specs = [
                messages.WorkerSpec(rank=rank, env=_rank_env(rank, slot, n, agent))
                for rank, slot in enumerate(members)
                if slot.host == host
            ]
            body: messages.Start = {
                "generation": generation,
                "command": list(command),
                "folder": str(Path.cwd()),
                "env": env,
                "workers": specs,
                "coordinator": coordinator if n > 1 and agent is first else None,
                "standby": self._standby,
                "hosts": [slot.host for slot in members],
            }
            self._channel.send("start", body, agent.sender)

    def _live_agents(self) -> list[tuple[str, protocol.AgentInfo]]:
        return [(h, a) for h, a in self.agents.items() if h not in self._lost_hosts]

    def stopping_ranks(self) -> tuple[int, ...]:
        """Returns ranks that exited on a stop request, or whose host is stopping."""
        return tuple(
            rank
            for rank, slot in enumerate(self._members)
            if slot.host in self._leaving
            or self.ranks.states.get(rank, {}).get("asked")
        )

    def kill_workers(self) -> None:
        """Kills all workers with SIGKILL, since JAX ignores SIGTERM in a collective."""
        self._killed = set()
        for _, agent in self._live_agents():
            body = {"generation": self._generation, "address": agent.address}
            self._channel.send("kill", body, agent.sender)
        expected = {host for host, _ in self._live_agents()}
        self.receive_until(lambda: expected <= self._killed, HOST_TIMEOUT_S)

    def ping(self) -> None:
        """Sends all agents a ping, which states whether any rank is still saving.

        An agent whose host is stopping then waits before it kills its workers, since
        the save may need those workers.
        """
        self.broadcast("ping", {"saving": self.ranks.is_saving(self._clock())})

    def start_slot_test(self, slot: Slot) -> None:
        """Has an idle slot tested; the result arrives in `slot_results`."""
        if agent := self.agents.get(slot.host):
            share = self._measure_cpu_share()
            body = messages.SlotTestRequest(index=slot.index, cpu_share=share)
            self._channel.send("test", body, agent.sender)

    def _measure_cpu_share(self) -> float:
        """Returns the ranks' median `cpu_share` since their launch; 0 if they idle."""
        reports = self.collect_diagnostics(0.0).values()
        stats = [x.stats for x in reports if x.stats.cpu_time >= MIN_MEASURED_CPU_S]
        shares = [x.cpu_time / (x.cpu_time + x.runqueue_wait) for x in stats]
        return float(np.median(shares or [0.0]))

    def collect_diagnostics(
        self, seconds: float, native: bool = True
    ) -> dict[int, RankDiagnostics]:
        """Collects each rank's stacks, log tail and statistics.

        The agents get `seconds` to read stacks; 0 skips them. Reading `native` frames
        briefly pauses a rank. Ranks on unresponsive hosts are omitted.
        """
        self._request_id = self._request_id + 1
        body = messages.DiagnosticsRequest(
            id=self._request_id, seconds=seconds, native=native
        )
        self.broadcast("tell", body)
        hosts = self._list_live_hosts(self._members)
        replies = self._wait_for_replies(hosts, seconds)
        by_rank = {r: d for ds in replies.values() for r, d in ds.items()}
        return {r: by_rank[r] for r in range(len(self._members)) if r in by_rank}

    def _wait_for_replies(self, hosts: Sequence[str], seconds: float) -> dict[str, Any]:
        """Returns the replies by host, once each of `hosts` has replied or is dead."""
        replies = self._replies = {}

        def is_pending(host: str) -> bool:
            age = self._clock() - self.agents[host].last_seen
            return host not in replies and age <= HOST_TIMEOUT_S

        timeout = seconds + HOST_TIMEOUT_S
        self.receive_until(lambda: not any(map(is_pending, hosts)), timeout)
        return replies

    def _list_live_hosts(self, slots: Sequence[Slot]) -> list[str]:
        in_use = {slot.host for slot in slots}
        return [host for host, _ in self._live_agents() if host in in_use]

    def broadcast(self, kind: str, body: Mapping[str, object]) -> None:
        """Sends all agents a command; see `messages`."""
        for agent in self.agents.values():
            self._channel.send(kind, body, agent.sender)

    def probe_links(
        self, seconds: float = 1.0, slots: Sequence[Slot] = ()
    ) -> np.ndarray:
        """Measures the delays between the ranks' hosts, from agent to agent.

        Returns float64[n, n] seconds between ranks; inf: no response; NaN: the same
        host, or a lost one, which `check_liveness` reports. `slots` replace the ranks.
        """
        slots = slots or self._members
        hosts = self._list_live_hosts(slots)
        agents = [self.agents[h] for h in hosts]
        self._request_id = self._request_id + 1
        for agent in agents:
            peers = [None if a is agent else (a.address, a.probe_port) for a in agents]
            body = messages.ProbeRequest(
                id=self._request_id, peers=peers, timeout=seconds
            )
            self._channel.send("probe", body, agent.sender)
        replies = self._wait_for_replies(hosts, seconds)
        n = len(slots)
        ranks = [rank for rank in range(n) if slots[rank].host in hosts]
        columns = [hosts.index(slots[rank].host) for rank in ranks]
        no_response = np.full(len(hosts), math.inf)
        delay = np.full((n, n), math.nan)
        for rank in ranks:
            row = replies.get(slots[rank].host, no_response)
            delay[rank, ranks] = row[columns]
        return delay


def _rank_env(
    rank: int, slot: Slot, n: int, agent: protocol.AgentInfo
) -> dict[str, str]:
    env = {"JAX_PROCESS_ID": str(rank)} if n > 1 else {}
    return env | make_slot_env(agent.gpus, slot.index, agent.slots, n)
