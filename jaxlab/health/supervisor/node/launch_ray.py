"""Runs the agents on a Ray cluster; needs the `cluster` extra.

Each agent is a Ray task. Ray only schedules the tasks, on different nodes if possible,
and never retries them: its fault tolerance would undo the supervisor's restarts and
evictions.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.system import logs, ray_cluster
from jaxlab.system.channel import Keys

logger = logs.get_logger(__name__)

EXIT_TIMEOUT_S = 15.0
"""Seconds that the agents get to exit before Ray cancels them."""


@contextlib.contextmanager
def ray_agent_launcher(
    keys: Keys,
    hosts: Mapping[str, int],
    folder: Path,
    *,
    address: str = "auto",
    gpus: float = 0.0,
    patience: float = 30.0,
) -> Iterator[Callable[[str], None]]:
    """Yields a function that starts or restarts the agent of a named host.

    `hosts` gives each host's number of processes, which each reserve one CPU and `gpus`
    GPUs. The `address` "auto" uses RAY_ADDRESS or the cluster on this machine; "local"
    starts one for the duration of the block. For `patience`, see `agent.run_agent`.

    `keys` must lack the master's secret: they are a task argument, which every user of
    the cluster can read. jaxlab and the log `folder` need the same paths on all nodes.

    Raises:
        UserError: the extra is not installed, or there is no cluster.
    """
    try:
        import ray  # pyright: ignore[reportMissingImports]
    except ImportError:
        raise UserError(format_missing_extra("--ray", "cluster")) from None
    quiet = {"log_to_driver": False, "logging_level": logging.ERROR}
    try:
        ray_cluster.join(ray, address, sum(hosts.values()), **quiet)
    except (OSError, RuntimeError, ValueError) as error:
        reason = str(error).partition("\n")[0] or type(error).__name__
        raise UserError(
            f"there is no Ray cluster at {address} ({reason}); start "
            "one with `ray start --head`, or use --ray-address local"
        ) from error
    tasks: dict[str, Any] = {}

    def start(host: str) -> None:
        if host in tasks:
            with contextlib.suppress(Exception):  # it may have exited already
                ray.cancel(tasks[host], force=True)
        task = ray.remote(_serve).options(
            name=f"jaxlab agent {host}",
            num_cpus=hosts[host],
            num_gpus=gpus * hosts[host],
            max_retries=0,
            scheduling_strategy="SPREAD",
        )
        args = keys._asdict(), host, hosts[host], str(folder), patience
        tasks[host] = task.remote(*args)

    try:
        yield start
    finally:
        pending = [*tasks.values()]
        if pending:
            _, pending = ray.wait(
                pending, num_returns=len(pending), timeout=EXIT_TIMEOUT_S
            )
        for task in pending:
            ray.cancel(task, force=True)
        ray.shutdown()


def _serve(
    keys: Mapping[str, str], host: str, slots: int, folder: str, patience: float
) -> None:
    """The Ray task: runs an agent on the node that Ray has chosen."""
    import ray.util  # pyright: ignore[reportMissingImports]

    from jaxlab.health.supervisor.node.agent import run_agent

    address = ray.util.get_node_ip_address()
    logger.warning("agent %s at %s", host, address)  # shown in the Ray worker's log
    run_agent(
        Keys(**keys), host, slots, Path(folder), address=address, patience=patience
    )
