"""The public API: it is declared, documented, and its examples run."""

import ast
import doctest
import importlib
import inspect
import re

import pytest

from tests.support import ROOT
from tests.support.api import PUBLIC_MODULES, public_names

pytestmark = pytest.mark.slow

RIDDLE = re.compile(r"(What|Which|Who|How|Where|Whether)\b")


def definitions(module):
    """Yields the names and values of a module's public functions and classes."""
    for name in public_names(module):
        value = getattr(importlib.import_module(module), name)
        if str(getattr(value, "__module__", "")).startswith("jaxlab"):
            yield name, value


def examples(name, value):
    parser = doctest.DocTestParser()
    return parser.get_doctest(inspect.getdoc(value) or "", {}, name, name, 0)


def test_about_250_names_are_public():
    """0.3.0 reached the limit and its names must stay, so each new one is listed."""
    added = {"Gossip", "auto", "compressed_gossip"}
    added |= {"ElementPolicy", "WebAppEnv", "WebProblem"}
    added |= {"resume", "start_monitor", "Replicas", "select_replica"}
    added |= {"ActResult", "act", "apply", "retract", "compare"}
    added |= {"wait_in_standby", "correct_drift"}
    added |= {"GestureEnv", "to_gesture", "ends_episode"}
    names = [name for module in PUBLIC_MODULES for name in public_names(module)]
    assert added <= {*names}
    assert 200 <= len(names) - len(added) <= 280


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_docstrings_start_with_a_plain_sentence(module):
    assert public_names(module)
    for name, value in definitions(module):
        summary = (inspect.getdoc(value) or "").partition("\n")[0]
        assert summary.endswith(".") and not RIDDLE.match(summary), (name, summary)


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_examples_run(module, tmp_path, monkeypatch):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    runner, report = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS), []
    for name, value in definitions(module):
        (tmp_path / name).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / name)
        runner.run(examples(name, value), out=report.append)
    assert runner.tries, f"{module} has no example"
    assert not runner.failures, "".join(report)


def private_imports(source):
    """Yields what a program imports from jaxlab that is not public."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        else:
            continue
        for name in names:
            module, _, leaf = name.rpartition(".")
            public = module in PUBLIC_MODULES and leaf in public_names(module)
            if name.startswith("jaxlab.") and not (public or name in PUBLIC_MODULES):
                yield name


def test_private_imports_are_recognized():
    source = (
        "import jaxlab.rl.envs, jaxlab.cli\n"
        "from jaxlab import config, optimizers\n"
        "from jaxlab.config import Run, describe"
    )
    assert list(private_imports(source)) == [
        "jaxlab.cli",
        "jaxlab.optimizers",
        "jaxlab.config.describe",
    ]


def test_configs_and_examples_import_only_public_names():
    paths = [*ROOT.glob("configs/*.py"), *ROOT.glob("examples/*.py")]
    offenders = {path.name: list(private_imports(path.read_text())) for path in paths}
    assert paths and not {name: x for name, x in offenders.items() if x}


def test_docs_import_only_public_names():
    statement = re.compile(
        r"^ *((?:from|import) jaxlab\b(?:[^(\n]*\([^)]*\)|.*))", re.M
    )
    offenders = {
        (page.name, name)
        for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
        for source in statement.findall(page.read_text())
        for name in private_imports(source)
    }
    assert not offenders


def test_every_public_module_is_in_the_api_reference():
    text = "\n".join(page.read_text() for page in ROOT.glob("docs/**/*.md"))
    assert set(re.findall(r"^::: ([\w.]+)", text, re.M)) == set(PUBLIC_MODULES)
