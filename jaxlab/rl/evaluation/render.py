"""Renders an episode as one image: its screenshots, annotated with the actions."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.envs.action_conversion import DisplayAction
from jaxlab.rl.envs.api import ARGUMENTS, KEYS, Action, Kind, extract_fields
from jaxlab.rl.envs.base import text_to_type
from jaxlab.rl.envs.elements import (
    Page,
    decode_page,
    extract_instruction,
    format_action,
)
from jaxlab.rl.envs.gestures import ClickLabel, ElementAction
from jaxlab.rl.envs.marks import load_font, to_display_image
from jaxlab.system.files import require_local

if TYPE_CHECKING:
    from PIL.Image import Image
    from PIL.ImageDraw import ImageDraw
    from PIL.ImageFont import FreeTypeFont

    from jaxlab.rl.evaluation.report import Episode

TILE_WIDTH = 260
"""Approximate width of a screenshot, in pixels."""
TILES_PER_ROW = 6
"""Number of screenshots in a row."""
GAP = 14
"""Spacing between screenshots, in pixels."""
FONT_SIZE = 15
"""In pixels."""
TEXT_COLOR = (20, 20, 20)
BACKGROUND = (255, 255, 255)
MARK_COLOR = (255, 0, 160)

END_CAPTIONS = {"limit": "truncated: step limit", "stuck": "no action available"}


class Scene(NamedTuple):
    """A screenshot and the action taken on it."""

    image: np.ndarray
    """uint8 [height, width, 3]"""
    text: str
    """the instruction, or the serialized page"""
    action: DisplayAction | None
    """None for the final screenshot"""
    instruction: np.ndarray | None = None
    """int32 [word]: the instruction's token ids"""


def describe_action(
    action: DisplayAction, text: str, vocabulary: Sequence[str] = ()
) -> str:
    """Describes an action without its coordinates: `type "FIG"`, `press ENTER`.

    Typed text comes from the instruction `text` (its quoted fields) or `vocabulary`.
    """
    if isinstance(action, ElementAction):
        return format_action(decode_page(text) or Page(text), action)
    if isinstance(action, ClickLabel):
        return f'click "{action.label}"'
    kind = action.kind
    if kind is Kind.KEY:
        return f"press {KEYS[action.key]}"
    if kind in (Kind.TYPE, Kind.TYPE_FIELD):
        typed = text_to_type(action, extract_fields(text), vocabulary)
        return f'type "{typed}"' if typed else "type nothing"
    if kind is Kind.DONE:
        return "end the episode"
    return kind.name.lower().replace("_", " ")


def action_points(
    action: DisplayAction, text: str = ""
) -> tuple[tuple[float, float], ...]:
    """Returns an action's coordinates, normalized to [0, 1]; `text` holds its page."""
    if isinstance(action, ElementAction) and (page := decode_page(text)):
        boxes = [
            e.box
            for e in page.elements
            if e.id == action.element and "offscreen" not in e.state
        ]
        return tuple(((x0 + x1) / 2, (y0 + y1) / 2) for x0, y0, x1, y1 in boxes)
    if not isinstance(action, Action):
        return ()
    points = {"xy": action.xy, "to": action.to}
    return tuple(points[name] for name in ARGUMENTS[action.kind] if name in points)


def draw_episode(
    title: str,
    scenes: Sequence[Scene],
    captions: Sequence[str],
    per_row: int = TILES_PER_ROW,
) -> "Image":
    """Draws equally sized screenshots with captions, `per_row` in each row."""
    from PIL import Image, ImageDraw

    font = load_font(FONT_SIZE, title + "".join(captions))
    scenes = [s._replace(image=to_display_image(s.image, s.text)) for s in scenes]
    height, width = scenes[0].image.shape[:2]
    size = _tile_size(height, width)
    columns = min(len(scenes), per_row)
    sheet_width = columns * (size[0] + GAP) + GAP
    draw = ImageDraw.Draw(Image.new("RGB", (1, 1)))
    title_lines = wrap_text(draw, title, font, sheet_width - 2 * GAP)
    caption_lines = [wrap_text(draw, caption, font, size[0]) for caption in captions]
    line = FONT_SIZE + 5
    top = GAP + line * len(title_lines) + GAP // 2
    row = size[1] + line * max(map(len, caption_lines)) + GAP
    rows = -(-len(scenes) // columns)
    sheet = Image.new("RGB", (sheet_width, top + rows * row), BACKGROUND)
    draw = ImageDraw.Draw(sheet)
    draw.text((GAP, GAP), "\n".join(title_lines), TEXT_COLOR, font, spacing=5)
    for index, (scene, caption) in enumerate(zip(scenes, caption_lines, strict=True)):
        x = GAP + index % columns * (size[0] + GAP)
        y = top + index // columns * row
        sheet.paste(_draw_tile(scene, size), (x, y))
        draw.rectangle((x - 1, y - 1, x + size[0], y + size[1]), outline=(150,) * 3)
        draw.text((x, y + size[1] + 4), "\n".join(caption), TEXT_COLOR, font, spacing=5)
    return sheet


def _tile_size(height: int, width: int) -> tuple[int, int]:
    """Returns the display size (width, height); upscales by integer factors only."""
    scale = max(round(TILE_WIDTH / width), 1)
    if width >= TILE_WIDTH:  # text stays legible at half its size
        scale = max(TILE_WIDTH / width, 0.5 if width > 800 else 0)
    return round(width * scale), round(height * scale)


def _draw_tile(scene: Scene, size: tuple[int, int]) -> "Image":
    from PIL import Image, ImageDraw

    larger = size[0] >= scene.image.shape[1]
    resampling = Image.Resampling.NEAREST if larger else Image.Resampling.LANCZOS
    image = Image.fromarray(np.ascontiguousarray(scene.image)).resize(size, resampling)
    if scene.action is not None:
        draw = ImageDraw.Draw(image)
        points = [
            (x * size[0], y * size[1])
            for x, y in action_points(scene.action, scene.text)
        ]
        if len(points) > 1:
            draw.line(points, MARK_COLOR, 3)
        for (x, y), radius in zip(points, (9, 4), strict=False):
            draw.ellipse(
                (x - radius, y - radius, x + radius, y + radius),
                outline=MARK_COLOR,
                width=3,
            )
    return image


def wrap_text(
    pen: "ImageDraw", text: str, font: "FreeTypeFont", width: int
) -> list[str]:
    """Wraps text into lines of at most `width` pixels."""
    lines = [""]
    for part in re.findall(r"\s+|\S+", text):
        joined = lines[-1] + (" " if part.isspace() else part)
        if pen.textlength(joined, font) <= width:
            lines[-1] = joined
            continue
        lines.append("")
        for letter in "" if part.isspace() else part:
            if pen.textlength(lines[-1] + letter, font) > width:
                lines.append("")
            lines[-1] += letter
    return [line.strip() for line in lines if line.strip()] or [""]


class EpisodeGallery:
    """Saves TASK-solved.png and TASK-failed.png, each for the lowest such seed."""

    def __init__(self, folder: str | Path) -> None:
        self.folder = require_local(folder, "the folder for images")
        self._seeds: dict[Path, int] = {}

    def add(
        self, episode: "Episode", scenes: Sequence[Scene], vocabulary: Sequence[str]
    ) -> Path | None:
        """Renders an episode unless a lower seed was; returns the file, or None."""
        end = "solved" if episode.success else "failed"
        path = self.folder / f"{_file_name(episode.task)}-{end}.png"
        if (
            not scenes
            or episode.outcome == "crash"
            or self._seeds.get(path, episode.seed + 1) <= episode.seed
        ):
            return None
        self._seeds[path] = episode.seed
        title = f"{episode.task}: {extract_instruction(scenes[0].text)}"
        captions = _list_captions(scenes, episode.outcome, vocabulary)
        image = draw_episode(title, scenes, captions)
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            image.save(path, optimize=True)
        except OSError as error:
            raise UserError(
                f"cannot write {path}: {error.strerror}; pass another --render-dir"
            ) from error
        return path


def _list_captions(
    scenes: Sequence[Scene], outcome: str, vocabulary: Sequence[str]
) -> list[str]:
    """Returns each scene's numbered action, after its instruction if that is new."""
    captions = []
    previous_instruction = extract_instruction(scenes[0].text)
    for number, scene in enumerate(scenes, 1):
        instruction = extract_instruction(scene.text)
        if scene.action is None:
            captions.append(END_CAPTIONS.get(outcome, outcome))
        else:
            caption = describe_action(scene.action, scene.text, vocabulary)
            if instruction != previous_instruction:
                caption = f"[{instruction}] {caption}"
            captions.append(f"{number}. {caption}")
        previous_instruction = instruction
    return captions


def _file_name(task: str) -> str:
    return re.sub(r"[^\w.-]+", "-", task)[-80:]  # paths differ at their end
