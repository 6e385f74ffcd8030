"""Executes the example notebook in a real kernel, with one device."""

import ast
import importlib
import os
import re
import subprocess
import sys

import nbformat
import pytest

from tests.support import ROOT


@pytest.fixture
def notebook():
    return nbformat.read(ROOT / "examples/gossip_and_monitor.ipynb", as_version=4)


def test_notebook_is_valid_and_imports_only_public_names(notebook):
    nbformat.validate(notebook)
    source = "\n".join(x.source for x in notebook.cells if x.cell_type == "code")
    assert "import jaxlab" not in source
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("jaxlab"):
            assert node.module in ("jaxlab.health", "jaxlab.optim")
            public = importlib.import_module(node.module).__all__
            assert {alias.name for alias in node.names} <= {*public}


@pytest.mark.slow
def test_gossip_learns_and_the_monitor_finds_the_stall(notebook, tmp_path):
    path = tmp_path / "notebook.ipynb"
    for cell in notebook.cells:
        cell.get("outputs", []).clear()
    nbformat.write(notebook, path)
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    env = os.environ | {
        "PYTHONPATH": os.pathsep.join(paths),
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_CPU_DEVICES": "1",
        "JAX_DISABLE_MOST_OPTIMIZATIONS": "0",
        "MPLBACKEND": "module://matplotlib_inline.backend_inline",
        # Hide the user's own kernels and start-up files.
        "JUPYTER_DATA_DIR": str(tmp_path),
        "IPYTHONDIR": str(tmp_path),
    }
    command = [sys.executable, "-m", "jupyter", "execute", "--startup_timeout=600"]
    subprocess.run([*command, "--inplace", path], env=env, check=True)

    cells = nbformat.read(path, as_version=4).cells
    outputs = [output for cell in cells for output in cell.get("outputs", [])]
    text = "".join(output.get("text", "") for output in outputs)
    assert "1 cpu device" in text
    loss = {k: float(v) for k, v in re.findall(r"held-out loss, (.+): (.+)", text)}
    # The text, and with it the losses, changes with the version of Python.
    assert loss["gossip"] == pytest.approx(loss["full batch"], abs=0.12)
    assert loss["gossip"] < loss["alone"] - 0.15
    assert "finding: input_stall" in text
    assert re.search(r"warning: .* per step for data since step", text), text
    assert any("image/png" in output.get("data", {}) for output in cells[-1].outputs)
