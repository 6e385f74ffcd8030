"""Prints the surface that a checkout offers to programs, as JSON.

    cd CHECKOUT && PYTHONPATH=$PWD python .../surface.py | cat

That is the declared names with their signatures, the commands with their flags, and the
manual's examples. `last_release.json` has the output for the last release.
"""

import ast
import contextlib
import enum
import importlib
import inspect
import json
import os
import re
import sys
import tempfile
import tomllib
import traceback
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jaxlab import cli
from tests.support.api import PUBLIC_MODULES
from tests.support.markdown import join_python_blocks

CONFIGS = """gpt_tiny gpt_noloco gpt_diloco gpt_gossip gpt_islands finetune_hf gui_pix
gui_vlm_tiny gui_smolvlm gui_web""".split()
VERBS = """run resume replay serve log open try confirm facts verify apply paper
compare""".split()
PARSERS = (
    *(f"train {name}" for name in CONFIGS),
    *(f"research {verb}" for verb in VERBS),
    *"data generate eval export supervise analyze doctor act record".split(),
    "eval AGENT",
    "overlap gpt_tiny",
    "overlap tune gpt_tiny",
    "supervise agent",
    "supervise limits",
    "env check",
    "islands relay",
    "research library add",
)
"""Arguments of `jaxlab` that have a --help; AGENT stands for an agent's run folder."""
COMMANDS = (
    "train gpt_tiny --dry-run --debug",
    "supervise status",
    "islands status",
    *(
        f"research {word}"
        for word in "message interrupt pause stop approve deny status cost verify "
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


def parameters(function: Any, first: int = 0) -> str:
    """Formats the parameters of a function, from index `first` on.

    Any default is `...`.
    """
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:  # of a builtin
        return "(*args, **kwargs)"
    empty = inspect.Parameter.empty
    listed = list(signature.parameters.values())[first:]
    bare = [
        p.replace(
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
                yield name, values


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
    fields = {f.name for f in declared if f.init}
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


def describe_module(name: str) -> dict[str, Any]:
    """Describes a module's declared names."""
    module = importlib.import_module(name)
    entries = {}
    for public in sorted(module.__all__):
        entries |= describe(public, getattr(module, public))
    return entries


# ------------------------------------------------------------------- command lines


def output(command: str) -> str:
    """Returns a command's output; a fork runs it, to reuse this process's imports."""
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        os.dup2(write, 1)
        os.dup2(write, 2)
        os.close(read)
        sys.argv = ["jaxlab", *command.split()]
        try:
            cli.run_main(cli.run_command)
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


def list_flags(command: str) -> dict[str, str]:
    """Returns the flags in a command's help, with their types."""
    is_train = command.startswith("train")  # its --help is a summary
    return flags(output(f"{command} {'--help-all' if is_train else '--help'}"))


# ------------------------------------------------------------------------ the rest


def nodes() -> Iterator[ast.AST]:
    """Yields every AST node of the package's source."""
    (root,) = importlib.import_module("jaxlab").__path__
    for path in Path(root).rglob("*.py"):
        yield from ast.walk(ast.parse(path.read_text()))


def texts() -> dict[str, list[str]]:
    """Returns the environment variables and web routes that the source names."""
    strings, routes = set(), set()
    for node in nodes():
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            strings.add(node.value)
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Route":
            routes.add(ast.literal_eval(node.args[0]))
    variables = {text for text in strings if VARIABLE.fullmatch(text)}
    return {
        "environment variables": sorted(variables),
        "routes": sorted(routes),
    }


def command_lines() -> dict[str, Any]:
    """Returns each command's flags, and the subcommands that are accepted."""
    from jaxlab import config

    for name in PRELOADED:
        importlib.import_module(name)
    with tempfile.TemporaryDirectory() as agent:
        config.save(config.load("configs/gui_pix.py"), f"{agent}/config.json")
        accepted = {c: list_flags(c.replace("AGENT", agent)) for c in PARSERS}
    known = [c for c in COMMANDS if not REJECTED.search(output(c))]
    assert REJECTED.search(output("research no")), (
        "a removed command would go unnoticed"
    )
    return {"flags": accepted, "commands": known}


def list_examples() -> dict[str, str]:
    """Returns the program that the examples of each of the manual's pages make up."""
    pages = [Path("README.md"), *sorted(Path("docs").rglob("*.md"))]
    programs = {str(x): join_python_blocks(x.read_text()).strip() for x in pages}
    return {
        page: re.sub(r"\n{3,}", "\n\n", text) for page, text in programs.items() if text
    }


def surface() -> dict[str, Any]:
    """Returns the full surface."""
    import gymnasium

    from jaxlab.research.manager.registry import load_registry

    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    targets = re.findall(r"^([a-z0-9-]+):.*##", Path("Makefile").read_text(), re.M)
    settings = re.findall(r"^([A-Z]+) +\?=", Path("Makefile").read_text(), re.M)
    return {
        **command_lines(),
        **texts(),
        "modules": {name: describe_module(name) for name in PUBLIC_MODULES},
        "examples": list_examples(),
        "environments": sorted(i for i in gymnasium.registry if i.startswith("jaxlab")),
        "agents of research": sorted(load_registry().agents),
        "tools of research": sorted(load_registry().tools),
        "extras": sorted(project["optional-dependencies"]),
        "targets of make": sorted(targets + settings),
    }


if __name__ == "__main__":
    os.environ |= {"JAXLAB_ALLOCATOR": "default", "JAX_PLATFORMS": "cpu"}
    os.environ["COLUMNS"] = "100"  # more, and there are two flags in a row
    print(json.dumps(surface(), indent=0, sort_keys=True))
