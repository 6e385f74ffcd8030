"""Builds the arguments of a program's commands from its fields.

A command is a list of words. A placeholder, `{NAME}`, stands for a field, the seed or
the run's folder; a value replaces it within its word, and is never split or expanded.
"""

import re
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from jaxlab.research.experimentation.switches import Switch

DEFAULT_FLAGS = "--{name} {value}"
FIELD_NAME = re.compile(r"[+~]{0,2}[A-Za-z_][\w./@-]*")
"""A flag's name, or a key of Hydra's overrides such as `+trainer.max_steps`."""
PLACEHOLDER = re.compile(r"\{([+~]{0,2}[\w./@-]+)\}")
SAFE_STRING = re.compile(r"[\w.,:=+-]*", re.ASCII)
"""A string that has no shell syntax, and is not a path."""
SHELL_OPERATORS = {"&&", "||", "|", ">", ">>", "<", "2>&1"}
_PLAIN_WORD = re.compile(r"[\w.,:=+~/@{}-]*")
_SCRIPT_FLAG = re.compile(r"-\w*[ce]|--command|--eval|--wrap")
_NEGATIVE_NUMBER = re.compile(r"-\d+|-\d*\.\d+")


def split_command(command: str | Sequence[object]) -> list[str]:
    """Returns the words of a command, which is a line or a list."""
    if isinstance(command, str):  # text that is pasted from a page has no-break spaces
        return shlex.split(command.replace("\xa0", " "))
    return [*map(str, command)]


def list_placeholders(words: Iterable[str]) -> set[str]:
    """Returns the names between braces in a command."""
    return {name for word in words for name in PLACEHOLDER.findall(word)}


def format_value(value: object) -> str:
    """Returns a field's value as a program receives it."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def append_flags(
    words: Sequence[str],
    values: Mapping[str, object],
    flags: str,
    switches: Collection[str],
) -> list[str]:
    """Returns a command with an argument for each value that has no placeholder."""
    used = list_placeholders(words)
    command = list(words)
    for name, value in values.items():
        if name in used:
            continue
        # As a word of its own, argparse would reject a value such as -1e-05.
        text = format_value(value)
        is_like_flag = text.startswith("-") and not _NEGATIVE_NUMBER.fullmatch(text)
        form = flags
        if name in switches:
            form = "{value}"
        elif flags == DEFAULT_FLAGS and is_like_flag:
            form = "--{name}={value}"
        for word in shlex.split(form):
            word = word.replace("{name}", name)
            command.append(word.replace("{value}", f"{{{name}}}"))
    return command


def set_switches(
    words: Sequence[str], values: Mapping[str, object], switches: Mapping[str, Switch]
) -> list[str]:
    """Replaces each word that is a switch's placeholder by its arguments, if any."""
    arguments = {
        f"{{{name}}}": switch["on" if values[name] else "off"]
        for name, switch in switches.items()
    }
    return [part for word in words for part in arguments.get(word, [word])]


def fill_word(
    word: str, values: Mapping[str, str], quote: Callable[[str], str] = str
) -> str:
    """Replaces each placeholder `{NAME}` in a command's word by `values[NAME]`.

    `quote` is applied to the text around the placeholders, and not to the values.
    Braces around a name that is not in `values`, as in Hydra's `${paths.root}`, are
    ordinary text.
    """
    parts = []
    start = 0
    for match in PLACEHOLDER.finditer(word):
        if match[1] not in values:
            continue
        if match.start() > start:
            parts.append(quote(word[start : match.start()]))
        parts.append(values[match[1]])
        start = match.end()
    if start < len(word) or not parts:
        parts.append(quote(word[start:]))
    return "".join(parts)


def is_plain(text: str) -> bool:
    """Returns whether text is one word to a shell, such as `org/model`."""
    return bool(SAFE_STRING.fullmatch(text.replace("/", "")))


def is_in_script(name: str, words: Sequence[str]) -> bool:
    """Returns whether a placeholder may be part of code, as in `sh -c "fit {x}"`."""
    for previous, word in zip(["", *words], words, strict=False):
        is_script = _SCRIPT_FLAG.fullmatch(previous) or not _PLAIN_WORD.fullmatch(word)
        if is_script and f"{{{name}}}" in word:
            return True
    return False
