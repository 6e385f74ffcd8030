"""Captures the dashboard of a study that the built-in agents led.

tar -xf examples/idea_study/records.tar.xz -C examples/idea_study
PYTHONPATH=. python docs/figures/research_page.py examples/idea_study/study
"""

import base64
import contextlib
import sys
import tempfile
from pathlib import Path

from jaxlab.research.dashboard import server
from jaxlab.system import web
from tests.support.browser import Tab


def capture(study: Path, selector: str, height: int, width: int = 1200) -> bytes:
    """Returns a PNG of a study's dashboard, after a click on `selector`."""
    listener = web.listen(0)
    url = web.format_url(listener.getsockname()[1], "token")
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile,
        web.serve_in_thread(server.make_app(str(study), "token"), listener),
        contextlib.closing(Tab(url, profile)) as tab,
    ):
        size = {"width": width, "height": height, "deviceScaleFactor": 1}
        tab.call("Emulation.setDeviceMetricsOverride", mobile=False, **size)
        tab.wait_for(f"document.querySelector('{selector}') !== null")
        tab.get(f"document.querySelector('{selector}').click()")
        tab.wait_for("document.querySelector('[open] > pre:empty') === null")
        return base64.b64decode(tab.call("Page.captureScreenshot")["data"])


if __name__ == "__main__":
    image = capture(Path(sys.argv[1]), "#timeline :not(.routine) > summary", 1000)
    Path(__file__).with_suffix(".png").write_bytes(image)
