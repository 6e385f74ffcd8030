"""The check of a whole checkpoint; a restore verifies only what it reads."""

from jaxlab.checkpoint import chunks
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.checkpoint.manifest import verify_files
from jaxlab.storage import AnyPath


def find_corruption(folder: AnyPath) -> str | None:
    """Describes the first file that does not match the manifest; None if all match."""
    try:
        if not verify_files(folder):
            with chunks.translate_errors(reading=True):
                chunks.Reader(folder).verify()
    except CorruptionError as error:
        return str(error)
    return None
