"""Derives a verb's command line from its signature and docstring."""

import argparse
import inspect
import json
import math
import sys
import typing
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import docstring_parser  # tyro's own docstring parser

from jaxlab.research.baseline import list_text_fields
from jaxlab.system.files import normalize_path
from jaxlab.system.flags import ArgumentParser
from jaxlab.system.flags.dicts import parse_value
from jaxlab.system.parsing import decode_text


def _parse_setting(text: str) -> tuple[str, str]:
    name, equals, word = text.partition("=")
    if not equals or not name:
        raise argparse.ArgumentTypeError(f"{text!r} is not FIELD=VALUE")
    return name, word


def _convert_settings(arguments: dict[str, Any]) -> dict[str, Any]:
    """Returns the settings' values; those of a program's text fields stay as typed."""
    texts = list_text_fields(arguments["workspace"], arguments.get("config", ""))
    settings = {}
    for name, word in arguments["settings"].items():
        value = parse_value(word)
        # Settings are stored as JSON, which has no inf or nan.
        is_storable = not isinstance(value, float) or math.isfinite(value)
        settings[name] = value if is_storable and name not in texts else word
    return settings


def _read_file(path: str) -> str:
    try:
        if path == "-":
            return sys.stdin.read()
        return decode_text(normalize_path(path).read_bytes(), "strict")
    except UnicodeDecodeError:
        message = f"{path} is not UTF-8; save it in that encoding"
        raise argparse.ArgumentTypeError(message) from None
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot read {path}: {error}") from None


def _parse_script(text: str) -> tuple[str, str]:
    return Path(text).stem, _read_file(text)


_MANY = {"nargs": "+", "action": "extend"}
_SPECIAL: dict[str, dict[str, Any]] = {
    "settings": {"type": _parse_setting, "metavar": "FIELD=VALUE", **_MANY},
    "scripts": {"type": _parse_script, "metavar": "FILE.py", **_MANY},
    "selectors": {"type": json.loads, "metavar": "JSON", **_MANY},
    "past": {"metavar": "WORKSPACE", **_MANY},
    "pass_env": {"metavar": "NAME", **_MANY},
    "markdown": {"type": _read_file, "metavar": "FILE.md"},
    "bibtex": {"type": _read_file, "metavar": "FILE.bib"},
    "tree": {"action": argparse.BooleanOptionalAction},
}


def parse_arguments(
    verb: Callable[..., Any], argv: Sequence[str], prog: str
) -> dict[str, Any]:
    """Returns the keyword arguments that `argv` gives, or raises `ConfigError`."""
    doc = docstring_parser.parse(inspect.getdoc(verb) or "")
    helps = {p.arg_name: (p.description or "").replace("%", "%%") for p in doc.params}
    parser = ArgumentParser(
        prog=prog, description=doc.description, error_suffix=f"; see {prog} --help"
    )
    for name, parameter in inspect.signature(verb).parameters.items():
        kind, *_ = typing.get_args(parameter.annotation) or [parameter.annotation]
        options = {"help": helps[name], **_SPECIAL.get(name, {"type": kind})}
        default = parameter.default
        if default is not parameter.empty and default and name != "tree":
            options["help"] += f" (default: {default})"
        if name == "config" or default is parameter.empty:
            nargs: Any = None if default is parameter.empty else "?"
            parser.add_argument(name, nargs=nargs, **options)
        else:
            aliases = ["--set"] if name == "settings" else []
            parser.add_argument(f"--{name.replace('_', '-')}", *aliases, **options)
    if verb.__name__ in ("compare", "verify"):
        formats = parser.add_mutually_exclusive_group()
        formats.add_argument("--json", action="store_true", help="always print JSON")
        if verb.__name__ == "compare":
            summary = "print a summary in Markdown, for a pull request"
            formats.add_argument("--markdown", action="store_true", help=summary)
    parsed = vars(parser.parse_intermixed_args(argv))
    convert = {"settings": dict, "scripts": dict, "past": tuple, "pass_env": tuple}
    arguments = {
        name: convert[name](value) if name in convert else value
        for name, value in parsed.items()
        if value is not None
    }
    if "settings" in arguments:
        arguments["settings"] = _convert_settings(arguments)
    return arguments
