"""Stored studies verify and replay after jaxlab's wording changes; edits are caught."""

import ast
import os
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from jaxlab.research.manager.divergence import find_differences
from jaxlab.research.patching import sandbox
from jaxlab.research.review.verify import verify
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.writeup import build_pdf
from tests.promises import read_samples
from tests.research.support.mutations import mutate, rehash
from tests.research.support.papers import finish_study
from tests.research.support.runs import text_of
from tests.research.support.study import study
from tests.support import ROOT

CHECK = """
from jaxlab import research
from jaxlab.research.review.verify import verify

assert research.replay("studies/idea", "replayed").code == 0
assert research.resume("studies/idea").code == 0
for folder in "studies/idea", "replayed", "ws":
    assert not (findings := verify(folder).findings), findings
"""


def reword(path):
    """Changes common words in every string of a module, docstrings included."""
    tree = ast.parse(path.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            node.value = re.sub(r" (the|of|fresh) ", r" \1 reworded ", node.value)
    path.write_text(ast.unparse(tree))


@pytest.mark.slow
def test_rewording_every_module_needs_no_switch(tmp_path, monkeypatch):
    if reason := sandbox.check():
        pytest.skip(f"no sandbox here: {reason}")
    monkeypatch.chdir(tmp_path)
    read_samples.extract(ROOT / "tests/promises/v6", "idea_study")
    finish_study(tmp_path, inline=True)
    for name in "jaxlab", "configs":
        shutil.copytree(ROOT / name, name)
    for path in Path("jaxlab/research").rglob("*.py"):
        reword(path)
    env = os.environ | {"PYTHONPATH": str(tmp_path), "PATH": str(tmp_path)}
    subprocess.run([sys.executable, "-c", CHECK], env=env, check=True)
    assert "reworded" in text_of(tmp_path / "replayed/paper/paper.pdf")


@pytest.fixture
def released(tmp_path, monkeypatch):
    """A study whose paper an earlier release rendered."""
    monkeypatch.chdir(tmp_path)
    read_samples.extract(ROOT / "tests/promises/v2", "patch_study")
    return tmp_path / "studies/patch"


def edit_paper(folder, pattern, replacement):
    """Edits a paper's source, and compiles the PDF from it."""
    workspace = open_workspace(folder)
    source = workspace.read_text("paper/main.typ")
    workspace.write_text("paper/main.typ", re.sub(pattern, replacement, source))
    workspace.write_bytes("paper/paper.pdf", build_pdf.compile_typst(workspace)[0])


def test_edited_sentence_is_caught(released):
    edit_paper(released, "We asked", "We proved")
    assert "G4: paper/main.typ was changed" in " ".join(verify(released).findings)


def test_edited_number_is_caught_although_all_hashes_match(released):
    edit_paper(released, r'("p1\.mean\.\w+", ")', r"\g<1>7")
    rehash(released)
    assert "for p1.mean." in verify(released).findings[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["source", "pdf", "outcome", "fact", "figure"])
def test_edited_file_is_caught(released, kind):
    mutate(released, random.Random(0), kind)
    if kind in ("pdf", "outcome"):
        rehash(released)
    assert not verify(released).ok


def test_section_that_was_not_compiled_outdates_the_paper(released):
    with study(released) as context:
        result = build_pdf.set_section(context, "More", [{"text": "Text."}])
        context.record("tool_end", refs=[ref.json() for ref in result.refs])
    assert "paper.json was changed after the paper" in verify(released).findings[0]


@pytest.mark.parametrize(
    ("change", "differs"),
    [
        ({"why": "Other words.", "added": 1, "mean": 1 + 1e-13}, False),
        ({"mean": 1.001}, True),
        ({"mean": None}, True),
        ({"kept": False}, True),
        ({"values": [1]}, True),
        ({"found": {"a_vs_b": "higher"}}, True),
    ],
)
def test_replay_compares_results_and_not_words(change, differs):
    old = {"why": "Words.", "mean": 1.0, "kept": True, "values": [1, 2]}
    old["found"] = {"a_vs_b": "lower"}
    assert any(find_differences(old, old | change)) == differs
