"""Runs a training command on several processes and hosts, with automatic restarts.

jaxlab supervise --local 4 -- jaxlab train gpt_tiny
jaxlab supervise --hosts hosts.txt --nproc 4 -- jaxlab train gpt_tiny
jaxlab supervise --ray 2 --nproc 4 -- jaxlab train gpt_tiny
jaxlab supervise status runs/gpt_tiny/health    # the job's status
jaxlab supervise dump runs/gpt_tiny/health      # stack dumps of all ranks
jaxlab supervise limits                         # detection and restart thresholds
jaxlab supervise agent --keys FILE --host NAME  # the agent that --launch starts
"""

import contextlib
import dataclasses
import functools
import json
import math
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2
from types import FrameType

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.steer import SteerConfig
from jaxlab.health.types import DetectConfig
from jaxlab.storage import AnyPath, as_path, is_url, locked_folder, require_local
from jaxlab.system.flags import parse_options, program_name
from jaxlab.system.host_devices import SlotDevices
from jaxlab.system.package import jaxlab_command

PlanSizes = Callable[[SlotDevices], dict[int, list[str]]]
STOP_SIGNALS = (SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGUSR2)
"""Signals that request a graceful stop."""
REPLACED_BY_TIMEOUT = re.compile(
    r"--detect\.(stall.(alone|first)|\w+.limit|uninstrumented.timeout)"
    r"|--recovery\.(pause|standstill)"
)


@dataclasses.dataclass(frozen=True)
class Options:
    """Runs a multi-process job and restarts it after crashes, hangs and stragglers.

    The command follows `--`; --local, --hosts or --ray selects where it runs:
    $ jaxlab supervise --local 4 -- jaxlab train gpt_tiny
    $ jaxlab supervise --hosts hosts.txt --nproc 4 -- jaxlab train gpt_tiny

    To show a running job's status, or dump the stacks of its processes:
    $ jaxlab supervise status runs/gpt_tiny/health
    $ jaxlab supervise dump runs/gpt_tiny/health

    To list the thresholds for detection (--detect.*) and restarts (--recovery.*):
    $ jaxlab supervise limits
    """

    local: int | None = None
    """number of processes to run on this machine, which divide its GPUs"""
    hosts: str | None = None
    """hostfile with one host per line: its name, then its address if that differs"""
    ray: int | None = None
    """number of Ray cluster hosts to run on; needs the extra cluster"""
    ray_address: str = "auto"
    """address of the Ray cluster; auto: this machine's cluster; local: start one"""
    ray_gpus: float = 0.0
    """GPUs to request from Ray per process"""
    nproc: int = 1
    """processes per host, with --hosts or --ray"""
    launch: str = "ssh {host}"
    """command prefix that starts the agent on a host; '': you start the agents"""
    health: str | None = None
    """folder for events, logs and keys; default: health/ in the run folder"""
    address: str = "127.0.0.1"
    """address at which the hosts reach this machine"""
    port: int = 0
    """port at which the hosts reach this machine; 0: any free port"""
    sizes: tuple[int, ...] | None = None
    """process counts that the job may run with. Default: only the requested count, or
    for `jaxlab train` those that keep its global batch
    """
    min_processes: int = 1
    """minimum number of processes; above 1, the job may shrink to it without --sizes"""
    connect_timeout: float = 60.0
    """seconds to wait for the hosts to connect"""
    patience: float = 30.0
    """seconds without a supervisor after which the hosts kill their processes"""
    grace: float = 20.0
    """grace period: seconds to save after a signal to the job, a host or a rank"""
    hook: str = ""
    """command or webhook URL that receives diagnoses, restarts and the job's end as
    JSON, on stdin or by POST
    """
    metrics: int | None = None
    """port for Prometheus metrics on 127.0.0.1; needs the extra metrics"""
    watch: bool = False
    """only report crashes, hangs and stragglers, and exit with the job's own code"""
    profile: bool = False
    """let the supervisor profile a few steps and probe the links from inside the
    program, to locate slow devices, and slow links that TCP does not use
    """
    timeout: float = math.inf
    """seconds in one step or phase, or without output if there is no monitor, after
    which the job is restarted. It must cover start-up and pauses; inf: learn them
    """
    standby: bool = False
    """restart sooner: keep a second process for each rank, which has done the imports
    and waits in jaxlab.health.wait_in_standby(), as `jaxlab train` does
    """


@dataclasses.dataclass(frozen=True)
class Limits:
    """Thresholds of `jaxlab supervise` for detecting faults and for giving up."""

    detect: DetectConfig = DetectConfig()
    recovery: SteerConfig = SteerConfig()


@dataclasses.dataclass(frozen=True)
class _All(Limits, Options):
    """All options."""


@dataclasses.dataclass(frozen=True)
class AgentOptions:
    """Runs the agent, which starts and monitors the processes of one host.

    `jaxlab supervise` starts one on each host.
    """

    keys: str
    """the job's key file: agent.key in its health folder"""
    host: str
    """this host's name in the supervisor's hostfile"""
    slots: int = 1
    """number of processes that this host can run"""
    folder: str = "health"
    """folder whose logs/ receives the processes' output"""
    address: str = "127.0.0.1"
    """address at which the other hosts reach this one"""
    patience: float = 30.0
    """seconds without a supervisor after which the processes are killed"""
    grace: float = 20.0
    """grace period in seconds to checkpoint and exit when this host is stopped"""


def main(arguments: list[str]) -> None:
    """Runs the supervisor or one of its subcommands."""
    prog = program_name("supervise")
    if arguments[:1] == ["agent"]:
        _run_agent(parse_options(AgentOptions, arguments[1:], f"{prog} agent"))
    elif arguments[:1] == ["status"]:
        _show_status(arguments[1:])
    elif arguments[:1] == ["dump"]:
        _dump(arguments[1:])
    elif arguments[:1] == ["limits"]:
        parse_options(Limits, ["--help"], prog)
    else:
        split = arguments.index("--") if "--" in arguments else len(arguments)
        for match in filter(None, map(REPLACED_BY_TIMEOUT.match, arguments[:split])):
            raise ConfigError(f"{match[0]} is gone; pass --timeout SECONDS instead")
        schema = Options if {"-h", "--help"} & {*arguments[:split]} else _All
        # With an instance as defaults, the options record which limits the user set.
        options = parse_options(schema, arguments[:split], prog, schema())
        sys.exit(_supervise(options, arguments[split + 1 :]))


def _run_agent(options: AgentOptions) -> None:
    from jaxlab.health.supervisor.node.agent import run_agent
    from jaxlab.system.channel import read_keys

    stop_signals: list[str] = []
    with _on_stop_signal(stop_signals.append):
        # The supervisor handles Ctrl-C. Not SIG_IGN, which workers would inherit.
        signal.signal(SIGINT, lambda number, frame: None)
        done = run_agent(
            read_keys(options.keys),
            options.host,
            options.slots,
            require_local(options.folder, "--folder"),
            address=options.address,
            patience=options.patience,
            grace=options.grace,
            stop_signals=stop_signals,
        )
    sys.exit(0 if done else 1)  # Kubernetes restarts only a pod that has failed


def _show_status(arguments: Sequence[str]) -> None:
    from jaxlab.health.supervisor.reporting.event_log import format_status

    if len(arguments) != 1:
        raise ConfigError("status takes one folder, such as runs/gpt_tiny/health")
    path = require_local(arguments[0], "the health folder") / "status.json"
    try:
        status = format_status(json.loads(path.read_text()), time.time())
    except FileNotFoundError:
        raise UserError(f"there is no {path}: is this a health folder?") from None
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(f"{path} is corrupt or incompatible: {error!r}") from None
    print(status)


def _dump(arguments: Sequence[str]) -> None:
    from jaxlab.health.supervisor.dumps import request_dump

    if len(arguments) != 1:
        raise ConfigError("dump takes one folder, such as runs/gpt_tiny/health")
    print(request_dump(require_local(arguments[0], "the health folder")), end="")


def _supervise(options: _All, command: list[str]) -> int:
    from jaxlab.health.supervisor.clock import AwakeClock
    from jaxlab.health.supervisor.context import Settings
    from jaxlab.health.supervisor.membership import Roster
    from jaxlab.health.supervisor.node.launch import agent_launcher, load_or_create_keys
    from jaxlab.health.supervisor.reporting import prometheus
    from jaxlab.health.supervisor.reporting.event_log import EventLog
    from jaxlab.health.supervisor.reporting.hook import open_hook
    from jaxlab.health.supervisor.reporting.terminal import (
        open_terminal,
        share_terminal,
    )
    from jaxlab.health.supervisor.supervisor import Supervisor
    from jaxlab.system import channel
    from jaxlab.training import metrics

    if not command:
        raise ConfigError("give the command of a worker after --")
    if command[0] == "jaxlab":  # use this installation, even if it is not on PATH
        command = jaxlab_command(*command[1:])
    targets = [x for x in (options.local, options.hosts, options.ray) if x is not None]
    if len(targets) != 1:
        raise ConfigError("give one of --local N, --hosts FILE and --ray N")
    if options.standby and options.watch:
        raise ConfigError("--watch never restarts the job, so it cannot use --standby")
    counts = {"local": options.local, "ray": options.ray, "nproc": options.nproc}
    for name, count in counts.items():
        if count is not None and count < 1:
            raise ConfigError(f"--{name} is {count}, and must be at least 1")
    if not options.timeout > 0:
        raise ConfigError(f"--timeout is {options.timeout:g}, and must be positive")
    if not options.recovery.mtbf > 0:
        raise ConfigError(
            f"--recovery.mtbf is {options.recovery.mtbf:g}, and must be a positive "
            "number of seconds, or inf for no automatic snapshots"
        )
    hosts = _read_hosts(options)
    slots = {name: count for name, (count, _) in hosts.items()}
    out, plan_sizes = _plan_elasticity(command, sum(slots.values()))
    if not options.health and is_url(out):
        raise ConfigError(
            f"the supervisor cannot keep its logs and keys in {out}; pass --health "
            "with a local folder"
        )
    folder = require_local(options.health or out / "health", "--health")
    with contextlib.ExitStack() as stack:
        stack.enter_context(locked_folder(folder))
        keys = load_or_create_keys(folder, options.address, options.port)
        show, log = share_terminal(stack.enter_context(open_terminal()))
        # Keep all metrics of an earlier supervisor, including those of later steps.
        writer = metrics.open_writer(folder, sys.maxsize >> 32)
        stack.callback(_close_quietly, writer.close)
        on_event = stack.enter_context(open_hook(options.hook, log))
        event_log = EventLog(folder, writer, log, on_event=on_event)
        stack.callback(event_log.close)
        if options.metrics is not None:
            endpoint = stack.enter_context(prometheus.serve(folder, options.metrics))
            log(f"metrics at http://{endpoint[0]}:{endpoint[1]}/metrics")
        keys = channel.resolve_for_listening(keys)
        master = stack.enter_context(channel.listen(keys))
        if options.ray is None:
            launcher = agent_launcher(
                hosts,
                folder,
                None if options.local is not None else options.launch,
                ["--patience", str(options.patience), "--grace", str(options.grace)],
            )
        else:
            from jaxlab.health.supervisor.node import launch_ray

            launcher = launch_ray.ray_agent_launcher(
                channel.read_keys(folder / "agent.key"),
                slots,
                folder.resolve(),
                address=options.ray_address,
                gpus=options.ray_gpus,
                patience=options.patience,
            )
        start_agent = stack.enter_context(launcher)
        clock = AwakeClock()
        roster = Roster(
            master,
            event_log,
            start_agent=start_agent,
            show=show,
            clock=clock,
            standby=options.standby,
        )
        settings = Settings(
            steer=dataclasses.replace(
                options.recovery,
                sizes=options.sizes or options.recovery.sizes,
                least=max(options.min_processes, options.recovery.least),
            ),
            detect=options.detect,
            grace=options.grace,
            watch_only=options.watch,
            profile=options.profile,
            timeout=options.timeout,
            folder=folder,
        )
        supervisor = Supervisor(
            command, roster, event_log, settings, clock=clock, plan_sizes=plan_sizes
        )
        stack.enter_context(_on_stop_signal(supervisor.stop))
        return supervisor.run(slots, options.connect_timeout)


def _close_quietly(close: Callable[[], object]) -> None:
    with contextlib.suppress(OSError):  # flushing fails if the disk is full
        close()


def _read_hosts(options: Options) -> dict[str, tuple[int, str]]:
    """Returns each host's number of processes and address, by name."""
    if options.local is not None:
        return {"local": (options.local, "127.0.0.1")}
    if options.ray is not None:
        return {f"ray{i}": (options.nproc, "") for i in range(options.ray)}
    path = require_local(options.hosts or "", "--hosts")
    try:
        lines = [line.split("#")[0].split() for line in path.read_text().splitlines()]
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}") from error
    hosts = {line[0]: (options.nproc, line[-1]) for line in lines if line}
    if not hosts:
        raise UserError(f"{path} names no host")
    return hosts


def _plan_elasticity(
    command: Sequence[str], processes: int
) -> tuple[AnyPath, PlanSizes | None]:
    """Returns a command's run folder, and `elastic.plan_sizes` for its run.

    Both are known only for `jaxlab train`.
    """
    train_args = _find_train_args(command)
    if train_args is None:
        return Path("runs/supervised"), None
    from jaxlab import config
    from jaxlab.commands._stored_run import parse_run
    from jaxlab.training import elastic
    from jaxlab.training.inputs import checks

    run = parse_run(train_args, "jaxlab train")
    if not isinstance(run, config.Run):
        raise ConfigError(
            f"{train_args[0]} is an RL run, which starts and restarts its own "
            "processes; run it without `jaxlab supervise`"
        )
    checks.check_strategy(run)
    plan_sizes = functools.partial(elastic.plan_sizes, run, processes)
    plan_sizes(SlotDevices())  # rejects a run that fits no devices, before hosts start
    return as_path(run.out), plan_sizes


def _find_train_args(command: Sequence[str]) -> list[str] | None:
    """Returns the arguments of `jaxlab train` or scripts/train.py; else None."""
    for i, arg in enumerate(command):
        if Path(arg).parts[-2:] == ("scripts", "train.py") and _is_jaxlab_script(
            Path(arg)
        ):
            return list(command[i + 1 :])
        if Path(arg).name == "jaxlab" and command[i + 1 : i + 2] == ["train"]:
            return list(command[i + 2 :])
    return None


def _is_jaxlab_script(script: Path) -> bool:
    try:
        return "from jaxlab.cli import run_main" in script.read_text(errors="replace")
    except OSError:
        return True  # it is unreadable, but its arguments can still be validated


@contextlib.contextmanager
def _on_stop_signal(callback: Callable[[str], None]) -> Iterator[None]:
    """Calls `callback` with the name of each stop signal received in the block.

    These come from Ctrl-C, a closed terminal, a drained host or SLURM's warnings.
    Signals less than a second apart count as one, since some senders repeat them.
    """
    last = -math.inf

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal last
        now = time.monotonic()
        before = last
        last = now
        if now - before > 1 and not (number == SIGHUP and before > -math.inf):
            callback(signal.Signals(number).name)

    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    previous = {
        n: handler for n, handler in handlers.items() if handler != signal.SIG_IGN
    }
    for number in previous:
        signal.signal(number, handle)
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
