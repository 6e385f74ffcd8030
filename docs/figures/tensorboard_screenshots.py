"""Takes the screenshots of TensorBoard's first page and HParams, from three short runs.

    python docs/figures/tensorboard_screenshots.py [FOLDER]

Needs chromium and the extra `dev`. The runs are stored in FOLDER, by default a
temporary one, and are not repeated if they are already there.
"""

import contextlib
import sys
import tempfile
import time
from pathlib import Path

from PIL import Image

from jaxlab import config
from jaxlab.train import train
from jaxlab.training.run_info import OVERVIEW_TAGS
from tests.health.support.tensorboard_page import (
    open_first_page,
    serve_tensorboard,
    take_screenshot,
)

FIGURES = Path(__file__).resolve().parent
WINDOW = {"width": 1500, "height": 950}
COMMON = """gpt_tiny --steps 400 --model.layers 1 --model.width 48 --seq-len 64
--batch-size 8 --data.tokenizer bytes --sample.tokens 0"""
RUNS = {
    "lr_1e-3": "--optimizer.lr 1e-3",
    "lr_1e-2": "--optimizer.lr 1e-2",
    "lr_3e-3_ema": "--optimizer.lr 3e-3 --ema 0.9",
}
FIND = """
var find = (root, selector) => [
  ...root.querySelectorAll(selector),
  ...[...root.querySelectorAll("*")].flatMap(
    (e) => (e.shadowRoot ? find(e.shadowRoot, selector) : [])),
];
"""
"""A JavaScript `querySelectorAll` that also searches shadow DOMs."""
SORT_BY_HELD_OUT_LOSS = f"""
for (const text of ["Ascending", "{OVERVIEW_TAGS["eval/loss"]}"])
  find(document, "paper-item").find((x) => x.textContent.trim() == text).click();
"""


def save_screenshot(image: Image.Image, name: str) -> None:
    """Saves an image as a PNG with a small palette."""
    image = image.quantize(256, Image.Quantize.FASTOCTREE)
    image.save(FIGURES / f"tensorboard_{name}.png", optimize=True)


def main() -> None:
    """Trains the runs in the working directory, and takes the screenshots."""
    for name, flags in RUNS.items():
        if not Path("runs", name).exists():
            train(config.parse(f"{COMMON} {flags} --out runs/{name}".split()))
    tags = [OVERVIEW_TAGS[tag] for tag in ("eval/loss", "train/loss", "time/step")]
    with (
        serve_tensorboard("runs") as url,
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile,
        open_first_page(url, profile, tags, WINDOW) as tab,
    ):
        time.sleep(5)  # charts load their data after they appear
        save_screenshot(take_screenshot(tab), "losses")
        tab.get(f"{FIND} location.hash = 'hparams'")
        tab.wait_for("find(document, 'vaadin-grid-cell-content').length")
        tab.get(SORT_BY_HELD_OUT_LOSS)
        time.sleep(5)
        table = take_screenshot(tab).crop((0, 0, WINDOW["width"], 340))
        save_screenshot(table, "hparams")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        with contextlib.chdir(sys.argv[1] if len(sys.argv) > 1 else temporary):
            main()
