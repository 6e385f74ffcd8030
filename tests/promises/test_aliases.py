"""Released spellings behave as they did, and only the compatibility layer has them."""

import ast
import copy
import dataclasses
import importlib
import json
import pickle
import re
import subprocess
import sys
from unittest import mock

import jax
import pytest

from jaxlab import config
from jaxlab._moved import MODULES, NAMES, aliases
from jaxlab.train import train
from tests.support import ROOT
from tests.support.runs import tiny
from tests.training.support.cells import Blocks

RELEASED = json.loads((ROOT / "tests/promises/v2/programs.json").read_text())["modules"]


def run_python(program):
    subprocess.run([sys.executable, "-W", "error", "-c", program], cwd=ROOT, check=True)


def test_old_path_is_the_same_module():
    for old, new in MODULES.items():
        if "in_worker" not in old:  # importing it would install its hooks here
            package, _, name = old.rpartition(".")
            module = getattr(importlib.import_module(package), name)
            assert module is importlib.import_module(old), old
            assert module is importlib.import_module(new), old
            assert module.__name__ == module.__spec__.name == new, old


@pytest.mark.slow
def test_old_import_idioms_work_in_a_new_process():
    run_python("""
import importlib, pickle
import jaxlab.health
assert jaxlab.health.detect.detect_stall is jaxlab.health.detect_stall
from jaxlab import files
assert files is importlib.reload(files) is jaxlab.system.files
assert pickle.loads(b"cjaxlab.health.diagnosis\\nKind\\n.") is jaxlab.health.Kind
""")


def test_star_imports_bring_every_released_name():
    for module, entries in RELEASED.items():
        namespace = {}
        exec(f"from {module} import *", namespace)
        names = {re.split(r"[.(]", key)[0] for key in entries} - {"__version__"}
        assert not names - namespace.keys(), module


def test_all_lists_only_the_declared_names():
    from jaxlab import health

    assert "odd_copies" in NAMES["jaxlab.health"]
    assert "odd_copies" not in health.__all__ and "odd_copies" not in [*health.__all__]


def test_patching_an_old_name_reaches_the_working_code():
    from jaxlab.core import chunked_loss

    before = chunked_loss.CHUNK_BYTES
    with mock.patch("jaxlab.training.loss_blocks.BLOCK", 7):
        assert chunked_loss.CHUNK_BYTES == 7
    assert chunked_loss.CHUNK_BYTES == before and "BLOCK" not in vars(chunked_loss)


def test_modules_and_renamed_functions_can_be_pickled():
    from jaxlab.errors import needs_extra

    assert pickle.loads(pickle.dumps(config)) is config
    assert pickle.loads(pickle.dumps(needs_extra)) is needs_extra
    assert needs_extra(what="x", extra="web").startswith("x needs the extra web")


def test_old_path_runs_as_a_module():
    command = [sys.executable, "-m", "jaxlab.system.reaper"]
    subprocess.run(command, cwd=ROOT, check=True)


def test_configs_that_delegate_keep_their_capabilities():
    from jaxlab.training import build_program

    class Wrapper:
        def __init__(self, inner):
            self.inner = inner

        def build(self, size):
            return self.inner.build(size)

        def __getattr__(self, name):
            return getattr(self.inner, name)

    model = Wrapper(config.GPT(layers=1, width=16, heads=2))
    run = config.Run(model=model, optimizer=Wrapper(config.NoLoCo()))
    run = dataclasses.replace(run, mesh=config.MeshShape(replica=2))
    program = build_program(run, 64)
    assert program.run.model.vocab == 64 and program.outer["axis_size"] == 2


def test_old_members_keywords_and_overrides():
    @dataclasses.dataclass
    class Counter:
        total: int = 0

        def add(self, amount):
            self.total += amount

    aliases._alias_members(Counter, {"sum": "total", "take": "add"})
    aliases._alias_method_arguments(Counter, "__init__", {"sum": "total"})
    aliases._alias_method_arguments(Counter, "take", {"more": "amount"})

    class Doubling(Counter):
        def take(self, more):
            super().take(more=2 * more)

    counter = Doubling(sum=1)
    counter.add(2)
    counter.sum += 1
    assert counter.total == 6 and dataclasses.replace(counter, sum=0).total == 0


def test_strategy_has_the_members_of_the_released_named_tuple():
    from jaxlab.training.program import build

    program = build(config.Run(model=config.GPT(layers=1, width=16, heads=2)), 64)
    assert program.whole is program.weight_shapes
    assert (
        program._replace(copies=program.copies._replace(outer={})).strategy.outer == {}
    )
    assert program.copies.compared([]) == {}
    assert copy.copy(program.strategy) == program.strategy


@pytest.mark.slow
def test_optimizer_with_released_copies_and_others_trains(tmp_path):
    from jaxlab.training.copies import Others, one_model

    steps = []

    class Recorder(Others):
        def after(self, step, state, write, ending):
            steps.append((step, ending))
            return super().after(step, state, write=write, ending=ending)

    @dataclasses.dataclass(frozen=True)
    class Custom(config.AdamW):
        def replicas(self, tx, mesh, seed, saved):
            others = mock.MagicMock()
            others.return_value.__enter__.return_value = Recorder()
            return one_model(tx)._replace(others=others)

    run = tiny(tmp_path, steps=2, model=Blocks(), optimizer=Custom())
    state = train(run, say=lambda line: None)
    assert steps == [(1, False), (2, True)] and jax.device_get(state.step) == 2


def old_spellings(tree):
    """Yields the old names among imports and the attributes of imported modules."""
    modules, attributes = {}, []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            attributes.append((node.value.id, node.attr))
        elif isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in MODULES)
        elif isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                path = modules[alias.asname or alias.name] = (
                    f"{node.module}.{alias.name}"
                )
                is_old = alias.name in NAMES.get(node.module, ()) or "._legacy" in path
                if is_old or {node.module, path} & MODULES.keys():
                    yield path
        elif isinstance(node, ast.Constant) and "from jaxlab" in str(node.value):
            for line in re.findall(r"from jaxlab[\w.]* import [\w, ]*\w", node.value):
                yield from old_spellings(ast.parse(line))
    for name, attribute in attributes:
        if attribute in NAMES.get(modules.get(name, ""), ()):
            yield f"{modules[name]}.{attribute}"


@pytest.mark.slow
def test_only_the_compatibility_layer_has_old_spellings():
    sample = "from jaxlab import mesh, errors\nerrors.nearest"
    assert [*old_spellings(ast.parse(sample))] == [
        "jaxlab.mesh",
        "jaxlab.errors.nearest",
    ]
    offenders = {
        f"{path.relative_to(ROOT)}: {name}"
        for folder in "jaxlab configs scripts examples benchmarks tests docs".split()
        for path in (ROOT / folder).rglob("*.py")
        if not {"_moved", "_legacy", "promises"} & {*path.parts}
        for name in old_spellings(ast.parse(path.read_text()))
    }
    assert not offenders, "\n".join(sorted(offenders))
