"""Prints the surface that a checkout offers to programs, as JSON.

    cd CHECKOUT && PYTHONPATH=$PWD python .../surface.py [KNOWN.json ...] | cat

It imports modules, so an old path counts as long as it can be imported. The names in
KNOWN, the surfaces of earlier releases, are looked up wherever they are defined now.
Other names count if they are in a public module's `__all__`. (Up to c4eba03 every name
without a leading underscore was promised.)
"""

import ast
import contextlib
import enum
import importlib
import inspect
import json
import os
import re
import runpy
import sys
import tempfile
import tomllib
import traceback
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tyro

from jaxlab._moved.fields import ORIGINALS, find_renames
from jaxlab.system.fields import ALIAS
from tests.promises.compare import CONTROL
from tests.support.api import PUBLIC_MODULES

PARSERS = (
    "scripts/train.py configs/gpt_tiny.py",
    "scripts/train.py configs/gpt_noloco.py",
    "scripts/train.py configs/gui_pix.py",
    "scripts/overlap_report.py configs/gpt_tiny.py",
    "scripts/prepare_data.py",
    "scripts/generate.py",
    "scripts/eval.py",
    "scripts/eval.py AGENT",
    "scripts/supervise.py",
    "scripts/supervise.py agent",
    "scripts/research.py run",
    "scripts/research.py resume",
    "scripts/research.py replay",
    "scripts/research.py serve",
    "scripts/research.py log",
    "scripts/train.py configs/finetune_hf.py",
    "scripts/train.py configs/gpt_diloco.py",
    "scripts/train.py configs/gpt_islands.py",
    "scripts/train.py configs/gui_vlm_tiny.py",
    "scripts/export.py",
    "scripts/env.py check",
    "scripts/islands.py relay",
    "scripts/supervise.py limits",
    "scripts/research.py library add",
    "scripts/train.py configs/gui_smolvlm.py",
    "jaxlab/__main__.py analyze",
    "jaxlab/__main__.py doctor",
    "jaxlab/__main__.py overlap tune gpt_tiny",
    *(f"scripts/research.py {x}" for x in "open try confirm facts verify".split()),
    "scripts/train.py configs/gpt_gossip.py",
    "scripts/train.py configs/gui_web.py",
    "scripts/act.py",
    "scripts/record.py",
    "scripts/research.py apply",
    "scripts/research.py paper",
    "scripts/research.py compare",
)
"""Command lines that have a --help; AGENT stands for an agent's run folder."""
COMMANDS = (
    "scripts/train.py configs/gpt_tiny.py --dry-run",
    "scripts/train.py --debug",
    "scripts/supervise.py status",
    "scripts/islands.py status",
    *(
        f"scripts/research.py {word}"
        for word in "say interrupt pause stop approve deny status cost verify "
        "agents library instructions retract".split()
    ),
)
"""Commands without one, which must not be rejected."""
PRELOADED = "jax", "optax", "typeguard", "jaxlab.research.verbs"
"""Slow imports that many forks would repeat; none of them starts a thread."""
REJECTED = re.compile(
    r"unrecogni|no command|unknown command|invalid choice|no such option", re.I
)
VARIABLE = re.compile(r"(JAXLAB|JAX|SLURM|OMPI|PMI|TPU|JOB|MINIWOB|OPENAI)_[A-Z_]+")


# ------------------------------------------------------------------------- modules


def released_name(function: Any, parameter: str) -> str:
    """Returns the released keyword that a function or class maps to a parameter."""
    is_class = inspect.isclass(function)
    renames = find_renames(function) if is_class else getattr(function, "renames", {})
    return next((old for old, new in renames.items() if new == parameter), parameter)


def parameters(function: Any, first: int = 0) -> str:
    """Formats the parameters of a function, from index `first` on.

    Any default is `...`.
    """
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # of a builtin
        return "(*args, **kwargs)"
    empty = inspect.Parameter.empty
    listed = list(signature.parameters.values())[first:]
    if ORIGINALS in signature.parameters:  # a subclass lists both names of a field
        aliases = {ORIGINALS, *find_renames(function)}
        listed = [p for p in listed if p.name not in aliases]
    bare = [
        p.replace(
            name=released_name(function, p.name),
            annotation=empty,
            default=empty if p.default is empty else ...,
        )
        for p in listed
    ]
    text = str(signature.replace(parameters=bare, return_annotation=empty))
    return text.replace("=Ellipsis", "=...")


def choices(function: Any) -> Iterator[tuple[str, list[str]]]:
    """Yields each `Literal` parameter or field with its choices."""
    with contextlib.suppress(NameError, TypeError):
        for name, hint in typing.get_type_hints(function).items():
            parts = (hint, *typing.get_args(hint))
            literals = [p for p in parts if typing.get_origin(p) is typing.Literal]
            if literals:
                values = [str(c) for p in literals for c in typing.get_args(p)]
                yield released_name(function, name), values


def describe(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yields the signature of a name, and those of its members."""
    value = getattr(value, "fn", value)  # a research tool wraps its function
    if not inspect.isclass(value):
        plain = not callable(value) or typing.get_origin(value) is not None
        yield name, "value" if plain else parameters(value)
        for argument, options in [] if plain else choices(value):
            yield f"{name}({argument})", options
        return
    if issubclass(value, enum.Enum):
        yield name, "class"
        yield from ((f"{name}.{item.name}", f"= {item.value!r}") for item in value)
    else:
        yield name, f"class{parameters(value)}"
    for argument, options in choices(value):
        yield f"{name}({argument})", options
    declared = getattr(value, "__dataclass_fields__", {}).values()
    fields = {f.name for f in declared if f.init and ALIAS not in f.metadata}
    fields |= {*getattr(value, "_fields", ())}  # which the constructor has
    scopes = [vars(c) for c in value.__mro__ if c.__module__.startswith("jaxlab")]
    for member in sorted({m for scope in scopes for m in scope} - fields):
        attribute = inspect.getattr_static(value, member)
        if member.startswith("_") or isinstance(attribute, value):
            continue
        if inspect.isfunction(attribute):
            yield f"{name}.{member}", parameters(attribute, first=1)  # not self
        elif isinstance(attribute, classmethod | staticmethod):
            yield f"{name}.{member}", parameters(getattr(value, member))
        else:
            yield f"{name}.{member}", "value"


def describe_module(name: str, known: set[str]) -> dict[str, Any]:
    """Describes a module's declared names and the `known` ones."""
    module, entries = importlib.import_module(name), {}
    for public in sorted({*vars(module).get("__all__", ())} | known):
        with contextlib.suppress(AttributeError):
            entries |= describe(public, getattr(module, public))
    return entries


def modules(known: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Describes each module that can be imported."""
    by_module = {}
    for name in sorted({*PUBLIC_MODULES, *known}):
        try:
            names = {re.split(r"[.(]", key)[0] for key in known.get(name, ())}
            if (entries := describe_module(name, names)) or name in known:
                by_module[name] = entries
        except ImportError as error:
            print(f"{name}: {error}", file=sys.stderr)
    return by_module


# ------------------------------------------------------------------- command lines


def output(command: str, echo: bool = False) -> str:
    """Returns a script's output; a fork runs it, to reuse this process's imports.

    With `echo`, the script prints the arguments that reach its parser, and exits.
    """
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        os.dup2(write, 1)
        os.dup2(write, 2)
        os.close(read)
        sys.argv = command.split()
        if echo:
            tyro.cli = lambda cls, args, **options: sys.exit(print(*args))
        try:
            runpy.run_path(sys.argv[0], run_name="__main__")
        except SystemExit:
            pass
        except BaseException:
            traceback.print_exc()
        finally:  # the fork must not run the parent's exit handlers
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(0)
    os.close(write)
    with open(read, encoding="utf-8") as file:
        text = file.read()
    os.waitpid(child, 0)
    return text


def flags(text: str) -> dict[str, str]:
    """Parses the flags and positional arguments of a help text, with their types.

    A row starts with the flag, or a positional argument's metavar; its help follows
    after two spaces, or in the next rows, which are indented.
    """
    types: dict[str, str] = {}
    names, positionals = [], 0
    for line in text.splitlines():
        if line.startswith("╭"):
            positional, names = "positional" in line, []
        elif line.startswith("│"):
            row = re.split(r"\s{2,}", line.strip("│").removeprefix(" ").rstrip())[0]
            if match := re.match(r"((?:-[\w.-]+(?:, )?)+) ?(.*)", row):
                names = match[1].split(", ")
                types |= dict.fromkeys(names, match[2])
            elif row and positional:
                positionals += 1
                names = [f"word {positionals}"]
                types |= dict.fromkeys(names, row)
            if "(required)" in line:
                types |= {name: f"{types[name]} (required)" for name in names}
        elif line.startswith("  --"):  # argparse, whose help shows no types
            types |= dict.fromkeys(re.findall(r"--[\w-]+", line.split("  ")[1]), "")
    return types


def accepted_flags(command: str, known: set[str]) -> dict[str, str]:
    """Returns the flags in the help, and the `known` ones rewritten to those."""
    is_train = command.startswith("scripts/train.py")  # its --help is a summary
    listed = flags(output(f"{command} {'--help-all' if is_train else '--help'}"))
    if unlisted := sorted(x for x in known - listed.keys() if x.startswith("--")):
        command = command.removesuffix(" limits")  # which only prints the help
        parsed = output(" ".join([command, *unlisted]), echo=True).split()
        for old, new in zip(unlisted[::-1], parsed[::-1], strict=False):
            if new in listed:
                listed[old] = listed[new]
    return listed


# ------------------------------------------------------------------------ the rest


def nodes() -> Iterator[ast.AST]:
    """Yields every AST node of the package's source."""
    (root,) = importlib.import_module("jaxlab").__path__
    for path in Path(root).rglob("*.py"):
        yield from ast.walk(ast.parse(path.read_text()))


def texts(known: dict[str, Any]) -> dict[str, list[str]]:
    """Returns the environment variables and web routes that the source names."""
    strings, routes = set(), set(known.get("routes", ()))
    for node in nodes():
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            strings.add(node.value)
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Route":
            routes.add(ast.literal_eval(node.args[0]))
    variables = {text for text in strings if VARIABLE.fullmatch(text)}
    return {
        "environment variables": sorted(variables),
        "routes": sorted(routes & strings),
    }


def command_lines(released: dict[str, set[str]]) -> dict[str, Any]:
    """Returns each script's flags, and the subcommands that are accepted."""
    from jaxlab import config

    for name in PRELOADED:
        importlib.import_module(name)
    with tempfile.TemporaryDirectory() as agent:
        config.save(config.load("configs/gui_pix.py"), f"{agent}/config.json")
        accepted = {
            c: accepted_flags(c.replace("AGENT", agent), released.get(c, set()))
            for c in PARSERS
        }
    # Without --dry-run, train.py would train its default config.
    dry = {c: f"{c} --dry-run" if "train.py" in c else c for c in COMMANDS}
    known = [c for c in COMMANDS if not REJECTED.search(output(dry[c]))]
    assert REJECTED.search(output(CONTROL)), "a removed command would go unnoticed"
    return {"flags": accepted, "commands": known}


def surface(known: dict[str, Any]) -> dict[str, Any]:
    """Returns the full surface."""
    import gymnasium

    from jaxlab.research.parts import load_parts

    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    targets = re.findall(r"^([a-z0-9-]+):.*##", Path("Makefile").read_text(), re.M)
    settings = re.findall(r"^([A-Z]+) +\?=", Path("Makefile").read_text(), re.M)
    return {
        **command_lines(known.get("flags", {})),
        **texts(known),
        "modules": modules(known.get("modules", {})),
        "environments": sorted(i for i in gymnasium.registry if i.startswith("jaxlab")),
        "agents of research": sorted(load_parts().agents),
        "tools of research": sorted(load_parts().tools),
        "extras": sorted(project["optional-dependencies"]),
        "targets of make": sorted(targets + settings),
    }


if __name__ == "__main__":
    os.environ |= {"JAXLAB_ALLOCATOR": "default", "JAX_PLATFORMS": "cpu"}
    os.environ["COLUMNS"] = "100"  # more, and there are two flags in a row
    known: dict[str, Any] = {"modules": {}, "routes": [], "flags": {}}
    for path in sys.argv[1:]:
        release = json.loads(Path(path).read_text())
        known["routes"] += release["routes"]
        for command, names in release["flags"].items():
            known["flags"].setdefault(command, set()).update(names)
        for name, names in release["modules"].items():
            known["modules"].setdefault(name, {}).update(names)
    print(json.dumps(surface(known), indent=0, sort_keys=True))
