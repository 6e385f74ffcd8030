"""Stands in for Docker and for OSWorld's virtual machine, both on loopback.

Each container is an X display with an empty home folder. It serves the routes of the
guest's HTTP server that a simple task needs, and runs their commands on this machine.
"""

import contextlib
import io
import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

from PIL import Image

from jaxlab.rl.envs import Display


@contextlib.contextmanager
def serve(port, respond):
    """Yields the port on which `respond(path, body)` answers, with bytes or JSON."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if body and self.headers["Content-Type"] != "application/json":
                return self.send_error(415)
            reply = respond(urlsplit(self.path).path, json.loads(body or "null"))
            data = reply if isinstance(reply, bytes) else json.dumps(reply).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        do_POST = do_DELETE = do_GET

        def log_message(self, *args):
            pass

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


class Guest(contextlib.ExitStack):
    """One desktop; `python` has pyautogui."""

    def __init__(self, port, python):
        super().__init__()
        self.display = self.enter_context(Display(1920, 1080))
        self.home = self.display.folder / "home"
        self.home.mkdir()
        self.variables = self.display.variables | {
            "HOME": str(self.home),
            "LANG": "C.UTF-8",
            "PATH": f"{Path(python).parent}:{os.environ['PATH']}",
        }
        self.enter_context(serve(port, self.respond))

    def respond(self, path, body):
        match path:
            case "/screenshot":
                file = io.BytesIO()
                Image.fromarray(self.display.settle()).save(file, "PNG")
                return file.getvalue()
            case "/terminal":
                return {"output": None}
            case "/setup/launch":
                command = body["command"]
                return self.display.launch(command, self.variables, cwd=self.home)
            case "/execute" | "/setup/execute":
                return self.execute(body["command"], body["shell"])
        raise NotImplementedError(path)

    def execute(self, command, shell):
        result = subprocess.run(
            command,
            shell=shell,
            cwd=self.home,
            env=self.variables,
            capture_output=True,
            text=True,
        )
        print(result.stderr, end="")
        return {
            "status": "success",
            "output": result.stdout,
            "error": result.stderr,
            "returncode": result.returncode,
        }


class Docker(contextlib.ExitStack):
    """The part of Docker's API that OSWorld uses; set DOCKER_HOST to its `address`."""

    def __init__(self, python):
        super().__init__()
        self.python = python
        self.created = 0
        self.running = {}
        self.address = f"tcp://127.0.0.1:{self.enter_context(serve(0, self.respond))}"

    def respond(self, path, body):
        match path.split("/")[1:]:
            case ["version"]:
                return {"ApiVersion": "1.43"}
            case [_, "containers", "json"]:
                return []
            case [_, "containers", "create"]:
                (binding,) = body["HostConfig"]["PortBindings"]["5000/tcp"]
                guest = Guest(int(binding["HostPort"]), self.python)
                self.created += 1
                self.running[str(self.created)] = self.enter_context(guest)
                return {"Id": str(self.created)}
            case [_, "containers", name, "stop"]:
                return self.running.pop(name).close()
            case [_, "containers", name, *_]:  # inspect, start and remove
                return {"Id": name}
        raise NotImplementedError(path)
