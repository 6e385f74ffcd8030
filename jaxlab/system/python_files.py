"""Executes a Python file that the user has named, such as a config or a plug-in."""

import importlib.util
import sys
from pathlib import Path
from types import ModuleType


def execute_file(path: Path) -> ModuleType:
    """Executes a .py file as a module, which may import its siblings."""
    name = f"{path.stem} (config)"  # cannot clash with an importable module
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    if (folder := str(path.resolve().parent)) not in sys.path:
        sys.path.append(folder)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
