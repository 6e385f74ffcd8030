"""Finds a job's slots, and starts each generation on them.

The job's state is saved in `job.json`, so a supervisor that is killed and restarted
adopts the running workers.
"""

import contextlib
import dataclasses
import importlib.metadata
import json
import re
from collections.abc import Callable, Mapping, Sequence

from jaxlab.errors import UserError
from jaxlab.health import protocol, steer
from jaxlab.health.steer import Job, Slot
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.types import format_list
from jaxlab.health.worker import FALLBACK_SIZES_ENV
from jaxlab.system.files import exists
from jaxlab.system.host_devices import SlotDevices, describe_division

TAKEOVER_WAIT_S = 5.0
"""Seconds that running agents get to reconnect to a new supervisor."""
NUM_PRECOMPILED_SIZES = 2
"""Number of smaller process counts for which a job compiles ahead of time."""
JOB_FILE = "job.json"
CACHE_DIR = "xla"
PlanSizes = Callable[[SlotDevices], Mapping[int, Sequence[str]]]


class Launcher:
    """Starts the generations of one job; see `Supervisor` for the arguments."""

    def __init__(
        self,
        command: Sequence[str],
        roster: Roster,
        event_log: EventLog,
        settings: Settings,
        plan_sizes: PlanSizes | None,
    ) -> None:
        self.config = settings.steer
        """The thresholds; after `connect`, with the sizes that the command supports."""
        self._command = list(command)
        self._roster = roster
        self._folder = settings.folder.resolve()
        self._job_file = self._folder / JOB_FILE
        self._event_log = event_log
        self._plan_sizes = plan_sizes
        self._plan: Mapping[int, Sequence[str]] = {}
        self._watch_only = settings.watch_only
        self._hosts: Mapping[str, int] = {}
        self._first_generation = 0

    def connect(self, hosts: Mapping[str, int], timeout: float) -> None:
        """Waits for the agents of `hosts`; raises `UserError` if none connects."""
        self._hosts = hosts
        grace = TAKEOVER_WAIT_S if exists(self._job_file) else 0.0
        connected = self._roster.wait_for_agents(list(hosts), timeout, grace)
        if not connected:
            raise UserError(f"no agent connected within {timeout:g} s: check the hosts")
        self._adapt_to_devices(connected)

    def adopt(self) -> Job | None:
        """Returns the job of a previous supervisor, if its workers still run."""
        if not exists(self._job_file):
            return None
        job = steer.from_json(json.loads(self._job_file.read_text()))
        if not self._roster.adopt(job.generation, job.members):
            self._first_generation = job.generation + 1  # so that its logs are kept
            return None
        self._event_log.record(
            "takeover", text=f"took over generation {job.generation}"
        )
        return job

    def plan_job(self) -> Job:
        """Returns a job on the connected hosts; raises `UserError` if too few."""
        slots = self.list_slots()
        members = steer.next_members(Job(slots), (), self.config)
        if not members:
            raise UserError(
                f"{len(slots)} slots are too few for any of the job's --sizes, which "
                f"are {format_list(self.config.sizes or ())}"
            )
        job = Job(members, slots[len(members) :], self._first_generation)
        if job.spares:
            text = f"using {len(members)} of {len(slots)} slots"
            self._event_log.record(
                "spare", text=f"{text}; spare: {format_list(job.spares)}"
            )
        return job

    def launch(self, job: Job, reason: str | None, elapsed: float, step: int) -> None:
        """Starts a generation, `elapsed` seconds into the job."""
        n = len(job.members)
        args = list(self._plan.get(n, ()))
        env = {FALLBACK_SIZES_ENV: json.dumps(self._fallback_sizes(n))}
        if self._needs_cache(job.members):
            env[protocol.CACHE_ENV] = str(self._folder / CACHE_DIR)
        if reason is not None:
            env[protocol.RESTART_ENV] = reason
        if not self._watch_only:  # the prior counts as one fault
            seconds = self.config.mtbf + elapsed
            env[protocol.MTBF_ENV] = str(seconds / (1 + len(job.restarts)))
        self._roster.start(job.generation, job.members, [*self._command, *args], env)
        self._event_log.write_file(JOB_FILE, json.dumps(steer.to_json(job)))
        slots = ", ".join(map(str, job.members))
        noun = "processes" if n > 1 else "process"
        text = f"generation {job.generation}: {n} {noun} on {slots}"
        if args:
            text += f", with {' '.join(args)}"
        self._event_log.record("start", step, text)

    def _needs_cache(self, members: Sequence[Slot]) -> bool:
        """Returns whether a compilation cache in the health folder is safe and of use.

        Only rank 0 writes JAX's cache. If the other ranks miss its entries, a GPU job
        hangs in autotuning, and Gloo times out while they compile. They do miss them on
        a host that lacks the folder, and with an earlier JAX on CPU.
        """
        agents = [self._roster.agents[slot.host] for slot in members]
        platforms = {agent.devices.platform for agent in agents}
        is_distributed = len(members) > 1
        if self._plan_sizes and not (is_distributed and "gpu" in platforms):
            return False  # `jaxlab train` has its own
        is_on_cpus = is_distributed and "cpu" in platforms
        if self._watch_only or (is_on_cpus and not _shares_cache_keys_on_cpu()):
            return False
        with contextlib.suppress(OSError):
            proofs = (self._folder / protocol.AGENTS_DIR / x.instance for x in agents)
            return all(proof.read_text() == str(self._folder) for proof in proofs)
        return False

    def list_slots(self) -> tuple[Slot, ...]:
        """Returns the usable slots of the hosts whose agent has connected."""
        hosts = [host for host in self._hosts if host in self._roster.agents]
        return tuple(slot for host in hosts for slot in self._list_host_slots(host))

    def _adapt_to_devices(self, hosts: Sequence[str]) -> None:
        """Reports how the hosts' GPUs are divided, and plans the job's sizes."""
        agents = {host: self._roster.agents[host] for host in hosts}
        for host, agent in agents.items():
            if agent.gpus and agent.devices.platform != "cpu":
                division = describe_division(agent.gpus, agent.slots)
                self._event_log.record("devices", text=f"{host}: {division}")
        if self._plan_sizes is None:
            # With fewer processes, the program's global batch could change.
            requested = sum(self._hosts.values())
            least = self.config.least if self.config.least > 1 else requested
            sizes = self.config.sizes or (*range(least, requested), requested)
            self.config = dataclasses.replace(self.config, sizes=sizes)
            return
        # The trainer can leave the further devices of a larger host idle.
        fewest = min((x.devices for x in agents.values()), key=lambda x: x.number)
        self._plan = self._plan_sizes(fewest)
        sizes = self.config.sizes or tuple(self._plan)
        self.config = dataclasses.replace(self.config, sizes=sizes)

    def _list_host_slots(self, host: str) -> list[Slot]:
        """Returns the slots of a connected host in which the command can run."""
        agent = self._roster.agents[host]
        count = self._hosts[host]
        # A program without a plan may not need a GPU.
        if self._plan_sizes and agent.devices.platform == "gpu":
            count = min(count, len(agent.gpus))
        return [Slot(host, index) for index in range(count)]

    def _fallback_sizes(self, n: int) -> dict[int, list[str]]:
        config = self.config
        allowed = () if self._watch_only else config.sizes or ()
        sizes = sorted(m for m in allowed if max(config.least, 1) <= m < n)
        return {m: list(self._plan.get(m, ())) for m in sizes[-NUM_PRECOMPILED_SIZES:]}


def _shares_cache_keys_on_cpu() -> bool:
    """Returns whether JAX gives a program one key in all processes of a CPU job."""
    try:
        numbers = re.findall(r"\d+", importlib.metadata.version("jax"))
    except importlib.metadata.PackageNotFoundError:
        return False
    return tuple(map(int, numbers[:3])) >= (0, 12, 2)
