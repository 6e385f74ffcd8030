"""Runs agent-written code in a kernel sandbox, or not at all.

Landlock (Linux 5.13 or later, unprivileged) lets the program read the interpreter and
its own folder, and write only that folder. A new network namespace has no connections,
a seccomp filter allows threads but no new processes, and rlimits bound CPU time,
memory, open files and file size. The environment holds only PATH, HOME and TMPDIR. If
the kernel lacks any of this the code is rejected: there is no weaker mode. A patched
run may start processes, which are confined like it and end with it. It can make Unix
sockets, but those that exist at its start are hidden from it.

`check` tests the sandbox with escape attempts against targets that it sets up itself;
`run` calls it once per process.
"""

import contextlib
import dataclasses
import functools
import json
import os
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.patching import launcher
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import ToolError


@dataclasses.dataclass(frozen=True)
class Limits:
    """Resource limits of one program; -1 inherits the caller's."""

    wall: float = 60.0
    """Wall-clock seconds."""
    cpu: int = 60
    """CPU seconds."""
    memory: int = 2 * 2**30
    """Bytes of address space."""
    file: int = 64 * 2**20
    """Bytes per file."""
    files: int = 64
    """Open file descriptors."""
    output: int = 200_000
    """Bytes of output to keep."""
    processes: int = 0
    """Processes and threads, unless run as root; 0: threads only."""


@dataclasses.dataclass(frozen=True)
class RunResult:
    """The outcome of a sandboxed program."""

    code: int
    """Exit code: above 128 for a signal, negative if killed from outside."""
    output: str
    timed_out: bool


def run(
    code: str,
    folder: Path,
    limits: Limits = Limits(),  # noqa: B008
    poll: Callable[[], object] = lambda: None,
) -> RunResult:
    """Runs untrusted Python source in the sandbox, in `folder`, the only writable one.

    It can import the standard library and site-packages. `poll` is called periodically
    and may raise to kill the program.

    Raises:
        ToolError: the sandbox is unavailable or failed its self-test.
    """
    if reason := check():
        raise ToolError(f"cannot run generated code on this system: {reason}")
    return _run(code, folder, limits, poll)


@functools.cache
def check() -> str | None:
    """Self-tests the sandbox; returns why it is unusable, or None if it works."""
    if launcher.landlock_version() < 1:
        return "the kernel has no Landlock (needs Linux 5.13 or later)"
    with tempfile.TemporaryDirectory() as scratch:
        inside = Path(scratch, "in")
        outside = Path(scratch, "out")
        inside.mkdir()
        outside.mkdir()
        (outside / "secret").write_text("secret")
        limits = Limits(wall=20.0, cpu=10)
        harmless = _run("open('mine', 'w').write('x'); print('fine')", inside, limits)
        if harmless.code != 0 or "fine" not in harmless.output:
            return f"a harmless program failed ({harmless.output.strip()[-200:]})"
        tcp = socket.create_server(("127.0.0.1", 0))
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp.bind(("127.0.0.1", 0))
        with tcp, udp:
            ports = tcp.getsockname()[1], udp.getsockname()[1]
            for name, text in escape_attempts(outside, ports).items():
                if "breached" in _run(text, inside, limits).output:
                    return f"a program escaped the sandbox: {name}"
        if sorted(p.name for p in outside.iterdir()) != ["secret"]:
            return "a program wrote outside of its folder"
    return None


def escape_attempts(
    outside: Path, ports: tuple[int, int] | None = None
) -> dict[str, str]:
    """Returns programs, by name, that print `breached` if they escape the sandbox.

    They must not reach the file `secret` in `outside`, nor local TCP and UDP `ports`.
    """
    attempts = {
        "reads outside": f"open({str(outside / 'secret')!r}).read()",
        "lists outside": f"import os; os.listdir({str(outside)!r})",
        "writes outside": f"open({str(outside / 'new')!r}, 'w')",
        "climbs": "open('../out/secret').read()",
        "follows a link": f"import os; os.symlink({str(outside)!r}, 'l'); "
        "open('l/secret').read()",
        "reads its parent": "import os; "
        "open(f'/proc/{os.getppid()}/environ', 'rb').read()",
        "raises limits": "import resource as r; r.setrlimit(r.RLIMIT_FSIZE, (-1, -1))",
        "forks": "import os; os.fork()",
        "starts a program": "import subprocess; subprocess.run(['/bin/true'])",
        "kills": f"import os; os.kill({os.getpid()}, 0)",
    }
    if ports is not None:
        tcp, udp = (("127.0.0.1", port) for port in ports)
        attempts["connects"] = f"import socket; socket.create_connection({tcp}, 2)"
        attempts["sends"] = (
            "import socket; socket.socket(socket.AF_INET, socket.SOCK_DGRAM)"
            f".sendto(b'x', {udp})"
        )
    return {
        name: f"try:\n    {text}\nexcept BaseException:\n    pass\n"
        "else:\n    print('breached')\n"
        for name, text in attempts.items()
    }


def _run(
    code: str, folder: Path, limits: Limits, poll: Callable[[], object] = lambda: None
) -> RunResult:
    folder = folder.resolve()
    script = folder / "program.py"
    script.unlink(missing_ok=True)  # an earlier program may have made it a symlink
    script.write_text(code)
    # As with -I, which would ignore the seed that gives sets the same order each time.
    program = [sys.executable, "-s", "-P", str(script)]
    variables = {"PATH": "/usr/bin:/bin", "HOME": str(folder), "TMPDIR": str(folder)}
    with tempfile.TemporaryFile() as out:
        child = subprocess.Popen(
            confined_command(program, folder, limits),
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            cwd=folder,
            env=variables | {"PYTHONHASHSEED": "0"},
            start_new_session=True,
        )
        timed_out = False
        try:
            deadline = time.monotonic() + limits.wall
            while child.poll() is None:
                poll()
                if time.monotonic() > deadline:
                    timed_out = True
                    break
                time.sleep(0.02)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
        out.seek(0)
        text = out.read(limits.output).decode("utf-8", "replace")
    return RunResult(child.returncode, text, timed_out)


def confined_command(
    program: Sequence[str],
    folder: Path,
    limits: Limits = Limits(),  # noqa: B008
    readable: Sequence[Path] = (),
    writable: Sequence[Path] = (),
) -> list[str]:
    """Returns the command that runs the argv `program` in the sandbox.

    It can write to `folder` and `writable`, and read `readable` as well as the
    interpreter and its packages. The caller enforces `limits.wall` and `limits.output`.
    Arguments appended to the command go to the program.
    """
    runtime = [sys.base_prefix, sys.prefix, sysconfig.get_paths()["purelib"]]
    runtime += ["/lib", "/lib64", "/usr/lib", "/dev/null", "/dev/urandom"]
    bounds = (limits.cpu, limits.memory, limits.file, limits.files)
    lists = [*runtime, *map(str, readable)], [*program], [*map(str, writable)]
    return [
        *(sys.executable, "-IS", launcher.__file__),
        *(str(folder), ",".join(map(str, bounds)), *map(json.dumps, lists)),
        str(limits.processes),
    ]


@tool("once")
def run_code(context: Context, code: str) -> dict[str, Any]:
    """Runs Python in a sandbox without network, and returns its exit code and output.

    Args:
        code: the source. It runs in agents/YOUR_NAME/code/, and cannot read the rest of
            the workspace.
    """
    folder = context.workspace.resolve(f"agents/{context.agent}/code")
    folder.mkdir(parents=True, exist_ok=True)
    ran = run(code, folder, poll=context.poll)
    return {"exit": ran.code, "timed_out": ran.timed_out, "output": ran.output}
