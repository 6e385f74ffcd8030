"""Stand-ins for a host's system files and for NVML."""

import subprocess
from pathlib import Path

import pytest


def write_files(root, files):
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(text))


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    """Compiles the fake NVML library, `nvml.c`."""
    out = tmp_path_factory.mktemp("nvml") / "libnvidia-ml.so.1"
    source = Path(__file__).parent / "nvml.c"
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", out, source], check=True)
    return str(out)
