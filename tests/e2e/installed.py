"""Checks the wheel in a fresh environment, as `pip install` gives it to a user.

    make installed [ARGS=--all]

Builds the wheel, installs it outside the checkout with the newest versions of all
dependencies and no extra, runs the imports that users are told to write, and trains,
exports and generates in an empty folder.

The full check adds a second tokenizer and, with the extra `research`, the five
components. It repeats all of this with the lowest versions that pyproject.toml admits.
It runs with `--all`, or if pyproject.toml has changed since it last passed. A pass with
`--all` writes that file's hash to constraints/lowest.sha256.
"""

import argparse
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
CHECKED_HASH = ROOT / "constraints/lowest.sha256"
TEXT = "def greet(name):\n    return 'hello ' + name\n\n\n" * 200
TRAIN = (
    "jaxlab train gpt_tiny --steps 4 --batch-size 2 --seq-len 64 --data.corpus text.txt"
)
COMMANDS = [
    shlex.join(["python", str(ROOT / "tests/e2e/imports.py")]),
    "jaxlab configs",
    f"{TRAIN} --out bpe --data.tokenizer bpe:300",
    "jaxlab export bpe exported",
    "jaxlab generate exported --prompt def --tokens 8",
]
FURTHER_COMMANDS = [
    "jaxlab generate bpe --prompt def --tokens 8",
    f"{TRAIN} --out bytes --data.tokenizer bytes",
    "jaxlab generate bytes --prompt def --tokens 8",
]


def run(folder: Path, *argv: str | Path) -> str:
    """Runs a command, prints how long it took, and returns its output."""
    start = time.monotonic()
    # Neither the checkout nor other installed packages may be importable.
    clean = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")}
    result = subprocess.run(
        argv, cwd=folder, env=clean, text=True, stdout=-1, stderr=subprocess.STDOUT
    )
    line = shlex.join(map(str, argv)).replace(str(folder.parent), "")
    print(f"{time.monotonic() - start:5.1f} s  {line}", flush=True)
    if result.returncode:
        raise SystemExit(f"exit code {result.returncode}:\n{result.stdout}")
    return result.stdout


def find_uv() -> str | None:
    """Returns the path of uv, which `make` puts beside this Python if it needs to."""
    return shutil.which(
        "uv", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    )


def create_environment(python: str, folder: Path) -> Path:
    """Creates a virtual environment, and returns its Python."""
    run(folder.parent, python, "-m", "venv", folder)
    return folder / "bin" / "python"


def install(work: Path, venv_python: Path, *arguments: str) -> None:
    """Installs requirements with uv, or else with pip."""
    if uv := find_uv():
        run(work, uv, "pip", "install", "--quiet", "--python", venv_python, *arguments)
    else:
        run(work, venv_python, "-m", "pip", "install", "--quiet", *arguments)


def pin_lower_bounds() -> list[str]:
    """Returns a pin of each required dependency at its lower bound.

    A bound such as 12.570 stands for its series, whose first release uv then chooses.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return [re.sub(r">=([\d.]+)", r">=\1,==\1.*", x) for x in project["dependencies"]]


def run_commands(work: Path, venv_python: Path, commands: list[str]) -> None:
    """Trains, exports and generates in the folder `work`."""
    (work / "text.txt").write_text(TEXT)
    for command in commands:
        name, *arguments = shlex.split(command)
        output = run(work, venv_python.with_name(name), *arguments)
        if "generate" in arguments and not output.startswith("def"):
            raise SystemExit(f"{command} did not continue its prompt:\n{output}")


def check_contents(wheel: Path) -> None:
    """Checks that the wheel has each file of the package, such as its templates."""
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
    tracked = subprocess.check_output(
        ["git", "ls-files", "jaxlab"], cwd=ROOT, text=True
    )
    missing = [
        x for x in tracked.splitlines() if x not in names and (ROOT / x).exists()
    ]
    if missing:
        raise SystemExit(f"the wheel lacks {', '.join(missing)}")


def check(wheel: Path, folder: Path, options: list[str], *, is_full: bool) -> None:
    """Installs the wheel with these options, and uses it in `folder`/work."""
    work = folder / "work"
    work.mkdir(parents=True)
    venv_python = create_environment(sys.executable, folder / "env")
    install(work, venv_python, str(wheel), *options)
    code = "from importlib.metadata import version as v; print(v('jax'), v('flax'))"
    versions = run(work, venv_python, "-c", code).split()
    print("jax {}, flax {}".format(*versions))
    run_commands(work, venv_python, COMMANDS)
    if is_full:
        run_commands(work, venv_python, FURTHER_COMMANDS)
        install(work, venv_python, f"{wheel}[research]", *options)
        run(work, venv_python, ROOT / "tests/e2e/components.py")


def check_lowest(wheel: Path, folder: Path) -> None:
    """Runs the full check with each dependency at its lower bound."""
    folder.mkdir()
    bounds = folder / "bounds.txt"
    bounds.write_text("\n".join(pin_lower_bounds()))
    options = ["--resolution=lowest-direct", f"--requirements={bounds}"]
    check(wheel, folder, options, is_full=True)


def build_wheel(folder: Path) -> Path:
    folder.mkdir()
    pip = (sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps")
    run(folder, *pip, "--wheel-dir", folder, ROOT)
    (wheel,) = folder.glob("jaxlab-*.whl")
    return wheel


def hash_pyproject() -> str:
    """Returns the line that `sha256sum pyproject.toml` prints."""
    digest = hashlib.sha256((ROOT / "pyproject.toml").read_bytes()).hexdigest()
    return f"{digest}  pyproject.toml\n"


def main() -> None:
    """Builds the wheel and checks it."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--all", action="store_true", help="run the full check")
    is_requested = parser.parse_args().all
    current_hash = hash_pyproject()
    is_full = is_requested or current_hash != CHECKED_HASH.read_text()
    checks = 1
    with tempfile.TemporaryDirectory() as name:
        top = Path(name)
        wheel = build_wheel(top / "wheels")
        check_contents(wheel)
        check(wheel, top / "newest", [], is_full=is_full)
        if is_full and find_uv():
            check_lowest(wheel, top / "lowest")
            checks += 1
            if is_requested:
                CHECKED_HASH.write_text(current_hash)
            else:
                print("pyproject.toml has changed: run `make installed ARGS=--all`")
        elif is_full:
            print("NOT TESTED: the lowest versions need uv")
    print(f"{checks} passed, 0 failed")


if __name__ == "__main__":
    main()
