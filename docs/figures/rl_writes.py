"""Puts together what a small model that writes does in each of its tasks.

    jaxlab eval runs/gui_vlm_tiny --actors policy --pictures episodes
    python docs/figures/rl_writes.py episodes

Writes docs/figures/rl_writes.png.
"""

import sys
from pathlib import Path

from PIL import Image

ROWS = (
    ("enter-solved", "color-solved"),
    ("slider-solved", "click-solved", "click-failed"),
)


def main(folder: str) -> None:
    """Draws and writes."""
    rows = [[Image.open(Path(folder) / f"{name}.png") for name in row] for row in ROWS]
    width = max(sum(one.width for one in row) for row in rows)
    height = max(one.height for row in rows for one in row)
    sheet = Image.new("RGB", (width, height * len(rows)), "white")
    for y, row in enumerate(rows):
        for x, one in enumerate(row):
            sheet.paste(one, (sum(left.width for left in row[:x]), y * height))
    sheet.save(Path(__file__).with_suffix(".png"), optimize=True)


if __name__ == "__main__":
    main(sys.argv[1])
