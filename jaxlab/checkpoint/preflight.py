"""Checks that a folder can take a checkpoint, before the first step is trained."""

import contextlib
import errno
import os
import re
from pathlib import Path

import numpy as np

from jaxlab.checkpoint import chunks, layout
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, remove_tree

_PROBE_STEP = 10**9
"""A step whose folder has a name as long as that of any real one."""


def prepare_folder(folder: AnyPath, root: AnyPath) -> None:
    """Creates a folder, whose absolute path is `root`; raises UserError if unusable."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if isinstance(folder, Path) and not os.access(folder, os.W_OK | os.X_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        if layout.is_local(root):
            _write_probe(root)
    except OSError as error:
        raise UserError(
            f"cannot write the checkpoint folder {folder}: {error.strerror or error}"
        ) from error


def _write_probe(root: Path) -> None:
    """Writes an array as a save does, since TensorStore rejects some valid paths."""
    staged = layout.staging_folder(root, str(_PROBE_STEP), layout.make_token())
    database = staged / layout.STATE / "ocdbt.process_0"
    block = chunks.Block("probe", (1,), ((0, 1),), np.zeros(1, np.uint8))
    try:
        str(root).encode()
        chunks.write_blocks([block], database, upload=False)
    except UnicodeEncodeError:
        raise OSError("its path is not UTF-8; choose another") from None
    except (OSError, ValueError) as error:
        # TensorStore ends with the cause, and then appends its details in brackets.
        text = re.split(r" \[\w+(?: locations)?=", str(error))[0]
        cause = text.replace(str(staged), "...").rpartition('": ')[2]
        raise OSError(f"TensorStore fails there ({cause}); choose another") from error
    finally:
        with contextlib.suppress(OSError):  # it may not have been created
            remove_tree(staged)
