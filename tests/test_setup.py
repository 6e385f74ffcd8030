"""The installation by `make`: the user's pip settings, and peers that cannot be had."""

import itertools
import os
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections import defaultdict

import pytest
from packaging.requirements import Requirement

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
    extras = "peers-base", "peers-torch", "peers-tpu"
    lines = ["Metadata-Version: 2.1", "Name: toy", "Version: 1"]
    lines += [f"Provides-Extra: {extra}" for extra in extras]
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
    for name in ("no-cuda.txt", "py314.txt"):
        (folder / "constraints" / name).touch()
    (folder / "scripts").symlink_to(SCRIPT.parent)


@pytest.fixture(scope="module")
def set_up_peers(tmp_path_factory):
    """Returns a function that runs setup.sh in a project, without an index."""
    environment = tmp_path_factory.mktemp("setup") / "env"

    def set_up(project, **variables):
        variables = dict(PYTHON=sys.executable, PIP_NO_INDEX="1") | variables
        command = ["sh", SCRIPT.with_name("setup.sh"), environment, "peers"]
        return subprocess.run(
            command,
            cwd=project,
            env=os.environ | variables,
            capture_output=True,
            text=True,
        )

    return set_up


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missing", "exit_code", "skipped"),
    [
        ([], 0, []),
        (["peers-tpu"], 0, ["libtpu"]),
        (["peers-torch"], 0, ["torch"]),
        (["peers-base"], 1, []),
    ],
)
def test_only_an_unavailable_peer_is_skipped(
    set_up_peers, tmp_path, missing, exit_code, skipped
):
    toy_project(tmp_path, missing)
    done = set_up_peers(tmp_path, INSTALLER="pip")
    assert done.returncode == exit_code
    assert re.findall(r"^NO (torch|libtpu)", done.stderr, re.MULTILINE) == skipped


@pytest.mark.slow
def test_pins_need_all_peers(set_up_peers, tmp_path):
    toy_project(tmp_path, ["peers-torch"])
    pins = "constraints/no-cuda.txt"  # as `make constraints` calls it
    done = set_up_peers(tmp_path, INSTALLER="pip", PINS=pins)
    assert done.returncode == 1 and "pins need all peers" in done.stderr


# Stands for uv, since no test may download torch. It logs each installation, and finds
# torch only with the option that TORCH_NEEDS names.
FAKE_UV = """#!/bin/sh
case "$*" in
  *peers-torch*) echo "$*" >>calls; echo "$*" | grep -q -e "$TORCH_NEEDS" ;;
esac
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_local_wheel", [False, True])
def test_torch_comes_from_its_cpu_index_unless_a_wheel_is_local(
    set_up_peers, tmp_path, has_local_wheel
):
    toy_project(tmp_path, [])
    (tmp_path / "uv").write_text(FAKE_UV)
    (tmp_path / "uv").chmod(0o755)
    option = "--torch-backend cpu"
    done = set_up_peers(
        tmp_path,
        PATH=f"{tmp_path}:{os.environ['PATH']}",
        TORCH_NEEDS="install" if has_local_wheel else option,
    )
    assert done.returncode == 0 and "NO " not in done.stderr
    assert (option in (tmp_path / "calls").read_text()) != has_local_wheel


@pytest.mark.parametrize(("part", "has_peers"), [("health", False), ("models", True)])
def test_health_alone_is_tested_without_the_peers(part, has_peers):
    command = ["make", "--dry-run", "--always-make", "test-all", f"PART={part}"]
    # An outer `make` passes its variables on.
    clean = {"PATH": os.environ["PATH"]}
    output = subprocess.check_output(command, cwd=ROOT, env=clean, text=True)
    assert f"--part={part}" in output
    assert ("peers" in output) == has_peers


# The Pythons and the libtpu that these releases of jax require, from their metadata.
JAX_RELEASES = {"0.10.2": (">=3.11", "0.0.42"), "0.12.1": (">=3.12", "0.0.53")}


def write_empty_wheel(folder, name, version, extras=(), metadata=()):
    stem = f"{re.sub('[-.]', '_', name)}-{version}"
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata]
    lines += [f"Provides-Extra: {extra}" for extra in extras]
    with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{stem}.dist-info/METADATA", "\n".join(lines))
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0")


def write_index(folder, project):
    """Writes an empty wheel of each dependency, in each version that a bound names."""
    lists = project["dependencies"], *project["optional-dependencies"].values()
    versions = defaultdict(set)
    extras = defaultdict(set)
    for requirement in map(Requirement, itertools.chain(*lists)):
        versions[requirement.name] |= {x.version for x in requirement.specifier}
        extras[requirement.name] |= requirement.extras
    for version, (python, libtpu) in JAX_RELEASES.items():
        metadata = [
            f"Requires-Python: {python}",
            f"Requires-Dist: libtpu=={libtpu}.*; extra == 'tpu'",
        ]
        write_empty_wheel(folder, "jax", version, extras["jax"], metadata)
        versions["libtpu"].add(libtpu)
    for name in versions.keys() - {"jax", "jaxlab"}:
        for version in versions[name]:
            write_empty_wheel(folder, name, version, extras[name])


UV = shutil.which("uv", path=os.path.dirname(sys.executable)) or shutil.which("uv")


@pytest.mark.skipif(UV is None, reason="uv is not installed")
def test_uv_can_lock_all_extras_together(tmp_path):
    """`uv sync` and `uv run` do so for every supported Python, before they install."""
    text = (ROOT / "pyproject.toml").read_text()
    write_index(tmp_path, tomllib.loads(text)["project"])
    # To read a dynamic version, uv would download the build backend.
    text = text.replace('dynamic = ["version"]', 'version = "1"')
    (tmp_path / "pyproject.toml").write_text(text)
    command = [UV, "lock", "--offline", "--no-cache", "--no-index", "--find-links", "."]
    command += ["--python", sys.executable]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("UV_")}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
