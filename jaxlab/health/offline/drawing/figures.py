"""Creates and saves the figures of `jaxlab analyze`."""

import io
from typing import Any

from jaxlab import storage
from jaxlab.errors import ConfigError, UserError

FORMATS = ("png", "svg", "pdf")


def make_figure(flag: str, file: str) -> Any:
    """Returns an empty matplotlib figure for the file that `flag` names.

    Raises:
        UserError: the suffix is unknown, or matplotlib is missing.
    """
    if _find_format(file) not in FORMATS:
        raise ConfigError(f"{flag} {file} must end in .{', .'.join(FORMATS)}")
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise UserError(f"{flag} needs matplotlib: pip install matplotlib") from None
    return Figure(layout="constrained")


def save_figure(figure: Any, file: str) -> None:
    """Writes a figure, in the format that the file's suffix names.

    Raises:
        UserError: the file cannot be written.
    """
    path = storage.as_path(file)
    buffer = io.BytesIO()
    figure.savefig(buffer, format=_find_format(file), dpi=120)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        storage.write_bytes(path, buffer.getvalue())
    except OSError as error:
        raise UserError(f"cannot write {file}: {error.strerror or error}") from None


def _find_format(file: str) -> str:
    return storage.as_path(file).suffix[1:].lower()
