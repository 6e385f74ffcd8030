"""The server of `forked.py`: imports the libraries, and forks once for each command.

Unlike the children of `multiprocessing`, these run the libraries' exit handlers, and
their parent is the process that sent the request.
"""

import gc
import importlib
import json
import os
import runpy
import socket
import sys
import time
import types

LIBRARIES = "jax", "chex", "optax", "flax.linen", "orbax.checkpoint", "grain", "tyro"
MAX_REQUEST_BYTES = 1 << 20


def serve(client: socket.socket) -> tuple[dict, list[int]]:
    """Returns a request and its streams in each forked process; the server exits."""
    while True:
        message, streams, _, _ = socket.recv_fds(client, MAX_REQUEST_BYTES, 3)
        if not message:
            os._exit(0)
        client.send(b"ready")
        client.recv(32)  # the client now adopts orphans
        if os.fork() == 0:
            if os.fork() == 0:
                return json.loads(message), streams
            os._exit(0)
        os.wait()
        for stream in streams:
            os.close(stream)


def redirect(streams: list[int]) -> None:
    for standard, stream in enumerate(streams):
        os.dup2(stream, standard)
        os.close(stream)
    # The old objects know only whether the server's streams could seek.
    sys.stdin = open(0, closefd=False)
    sys.stdout = open(1, "w", 1 if sys.stdout.write_through else -1, closefd=False)
    sys.stderr = open(2, "w", 1, errors="backslashreplace", closefd=False)


def apply_environment(env: dict[str, str]) -> None:
    """Replaces the variables, and applies those that were read at start."""
    os.environ.clear()
    os.environ.update(env)
    paths = filter(None, env.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:0] = map(os.path.abspath, paths)
    if devices := env.get("JAX_NUM_CPU_DEVICES"):
        sys.modules["jax"].config.update("jax_num_cpu_devices", int(devices))


def run_command(command: list[str]) -> None:
    """Runs `python -c CODE`, `python -m MODULE` or `python SCRIPT`."""
    sys.orig_argv = []  # so that `allocator.tune` executes no new interpreter
    match command[1:]:
        case ["-c", code, *arguments]:
            sys.argv = ["-c", *arguments]
            sys.path.insert(0, "")
            main = sys.modules["__main__"] = types.ModuleType("__main__")
            exec(compile(code, "<string>", "exec"), vars(main))
        case ["-m", module, *arguments]:
            sys.argv = ["-m", *arguments]
            sys.path.insert(0, os.getcwd())
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case [script, *arguments]:
            sys.argv = [script, *arguments]
            sys.path.insert(0, os.path.dirname(os.path.realpath(script)))
            runpy.run_path(script, run_name="__main__")


def main() -> None:
    gc.disable()
    for name in LIBRARIES:
        importlib.import_module(name)
    gc.freeze()  # a collection would copy their pages, and delay each exit
    gc.enable()
    with socket.socket(fileno=os.dup(0)) as client:
        request, streams = serve(client)
        while os.getppid() != request["parent"]:
            time.sleep(0.001)
        if request["is_new_session"]:
            os.setsid()
        client.send(str(os.getpid()).encode())
    redirect(streams)
    os.chdir(request["cwd"])
    apply_environment(request["env"])
    sys.modules["numpy"].random.seed()
    run_command(request["command"])


if __name__ == "__main__":
    main()
