"""The import hook that resolves old paths and adds old names to jaxlab's modules."""

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

from jaxlab._moved.aliases import add_aliases, needs_aliases
from jaxlab._moved.modules import MODULES


def install() -> None:
    """Installs the hook, in place of that of any earlier import of jaxlab."""
    # A hook outlives its module if `sys.modules` is restored, as coverage.py does.
    others = [x for x in sys.meta_path if type(x).__module__ != __name__]
    sys.meta_path[:] = [_Finder(), *others]
    add_aliases(sys.modules["jaxlab"])


class _Finder:
    """Finds moved modules, and wraps the loaders of modules that have old names."""

    def find_spec(
        self, name: str, path: Any, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("jaxlab."):
            return None
        if name in MODULES:
            return _RedirectLoader(name).spec
        # Other hooks, such as jaxtyping's, keep their turn.
        for finder in sys.meta_path:
            if isinstance(finder, _Finder) or not hasattr(finder, "find_spec"):
                continue
            spec: Any = finder.find_spec(name, path, target)
            if spec is not None:
                is_package = spec.submodule_search_locations is not None
                if spec.loader is not None and (is_package or needs_aliases(name)):
                    spec.loader = _AliasingLoader(spec.loader)
                return spec
        return None


class _RedirectLoader:
    """Loads an old path as the module at its new path."""

    def __init__(self, name: str) -> None:
        loader: Any = self
        self.spec = ModuleSpec(name, loader)

    def get_code(self, name: str) -> CodeType:
        """Returns the module's code, for `python -m OLD.PATH`."""
        target: Any = importlib.util.find_spec(MODULES[name])
        self.spec.origin = target.origin
        return target.loader.get_code(target.name)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(MODULES[spec.name])
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        # The import system has replaced the module's spec by that of the old path.
        if module.__spec__ is not None and module.__spec__.loader is self:
            module.__spec__ = module.__spec__.loader_state


class _AliasingLoader:
    """Runs a module with its own loader, then adds its old names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        add_aliases(module)
