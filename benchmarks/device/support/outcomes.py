"""Records the result or the failure of each arm."""

import contextlib
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.common.results import Results

_START = time.monotonic()


def log(message: str) -> None:
    """Prints a line of progress, with the seconds since the start."""
    print(f"{time.monotonic() - _START:5.0f} s  {message}", file=sys.stderr, flush=True)


class Outcomes:
    """Results, which are kept in a file, and failures, which the next run retries."""

    def __init__(self, path: Path, label: str) -> None:
        """Uses only the file's results with this `label`, which names the device."""
        self._results = Results(str(path))
        self._label = label
        self._errors: dict[tuple[str, str], str] = {}
        self._measured: set[tuple[str, str]] = set()

    def list_missing(self, row: str, arms: Iterable[str]) -> list[str]:
        """Returns those of the arms that have no result."""
        return [arm for arm in arms if (self._label, row, arm) not in self._results]

    def record(self, row: str, arm: str, result: dict[str, Any]) -> None:
        """Writes a result to the file."""
        self._results.get((self._label, row, arm), lambda: result)
        self._measured.add((row, arm))
        log(f"{row}, {arm}: finished")

    @contextlib.contextmanager
    def catch_failure(self, row: str, arm: str) -> Iterator[None]:
        """Records an exception of the block as the arm's failure."""
        try:
            yield
        except Exception as error:
            self._errors[row, arm] = str(error)
            log(f"{row}, {arm}: failed: {error}")

    def collect(self, row: str, arms: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Returns each arm's result, or else its `error`."""
        return {arm: self._get_outcome(row, arm) for arm in arms}

    def _get_outcome(self, row: str, arm: str) -> dict[str, Any]:
        if (row, arm) in self._errors:
            return {"error": self._errors[row, arm]}
        result = self._results[self._label, row, arm]
        return result | {"from_earlier_run": (row, arm) not in self._measured}
