"""Parses command-line flags into dataclasses, with tyro."""

import argparse
import contextlib
import dataclasses
import io
import sys
import typing
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn

from jaxlab.errors import ConfigError
from jaxlab.system.flags.dicts import apply_dict_flags


class ArgumentParser(argparse.ArgumentParser):
    """A parser for options that are no dataclass, whose usage errors take one line."""

    def __init__(self, error_suffix: str = "", **options: Any) -> None:
        """Takes the end of every error message, and argparse's options."""
        super().__init__(allow_abbrev=False, **options)
        self._error_suffix = error_suffix

    def error(self, message: str) -> NoReturn:
        """Raises a ConfigError instead of exiting."""
        raise ConfigError(message + self._error_suffix)


def program_name(command: str) -> str:
    """Returns the program's name as typed: `jaxlab train` or `scripts/train.py`."""
    path = Path(sys.argv[0])
    script = path.suffix == ".py" and path.parent.name == "scripts"
    return f"scripts/{path.name}" if script else f"jaxlab {command}"


def parse_options(
    cls: type, arguments: Sequence[str], prog: str, default: object = None
) -> Any:
    """Parses command-line flags into a dataclass.

    A boolean is set by `--flag` and `--no-flag`, or by a value: `--flag true`.

    Args:
        cls: the dataclass, whose field docstrings are the help.
        arguments: the command-line arguments.
        prog: the program's name in messages.
        default: an instance with the default values; None: the dataclass's own.

    Raises:
        ConfigError: a usage error, in one line with the closest valid flag.
    """
    import tyro

    defaults: dict[str, Any] = {}
    if default is not None:
        default, arguments = apply_dict_flags(default, arguments)
        defaults["default"] = default
    if {"-h", "--help"} & {*arguments}:
        unwrap_help(cls if default is None else default)
    errors = io.StringIO()
    try:
        with contextlib.redirect_stderr(errors):
            return tyro.cli(
                tyro.conf.AvoidSubcommands[cls],
                args=_expand_booleans(arguments, cls if default is None else default),
                prog=prog,
                **defaults,
            )
    except SystemExit as exit_error:
        if not exit_error.code:
            raise
        raise ConfigError(_condense_error(errors.getvalue())) from None


def take_option(arguments: Sequence[str], flag: str) -> tuple[str | None, list[str]]:
    """Returns the last value of `flag VALUE` or `flag=VALUE`, and the other arguments.

    Raises:
        ConfigError: the flag has no value.
    """
    value = None
    others = []
    pending = iter(arguments)
    for argument in pending:
        name, equals, attached = argument.partition("=")
        if name != flag:
            others.append(argument)
            continue
        value = attached if equals else next(pending, "")
        if not value or value.startswith("-"):
            raise ConfigError(f"{flag} needs a value; see --help")
    return value, others


def _boolean_flags(options: Any, prefix: str = "") -> Iterator[tuple[str, bool]]:
    """Yields each boolean field's flag, and whether the field may also be None."""
    hints = typing.get_type_hints(
        options if isinstance(options, type) else type(options)
    )
    for field in dataclasses.fields(options):
        name = prefix + field.name.replace("_", "-")
        hint = hints[field.name]
        inner = getattr(options, field.name, field.default_factory)
        if hint in (bool, bool | None):
            yield f"--{name}", hint is not bool
        elif dataclasses.is_dataclass(inner):
            yield from _boolean_flags(inner, f"{name}.")


def _expand_booleans(arguments: Sequence[str], options: object) -> list[str]:
    """Rewrites `--flag true` and `--flag=false`, in any case, to tyro's spelling."""
    values = {"true", "false"}
    if not any(x.rpartition("=")[2].lower() in values for x in arguments):
        return list(arguments)
    optional = dict(_boolean_flags(options))
    expanded = []
    pending = list(arguments)
    while pending:
        argument = pending.pop(0)
        flag, equals, value = argument.partition("=")
        flag = flag.replace("_", "-")
        value = (value if equals else "".join(pending[:1])).lower()
        if flag not in optional or value not in values:
            expanded.append(argument)
            continue
        if not equals:
            pending.pop(0)
        if optional[flag]:
            expanded += [flag, value.capitalize()]
        else:
            parent, dot, leaf = flag[2:].rpartition(".")
            expanded.append(flag if value == "true" else f"--{parent}{dot}no-{leaf}")
    return expanded


def unwrap_help(options: Any) -> None:
    """Joins the lines of each field's help, recursively, so that tyro can wrap it."""
    import docstring_parser  # tyro's own docstring parser

    cls = options if isinstance(options, type) else type(options)
    for parent in reversed(cls.__mro__[:-1]):
        for param in docstring_parser.parse_from_object(parent).params:
            field = getattr(cls, "__dataclass_fields__", {}).get(param.arg_name)
            if field is not None and param.description:
                help_text = " ".join(param.description.split())
                field.metadata = {**field.metadata, "help": help_text}
    for field in dataclasses.fields(cls):
        inner = getattr(options, field.name, field.default_factory)
        if dataclasses.is_dataclass(inner):
            unwrap_help(inner)


def _condense_error(box: str) -> str:
    """Condenses tyro's boxed error to one line: its first section and best hint."""
    sections: list[list[str]] = [[]]
    for row in box.splitlines()[1:-1]:
        row = row.strip(" │|")  # the box is ASCII in an ASCII locale
        if set(row) <= {"─", "-"}:
            sections.append([])
        else:
            sections[-1].append(row)
    sections = [section for section in sections if section]
    text = " ".join(sections[0])
    hint = next((s for s in sections[1:] if s[0].startswith("Perhaps")), None)
    return text + (f"; perhaps you meant {hint[1].split()[0]}" if hint else "")
