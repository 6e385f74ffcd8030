"""Detects changed Python code that would alter how its own run is measured.

Protected files cannot be edited, but code that runs in the same process can replace
their functions, or rewrite the metrics at exit. This check reads the syntax, so it
stops shortcuts but not deliberate obfuscation; a separate scoring process does.
"""

import ast
import collections
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from jaxlab.research.types import ToolError

HOOK_MODULES = {"__main__", "atexit", "builtins", "mock", "unittest"}
INTERNALS = {"__code__", "__globals__", "__builtins__", "_getframe", "f_globals"}
INTERNALS |= {"currentframe", "settrace", "setprofile"}
SETTERS = {"setattr", "delattr", "setitem", "__setattr__", "__setitem__"}
LOOKUPS = {"vars", "getattr"}
IMPORTERS = {"__import__", "import_module"}
LITERALS = ast.Constant | ast.Tuple | ast.List | ast.Dict | ast.UnaryOp | ast.BinOp
METRICS_FILE = re.compile(r"(.*/)?metrics\.(jsonl?|csv)")


def check_files(
    before: Path, after: Path, names: Iterable[str], is_editable: Callable[[str], bool]
) -> None:
    """Raises `ToolError` if a file tampers in the folder `after` but not `before`.

    Code may assign to a module whose file `is_editable` anyway, and set a library's
    option to a literal.
    """
    for name in names:
        if not name.endswith(".py"):
            continue
        old = _count_tampering(before, name, is_editable)
        new = _count_tampering(after, name, is_editable)
        for code in new - old:
            raise ToolError(
                f"{name}: `{code}` could change how runs are measured; a patch may not "
                "modify other modules, hook the interpreter or write the metrics"
            )


def _count_tampering(
    root: Path, name: str, is_editable: Callable[[str], bool]
) -> collections.Counter[str]:
    """Counts a file's suspicious expressions, by the start of their source text."""
    path = root / name
    try:
        module = ast.parse(path.read_bytes())
    except OSError, SyntaxError, ValueError:  # absent, or its run will fail
        return collections.Counter()
    folders = [root, root / "src", path.parent]
    editable_names = {
        imported
        for imported, source in _find_sources(module, folders).items()
        if is_editable(str(source.relative_to(root)))
    }
    nodes = _find_tampering(module, folders, editable_names)
    return collections.Counter(ast.unparse(node)[:80] for node in nodes)


def _find_sources(module: ast.Module, folders: list[Path]) -> dict[str, Path]:
    """Maps the names that are imported from the project to their modules' files."""
    sources = {}
    for node in ast.walk(module):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        package = getattr(node, "module", None) or ""
        for alias in node.names:
            path = _resolve_import(package, alias.name, folders)
            if path is not None and path.is_file():
                sources[alias.asname or alias.name] = path
    return sources


def _resolve_import(package: str, name: str, folders: list[Path]) -> Path | None:
    """Returns the file or folder behind `from package import name`, if in `folders`.

    `package` is empty for a plain `import name`.
    """
    parent = package.replace(".", "/")
    stem = Path(parent, name.replace(".", "/"))
    candidates = [f"{stem}.py", stem]
    if package:  # the name may also be an attribute, and not a module
        candidates += [f"{parent}.py", Path(parent, "__init__.py")]
    for candidate in candidates:
        for folder in folders:
            if (folder / candidate).exists():
                return folder / candidate
    return None


def _find_tampering(
    module: ast.Module, folders: list[Path], editable_names: set[str]
) -> Iterator[ast.AST]:
    """Yields the nodes that modify a module, hook the interpreter or name the metrics.

    Args:
        module: the parsed file.
        folders: the folders from which the project's own modules are imported.
        editable_names: the imported names whose attributes the file may assign.
    """
    nodes = list(ast.walk(module))
    origins = _imported_names(module, editable_names)
    # Options of libraries, such as `torch.backends.cudnn.benchmark = True`.
    options = [
        target
        for node in nodes
        if isinstance(node, ast.Assign) and isinstance(node.value, LITERALS)
        for target in node.targets
        if _is_library(_origin(target, origins), folders)
    ]
    for node in nodes:
        match node:
            case ast.Import(names=names):
                tampers = any(a.name.split(".")[0] in HOOK_MODULES for a in names)
            case ast.ImportFrom(module=str(source)):
                tampers = source.split(".")[0] in HOOK_MODULES
            case ast.Attribute(attr=attribute) if attribute in INTERNALS:
                tampers = True
            case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                is_option = node in options or "environ" in ast.unparse(node.value)
                tampers = bool(_origin(node, origins)) and not is_option
            case ast.Call(func=ast.Name(id="exec")):
                tampers = True
            case ast.Call(args=[target, *_]) if _called_name(node) in SETTERS:
                tampers = bool(_origin(target, origins))
            case ast.Call(func=ast.Attribute(attr="update", value=target)):
                is_namespace = re.search(
                    r"__dict__|vars\(|modules", ast.unparse(target)
                )
                tampers = bool(is_namespace and _origin(target, origins))
            case ast.Constant(value=str(text)):
                tampers = bool(METRICS_FILE.fullmatch(text))
            case _:
                tampers = False
        if tampers:
            yield node


def _imported_names(module: ast.Module, excluded: set[str]) -> dict[str, str]:
    """Maps imported names and their aliases to the top-level module ("." if local)."""
    origins: dict[str, str] = {}
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.split(".")[0]
                origins[alias.asname or package] = package
        elif isinstance(node, ast.ImportFrom):
            package = "." if node.level else (node.module or "").split(".")[0]
            origins |= {alias.asname or alias.name: package for alias in node.names}
    origins = {name: origins[name] for name in origins.keys() - excluded}
    for node in ast.walk(module):
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                if origin := _origin(value, origins):
                    origins[name] = origin
    return origins


def _origin(node: ast.AST, origins: dict[str, str]) -> str:
    """Returns the module that an expression such as `a.b["c"]` is part of, or ""."""
    match node:
        case ast.Name(id=name):
            return origins.get(name, "")
        case ast.Attribute(value=value) | ast.Subscript(value=value):
            return _origin(value, origins)
        case ast.Call() if _called_name(node) in IMPORTERS:
            return "."
        case ast.Call(args=[value, *_]) if _called_name(node) in LOOKUPS:
            return _origin(value, origins)
        case ast.Call(
            func=ast.Attribute(attr="get", value=ast.Attribute(attr="modules"))
        ):
            return "."
    return ""


def _called_name(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def _is_library(module: str, folders: list[Path]) -> bool:
    """Returns whether a module is neither the project's nor in the standard library."""
    local = [folder / f"{module}{end}" for folder in folders for end in ("", ".py")]
    return module not in sys.stdlib_module_names and not any(map(Path.exists, local))
