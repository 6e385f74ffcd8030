"""Draws a page's elements, as in Set-of-Mark prompting (arXiv 2310.11441)."""

import contextlib
from collections import Counter
from typing import Any

import numpy as np

from jaxlab.rl.envs.elements import Element, Page, decode_page

BLANK_SHAPE = (1, 1, 3)
"""The shape of an observation's image if no screenshot is taken."""
_COLORS = ("#c2185b", "#1565c0", "#2e7d32", "#6a1b9a", "#bf360c", "#00695c")
_MIN_WIDTH = 480


def load_font(size: int, text: str) -> Any:
    """Returns a font for a text; Pillow's own has little more than ASCII."""
    from PIL import ImageFont

    if not text.isascii():
        with contextlib.suppress(OSError):
            return ImageFont.truetype("DejaVuSans.ttf", size)
    return ImageFont.load_default(size)


def draw_marks(image: np.ndarray, page: Page) -> np.ndarray:
    """Returns a copy of a screenshot with each element's box and id."""
    from PIL import Image, ImageDraw, ImageFont

    canvas = Image.fromarray(image)
    draw = ImageDraw.Draw(canvas)
    font = ImageFont.load_default(9 if canvas.width < _MIN_WIDTH else 12)
    boxes = {e.id: _scale_box(e, canvas.size) for e in _list_visible(page)}
    for index, box in boxes.items():
        draw.rectangle(box, outline=_COLORS[index % len(_COLORS)])
    for index, box in boxes.items():  # ids come last, so that no box crosses one
        _, _, width, height = draw.textbbox((0, 0), str(index), font, "lt")
        x, y = max(box[0] - width, 0), max(box[1] - 2, 0)
        draw.rectangle((x, y, x + width, y + height + 1), _COLORS[index % len(_COLORS)])
        draw.text((x + 1, y + 1), str(index), "white", font, "lt")
    return np.array(canvas)


def to_display_image(image: np.ndarray, text: str) -> np.ndarray:
    """Returns an observation's screenshot, or else a wireframe of its page."""
    if image.shape != BLANK_SHAPE or (page := decode_page(text)) is None:
        return image
    from PIL import Image, ImageDraw

    height, width = page.size
    scale = max(_MIN_WIDTH // width, 1)
    canvas = Image.new("RGB", (scale * width, scale * height), "white")
    visible = [e for e in _list_visible(page) if e.role != "key"]  # it covers a field
    labels = [e.value or e.name or e.hint for e in visible]
    draw = ImageDraw.Draw(canvas)
    font = load_font(12 + 2 * scale, "".join(labels + [e.context for e in visible]))
    for element, label in zip(visible, labels, strict=True):
        left, top, right, bottom = box = _scale_box(element, canvas.size)
        draw.rectangle(box, "#90caf9" if "checked" in element.state else "#eeeeee")
        x = right if element.role in ("checkbox", "radio") else left
        draw.text((x + 4, (top + bottom) / 2), label[:30], "black", font, "lm")
    for (x, y), anchor, row in _place_rows(visible, canvas.size):
        draw.text((x, y), row, "#555555", font, anchor)
    return draw_marks(np.array(canvas), page)


def _place_rows(
    elements: list[Element], size: tuple[int, int]
) -> list[tuple[tuple[int, int], str, str]]:
    """Returns the position, anchor and text of the rows that tell look-alikes apart."""
    counts = Counter((e.role, e.name) for e in elements)
    boxes = [_scale_box(e, size) for e in elements]
    rows = {}
    for element, (_, top, _, bottom) in zip(elements, boxes, strict=True):
        if counts[element.role, element.name] == 1:
            continue
        y = (top + bottom) // 2
        line = [box for box in boxes if box[1] <= y <= box[3]]
        left = min(box[0] for box in line) - 24  # the id is drawn there
        right = max(box[2] for box in line) + 8
        # The text goes on the side with more room, once for all elements of a line.
        place = ((left, y), "rm") if left > size[0] - right else ((right, y), "lm")
        rows.setdefault(tuple(line[0]), (*place, " ".join(element.context.split())))
    return list(rows.values())


def _list_visible(page: Page) -> list[Element]:
    visible = [x for x in page.elements if "offscreen" not in x.state]
    # Keys share the box of their field. Stored policies were trained with Enter's mark.
    return [x for x in visible if x.role != "key" or x.name == "Enter"]


def _scale_box(element: Element, size: tuple[int, int]) -> list[int]:
    return [round(v * side) for v, side in zip(element.box, 2 * size, strict=True)]
