"""Virtual environments with other libraries than ours, and without jaxlab."""

import fcntl
import hashlib
import os
import subprocess
import sys
from pathlib import Path

OLD_GYMNASIUM = ("gymnasium==0.28.1", "numpy==1.26.4")
"""The versions that OSWorld needs; they have no build for Python 3.13."""


def install_python(*requirements):
    """Returns the interpreter of a virtual environment, which is cached."""
    base = os.path.realpath(sys.executable)
    digest = hashlib.sha256(repr((base, requirements)).encode()).hexdigest()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = cache / "jaxlab-tests" / f"python-{digest[:16]}"
    python = folder / "bin" / "python"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other workers may be installing it
        if not (folder / "ready").exists():
            subprocess.run([base, "-m", "venv", "--without-pip", folder], check=True)
            pip = [sys.executable, "-m", "pip", "--python", python, "install"]
            subprocess.run([*pip, "-q", "--no-compile", *requirements], check=True)
            (folder / "ready").touch()
    return str(python)
