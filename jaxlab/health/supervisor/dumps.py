"""Stack reports in a job's health folder, and the requests for one."""

import contextlib
import time
from pathlib import Path

from jaxlab.errors import UserError

REPORT_DIR = "stacks"
"""The folder of stack reports."""
DUMP_REQUEST_FILE = "wanted"
"""In that folder, the file that requests a report."""
DUMP_FILE = "now.txt"
"""In that folder, the requested report."""


def pop_request(folder: Path) -> bool:
    """Returns whether `request_dump` has asked for a report since the last call."""
    with contextlib.suppress(OSError):
        (folder / REPORT_DIR / DUMP_REQUEST_FILE).unlink()
        return True
    return False


def request_dump(folder: Path, seconds: float = 15.0) -> str:
    """Returns a stack report from the supervisor of the job in a health folder.

    Raises `UserError` for any other folder, or if there is no response in `seconds`.
    """
    if not (folder / "status.json").exists():
        raise UserError(f"there is no {folder}/status.json: is this a health folder?")
    report_dir = folder / REPORT_DIR
    request_file = report_dir / DUMP_REQUEST_FILE
    before = _mtime_ns(report_dir / DUMP_FILE)
    try:
        report_dir.mkdir(exist_ok=True)
        request_file.touch()
    except OSError as error:
        raise UserError(f"cannot write {request_file}: {error.strerror}") from error
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if _mtime_ns(report_dir / DUMP_FILE) != before:
            return (report_dir / DUMP_FILE).read_text()
        time.sleep(0.05)
    request_file.unlink(missing_ok=True)
    raise UserError(f"no supervisor responds in {folder}: is the job still running?")


def _mtime_ns(path: Path) -> int:
    with contextlib.suppress(OSError):
        return path.stat().st_mtime_ns
    return 0
