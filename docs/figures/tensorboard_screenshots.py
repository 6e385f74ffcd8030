"""Takes the screenshot of TensorBoard's HParams page, from two short runs.

    python docs/figures/tensorboard_screenshots.py [FOLDER]

Needs selenium (extra `gui`), chromium and chromedriver. The runs are stored in FOLDER,
by default a temporary one, and are not repeated if they are already there.
"""

import contextlib
import io
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from PIL import Image
from selenium import webdriver
from selenium.webdriver.support.wait import WebDriverWait

FIGURES = Path(__file__).resolve().parent
COMMON = """gpt_tiny --steps 300 --model.layers 2 --model.width 64 --seq-len 64
--data.tokenizer bytes --evaluate.every 50 --sample.tokens 60"""
RUNS = {
    "lr_1e-3": "--optimizer.lr 1e-3",
    "lr_5e-3_ema": "--optimizer.lr 5e-3 --ema 0.9",
}
FIND = """
const find = (root, selector) => [
  ...root.querySelectorAll(selector),
  ...[...root.querySelectorAll("*")].flatMap(
    (e) => (e.shadowRoot ? find(e.shadowRoot, selector) : [])),
];
"""
"""A JavaScript `querySelectorAll` that also searches shadow DOMs."""
COUNT = FIND + "return find(document, arguments[0]).length;"
SELECT_COLUMNS = f"""{FIND}
for (const box of find(document, "paper-checkbox.hparam-checkbox, .metric-checkbox"))
  if (box.checked != arguments[0].includes(box.textContent.trim())) box.click();
"""
HPARAMS_COLUMNS = ["out", "optimizer.lr", "ema", "eval/loss"]


@contextlib.contextmanager
def serve_tensorboard(folder: str) -> Iterator[str]:
    """Serves the folder's `runs` on a free local port, and yields the URL."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [sys.executable, "-m", "tensorboard.main", "--logdir", "runs"]
    command += ["--host", "127.0.0.1", "--port", str(port)]
    with subprocess.Popen(command, cwd=folder) as server:
        try:
            while server.poll() is None:
                with contextlib.suppress(OSError):
                    socket.create_connection(("127.0.0.1", port)).close()
                    break
                time.sleep(0.5)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()


def open_browser() -> webdriver.Chrome:
    """Starts headless Chromium."""
    options = webdriver.ChromeOptions()
    flags = "--headless --disable-gpu --disable-background-networking --no-first-run"
    for flag in [*flags.split(), "--window-size=1280,900"]:
        options.add_argument(flag)
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")
    service = webdriver.ChromeService(shutil.which("chromedriver"))
    return webdriver.Chrome(options, service)


def open_page(browser: webdriver.Chrome, url: str, selector: str) -> None:
    """Loads a page, and waits until it has an element that matches `selector`."""
    browser.get("about:blank")
    browser.get(url)
    WebDriverWait(browser, 120).until(lambda b: b.execute_script(COUNT, selector))
    time.sleep(8)  # charts load their data after they appear


def save_screenshot(browser: webdriver.Chrome, name: str) -> None:
    """Saves the window as a PNG with a small palette."""
    image = Image.open(io.BytesIO(browser.get_screenshot_as_png())).convert("RGB")
    image = image.quantize(128, Image.Quantize.FASTOCTREE)
    image.save(FIGURES / f"tensorboard_{name}.png", optimize=True)


def main(folder: str) -> None:
    """Trains the runs in `folder`, and takes the screenshot."""
    for name, flags in RUNS.items():
        if not Path(folder, "runs", name).exists():
            arguments = f"train {COMMON} {flags} --out runs/{name}".split()
            command = [sys.executable, "-m", "jaxlab", *arguments]
            subprocess.run(command, cwd=folder, check=True)
    with serve_tensorboard(folder) as url, open_browser() as browser:
        open_page(browser, f"{url}/#hparams", "vaadin-grid-cell-content")
        browser.execute_script(SELECT_COLUMNS, HPARAMS_COLUMNS)
        time.sleep(8)
        browser.set_window_size(1280, 520)
        time.sleep(3)
        save_screenshot(browser, "hparams")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(sys.argv[1] if len(sys.argv) > 1 else temporary)
