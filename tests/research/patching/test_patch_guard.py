"""Tests which files a patch may touch."""

import fnmatch

import pytest

from jaxlab.research.experimentation import code_tools
from jaxlab.research.patching import patches
from jaxlab.research.types import ToolError
from tests.research.support.study import study
from tests.support import ROOT

pytestmark = pytest.mark.requires("git")


def edit(name):
    return f"--- a/{name}\n+++ b/{name}\n@@ -1 +1 @@\n-old\n+new\n"


@pytest.mark.slow
def test_every_pattern_matches_a_file():
    for rule in patches.MEASURES:
        pattern = rule.removeprefix("!")
        paths = (ROOT / pattern.partition("/")[0]).rglob("*.*")
        assert fnmatch.filter((str(p.relative_to(ROOT)) for p in paths), pattern), rule


def test_files_that_pick_the_held_out_split_are_protected():
    paths = [p for p in ROOT.glob("jaxlab/**/*.py") if "eval_batches(" in p.read_text()]
    assert len(paths) >= 2  # the definition and its caller
    for path in paths:
        with pytest.raises(ToolError, match="how runs are measured"):
            patches.validate_patch(edit(path.relative_to(ROOT)))


@pytest.mark.parametrize(
    "name",
    [
        *("jaxlab/__init__.py", "jaxlab/config_json.py", "jaxlab/cli.py"),
        *("jaxlab/config.py", "jaxlab/core/state.py", "jaxlab/rl/envs/base.py"),
        *("jaxlab/new_folder/new.py", "jaxlab/train/__init__.py"),
        *("jaxlab/models/../train.py", "sitecustomize.py", "sitecustomize/__init__.py"),
    ],
)
def test_package_is_protected_by_default(name):
    with pytest.raises(ToolError, match="how runs are measured"):
        patches.validate_patch(edit(name))


@pytest.mark.parametrize(
    "name", ["jaxlab/models/new.py", "jaxlab/optim/adamw.py", "jaxlab/core/lora.py"]
)
def test_models_and_optimizers_are_patchable(name):
    assert patches.validate_patch(edit(name))["files"] == [name]


@pytest.mark.parametrize("old", ["jaxlab/train.py", "tests/conftest.py"])
def test_protected_file_cannot_be_renamed(old):
    new = "jaxlab/models/new.py"
    diff = f"diff --git a/{old} b/{new}\nrename from {old}\nrename to {new}\n"
    with pytest.raises(ToolError, match=f"{old} decides"):
        patches.validate_patch(diff)


def test_new_package_cannot_shadow_a_protected_module():
    assert patches.is_protected("judge/__init__.py", ["judge.py"])


def test_builtin_trainer_protects_everything_outside_the_package(tmp_path, monkeypatch):
    """A top-level `optax.py` would shadow the installed library."""
    monkeypatch.setattr(patches, "repository_root", lambda file: ROOT)
    with study(tmp_path / "ws", trainer="") as context:
        _, rules = code_tools.find_project(context, "")
    assert patches.is_protected("optax.py", rules)
    assert not patches.is_protected("jaxlab/models/gpt.py", rules)
