"""A mkdocs hook that makes the README the manual's home page."""

import re
from pathlib import Path

from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
RELATIVE_LINK = re.compile(r"\[([^\]]+)\]\((?!https:|#)([^)]+)\)")


def rewrite_link(link: re.Match[str]) -> str:
    """Makes a link relative to docs/, or plain text if the site lacks its target."""
    text, target = link.groups()
    if target.startswith("docs/") and not (ROOT / target).is_dir():
        return f"[{text}]({target.removeprefix('docs/')})"
    return text


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Replaces index.md by the README."""
    if page.file.src_uri != "index.md":
        return markdown
    return RELATIVE_LINK.sub(rewrite_link, (ROOT / "README.md").read_text())
