"""Released internals of `jaxlab.research` that it no longer uses."""

import dataclasses
import re
from collections.abc import Sequence
from typing import Literal

from jaxlab.errors import UserError
from jaxlab.research.literature.related_work import Subject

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
