"""The layers and import rules of docs/architecture.md.

The rules are checked on the source, so they include imports inside functions. The cost
of importing a module is measured in a subprocess.
"""

import ast
import collections
import functools
import graphlib
import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT

STANDALONE = ("optim", "overlap", "health")
# These import nothing else of jaxlab.
LEAVES = ("jaxlab.errors", "jaxlab.redaction", "jaxlab._compat", "jaxlab.system")
# Additional dependencies of a standalone component.
OWN = {
    "health": (
        "jaxlab.storage",
        "matplotlib",
        "PIL",
        "zmq",
        "prometheus_client",
        "ray",
        "psutil",
        "pynvml",
    )
}
# Slow to import or optional, so they are imported where they are used.
HEAVY = (
    "grain",
    "matplotlib",
    "obstore",
    "orbax",
    "openai",
    "playwright",
    "prometheus_client",
    "pyarrow",
    "pydantic",
    "pydantic_ai",
    "ray",
    "safetensors",
    "starlette",
    "tensorboard",
    "tensorflow",
    "tokenizers",
    "torch",
    "transformers",
    "typst",
    "wandb",
)


def module_name(path: Path) -> str:
    """Returns `jaxlab.models.gpt` for .../jaxlab/models/gpt.py."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def imports(source: str, package: str) -> Iterator[str]:
    """Yields the full name of everything that a module of `package` imports.

    `from a import b` yields `a.b`: b may be a module. A dynamic import counts if it
    names a module of jaxlab; other packages are imported that way if they are optional.
    """
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package.split(".")[: -(node.level - 1) or None] if node.level else []
            base += [node.module] if node.module else []
            yield from (".".join([*base, alias.name]) for alias in node.names)
        elif isinstance(name := dynamic_import(node), ast.Constant):
            module = importlib.util.resolve_name(str(name.value), package)
            yield from [module] if within(module, "jaxlab") else []


def dynamic_import(node: ast.AST) -> ast.expr | None:
    """Returns the expression for the module's name, if `node` calls an importer."""
    if not isinstance(node, ast.Call):
        return None
    function = getattr(node.func, "attr", getattr(node.func, "id", ""))
    if function not in ("import_module", "__import__"):
        return None
    return [*node.args, *(k.value for k in node.keywords if k.arg == "name")][0]


def files(*folders: str) -> list[Path]:
    return sorted(p for f in folders for p in (ROOT / f).rglob("*.py"))


@functools.cache
def imported(path: Path) -> set[str]:
    name = module_name(path)
    package = name if path.stem == "__init__" else name.rpartition(".")[0]
    stub = path.with_suffix(".pyi")  # lists the names that a package loads lazily
    source = path.read_text() + (stub.read_text() if stub.exists() else "")
    return set(imports(source, package))


def within(name: str, *packages: str) -> bool:
    return any(name == p or name.startswith(p + ".") for p in packages)


def report(offences: list[tuple[Path, str]]) -> str:
    return "\n".join(f"{path.relative_to(ROOT)}: {what}" for path, what in offences)


def standalone_offences(part: str, names: set[str]) -> set[str]:
    """Returns the imports that a standalone component may not have."""
    own = (f"jaxlab.{part}", *OWN.get(part, ()))
    allowed = ("jax", "optax", "chex", "numpy", "lazy_loader", *LEAVES, *own)
    return {
        name
        for name in names
        if not within(name, *allowed)
        and name.split(".")[0] not in sys.stdlib_module_names
    }


def test_reads_every_form_of_import():
    source = """
import jax.numpy as jnp, os
from . import pairing
from ..errors import UserError
def f():
    from flax import linen
    importlib.import_module("jaxlab.optim.keys").f()
    import_module(name=".noloco", package=__package__)
    __import__("jaxlab.train")
"""
    assert set(imports(source, "jaxlab.optim")) == {
        "jax.numpy",
        "os",
        "jaxlab.optim.pairing",
        "jaxlab.errors.UserError",
        "flax.linen",
        "jaxlab.optim.keys",
        "jaxlab.optim.noloco",
        "jaxlab.train",
    }
    assert standalone_offences("optim", {"jaxlab.config.Run", "jax.lax", "json"}) == {
        "jaxlab.config.Run"
    }
    assert standalone_offences(
        "health", {"zmq.auth", "jaxlab.system.files.write_text"}
    ) == (set())
    assert standalone_offences("optim", {"zmq.auth"}) == {"zmq.auth"}


@pytest.mark.slow
@pytest.mark.parametrize("part", STANDALONE)
def test_component_is_standalone(part):
    offences = [
        (path, name)
        for path in [*files(f"jaxlab/{part}"), *ROOT.glob(f"jaxlab/{part}.py")]
        for name in standalone_offences(part, imported(path))
    ]
    assert not offences, report(offences)


def test_leaves_import_nothing_of_the_framework():
    offences = [
        (path, name)
        for leaf in LEAVES
        if (path := ROOT / f"{leaf.replace('.', '/')}.py").exists()
        for name in imported(path)
        if within(name, "jaxlab", "flax", "orbax", "grain")
        and not within(name, *LEAVES)
    ]
    assert not offences, report(offences)


def test_only_models_import_flax():
    offences = [
        (path, name)
        for path in files("jaxlab", "scripts", "configs")
        if not within(module_name(path), "jaxlab.models", "jaxlab.rl.policies")
        for name in imported(path)
        if within(name, "flax")
    ]
    # Flax's own checkpoints are read by its own reader, which is imported only then.
    offences.remove((ROOT / "jaxlab/checkpoint/flax_msgpack.py", "flax.serialization"))
    assert not offences, report(offences)


def test_only_the_command_imports_the_training_loop():
    command = ROOT / "jaxlab/commands/train.py"
    assert "jaxlab.train.train" in imported(command)
    offences = [
        (path, name)
        for path in files("jaxlab", "configs")
        if path != command
        for name in imported(path)
        if within(name, "jaxlab.train")
    ]
    assert not offences, report(offences)


def test_only_the_command_line_imports_commands():
    """Commands are the outermost layer."""
    offences = [
        (path, name)
        for path in files("jaxlab", "configs")
        if not within(module_name(path), "jaxlab.cli", "jaxlab.commands")
        for name in imported(path)
        if within(name, "jaxlab.commands")
    ]
    assert not offences, report(offences)


def test_research_imports_nothing_of_the_framework():
    """It starts commands and reads their files."""
    frameworks = ("jax", "jaxlib", "flax", "optax", "orbax", "grain")
    offences = [
        (path, name)
        for path in files("jaxlab/research")
        for name in imported(path)
        if within(name, "jaxlab", *frameworks)
        and not within(name, "jaxlab.research", "jaxlab.config_json", *LEAVES)
    ]
    assert not offences, report(offences)


CORE = (
    "jaxlab.train",
    "jaxlab.training",
    "jaxlab.core",
    "jaxlab.data",
    "jaxlab.checkpoint",
)
PARTS = ("models", "optim", "overlap", "rl", "research", "islands")


def test_the_trainer_imports_no_component():
    """Configs build the model, the optimizer and the collectives."""
    offences = [
        (path, name)
        for path in files("jaxlab")
        if within(module_name(path), *CORE)
        for name in imported(path)
        if within(name, *(f"jaxlab.{part}" for part in PARTS))
    ]
    assert not offences, report(offences)


def cycles(graph: dict[str, set[str]]) -> list[list[str]]:
    """Returns an import cycle, if there is one."""
    order = graphlib.TopologicalSorter(graph)
    try:
        order.prepare()
    except graphlib.CycleError as error:
        return [error.args[1]]
    return []


def import_graph() -> dict[str, set[str]]:
    """Every module, and those that it imports, also within functions."""
    modules = {module_name(path): path for path in files("jaxlab")}

    def module(name: str) -> str | None:
        """The module that a name is, or is in."""
        parent = name.rpartition(".")[0]
        return name if name in modules else parent if parent in modules else None

    return {
        name: {found for i in imported(path) if (found := module(i))} - {name}
        for name, path in modules.items()
    }


def test_modules_have_no_import_cycle():
    graph = import_graph()
    assert cycles({"a": {"b"}, "b": {"c"}, "c": {"a"}})
    assert len(graph) > 150 and not cycles(graph)


@pytest.mark.slow
def test_only_loaders_import_a_computed_name():
    """The import graph cannot follow such an import, so it could hide a cycle."""
    loaders = {
        module_name(path)
        for path in files("jaxlab")
        if "import_" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if not isinstance(dynamic_import(node), ast.Constant | None)
    }
    assert loaders <= {
        "jaxlab",
        "jaxlab.cli",
        "jaxlab.config_json",
        "jaxlab.health.supervisor.node.in_worker.jaxlab_standby",
        "jaxlab.research.manager.registry",
        "jaxlab.rl.envs.bridge.server",
        "jaxlab.rl.envs.web.adapters",
        "jaxlab.rl.envs.wrappers.screen",
    }


def test_code_fingerprint_covers_the_trainer():
    """The code fingerprint must cover every package that training imports."""
    from jaxlab.research.experimentation.fingerprint import LANGUAGE_MODEL

    graph, found, ahead = import_graph(), set(), {"jaxlab.train"}
    while ahead:
        found |= ahead
        ahead = set().union(*(graph[name] for name in ahead)) - found
    parts = {name.split(".")[1] for name in found - {"jaxlab"}}
    no_numbers = {"errors", "health", "redaction", "storage", "system"}
    assert parts == {*LANGUAGE_MODEL} | no_numbers


def sibling_graphs() -> dict[str, dict[str, set[str]]]:
    """Returns, for each package, which of its children import which others."""
    graphs = collections.defaultdict(lambda: collections.defaultdict(set))
    for module, targets in import_graph().items():
        for target in targets:
            source, sink = module.split("."), target.split(".")
            depth = len(os.path.commonprefix([source, sink]))
            if depth < min(len(source), len(sink)):
                graphs[".".join(source[:depth])][source[depth]].add(sink[depth])
    return graphs


def test_siblings_have_no_import_cycle_at_any_depth():
    graphs = sibling_graphs()
    assert len(graphs) > 20
    assert not {name: cycle for name, x in graphs.items() if (cycle := cycles(x))}


LAYERS = [
    "_compat errors redaction system",
    "config_json",
    "storage",
    "data health optim overlap research",
    "parallel",
    "checkpoint core",
    "models strategies",
    "islands optimizers",
    "config_flags",
    "config",
    "config_resume",
    "training",
    "inference rl train",
    "__main__ cli commands",
]


def test_no_package_imports_from_a_higher_layer():
    layer = {name: i for i, names in enumerate(LAYERS) for name in names.split()}
    graph = sibling_graphs()["jaxlab"]
    upward = [(a, b) for a in graph for b in graph[a] if layer[a] < layer[b]]
    assert not upward


def loaded_by(*modules: str) -> dict[str, list[str]]:
    """Imports modules one after another in a new process.

    Returns:
      For each, the top-level packages that it was the first to load.
    """
    program = """
import importlib, json, sys
first, seen = {}, set()
for name in sys.argv[1:]:
    importlib.import_module(name)
    now = {m.partition('.')[0] for m in sys.modules}
    first[name], seen = sorted(now - seen), now
print(json.dumps(first))
"""
    output = subprocess.run(
        [sys.executable, "-c", program, *modules],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        check=True,
    ).stdout
    return json.loads(output.splitlines()[-1])


def test_importing_jaxlab_is_free():
    loaded = loaded_by("jaxlab")["jaxlab"]
    other = set(loaded) - sys.stdlib_module_names - {"jaxlab"}
    heavy = {"jax", "jaxlib", "flax", "optax", "numpy", *HEAVY}
    assert "jaxlab" in loaded
    assert not heavy & other


def test_the_command_line_starts_without_the_framework():
    """So `jaxlab --help` answers at once; so does the list of configs."""
    loaded = loaded_by("jaxlab.__main__", "jaxlab.commands.configs")
    other = {*loaded["jaxlab.__main__"], *loaded["jaxlab.commands.configs"]}
    assert not other & {"jax", "jaxlib", "flax", "optax", "numpy", "tyro", *HEAVY}


@pytest.mark.slow
def test_importing_health_needs_neither_jax_nor_zmq():
    """A public name imports its module on first use."""
    names = [
        "jaxlab.health",
        "jaxlab.health.supervisor.reporting.event_log",
        "jaxlab.health.planning.topology",
    ]
    loaded = loaded_by(*names)
    free = {*loaded[names[0]], *loaded[names[1]]}
    assert not free & {"jax", "jaxlib", "zmq", "prometheus_client"}
    assert "jax" in loaded["jaxlab.health.planning.topology"]
    from jaxlab import health

    assert all(getattr(health, name) is not None for name in health.__all__)
    assert not hasattr(health, "no_such_name")


@pytest.mark.slow
def test_supervisor_and_agent_run_a_job_without_jax(tmp_path):
    """It would cost every host a second and much memory; the agent needs jaxlib."""
    command = [sys.executable, "-m", "jaxlab", "supervise", "--local", "2"]
    command += ["--health", str(tmp_path), "--", "true"]
    env = os.environ | {"PYTHONPROFILEIMPORTTIME": "1"}  # the agent inherits it
    log = subprocess.check_output(
        command, cwd=ROOT, env=env, stderr=subprocess.STDOUT, text=True
    )
    loaded = {line.rpartition("|")[2].strip() for line in log.splitlines()}
    assert "jaxlab.health.supervisor.node.agent" in loaded
    assert "jax" not in loaded


@pytest.mark.slow
def test_no_module_imports_a_heavy_package_eagerly():
    modules = [module_name(path) for path in files("jaxlab")]
    offences = {
        name: sorted(set(loaded) & set(HEAVY))
        for name, loaded in loaded_by(*modules).items()
        if set(loaded) & set(HEAVY)
    }
    assert not offences, offences
