"""The `look` tool, which shows agents the paper's pages and figures as images.

The journal refers to an image by the hash of a base64 blob. A text-only model receives
a note instead. Images use many tokens, so compaction drops them first.
"""

import base64
import io
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeGuard

from jaxlab.research.pdf import open_document
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import ToolError

if TYPE_CHECKING:
    from pydantic_ai.messages import BinaryContent

MAX_SIDE_PIXELS = 1240
"""Longer side of an image: 8 pt text is legible, and no provider downscales it."""
PIXELS_PER_TOKEN = 750
CHARS_PER_TOKEN = 3
"""Characters that an image token counts as; typical of text that is half JSON."""


@tool("pure")
def look(context: Context, path: str = "paper/paper.pdf", page: int = 1) -> Result:
    """Returns a PDF page or a figure as an image, to check layout and legibility.

    Args:
        path: a PDF or PNG file in the workspace, or figures/NAME.
        page: page number, from 1.
    """
    workspace = context.workspace
    if path.startswith("figures/") and not path.endswith(".png"):
        path = f"{path.removesuffix('.svg').removesuffix('.pdf')}.pdf"
    body = workspace.read_bytes(path)
    if path.endswith(".png"):
        png = body
        pages = 1
        _png_size(png)  # raises unless it is a PNG
    else:
        png, pages = render_page(body, page)
    blob = workspace.put_blob(base64.b64encode(png).decode())
    caption = f"{path}, page {page} of {pages}" if pages > 1 else path
    return Result({"shows": caption, "image": blob.sha256}, (blob,))


def render_page(pdf: bytes, page: int) -> tuple[bytes, int]:
    """Returns a 1-based page as PNG and the page count, or raises `ToolError`."""
    with open_document(pdf) as document:
        if not 0 < page <= len(document):
            raise ToolError(f"there is no page {page}, but 1 to {len(document)}")
        pdf_page = document[page - 1]
        scale = MAX_SIDE_PIXELS / max(pdf_page.get_size())
        out = io.BytesIO()
        pdf_page.render(scale=scale).to_pil().save(out, "PNG")
        return out.getvalue(), len(document)


def load_image(
    result: object, read_blob: Callable[[str], str]
) -> "BinaryContent | None":
    """Loads the image that a tool result refers to, if any."""
    if not is_image(result):
        return None
    from pydantic_ai.messages import BinaryContent

    data = base64.b64decode(read_blob(result["image"]))
    return BinaryContent(data, media_type="image/png")


def is_image(result: object) -> TypeGuard[dict[str, str]]:
    """Returns whether a tool result refers to an image."""
    return isinstance(result, dict) and set(result) == {"shows", "image"}


def equivalent_characters(content: "BinaryContent") -> int:
    """Returns the number of characters that use as many tokens as the image."""
    width, height = _png_size(content.data)
    return CHARS_PER_TOKEN * width * height // PIXELS_PER_TOKEN


def _png_size(png: bytes) -> tuple[int, int]:
    if png[:8] != b"\x89PNG\r\n\x1a\n" or len(png) < 24:
        raise ToolError("that is no PNG image")
    width, height = struct.unpack(">II", png[16:24])
    return width, height


TOOLS = (look,)
