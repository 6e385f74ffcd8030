"""Desktop task generators; each maps an RNG to a `Scene`, and its name is its id."""

import gzip
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random
from typing import NamedTuple
from xml.etree import ElementTree

from jaxlab.errors import suggest_name
from jaxlab.rl.envs.api import KEYS, Action, Kind
from jaxlab.rl.envs.base import TOKEN_IDS

Plan = tuple[Action, ...]
Files = Mapping[str, str | None]
"""The text of each non-hidden file by path; None for a folder."""
# The Debian package of each application.
PROGRAMS = {name: name for name in ("l3afpad", "xterm", "gnumeric", "xfe")}
STEP_LIMIT = 40
_MAX_FILE_BYTES = 1 << 20
_WORDS: tuple[str, ...] = tuple("oak elm fir ash yew bay box fig ivy tea".split())
_TERMINAL = "xterm -fa Monospace -fs 12"


class Scene(NamedTuple):
    """A task: a command, its files, an instruction, a check and the expert's plan."""

    command: str
    files: Files
    text: str
    solved: Callable[[Files], bool]
    plan: Plan


def read_files(folder: Path) -> dict[str, str | None]:
    """Reads a folder recursively as `Files`, dropping each file's final newline."""
    files: dict[str, str | None] = {}
    walk = os.walk(folder)
    paths = [Path(parent, x) for parent, dirs, names in walk for x in dirs + names]
    for path in sorted(paths):
        name = path.relative_to(folder)
        if any(part.startswith(".") for part in name.parts):
            continue
        if path.is_dir():
            files[str(name)] = None
        elif path.is_file():
            files[str(name)] = _read_text(path).removesuffix("\n")
    return files


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            is_gzip = file.read(2) == b"\x1f\x8b"
        with (gzip.open if is_gzip else open)(path, "rb") as file:
            return file.read(_MAX_FILE_BYTES).decode(errors="replace")
    except OSError, EOFError:  # partly written, or deleted
        return ""


def sample_scene(task: str, seed: int) -> Scene:
    """Samples a task's scene for a seed; raises ValueError if the task is unknown."""
    if task not in DESKTOP_TASKS:
        all_tasks = "; there are " + ", ".join(DESKTOP_TASKS)
        hint = suggest_name(task, DESKTOP_TASKS) or all_tasks
        raise ValueError(f"no task {task!r} in jaxlab/Desktop-v0{hint}")
    return DESKTOP_TASKS[task](Random(f"{task}/{seed}"))


def _press_key(name: str, times: int = 1) -> Plan:
    return (Action(Kind.KEY, key=KEYS.index(name)),) * times


def _type_text(text: str) -> Plan:
    return tuple(Action(Kind.TYPE, token=TOKEN_IDS[letter]) for letter in text)


def _type_field(number: int) -> Plan:
    return (Action(Kind.TYPE_FIELD, field=number),)


def _select_menu(entry: int) -> Plan:
    """Returns the actions that select an entry (1-based) of the first menu."""
    open_menu = Action(Kind.CLICK, (0.03, 0.025))
    return open_menu, *_press_key("DOWN", entry), *_press_key("ENTER")


def _finish() -> Plan:
    return (Action(Kind.DONE),)


def _editor_scene(lines: list[str], goal: list[str], text: str, *plan: Plan) -> Scene:
    end = {"notes.txt": "\n".join(goal)}
    return Scene(
        "l3afpad notes.txt",
        {"notes.txt": "\n".join(lines) + "\n"},
        f"{text}, and save the file.",
        lambda files: files == end,
        (*(action for part in plan for action in part), *_select_menu(3), *_finish()),
    )


def editor_add(rng: Random) -> Scene:
    """Samples a task: insert a line at the top."""
    new, *lines = rng.sample(_WORDS, 5)
    text = f'Write "{new}" on a new line above the others'
    plan = _type_field(0), _press_key("ENTER")
    return _editor_scene(lines, [new, *lines], text, *plan)


def editor_replace(rng: Random) -> Scene:
    """Samples a task: replace a word."""
    new, *lines = rng.sample(_WORDS, 5)
    row = rng.randrange(4)
    expected = [*lines[:row], new, *lines[row + 1 :]]
    text = f'Replace "{lines[row]}" by "{new}"'
    move = _press_key("DOWN", row) + _press_key("RIGHT", 3)
    plan = move, _press_key("BACKSPACE", 3), _type_field(1)
    return _editor_scene(lines, expected, text, *plan)


def editor_delete(rng: Random) -> Scene:
    """Samples a task: delete a line."""
    lines = rng.sample(_WORDS, 5)
    row = rng.randrange(1, 5)
    text = f'Delete the line "{lines[row]}"'
    move = _press_key("DOWN", row) + _press_key("RIGHT", 3)
    rest = lines[:row] + lines[row + 1 :]
    return _editor_scene(lines, rest, text, move, _press_key("BACKSPACE", 4))


def _sample_files(rng: Random) -> tuple[list[str], dict[str, str | None]]:
    """Returns two unused names, and the initial files."""
    names = rng.sample(_WORDS, 6)
    existing = sorted(f"{name}.txt" for name in names[2:])
    return names[:2], {name: rng.choice(_WORDS) for name in existing}


def _terminal_scene(start: Files, end: Files, text: str, *plan: Plan) -> Scene:
    actions = *(a for part in plan for a in part), *_press_key("ENTER"), *_finish()
    return Scene(_TERMINAL, start, text, lambda files: files == end, actions)


def _file_manager_scene(start: Files, end: Files, text: str, *plan: Plan) -> Scene:
    actions = *(action for part in plan for action in part), *_finish()
    return Scene("xfe", start, text, lambda files: files == end, actions)


def terminal_folder(rng: Random) -> Scene:
    """Samples a task: create a folder in the terminal."""
    (new, _), files = _sample_files(rng)
    plan = _type_text("mkdir "), _type_field(0)
    return _terminal_scene(files, files | {new: None}, f'Make a folder "{new}".', *plan)


def terminal_rename(rng: Random) -> Scene:
    """Samples a task: rename a file in the terminal."""
    start, end, text, _ = _sample_rename(rng)
    plan = _type_text("mv "), _type_field(0), _type_text(" "), _type_field(1)
    return _terminal_scene(start, end, text, *plan)


def terminal_delete(rng: Random) -> Scene:
    """Samples a task: delete a file in the terminal."""
    start, end, text, _ = _sample_delete(rng)
    return _terminal_scene(start, end, text, _type_text("rm "), _type_field(0))


def terminal_find(rng: Random) -> Scene:
    """Samples a task: find a file by its content."""
    (new, _), files = _sample_files(rng)
    words = rng.sample(_WORDS, len(files))
    files = dict(zip(files, words, strict=True))
    match = rng.choice(list(files))
    word = files[match]
    text = f'Write the name of the file with the word "{word}" into the file "{new}".'
    plan = _type_text("grep -l "), _type_field(0), _type_text(" * > "), _type_field(1)
    return _terminal_scene(files, files | {new: match}, text, *plan)


def files_folder(rng: Random) -> Scene:
    """Samples a task: create a folder in the file manager."""
    (new, _), files = _sample_files(rng)
    end = files | {new: None}
    plan = _select_menu(2), _type_field(0), _press_key("ENTER")
    return _file_manager_scene(files, end, f'Make a folder "{new}".', *plan)


def files_rename(rng: Random) -> Scene:
    """Samples a task: rename a file in the file manager."""
    start, end, text, row = _sample_rename(rng)
    stem = _type_text(text.split('"')[3].removesuffix(".txt"))  # xfe keeps the suffix
    plan = _press_key("DOWN", row + 2), _select_menu(7), stem, _press_key("ENTER")
    return _file_manager_scene(start, end, text, *plan)


def files_delete(rng: Random) -> Scene:
    """Samples a task: delete a file in the file manager."""
    start, end, text, row = _sample_delete(rng)
    select = _press_key("DOWN", row + 2)
    plan = select, _select_menu(11), _press_key("TAB"), _press_key("ENTER")
    return _file_manager_scene(start, end, text, *plan)


def _sample_rename(rng: Random) -> tuple[Files, Files, str, int]:
    """Returns the initial and final files, the instruction, and the file's row."""
    (new, _), files = _sample_files(rng)
    old = rng.choice(list(files))
    new = f"{new}.txt"
    end = {(new if name == old else name): text for name, text in files.items()}
    text = f'Rename the file "{old}" to "{new}".'
    return files, end, text, list(files).index(old)


def _sample_delete(rng: Random) -> tuple[Files, Files, str, int]:
    _, files = _sample_files(rng)
    old = rng.choice(list(files))
    end = {name: text for name, text in files.items() if name != old}
    return files, end, f'Delete the file "{old}".', list(files).index(old)


Cells = dict[tuple[int, int], str]
"""The text of each cell, by 0-based (row, column)."""
_XMLNS = "http://www.gnumeric.org/v10.dtd"


def write_sheet(cells: Cells) -> str:
    """Serializes cells as a Gnumeric workbook with one sheet."""
    kinds = {True: 40, False: 60}  # Gnumeric's value types: number, string
    cells_xml = "".join(
        f'<g:Cell Row="{row}" Col="{column}" ValueType="{kinds[text.isdigit()]}">'
        f"{text}</g:Cell>"
        for (row, column), text in cells.items()
    )
    return (
        f'<?xml version="1.0"?><g:Workbook xmlns:g="{_XMLNS}"><g:Sheets><g:Sheet>'
        "<g:Name>Prices</g:Name><g:MaxCol>1</g:MaxCol><g:MaxRow>9</g:MaxRow>"
        f"<g:Cells>{cells_xml}</g:Cells></g:Sheet></g:Sheets></g:Workbook>"
    )


def read_sheet(text: str | None) -> Cells:
    """Parses the cells of a workbook's first sheet; empty if it is invalid."""
    try:
        sheet = ElementTree.fromstring(text or "").find(f".//{{{_XMLNS}}}Cells")
    except ElementTree.ParseError:
        return {}
    return {
        (int(cell.get("Row", -1)), int(cell.get("Col", -1))): cell.text or ""
        for cell in (() if sheet is None else sheet)
    }


def _sheet_scene(
    cells: Cells,
    target: tuple[int, int],
    is_correct: Callable[[str], bool],
    text: str,
    *plan: Plan,
) -> Scene:
    """Returns a scene in which one cell must be set and all others left unchanged."""

    def solved(files: Files) -> bool:
        actual = read_sheet(files.get("prices.gnumeric"))
        value = actual.pop(target, "")
        rest = {cell: text for cell, text in cells.items() if cell != target}
        return is_correct(value) and actual == rest

    move = _press_key("DOWN", target[0]) + _press_key("RIGHT", target[1])
    actions = (action for part in plan for action in part)
    save = Action(Kind.CLICK, (0.15, 0.09))
    return Scene(
        "gnumeric --no-splash prices.gnumeric",
        {"prices.gnumeric": write_sheet(cells)},
        f"{text}, and save the file.",
        solved,
        (*move, *actions, *_press_key("ENTER"), save, *_finish()),
    )


def _sample_prices(rng: Random) -> tuple[Cells, list[str]]:
    names = rng.sample(_WORDS, 4)
    cells = {(row, 0): name for row, name in enumerate(names)}
    return cells | {(row, 1): str(rng.randrange(10, 99)) for row in range(4)}, names


def sheet_enter(rng: Random) -> Scene:
    """Samples a task: fill an empty cell."""
    cells, _ = _sample_prices(rng)
    target = rng.randrange(6), rng.randrange(2, 4)
    value = str(rng.randrange(100, 999))
    text = f'Enter "{value}" in the cell {"ABCD"[target[1]]}{target[0] + 1}'
    return _sheet_scene(cells, target, value.__eq__, text, _type_field(0))


def sheet_change(rng: Random) -> Scene:
    """Samples a task: change a price."""
    cells, names = _sample_prices(rng)
    row = rng.randrange(4)
    value = str(rng.randrange(100, 999))
    text = f'Change the price of "{names[row]}" to "{value}"'
    return _sheet_scene(cells, (row, 1), value.__eq__, text, _type_field(1))


def sheet_sum(rng: Random) -> Scene:
    """Samples a task: sum the prices, as a formula or as a number."""
    cells, _ = _sample_prices(rng)
    total = sum(int(text) for (_, column), text in cells.items() if column)
    accepted = {str(total), "=SUM(B1:B4)", "=B1+B2+B3+B4"}

    def is_correct(value: str) -> bool:
        return re.sub(r"[\s$]", "", value).upper() in accepted

    text = "Enter the sum of the four prices in the cell B5"
    return _sheet_scene(cells, (4, 1), is_correct, text, _type_text("=sum(b1:b4)"))


DESKTOP_TASKS: dict[str, Callable[[Random], Scene]] = {
    task.__name__.replace("_", "-"): task
    for task in (
        *(editor_add, editor_replace, editor_delete),
        *(terminal_folder, terminal_rename, terminal_delete, terminal_find),
        *(files_folder, files_rename, files_delete),
        *(sheet_enter, sheet_change, sheet_sum),
    )
}
"""The task generators of `DesktopEnv`, by task id."""
