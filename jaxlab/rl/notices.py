"""Warnings whose cause recurs in every episode or step."""

import functools

from jaxlab.system import logs

logger = logs.get_logger(__name__)


@functools.cache
def warn_once(message: str) -> None:
    """Logs a warning, unless this process has already logged the same one."""
    logger.warning(message)
