"""Keeps a benchmark's finished runs."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jaxlab.system.files import write_text


class Results:
    """Results by name, kept in a file so that an interrupted benchmark resumes."""

    def __init__(self, path: str) -> None:
        """With an empty `path`, nothing is kept."""
        self._path = Path(path) if path else None
        is_stored = self._path is not None and self._path.exists()
        self._results = json.loads(Path(path).read_text()) if is_stored else {}

    def __contains__(self, key: object) -> bool:
        return repr(key) in self._results

    def __getitem__(self, key: object) -> Any:
        return self._results[repr(key)]

    def get(self, key: object, compute: Callable[[], Any]) -> Any:
        """Returns the result of `key`, which is computed and stored if it is new."""
        name = repr(key)
        if name not in self._results:
            self._results[name] = compute()
            if self._path is not None:
                write_text(self._path, json.dumps(self._results))
            print(f"{name}: {self._results[name]!s:.200}", file=sys.stderr, flush=True)
        return self._results[name]
