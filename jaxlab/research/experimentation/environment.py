"""Selects the environment variables and GPUs of a run."""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError
from jaxlab.research.experimentation.dotenv_files import SECRET

SITE_FOLDERS = "site-packages", "dist-packages"
USUAL_SOURCE_FOLDERS = [Path("."), Path("src")]
_URL_WITH_PASSWORD = re.compile(r"://[^/\s:@]*:[^/\s@]+@")
_GPU_VARIABLES = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


def passed_secrets(options: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the names in option `pass_env`, a list or a comma-separated string."""
    names = options.get("pass_env", ())
    return tuple(names.split(",") if isinstance(names, str) else names)


def withheld_variables(options: Mapping[str, Any]) -> list[str]:
    """Returns the names of the exported secrets that a study's runs do not receive."""
    keys = options.get("ask", {}).get("key_env"), *options.get("later_key_envs", ())
    return sorted(
        name
        for name, value in os.environ.items()
        if name in keys or SECRET.search(name) or _URL_WITH_PASSWORD.search(value)
        if name not in passed_secrets(options)
    )


def run_environment(options: Mapping[str, Any] | None = None) -> dict[str, str]:
    """Returns this process's environment without the `withheld_variables`."""
    withheld = withheld_variables(options or {})
    env = {name: value for name, value in os.environ.items() if name not in withheld}
    if paths := env.get("PYTHONPATH"):  # a run has another working directory
        env["PYTHONPATH"] = ":".join(map(os.path.abspath, paths.split(":")))
    return env


def gpu_slots(options: Mapping[str, Any]) -> list[dict[str, str]]:
    """Returns the variables that select the GPUs of each concurrent local run.

    A run gets option `run_gpus` of them, and a fraction shares one; by default they are
    divided among `parallel` runs. Empty if no GPUs are assigned.
    """
    name = next((n for n in _GPU_VARIABLES if n in os.environ), _GPU_VARIABLES[0])
    if name in os.environ:
        listed = os.environ[name].replace(",", " ").split()
        gpus = [gpu for gpu in listed if gpu not in ("-1", "NoDevFiles")]
    elif os.environ.get("JAX_PLATFORMS") == "cpu":
        gpus = []
    else:
        gpus = [str(i) for i, _ in enumerate(Path("/dev").glob("nvidia[0-9]*"))]
    default = max(1, len(gpus) // int(options.get("parallel") or len(gpus) or 1))
    size = float(options.get("run_gpus", default if gpus else 0))
    if not size or options.get("executor") == "ray":
        return []
    if not 0 < size <= len(gpus) or (size > 1 and size % 1):
        raise ConfigError(
            f"--option run_gpus={size:g} must be a fraction of one GPU or a whole "
            f"number, and at most the {len(gpus)} that are visible"
        )
    n = max(1, int(size))
    groups = [gpus[i : i + n] for i in range(0, len(gpus) - n + 1, n)]
    return [{name: ",".join(group)} for group in groups] * max(1, int(1 / size))


def gpu_memory_variables(options: Mapping[str, Any]) -> dict[str, str]:
    """Returns the variables with which JAX leaves GPU memory for concurrent runs.

    By default, the first process preallocates 75% of it.
    """
    size = float(options.get("run_gpus", 1))
    if not size:  # any number of runs may use any GPU
        name = "XLA_PYTHON_CLIENT_PREALLOCATE"
        return {name: os.environ.get(name, "false")}
    name = "XLA_CLIENT_MEM_FRACTION"  # JAX rejects both spellings together
    name = name if os.environ.get(name) else "XLA_PYTHON_CLIENT_MEM_FRACTION"
    total = float(os.environ.get(name) or 0.75)
    return {name: f"{total / int(1 / size):.4g}"} if size < 1 else {}


def import_prefix(
    snapshot: Mapping[str, str], searched: Sequence[str], is_program: bool
) -> list[str]:
    """Returns the argv prefix that makes Python import a project from its copy.

    Without the prefix, an editable install of the project would load the user's working
    tree.

    Args:
        snapshot: has the paths `root`, the working tree, and `tree`, its copy.
        searched: the module search path of the Python that will run, which may not be
            jaxlab's.
        is_program: False for jaxlab's trainer, which also gets `PYTHONSAFEPATH`.
    """
    folders = list_source_folders(Path(snapshot["root"]), searched)
    prefix = prepend_imports(Path(snapshot["tree"]), folders + USUAL_SOURCE_FOLDERS)
    if not is_program:
        # The trainer starts in the working tree, which `python -m` would search first.
        prefix.append("PYTHONSAFEPATH=1")
    return prefix


def list_source_folders(root: Path, searched: Sequence[str]) -> list[Path]:
    """Returns the folders of a project that Python searches, relative to its root."""
    # An environment in the project's folder may belong to another Python.
    sources = [x for x in searched if Path(x).name not in SITE_FOLDERS]
    paths = [Path(entry).resolve() for entry in _read_python_path() + sources if entry]
    return [path.relative_to(root) for path in paths if path.is_relative_to(root)]


def prepend_imports(tree: Path, folders: Sequence[Path]) -> list[str]:
    """Returns the argv prefix with which Python searches a tree's folders first."""
    existing = [str(tree / name) for name in folders if (tree / name).is_dir()]
    entries = dict.fromkeys(existing + _read_python_path())
    return ["env", f"PYTHONPATH={os.pathsep.join(entries)}"]


def _read_python_path() -> list[str]:
    return [x for x in os.environ.get("PYTHONPATH", "").split(os.pathsep) if x]
