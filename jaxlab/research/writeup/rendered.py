"""Records which code rendered a paper, and the hashes of the files that it wrote."""

import dataclasses
import functools
import hashlib
from collections.abc import Sequence

from jaxlab.research.tool import Context
from jaxlab.research.types import Ref
from jaxlab.research.writeup import fonts
from jaxlab.system.package import PACKAGE

EVENT = "rendered"


@functools.cache
def hash_renderer() -> str:
    """Returns a hash of all source files from which a paper's wording can come."""
    paths = sorted((PACKAGE / "research").rglob("*.py"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()


def withhold_hashes(context: Context, refs: Sequence[Ref]) -> tuple[Ref, ...]:
    """Journals the hashes of derived files, and returns the references without hashes.

    An agent's reference to such a file then stays valid when the file is rendered
    again.
    """
    # No model sees a partial report, whose hashes count only until the study resumes.
    if context.call == "closing":
        return tuple(refs)
    context.record(EVENT, refs=[ref.json() for ref in refs])
    # Only some machines write fonts.
    common = [ref for ref in refs if not ref.id.startswith(fonts.FOLDER)]
    return tuple(dataclasses.replace(ref, sha256=None) for ref in common)
