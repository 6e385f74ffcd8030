"""Runs the examples of a page of the manual."""

import os
import runpy
import sys
from pathlib import Path

from tests.support import ROOT
from tests.support.fork_server import start_forked

TIMEOUT = 600  # seconds; long examples belong in scripts/
LIBRARIES = "jax", "optax", "flax.linen", "flax.nnx", "orbax.checkpoint", "gymnasium"
"""Imported once for all pages, each of which has a process of its own."""


def run_script(source: Path, log: Path) -> None:
    """Runs a script in its folder, as `python SCRIPT > LOG 2>&1` does."""
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    os.chdir(source.parent)
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    if "os.environ[" in source.read_text():  # JAX reads its variables at import
        os.execv(sys.executable, [sys.executable, str(source)])
    sys.path.insert(0, str(source.parent))
    sys.argv = [str(source)]
    runpy.run_path(str(source), run_name="__main__")


def run_examples(program: str, page: str, directory: Path) -> str:
    """Runs a page's program in an empty directory, and returns its output."""
    for folder in ("scripts", "configs", "docs"):
        if (ROOT / folder).exists():
            (directory / folder).symlink_to(ROOT / folder)
    source = directory / Path(page).name
    source.write_text(program)
    log = directory / "output.log"
    child = start_forked(run_script, source, log, preload=LIBRARIES)
    child.join(TIMEOUT)
    child.kill()
    assert child.exitcode == 0, f"an example of {page} fails:\n{log.read_text()}"
    return log.read_text()
