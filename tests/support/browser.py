"""Drives a tab of a headless Chromium."""

import contextlib
import itertools
import json
import os
import shutil
import subprocess

from tests.support.waiting import PATIENCE_S, wait_until

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium")


class NavigatedError(Exception):
    """The page was replaced while it evaluated an expression."""


class Tab:
    """A Chromium tab, controlled by the DevTools protocol over a pipe."""

    def __init__(self, url, profile):
        to_read, self._write = os.pipe()
        self._read, to_write = os.pipe()
        flags = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--no-first-run",
            "--disable-dev-shm-usage",
            "--remote-debugging-pipe",
            # Pages such as XProf's would load fonts and scripts from the internet.
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*, EXCLUDE localhost",
            "--no-proxy-server",
            f"--user-data-dir={profile}",
        ]
        shell = f'exec "$0" "$@" 3<&{to_read} 4>&{to_write}'
        self._browser = subprocess.Popen(
            ["bash", "-c", shell, CHROMIUM, *flags],
            pass_fds=(to_read, to_write),
            stderr=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        os.close(to_read)
        os.close(to_write)
        self._ids, self._rest, self._session = itertools.count(1), b"", None
        target = self.call("Target.createTarget", url=url)["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]

    def call(self, method, **params):
        id = next(self._ids)
        row = {"id": id, "method": method, "params": params}
        if self._session:
            row["sessionId"] = self._session
        os.write(self._write, json.dumps(row).encode() + b"\0")
        while True:
            while b"\0" not in self._rest:
                piece = os.read(self._read, 1 << 20)
                assert piece, "the browser went away"
                self._rest += piece
            line, _, self._rest = self._rest.partition(b"\0")
            answer = json.loads(line)
            if answer.get("id") == id:
                if "target navigated" in str(answer.get("error")):
                    raise NavigatedError(answer)
                assert "error" not in answer, answer
                return answer["result"]

    def get(self, expression):
        result = self.call("Runtime.evaluate", expression=expression, awaitPromise=True)
        return result["result"].get("value")

    def wait_for(self, expression):
        def evaluate():
            with contextlib.suppress(NavigatedError):  # the next page is asked again
                return self.get(expression)

        return wait_until(
            evaluate,
            explain=lambda: (expression, self.get("document.body.innerText")),
            interval=0.1,
        )

    def close(self):
        os.close(self._write)
        self._browser.wait(PATIENCE_S)
        os.close(self._read)
