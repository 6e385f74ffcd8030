"""Released internals of `jaxlab.research` that it no longer uses."""

import dataclasses
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from jaxlab.errors import UserError
from jaxlab.research.experimentation.fingerprint import program_fingerprint
from jaxlab.research.experimentation.program_commands import resolve_program_arm
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.literature.related_work import Subject
from jaxlab.research.types import Arm

ALLOWED_ENV = re.compile(
    r"PATH|HOME|USER|LANG|LC_\w+|TZ|TMPDIR|PYTHONPATH|VIRTUAL_ENV|LD_LIBRARY_PATH"
    r"|OMP_NUM_THREADS|(JAX|XLA|JAXLAB|CUDA|NVIDIA|TPU)_\w+"
)
"""The environment variables that runs received."""
BOMS = (b"\xff\xfe", b"\xfe\xff")
"""The byte order marks of UTF-16."""


@dataclasses.dataclass(frozen=True)
class RunRecord:
    """The contents of a run's `result.json`."""

    run_id: str
    spec_hash: str
    code_hash: str
    status: Literal["done", "failed", "diverged", "timeout", "cancelled"]
    metrics: str
    """Path of metrics.jsonl in the workspace."""
    started: float
    ended: float
    rc: int
    env: dict[str, str] = dataclasses.field(default_factory=dict)


class VerifyError(UserError):
    """A workspace failed verification."""

    exit_code = 4


def cited_keys(subjects: Sequence[Subject]) -> list[str]:
    """Returns the distinct keys that the subjects' sentences cite."""
    text = " ".join(s.known for s in subjects)
    return list(dict.fromkeys(re.findall(r"\{cite:([^{}]+)\}", text)))


def resolve_program_file(path: Path, arm: Arm) -> dict[str, Any]:
    """Resolves an arm of the program that a TOML file describes."""
    return resolve_program_arm(load_program(path), arm)


def hash_program_file(path: Path) -> str:
    """Returns the fingerprint of the program that a TOML file describes."""
    return program_fingerprint(load_program(path))
