"""Pix's rasterizer and text renderer.

Glyphs are 3 by 5 pixels. Frames are composed of sprites, cached per widget state.
"""

import textwrap
from functools import lru_cache

import numpy as np

from jaxlab.rl.envs.pix.widgets import (
    BUTTON_TYPES,
    ROW,
    SIZE,
    STATIC_TYPES,
    Screen,
    Widget,
    WidgetType,
    popup_y,
    stop_x,
    visible_rows,
)

_GLYPHS = (
    "A25755 B65656 C34443 D65556 E74647 F74644 G34553 H55755 I72227 J11152 K55655 "
    "L44447 M57755 N65555 O25552 P65644 Q25573 R65655 S34216 T72222 U55557 V55552 "
    "W55775 X55255 Y55222 Z71247 075557 126227 261247 361216 455711 574616 634757 "
    '771122 875757 975716 -00700 ?61202 :02020 .00002 ,00024 !22202 "55000'
)
"""The font: each character is followed by five octal digits, one per pixel row."""
COLORS = {
    "RED": (208, 40, 40),
    "GREEN": (40, 160, 60),
    "BLUE": (40, 80, 208),
    "YELLOW": (232, 208, 40),
    "PURPLE": (144, 48, 176),
    "BLACK": (16, 16, 16),
}
_SWATCHES = ((0, 0, 0), *COLORS.values())
_WHITE = (255, 255, 255)
# Colors of the background, button faces, text, borders and accents.
THEMES = (
    ((236, 236, 236), (255, 255, 255), (16, 16, 16), (128, 128, 128), (48, 112, 208)),
    ((216, 228, 240), (248, 252, 255), (16, 24, 56), (96, 120, 152), (208, 88, 32)),
    ((240, 232, 216), (255, 250, 236), (56, 32, 16), (160, 128, 96), (32, 128, 96)),
    ((44, 48, 56), (72, 78, 90), (236, 236, 236), (120, 128, 140), (240, 176, 48)),
)
_BACKGROUNDS = tuple(np.full((SIZE, SIZE, 3), theme[0], np.uint8) for theme in THEMES)


@lru_cache
def _load_font() -> dict[str, np.ndarray]:
    return {
        glyph[0]: np.array([[int(d) >> s & 1 for s in (2, 1, 0)] for d in glyph[1:]])
        for glyph in _GLYPHS.split()
    }


@lru_cache(maxsize=4096)
def text_mask(text: str) -> np.ndarray:
    """Returns the pixel mask of a text, bool [5, 4 * len]; unknown glyphs are blank."""
    mask = np.zeros((5, 4 * len(text)), bool)
    for position, character in enumerate(text):
        glyph = _load_font().get(character)
        if glyph is not None:
            mask[:, 4 * position : 4 * position + 3] = glyph
    return mask


def text_width(text: str) -> int:
    """Returns the width of a text in pixels, without margins."""
    return 4 * len(text) - 1


def _draw_text(
    image: np.ndarray, x: int, y: int, text: str, text_color: tuple[int, int, int]
) -> None:
    region = image[y : y + 5, x:]
    mask = text_mask(text)[: region.shape[0], : region.shape[1]]
    region[: mask.shape[0], : mask.shape[1]][mask] = text_color


def _make_box(
    h: int, w: int, border: tuple[int, int, int], face: tuple[int, int, int]
) -> np.ndarray:
    image = np.full((h, w, 3), border, np.uint8)
    image[1:-1, 1:-1] = face
    return image


@lru_cache(maxsize=2048)
def _render_sprite(
    widget_type: WidgetType,
    w: int,
    h: int,
    text: str,
    value: int | str,
    options: tuple[str, ...],
    offset: int,
    color: int,
    focused: bool,
    theme: int,
) -> np.ndarray:
    """Returns a widget's read-only sprite, uint8 [h, w, 3]."""
    background, face, text_color, border, accent = THEMES[theme]
    edge = accent if focused else border
    middle = (h - 5) // 2
    if widget_type is WidgetType.BUTTON:
        image = _make_box(h, w, edge, _SWATCHES[color] if color else face)
        _draw_text(image, (w - text_width(text)) // 2, middle, text, text_color)
    elif widget_type is WidgetType.PANEL:
        image = _make_box(h, w, text_color, background)
        _draw_text(image, 3, 3, text, text_color)
    elif widget_type is WidgetType.TARGET:
        image = _make_box(h, w, border, background)
        _draw_text(image, (w - text_width(text)) // 2, 2, text, text_color)
    elif widget_type is WidgetType.ITEM:
        image = _make_box(h, w, text_color, accent)
        _draw_text(image, (w - text_width(text)) // 2, middle, text, _WHITE)
    elif widget_type is WidgetType.ICON:
        image = np.full((h, w, 3), background, np.uint8)
        left = w // 2 - 5
        image[0:2, left : left + 5] = edge
        image[2:8, left : left + 11] = edge
        image[3:7, left + 1 : left + 10] = face
        _draw_text(image, (w - text_width(text)) // 2, h - 5, text, text_color)
    elif widget_type is WidgetType.TAB:
        image = _make_box(h, w, border, background if value else face)
        if value:
            image[0] = accent
            image[-1] = background
        _draw_text(image, (w - text_width(text)) // 2, middle, text, text_color)
    elif widget_type is WidgetType.FIELD:
        image = _make_box(h, w, edge, face)
        _draw_text(image, 2, middle, str(value), text_color)
        caret = 2 + 4 * len(str(value))
        if focused and caret < w - 1:
            image[2:-2, caret] = accent
    elif widget_type is WidgetType.MENU:
        image = _make_box(h, w, edge, face)
        selected = options[int(value)] if int(value) >= 0 else "-"
        _draw_text(image, 2, middle, selected, text_color)
        for row in range(3):
            image[middle + 1 + row, w - 7 + row : w - 2 - row] = border
    elif widget_type is WidgetType.LIST:
        image = _make_box(h, w, edge, face)
        _draw_list(image, options, value, offset, theme)
    else:
        image = np.full((h, w, 3), background, np.uint8)
        _draw_frameless(image, widget_type, text, value, focused, theme)
    image.flags.writeable = False
    return image


def _draw_list(
    image: np.ndarray, rows: tuple[str, ...], value: int | str, offset: int, theme: int
) -> None:
    background, _, text_color, border, accent = THEMES[theme]
    height = len(image) - 2
    num_visible = height // ROW
    for row in range(offset, min(offset + num_visible, len(rows))):
        top = 1 + ROW * (row - offset)
        if row == value:
            image[top : top + ROW, 1:-1] = accent
        _draw_text(image, 3, top + 1, rows[row], _WHITE if row == value else text_color)
    if num_visible < len(rows):
        start = 1 + height * offset // len(rows)
        image[1:-1, -4:-1] = background
        image[start : start + height * num_visible // len(rows), -4:-1] = border


def _draw_frameless(
    image: np.ndarray,
    widget_type: WidgetType,
    text: str,
    value: int | str,
    focused: bool,
    theme: int,
) -> None:
    """Draws a slider, label, checkbox or radio button."""
    background, face, text_color, border, accent = THEMES[theme]
    h, w, _ = image.shape
    if widget_type is WidgetType.SLIDER:
        image[h - 5, 2:-2] = border
        knob = stop_x(Widget(widget_type, 0, 0, w, h), int(value))
        image[h - 8 : h - 1, knob - 1 : knob + 2] = accent if focused else text_color
        _draw_text(image, w // 2 - 1, 0, str(value), text_color)
    elif widget_type is WidgetType.LABEL:
        _draw_text(image, 0, (h - 5) // 2, text, text_color)
    else:
        top = (h - 7) // 2
        image[top : top + 7, 0:7] = accent if focused else border
        image[top + 1 : top + 6, 1:6] = face
        if widget_type is WidgetType.RADIO:
            image[top : top + 7 : 6, 0:7:6] = background
        if value:
            image[top + 2 : top + 5, 2:5] = accent
        _draw_text(image, 10, (h - 5) // 2, text, text_color)


def draw_screen(screen: Screen, image: np.ndarray) -> None:
    """Rasterizes the screen into `image`, uint8 [64, 64, 3]."""
    theme = screen.theme
    focus = screen.focus
    image[:] = _BACKGROUNDS[theme]
    for page_index in screen.stack:
        page = screen.pages[page_index]
        if page.loading:
            _draw_text(image, 18, 24, "LOADING", THEMES[theme][2])
            image[34:38, 16 : 48 - 5 * page.loading] = THEMES[theme][4]
            continue
        for w in page.widgets:
            image[w.y : w.y + w.h, w.x : w.x + w.w] = _render_sprite(
                w.type,
                w.w,
                w.h,
                w.text,
                w.value,
                w.options,
                w.offset,
                w.color,
                w is focus,
                theme,
            )
    menu = screen.popup
    if menu is not None:
        top = popup_y(menu)
        height = ROW * len(menu.options)
        image[top : top + height, menu.x : menu.x + menu.w] = _render_sprite(
            WidgetType.LIST,
            menu.w,
            height + 2,
            "",
            menu.value,
            menu.options,
            0,
            0,
            True,
            theme,
        )[1:-1]


def upscale_frame(
    image: np.ndarray, text: str, pointer: tuple[float, float] | None
) -> np.ndarray:
    """Scales a frame up six times for display, to uint8 [432, 384, 3].

    Adds the instruction `text` on top, and a cross at the normalized `pointer`.
    """
    scale = 6
    strip = 48
    large = np.zeros((strip + scale * SIZE, scale * SIZE, 3), np.uint8)
    for row, line in enumerate(textwrap.wrap(text, 46)[:3]):
        mask = text_mask(line).repeat(2, 0).repeat(2, 1)
        top = 4 + 15 * row
        large[top : top + mask.shape[0], 6 : 6 + mask.shape[1]][mask] = _WHITE
    screen = large[strip:]
    screen[:] = image.repeat(scale, 0).repeat(scale, 1)
    if pointer is not None:
        x, y = (min(int(p * SIZE), SIZE - 1) * scale + scale // 2 for p in pointer)
        for color, half in (((0, 0, 0), 2), ((255, 0, 96), 1)):
            screen[max(0, y - half) : y + half, max(0, x - 10) : x + 10] = color
            screen[max(0, y - 10) : y + 10, max(0, x - half) : x + half] = color
    return large


def describe_screen(screen: Screen) -> str:
    """Returns the screen as text, with one line per widget or loading page."""
    lines = []
    for page_index in screen.stack:
        page = screen.pages[page_index]
        if page.loading:
            lines.append(f"loading, {page.loading} more")
            continue
        for w in page.widgets:
            words = [w.type.value, w.text]
            if w.type not in (*STATIC_TYPES, *BUTTON_TYPES):
                value = w.value
                if w.options:
                    value = w.options[int(value)] if int(value) >= 0 else "-"
                words.append(f"= {value}")
            if w.type is WidgetType.LIST:
                words.append(" ".join(w.options[row] for row in visible_rows(w)))
            if w is screen.popup:
                words.append("open: " + " ".join(w.options))
            if w is screen.focus:
                words.append("(focus)")
            if w.color:
                words.append(tuple(COLORS)[w.color - 1])
            lines.append(" ".join(word for word in words if word))
    return "\n".join(lines)
