"""Draws the overview's charts, as images for the cards of TensorBoard's first page.

A card shows about 384 x 216 pixels, and the images have twice that. Pillow comes with
TensorBoard, and draws a chart in milliseconds.

Shape suffixes in names: c is the column, n the rank, r the heat map's row.
"""

import functools
import io
import itertools
import math
import textwrap
from typing import Any

import numpy as np
from PIL import Image, ImageColor, ImageDraw, ImageFont

from jaxlab.health.detectors.step_times.heat_map import (
    FULL_COLOR,
    HeatMap,
    make_heat_map,
    paint_cells,
)
from jaxlab.health.detectors.step_times.sentences import format_ranks
from jaxlab.health.monitor_runtime.overview import REPEATED, Overview
from jaxlab.system.durations import format_seconds

WIDTH, HEIGHT = 768, 432
LEFT, TOP, RIGHT, BOTTOM = 92, 60, 524, 384
"""The edges of the plotting area."""
LINE = 28
"""The height of a line of text."""
LINE_CHARACTERS = 68
MAX_ROWS = 32
"""Larger jobs have several ranks in a row, which shows the slowest of them."""
MAX_LABELS = 5

INK, MUTED, ALERT, FRAME = "#202124", "#5f6368", "#b3140a", "#c8c8c8"
RESTARTS = "restarts"
COLORS = {
    "device": "#4c9f70",
    "input": "#f28e2b",
    "host": "#4e79a7",
    "peers": "#a0cbe8",
    "compilation": "#e15759",
    "gc": "#9c755f",
    "checkpoint": "#b07aa1",
    "evaluation": "#edc948",
    "pause": "#bab0ac",
    REPEATED: "#6b6b6b",
    RESTARTS: INK,
}
SECTION_COLORS = "#17becf", "#ff9da7", "#bcbd22", "#6a3d9a"


class _Card:
    """An image with a headline."""

    def __init__(self, headline: str, color: str = INK) -> None:
        self.image = Image.new("RGB", (WIDTH, HEIGHT), "white")
        self.draw = ImageDraw.Draw(self.image)
        headline = textwrap.shorten(headline, 52, placeholder=" ...")
        self.write(8, 24, headline, color, size=29)

    def write(
        self,
        x: int | float,
        y: int | float,
        text: str,
        color: str = INK,
        anchor: str = "lm",
        size: int = 23,
    ) -> None:
        """Writes a line; `anchor` is Pillow's, by default its left end's middle."""
        font = _load_font(size)
        left, top, right, bottom = font.getbbox(text, anchor=anchor)
        mask = Image.new("L", (right - left, bottom - top))
        ImageDraw.Draw(mask).text((-left, -top), text, 255, font, anchor)
        # TensorBoard shrinks an image by dropping pixels, so strokes must be thick.
        for dx, dy in (0, 0), (1, 0), (0, 1):
            self.image.paste(color, (int(x) + left + dx, int(y) + top + dy), mask)

    def draw_step_axis(self, overview: Overview) -> None:
        """Draws the plot's frame, the step numbers, and a line at each restart."""
        count = len(overview.steps_c)
        self.draw.rectangle((LEFT, TOP, RIGHT, BOTTOM), outline=FRAME, width=2)
        for column in sorted({0, count // 3, 2 * count // 3}):
            x = LEFT + (RIGHT - LEFT) * column / count
            self.draw.line((x, BOTTOM, x, BOTTOM + 8), MUTED, 2)
            self.write(x, BOTTOM + 26, f"{overview.label_c[column]:,.0f}", MUTED, "mm")
        self.write(RIGHT - 24, BOTTOM + 26, f"step {overview.last_step:,}", MUTED)
        for position, _ in overview.restarts:
            x = LEFT + (RIGHT - LEFT) * position / (count * overview.width)
            self.draw.line((x, TOP - 8, x, BOTTOM), INK, 4)

    def encode(self) -> bytes:
        """Returns the image as a PNG file."""
        file = io.BytesIO()
        self.image.save(file, "PNG", compress_level=2)
        return file.getvalue()


@functools.cache
def _load_font(size: int) -> Any:
    return ImageFont.load_default(size)


def draw_causes(overview: Overview) -> bytes:
    """Returns a PNG of the step time by cause, with each cause's part of the job."""
    steps_c = overview.steps_c
    totals = {name: float(x_c.sum()) for name, x_c in overview.seconds.items()}
    mean = format_seconds(sum(totals.values()) / overview.count)
    if overview.restarts:
        totals[RESTARTS] = sum(seconds for _, seconds in overview.restarts)
    total = max(sum(totals.values()), 1e-9)
    names = sorted(totals, key=lambda name: -totals[name])
    card = _Card(f"{mean} a step; most time goes to: {next(iter(names), '')}")
    sections = sorted(set(names) - set(COLORS))
    colors = COLORS | dict(zip(sections, itertools.cycle(SECTION_COLORS)))

    stacked = sorted(overview.seconds, key=list(colors).index)
    layers = [overview.seconds[name][: len(steps_c)] / steps_c for name in stacked]
    tops = np.cumsum([np.zeros(len(steps_c)), *layers], axis=0)[1:]
    # A few long steps, such as those with an evaluation, must not flatten the rest.
    step_c = np.sort(tops.max(0, initial=1e-9))
    limit = min(1.05 * step_c[-1], 1.6 * step_c[int(0.9 * (len(step_c) - 1))])
    height_y1 = np.linspace(limit, 0, BOTTOM - TOP, endpoint=False)[:, None]
    layer_yc = (tops[:, None, :] < height_y1).sum(0)
    layer_colors = [*(colors[name] for name in stacked), "white"]
    palette = np.array([ImageColor.getrgb(x) for x in layer_colors], np.uint8)
    _paste_cells(card, palette[layer_yc])
    card.draw_step_axis(overview)
    for fraction in (0.0, 0.5, 1.0):
        label = format_seconds(fraction * limit) if fraction else "0"
        card.write(LEFT - 6, BOTTOM - fraction * (BOTTOM - TOP), label, MUTED, "rm")

    shown = [name for name in names if totals[name] >= 0.005 * total][:8]
    for row, name in enumerate(shown):
        y = TOP + 14 + 40 * row
        card.draw.rectangle((RIGHT + 10, y - 11, RIGHT + 28, y + 11), colors[name])
        card.write(RIGHT + 36, y, f"{100 * totals[name] / total:.0f} % {name}")
    return card.encode()


def compute_heat(overview: Overview) -> HeatMap:
    """Returns the heat map of the columns that have steps."""
    steps_c = overview.steps_c
    used = slice(len(steps_c))
    step_c = sum(overview.seconds.values(), np.zeros(1))[used] / steps_c
    known_cn = overview.known_cn[used]
    excess_cn = overview.excess_cn[used] / np.where(known_cn, known_cn, np.nan)
    return make_heat_map(excess_cn, step_c, MAX_ROWS)


def draw_ranks(overview: Overview) -> bytes:
    """Returns a PNG of the ranks by steps, which names those that findings blame."""
    slow: dict[tuple[int, ...], str] = {
        note.ranks: note.cause or "slow"
        for note in overview.notes
        if note.ranks and note.attempt == len(overview.restarts)
    }
    slow = dict(sorted(list(slow.items())[-MAX_LABELS:]))
    if slow:
        names = [f"{format_ranks(ranks)} ({cause})" for ranks, cause in slow.items()]
        card = _Card(f"Slow: {', '.join(names)}", ALERT)
    else:
        since = " since the restart" if overview.restarts else ""
        card = _Card(f"No rank has been found slow{since}")

    heat = compute_heat(overview)
    heat_rc, per_row = heat
    _paste_cells(card, paint_cells(heat))
    card.draw_step_axis(overview)

    def find_y(rank: int) -> float:
        return TOP + (BOTTOM - TOP) * (rank // per_row + 0.5) / len(heat_rc)

    size = overview.known_cn.shape[1]
    for rank in range(0, size, per_row * math.ceil(len(heat_rc) / 8)):
        label = f"rank {rank}" if rank == 0 or size <= 8 else str(rank)
        card.write(LEFT - 8, find_y(rank), label, MUTED, "rm")
    key = f"dark: {100 * FULL_COLOR:.0f} % of a step", "behind the median"
    for row, line in enumerate(key):
        card.write(RIGHT + 26, BOTTOM - 36 + 24 * row, line, MUTED, size=21)
    y = TOP - LINE
    for row, (ranks, cause) in enumerate(slow.items()):
        lowest = BOTTOM - 16 - LINE * (len(slow) + 1 - row)
        y = min(max(find_y(ranks[0]), y + LINE), lowest)
        card.draw.line((RIGHT, find_y(ranks[0]), RIGHT + 20, y), ALERT, 3)
        label = f"rank {ranks[0]}"
        if len(ranks) > 1:
            label += f" +{len(ranks) - 1}"
        card.write(RIGHT + 26, y, f"{label}: {cause}", ALERT)
    return card.encode()


def draw_notes(overview: Overview) -> bytes:
    """Returns a PNG of the latest findings with their remedies, as many as fit."""
    if not overview.notes:
        card = _Card("No findings")
        card.write(8, TOP + 14, "No straggler, stall, slowdown or loss spike.", MUTED)
        return card.encode()
    card = _Card("Findings and remedies, the latest first")
    y = TOP + 8
    for shown, note in enumerate(reversed(overview.notes)):
        message = textwrap.wrap(note.message, LINE_CHARACTERS, max_lines=5)
        remedy = textwrap.wrap(f"Remedy: {note.remedy}", LINE_CHARACTERS, max_lines=3)
        is_last = shown == len(overview.notes) - 1
        if y + LINE * (len(message) + len(remedy) - is_last) > HEIGHT - LINE / 2:
            card.write(8, y, "Earlier findings are in the Text tab.", MUTED)
            break
        for lines, color in (message, INK), (remedy, "#0b57d0"):
            for line in lines:
                card.write(8, y, line, color)
                y += LINE
        y += 10
    return card.encode()


def _paste_cells(card: _Card, rgb_yx3: np.ndarray) -> None:
    """Fills the plotting area with a grid of colors."""
    cells = Image.fromarray(rgb_yx3)
    size = RIGHT - LEFT, BOTTOM - TOP
    card.image.paste(cells.resize(size, Image.Resampling.NEAREST), (LEFT, TOP))
