"""The fingerprint of local files, which `tensor_files.fingerprint_files` replaced."""

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path


def fingerprint(paths: Iterable[Path]) -> str:
    """Hashes large files quickly from their size, first MiB and 64 sampled blocks."""
    sha = hashlib.sha256()
    for path in paths:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            sha.update(f"{size};".encode() + file.read(1 << 20))
            for i in range(1, 65):
                file.seek(max(size * i // 64 - 4096, 0))
                sha.update(file.read(4096))
    return sha.hexdigest()
