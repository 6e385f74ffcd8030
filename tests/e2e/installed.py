"""Checks the wheel in a fresh environment, as `pip install` gives it to a user.

Builds the wheel, installs it outside the checkout with the newest versions of all
dependencies and no extra, runs the imports that users are told to write, and trains,
exports and generates in an empty folder. It then gets the extra `research`, and runs
the five components and the README's program. All of this is repeated with the lowest
versions that pyproject.toml admits. Run it by `make installed`.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
TEXT = "def greet(name):\n    return 'hello ' + name\n\n\n" * 200
TRAIN = (
    "jaxlab train gpt_tiny --steps 4 --batch-size 2 --seq-len 64 --data.corpus text.txt"
)
COMMANDS = [
    shlex.join(["python", str(ROOT / "tests/e2e/imports.py")]),
    "jaxlab configs",
    f"{TRAIN} --out bytes --data.tokenizer bytes",
    "jaxlab generate bytes --prompt def --tokens 8",
    f"{TRAIN} --out bpe --data.tokenizer bpe:300",
    "jaxlab generate bpe --prompt def --tokens 8",
    "jaxlab export bpe exported",
    "jaxlab generate exported --prompt def --tokens 8",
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


def run_commands(work: Path, venv_python: Path) -> None:
    """Trains, exports and generates in the folder `work`."""
    (work / "text.txt").write_text(TEXT)
    for command in COMMANDS:
        name, *arguments = shlex.split(command)
        output = run(work, venv_python.with_name(name), *arguments)
        if "generate" in arguments and not output.startswith("def"):
            raise SystemExit(f"{command} did not continue its prompt:\n{output}")


def check(wheel: Path, folder: Path, options: list[str]) -> None:
    """Installs the wheel with these options, and uses it in `folder`/work."""
    work = folder / "work"
    work.mkdir(parents=True)
    venv_python = create_environment(sys.executable, folder / "env")
    install(work, venv_python, str(wheel), *options)
    code = "from importlib.metadata import version as v; print(v('jax'), v('flax'))"
    versions = run(work, venv_python, "-c", code).split()
    print("jax {}, flax {}".format(*versions))
    run_commands(work, venv_python)

    install(work, venv_python, f"{wheel}[research]", *options)
    run(work, venv_python, ROOT / "tests/e2e/components.py")


def main() -> None:
    """Builds the wheel and checks it with the newest and the lowest versions."""
    with tempfile.TemporaryDirectory() as name:
        top = Path(name)
        wheels = top / "wheels"
        wheels.mkdir()
        pip = (sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps")
        run(wheels, *pip, "--wheel-dir", wheels, ROOT)
        (wheel,) = wheels.glob("jaxlab-*.whl")
        check(wheel, top / "newest", [])
        checks = 1
        if find_uv():
            bounds = top / "bounds.txt"
            bounds.write_text("\n".join(pin_lower_bounds()))
            options = ["--resolution=lowest-direct", f"--requirements={bounds}"]
            check(wheel, top / "lowest", options)
            checks += 1
        else:
            print("NOT TESTED: the lowest versions need uv")
        print(f"{checks} passed, 0 failed")


if __name__ == "__main__":
    main()
