"""Creates a job's keys and launches its agents, locally or through a remote shell."""

import contextlib
import shlex
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from jaxlab.errors import UserError
from jaxlab.system import channel
from jaxlab.system.files import exists
from jaxlab.system.package import jaxlab_command


def load_or_create_keys(folder: Path, address: str, port: int) -> channel.Keys:
    """Returns the keys in `folder` for a supervisor that listens at `address`.

    Existing keys are reused, since a previous supervisor's agents may still be running.
    Port 0 keeps the previous port, or picks a free one.
    """
    path = folder / "master.key"
    previous = channel.read_keys(path) if exists(path) else None
    if previous is not None:
        port = port or int(previous.address.rpartition(":")[2])
        keys = previous._replace(address=f"tcp://{address}:{port}")
        if keys != previous:  # the supervisor now runs at another address
            _write_keys(folder, keys)
        return keys
    try:
        with socket.create_server((channel.find_bind_address(address), port)) as server:
            port = server.getsockname()[1]
    except (OSError, OverflowError) as error:
        raise UserError(
            f"cannot listen at {address}:{port}: {error}; is --address one of "
            "this machine's?"
        ) from error
    keys = channel.generate_keys(f"tcp://{address}:{port}")
    _write_keys(folder, keys)
    return keys


def _write_keys(folder: Path, keys: channel.Keys) -> None:
    channel.write_keys(folder / "master.key", keys)
    channel.write_keys(folder / "agent.key", keys._replace(master_secret=""))


@contextlib.contextmanager
def agent_launcher(
    hosts: Mapping[str, tuple[int, str]],
    folder: Path,
    launch: str | None,
    options: Sequence[str] = (),
) -> Iterator[Callable[[str], None]]:
    """Yields a function that starts the agent of a named host, with extra `options`.

    `hosts` maps each name to a process count and an address; `folder` is the health
    folder. `launch` is the prefix that runs a command on a host: "" if the agents are
    started externally, None to run them on this machine. When the block exits, the
    agents get 10 s to exit before they are killed.
    """
    processes = []

    def start(name: str) -> None:
        count, address = hosts[name]
        args = ["supervise", "agent", "--keys", str((folder / "agent.key").resolve())]
        args += ["--host", name, "--slots", str(count), "--address", address]
        args += ["--folder", str(folder.resolve()), *options]
        if launch == "":
            return
        prefix = [arg.format(host=name) for arg in shlex.split(launch or "")]
        agent = jaxlab_command(*args)
        if any(Path(arg).name == "ssh" for arg in prefix):
            agent = [*map(shlex.quote, agent)]  # the remote shell splits them again
        command = [*prefix, *agent]
        processes.append(
            subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
        )

    yield start
    deadline = time.monotonic() + 10
    for process in processes:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(max(deadline - time.monotonic(), 0.1))
        if process.poll() is None:
            process.kill()
