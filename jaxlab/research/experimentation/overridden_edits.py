"""Finds edits of a default that a program's field overrides on the command line.

Editing `lr: 0.001` in a config changes nothing while every run receives `lr=0.001`.
"""

import re
from collections.abc import Iterable

_LITERAL = r"""(["'\d.\[-]|true\b|false\b)"""


def find_overridden(
    fields: Iterable[str], lines: Iterable[tuple[str, str]]
) -> dict[str, str]:
    """Returns the file in which each field's default seems edited.

    `lines` has the file and text of each changed line, which starts with + or -.
    """
    added = sorted((file, text) for file, text in lines if text.startswith("+"))
    files = {}
    for field in fields:
        leaf = re.split(r"[./]", field.lstrip("+~"))[-1]
        name = "[-_]".join(map(re.escape, re.split("[-_]", leaf)))
        assignment = (
            rf"""^\+\s*["']?([\w.]*\.)?{name}["']?\s*(:\s*\w+\s*)?[:=]\s*{_LITERAL}"""
        )
        declaration = rf"""["'](--)?{name}["'].*(default\s*=|,\s*[\d.]+\s*,)"""
        for file, text in added:
            if re.search(f"{assignment}|{declaration}", text, re.IGNORECASE):
                files.setdefault(field, file)
    return files
