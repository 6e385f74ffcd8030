"""Hashes the code that a run's results depend on, so that new code means new runs."""

import functools
import hashlib
import os
import platform
from pathlib import Path

from jaxlab.research.experimentation.command_lines import format_value
from jaxlab.research.experimentation.input_hashes import hash_file
from jaxlab.research.experimentation.program_files import absolute_if_file, match_files
from jaxlab.research.experimentation.program_schema import Program, list_arguments
from jaxlab.research.storage.journal import canonical_json
from jaxlab.research.types import ToolError
from jaxlab.system.package import PACKAGE, installed_versions

TRAINER = PACKAGE / "commands/train.py"
"""The entry point that trains any kind of config."""
LM_LOOP = PACKAGE / "train.py"
"""The language-model training loop."""
LANGUAGE_MODEL = (
    *("config", "config_json", "_compat", "data", "models", "optimizers", "optim"),
    *("parallel", "overlap", "training", "train", "checkpoint", "islands"),
    *("core", "strategies", "config_flags", "config_resume"),
)
"""The parts of jaxlab that affect a language-model run's results."""
NEVER_HASHED = ("research", "configs")
"""Parts that affect no run's results; the run id hashes the config separately."""
MAX_FILES = 5_000
"""The most files to hash; more than that are data, which `files` should not match."""
# Base of relative paths: the checkout, or the working directory for an installed wheel.
CHECKOUT = Path.cwd() if (PACKAGE / "configs").is_dir() else PACKAGE.parent


def code_fingerprint(trainer: Path) -> str:
    """Returns the hash of the code that a run's results depend on.

    It covers the `trainer` script (pass `LM_LOOP` if it only trains language models),
    the parts of jaxlab that it may use, and the versions of Python and the numerical
    libraries. A deleted trainer hashes as an empty file.
    """
    sha = hashlib.sha256(trainer.read_bytes() if trainer.is_file() else b"")
    if trainer.is_relative_to(PACKAGE) or trainer.is_relative_to(CHECKOUT):
        for path in sorted(PACKAGE.rglob("*.py")):
            part = path.relative_to(PACKAGE).parts[0].removesuffix(".py")
            if part in LANGUAGE_MODEL or (
                trainer != LM_LOOP and part not in NEVER_HASHED
            ):
                name = path.relative_to(PACKAGE.parent)
                sha.update(f"{name}\0".encode() + path.read_bytes() + b"\0")
    versions = [platform.python_version(), platform.machine(), library_versions()]
    sha.update(canonical_json(versions).encode())
    sha.update(os.environ.get("JAX_PLATFORMS", "").encode())
    return sha.hexdigest()


@functools.cache
def library_versions() -> dict[str, str]:
    """Returns the versions of the numerical libraries."""
    libraries = "jax", "jaxlib", "flax", "optax", "numpy", "grain", "tokenizers"
    return installed_versions(libraries)


def program_fingerprint(program: Program) -> str:
    """Hashes a program's file names and contents; `ToolError` above `MAX_FILES`."""
    sha = hashlib.sha256()
    argv = list_arguments(program)
    argv += map(format_value, program.fields.values())
    named = {
        Path(p) for a in argv if (p := absolute_if_file(a, program.path.parent)) != a
    }
    files = sorted({program.path, *named, *match_files(program, program.path.parent)})
    if len(files) > MAX_FILES:
        raise ToolError(
            f"{program.path.name}: more than {MAX_FILES} files fit {program.files}; "
            "name what decides its numbers, such as "
            'files = ["fit.py", "lib/*.py"]'
        )
    for file in files:
        name = os.path.relpath(file, program.path.parent)
        sha.update(f"{name}\0{hash_file(file)}\0".encode())
    return sha.hexdigest()
