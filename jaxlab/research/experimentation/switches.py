"""Finds the on/off flags that a Python program declares, without running it.

Such a flag takes no value. `--augment false` is an error to argparse and click, and
turns the option on under absl or with `type=bool`.
"""

import ast
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

Switch = dict[str, list[str]]
"""The arguments that turn an option "on", and those that turn it "off"."""
_BARE_ACTIONS = "store_true", "store_false", "store_const"


def find_switches(files: Iterable[Path], names: Collection[str]) -> dict[str, Switch]:
    """Returns the switches among `names`; a name's first declaration decides."""
    declared: dict[str, Switch | None] = {}
    for file in files:
        if declared.keys() >= set(names):
            break
        for call in _iter_calls(file, names):
            for name, switch in _read_declaration(call):
                declared.setdefault(name, switch)
    return {name: switch for name in names if (switch := declared.get(name))}


def _iter_calls(file: Path, names: Collection[str]) -> Iterator[ast.Call]:
    try:
        source = file.read_bytes()
        if not any(name.encode() in source for name in names):
            return
        module = ast.parse(source)
    except OSError, SyntaxError, ValueError:  # a run that needs the file will fail
        return
    yield from (node for node in ast.walk(module) if isinstance(node, ast.Call))


def _read_declaration(call: ast.Call) -> Iterator[tuple[str, Switch | None]]:
    """Yields each name that a call declares; with None if its flag takes a value."""
    function = _last_name(call.func)
    texts = [
        argument.value
        for argument in call.args
        if isinstance(argument, ast.Constant) and isinstance(argument.value, str)
    ]
    if function in ("DEFINE_bool", "DEFINE_boolean") and texts:
        yield texts[0], {"on": [f"--{texts[0]}"], "off": [f"--no{texts[0]}"]}
    if function not in ("add_argument", "option"):
        return
    keywords = {keyword.arg: _last_name(keyword.value) for keyword in call.keywords}
    for text in texts:
        if not text.startswith("--"):
            continue
        flag, _, opposite = (part.strip() for part in text.partition("/"))
        name = flag.removeprefix("--")
        if opposite:
            yield name, {"on": [flag], "off": [opposite]}
        elif keywords.get("action") == "BooleanOptionalAction":
            yield name, {"on": [flag], "off": [f"--no-{name}"]}
        elif (
            keywords.get("action") in _BARE_ACTIONS or keywords.get("is_flag") == "True"
        ):
            yield name, {"on": [flag], "off": []}
        elif function == "add_argument" and keywords.get("type") == "bool":
            yield name, {"on": [flag, "true"], "off": [flag, ""]}  # bool("") is False
        else:
            yield name, None


def _last_name(node: ast.expr) -> str:
    """Returns a constant as text, or the last part of a dotted name."""
    match node:
        case ast.Constant(value=value):
            return str(value)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return ""
