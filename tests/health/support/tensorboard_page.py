"""Serves a folder with TensorBoard, and opens its first page in a browser."""

import base64
import contextlib
import gzip
import io
import json
import socket
import subprocess
import sys
import urllib.request

from PIL import Image

from tests.support.browser import Tab
from tests.support.waiting import PATIENCE_S, wait_until

GZIP = b"\x1f\x8b"
WINDOW = {"width": 1440, "height": 900}
CARDS = """
[...document.querySelectorAll("card-view")].flatMap((card) => {
  const image = card.querySelector("img");
  const isLoaded = image?.complete && image.naturalWidth;
  const chart = isLoaded ? image : card.querySelector("line-chart");
  const title = card.querySelector("tb-truncated-path")?.textContent.trim();
  return chart ? [[title, chart.getBoundingClientRect().toJSON()]] : [];
})
"""
"""JavaScript for the title and the rectangle of each chart that has been drawn."""
PROFILE_PAGE = "document.querySelector('iframe')?.contentDocument?.body?.innerText"
"""JavaScript for the text of XProf's page, which is in a frame."""


@contextlib.contextmanager
def serve_tensorboard(logdir):
    """Yields the URL of a TensorBoard on a free loopback port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [sys.executable, "-m", "tensorboard.main", "--logdir", str(logdir)]
    command += ["--host", "127.0.0.1", "--port", str(port), "--load_fast", "false"]
    with subprocess.Popen(command) as server:
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()


def fetch_json(url):
    """Returns a URL's JSON; None while the server is not up."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(url, timeout=PATIENCE_S) as response:
        content = response.read()
        return json.loads(gzip.decompress(content) if content[:2] == GZIP else content)


@contextlib.contextmanager
def open_first_page(url, profile, tags, window=WINDOW):
    """Yields a tab with the page that a user sees first, once it shows `tags`."""

    def has_loaded():
        known = json.dumps(fetch_json(f"{url}/data/plugin/timeseries/tags"))
        return all(tag in known for tag in tags)

    wait_until(has_loaded, interval=0.2)
    with contextlib.closing(Tab("about:blank", profile)) as tab:
        emulate = "Emulation.setDeviceMetricsOverride"
        tab.call(emulate, **window, deviceScaleFactor=1, mobile=False)
        tab.call("Page.navigate", url=url)
        for tag in tags:
            tab.wait_for(f"{CARDS}.some(([title]) => title == {json.dumps(tag)})")
        yield tab


def take_screenshot(tab):
    """Returns the window as an RGB image."""
    png = base64.b64decode(tab.call("Page.captureScreenshot")["data"])
    return Image.open(io.BytesIO(png)).convert("RGB")
