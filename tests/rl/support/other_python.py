"""Virtual environments with other libraries than ours, and without jaxlab."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT

OLD_GYMNASIUM = ("gymnasium==0.28.1", "numpy==1.26.4")
"""The versions that OSWorld needs; they have no build for our Python."""


def _install(python, requirements):
    """Prefers uv, since pip backtracks for very long among OSWorld's requirements."""
    folders = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    if uv := shutil.which("uv", path=folders):
        script = 'eval "$("$0" scripts/pip_settings.py)" && exec "$@"'
        command = ["sh", "-c", script, sys.executable]
        command += [uv, "pip", "install", "--python", python]
    else:
        command = [sys.executable, "-m", "pip", "--python", python, "install"]
    subprocess.run([*command, "--quiet", *requirements], cwd=ROOT, check=True)


def install_python(*requirements, name="python3.11"):
    """Returns the interpreter of a virtual environment, which is cached."""
    code = "import sys; print(sys.executable)"  # the name may be a shim
    base = subprocess.check_output([name, "-c", code], text=True).strip()
    digest = hashlib.sha256(repr((base, requirements)).encode()).hexdigest()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = cache / "jaxlab-tests" / f"python-{digest[:16]}"
    python = folder / "bin" / "python"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other workers may be installing it
        if not (folder / "ready").exists():
            subprocess.run([base, "-m", "venv", "--without-pip", folder], check=True)
            _install(python, requirements)
            (folder / "ready").touch()
    return str(python)
