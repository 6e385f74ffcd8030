"""The installation by `make`: the user's pip settings, and indexes without libtpu."""

import os
import runpy
import subprocess
import sys
import zipfile

import pytest

from tests.support import ROOT

SCRIPT = ROOT / "scripts" / "pip_settings.py"
DEFAULT = "https://default.example/simple"


def test_pip_settings_become_uv_variables():
    variables = runpy.run_path(str(SCRIPT))["variables"]
    listing = "\n".join(
        [
            ":env:.find-links='/wheels /more'",
            "global.extra-index-url='\\nfile:///a\\nfile:///b'",
            "global.find-links='/old'",
            "global.timeout='60'",
            "install.index-url='https://pypi.example/simple?a=b'",
            "global.index-url='https://other.example'",
        ]
    )
    assert variables(listing, DEFAULT) == {
        "UV_DEFAULT_INDEX": "https://pypi.example/simple?a=b",
        "UV_FIND_LINKS": "/wheels,/more",  # the environment wins
        "UV_INDEX": "https://pypi.example/simple?a=b file:///a file:///b",
        "UV_INDEX_STRATEGY": "unsafe-best-match",
    }
    assert variables("", DEFAULT) == {"UV_INDEX_STRATEGY": "unsafe-best-match"}
    alone = variables("global.extra-index-url='file:///a'", DEFAULT)
    assert alone["UV_INDEX"] == f"{DEFAULT} file:///a"


@pytest.mark.slow
def test_default_index_is_read_from_pip(monkeypatch):
    script = runpy.run_path(str(SCRIPT))
    monkeypatch.setenv("PIP_INDEX_URL", DEFAULT)
    help_text = script["run_pip"]("install", "--help")
    assert script["read_default_index"](help_text) == DEFAULT


WHEEL = "toy-1-py3-none-any.whl"
BACKEND = f"""
import shutil

def build_editable(folder, *_):
    shutil.copy("{WHEEL}", folder)
    return "{WHEEL}"
"""


def toy_project(folder, missing):
    """Writes a project that needs an index only for the extras in `missing`."""
    lines = ["Metadata-Version: 2.1", "Name: toy", "Version: 1"]
    lines += [f"Provides-Extra: {extra}" for extra in ("peers", "peers-no-tpu")]
    lines += [f"Requires-Dist: absent; extra == '{extra}'" for extra in missing]
    with zipfile.ZipFile(folder / WHEEL, "w") as wheel:
        wheel.writestr("toy-1.dist-info/METADATA", "\n".join(lines))
        wheel.writestr("toy-1.dist-info/WHEEL", "Wheel-Version: 1.0")
        wheel.writestr("toy-1.dist-info/RECORD", "")
    (folder / "backend.py").write_text(BACKEND)
    (folder / "pyproject.toml").write_text(
        "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']"
    )
    (folder / "constraints").mkdir()
    for name in ("no-cuda.txt", "py311.txt"):
        (folder / "constraints" / name).touch()


@pytest.mark.slow
def test_peers_omit_libtpu_only_if_it_is_unavailable(tmp_path):
    settings = dict(PYTHON=sys.executable, INSTALLER="pip", PIP_NO_INDEX="1")
    command = ["sh", SCRIPT.with_name("setup.sh"), tmp_path / "env", "peers"]
    results = []
    for missing in ([], ["peers"], ["peers", "peers-no-tpu"]):
        folder = tmp_path / str(len(missing))
        folder.mkdir()
        toy_project(folder, missing)
        done = subprocess.run(
            command, cwd=folder, env=os.environ | settings, capture_output=True
        )
        results.append((done.returncode, b"NO libtpu" in done.stderr))
    assert results == [(0, False), (0, True), (1, False)]

    settings["PINS"] = "constraints/no-cuda.txt"  # as `make constraints` calls it
    done = subprocess.run(
        command, cwd=tmp_path / "1", env=os.environ | settings, capture_output=True
    )
    assert done.returncode == 1 and b"pins need them all" in done.stderr
