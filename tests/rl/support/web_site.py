"""A web server for tests of the browser driver, and an application on it."""

import contextlib
import http.server
import mimetypes
import threading
from urllib.parse import urlsplit

from jaxlab.rl.envs import WebAppEnv, WebProblem
from jaxlab.rl.envs.elements import format_element
from tests.rl.support.requirements import TIMEOUT_S


class Handler(http.server.BaseHTTPRequestHandler):
    """Serves `files` and `pages` by path, and `html` for any other path."""

    def do_GET(self):
        self.server.requests.append(self.path)
        path = urlsplit(self.path).path
        if path == "/never":
            self.server.closing.wait()
        target = self.path.partition("/redirect?")[2]
        html = f"<!doctype html><body>{self.server.pages.get(path, self.server.html)}"
        kind = mimetypes.guess_type(path)[0] if path in self.server.files else None
        with contextlib.suppress(OSError):
            self.send_response(302 if target else 200)
            self.send_header("Location", target)
            self.send_header("Content-Type", f"{kind or 'text/html'}; charset=utf-8")
            if kind:
                self.send_header("Cache-Control", "max-age=3600")
            self.end_headers()
            self.wfile.write(self.server.files.get(path) or html.encode())

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serve():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.html = ""
        server.pages = {}
        server.files = {}
        server.requests = []
        server.closing = threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()


@contextlib.contextmanager
def open_app(**options):
    """Yields a server whose `env` starts its `problem`, and may reach `listed`."""
    with serve() as server, serve() as server.listed:
        # Another site, not only another origin.
        server.listed.url = server.listed.url.replace("127.0.0.1", "localhost")
        options = {"origins": [server.listed.url], "timeout": TIMEOUT_S} | options
        with WebAppEnv(server.url, lambda *_: server.problem, **options) as server.env:
            server.env.use_elements("none")
            yield server


def show(app, html, instruction="Look", *, offscreen=False, **fields):
    """Starts an episode that never succeeds, and returns its page."""
    app.html = html
    app.problem = WebProblem(instruction, **{"success": "false"} | fields)
    app.env.list_offscreen = offscreen
    app.env.reset(seed=0)
    return app.env.page


def solve(app, html, success, steps, *, after_step=None, **options):
    """Asserts that the steps, and no fewer, make the expression `success` true."""
    texts = [step[2] for step in steps if step[0] == "type"]
    instruction = f"Enter {' and '.join(texts)} there."
    show(app, html, instruction, success=success, solution=steps, **options)
    env = app.env
    while not env.outcome and (action := env.oracle_action()):
        env.step(action)
        if after_step:
            after_step()
    done = [past for past in env.page.history if not past.kind.startswith("scroll")]
    seen = [f"{format_element(e)} {e.context!r} {e.hint!r}" for e in env.page.elements]
    report = "\n".join([f"{env.outcome or 'stuck'} after {done}", *seen])
    assert env.outcome == "solved" and len(done) == len(steps), report
