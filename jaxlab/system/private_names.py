"""Looks up private names of other packages, which any release may move or remove.

Each name is looked up in one module, at the time of its use, and the caller handles its
absence. That module's docstring lists its names, and tests/test_private_names.py
removes each one.
"""

import pkgutil
from typing import Any


def find_private(name: str) -> Any:
    """Returns the object with a name such as "package.module:attribute", or None."""
    try:
        return pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return None
