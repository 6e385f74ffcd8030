"""Extracts code blocks and shell commands from Markdown."""

import re

FENCE = re.compile(r"^(?P<indent> *)```(?P<info>.*)$")


def blocks(text: str) -> list[tuple[str, int, str]]:
    """Returns the fenced blocks as (info string, number of its first line, code)."""
    result, start, info, indent = [], None, "", ""
    lines = text.splitlines()
    for number, line in enumerate(lines):
        fence = FENCE.match(line)
        if fence and start is None:
            start, info, indent = number + 1, fence["info"].strip(), fence["indent"]
        elif fence and not fence["info"].strip():
            code = [row.removeprefix(indent) for row in lines[start:number]]
            result.append((info, start + 1, "\n".join(code)))
            start = None
    assert start is None, f"the block of line {start} does not end"
    return result


def commands(text: str) -> list[tuple[int, str]]:
    """Returns (line number, command) of a page's bash blocks, continuations joined."""
    result = []
    for info, first, code in blocks(text):
        if info.split()[:1] == ["bash"]:
            joined = code.replace("\\\n", " ")
            result += [(first, line.strip()) for line in joined.splitlines()]
    return result


def join_python_blocks(text: str) -> str:
    """Joins a page's python blocks, each line keeping its number in the page."""
    source_lines = [""] * len(text.splitlines())
    for info, first, code in blocks(text):
        if info == "python":
            lines = code.splitlines()
            source_lines[first - 1 : first - 1 + len(lines)] = lines
    return "\n".join(source_lines)
