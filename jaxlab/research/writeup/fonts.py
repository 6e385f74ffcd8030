"""Finds glyphs for the characters that Typst's bundled fonts lack.

They are copied from installed fonts into the paper's folder, so that it compiles alike
on every machine. A character that no font has is printed as its code point.
"""

import io
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import Ref

FOLDER = "paper/fonts"
_BUNDLED = ("DejaVu Sans Mono", "Libertinus", "New Computer Modern", "Last Resort")


def format_code_point(char: str) -> str:
    """Returns what is printed for a character without a glyph."""
    return f"[U+{ord(char):04X}]"


def embed_fonts(workspace: Workspace, text: str) -> tuple[str, list[Ref]]:
    """Stores fonts in the workspace for the characters of `text` that Typst lacks.

    Returns the characters for which no font was found, and references to the new files.
    """
    chars = "".join(
        sorted(c for c in set(text) if not (" " <= c <= "~" or c.isspace()))
    )
    folder = workspace.root / FOLDER
    missing = _find_missing(chars, folder)
    first = len(workspace.files(FOLDER))
    refs = [
        workspace.write_bytes(f"{FOLDER}/{i}.otf", body)
        for i, body in enumerate(_subset_fonts(missing) if missing else (), first)
    ]
    return _find_missing(missing, folder) if refs else missing, refs


def _find_missing(chars: str, folder: Path) -> str:
    """Returns the `chars` for which Typst has no glyph, with the fonts in `folder`.

    Each character is drawn on its own page. It has no glyph if that page equals the
    page of U+FDD0, a code point that is no character.
    """
    if not chars:
        return ""
    import typst

    pages = "#pagebreak()".join(f'#"\\u{{{ord(c):x}}}"' for c in "\ufdd0" + chars)
    source = f"#set page(width: 2em, height: 2em, margin: 0pt)\n{pages}".encode()
    paths: Any = [str(folder)]
    images = typst.compile(
        source, format="svg", font_paths=paths, ignore_system_fonts=True
    )
    assert isinstance(images, list)
    return "".join(c for c, x in zip(chars, images[1:], strict=True) if x == images[0])


def _subset_fonts(chars: str) -> Iterator[bytes]:
    """Yields subsets of installed fonts that together cover what they can."""
    from fontTools import subset, ttLib
    from matplotlib import font_manager

    logging.getLogger("fontTools.subset").setLevel(logging.ERROR)  # dropped tables
    fonts = font_manager.fontManager.ttflist
    wanted = set(map(ord, chars))
    for entry in sorted(fonts, key=lambda font: font.fname):
        regular = entry.style == entry.stretch == "normal" and entry.weight == 400
        if not wanted or not regular or entry.name.startswith(_BUNDLED):
            continue
        try:
            body = io.BytesIO(Path(entry.fname).read_bytes())
            font = ttLib.TTFont(body, fontNumber=0, recalcTimestamp=False)
            if covered := wanted & set(font.getBestCmap() or ()):
                subsetter = subset.Subsetter()
                out = io.BytesIO()
                subsetter.populate(unicodes=covered)
                subsetter.subset(font)
                font.save(out)
                wanted -= covered
                yield out.getvalue()
        except OSError, ttLib.TTLibError:
            continue  # removed since matplotlib listed it, or corrupt
