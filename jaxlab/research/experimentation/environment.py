"""Selects the environment variables and GPUs of a run."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError

SECRET = re.compile(
    r"SECRET|PASSW|PASSPHRASE|CREDENTIAL|(KEYS?|TOKEN)(?![A-Z])"
    r"|(?<![A-Z])(AUTH|COOKIE|PASS|PAT)(?![A-Z])",
    re.IGNORECASE,
)
"""Matches the name of a secret: HF_TOKEN, but not TOKENIZERS_PARALLELISM."""
_URL_WITH_PASSWORD = re.compile(r"://[^/\s:@]*:[^/\s@]+@")
_GPU_VARIABLES = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


def passed_secrets(options: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the names in option `pass_env`, a list or a comma-separated string."""
    names = options.get("pass_env", ())
    return tuple(names.split(",") if isinstance(names, str) else names)


def withheld_variables(options: Mapping[str, Any]) -> list[str]:
    """Returns the names of the exported secrets that a study's runs do not receive."""
    model_key = options.get("ask", {}).get("key_env")
    return sorted(
        name
        for name, value in os.environ.items()
        if name == model_key or SECRET.search(name) or _URL_WITH_PASSWORD.search(value)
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
