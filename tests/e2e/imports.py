"""Runs the imports that users are told to write, in a plain install.

`installed.py` runs this file with only the wheel and the newest dependencies. Two of
those can conflict in a module that jaxlab itself never imports, such as `flax.nnx`.
"""

import ast
import importlib
import importlib.util
import json
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]


def read_programs() -> list[str]:
    """Returns the code of the README, the examples and the notebooks."""
    find_blocks = runpy.run_path(str(ROOT / "tests/support/markdown.py"))["blocks"]
    blocks = find_blocks((ROOT / "README.md").read_text())
    programs = [code for info, _, code in blocks if info.startswith("python")]
    programs += [path.read_text() for path in ROOT.glob("examples/*.py")]
    for path in ROOT.glob("examples/*.ipynb"):
        for cell in json.loads(path.read_text())["cells"]:
            if cell["cell_type"] != "code":
                continue
            lines = "".join(cell["source"]).splitlines()
            python_lines = [x for x in lines if not x.lstrip().startswith(("%", "!"))]
            programs.append("\n".join(python_lines))
    return programs


def find_imports(program: str) -> set[str]:
    """Returns a program's import statements, except for packages that are absent."""
    statements = set()
    for node in ast.walk(ast.parse(program)):
        if isinstance(node, ast.Import):
            module = node.names[0].name
        elif isinstance(node, ast.ImportFrom):
            module = node.module
        else:
            continue
        if importlib.util.find_spec(module.partition(".")[0]):
            statements.add(ast.unparse(node))
    return statements


if __name__ == "__main__":
    statements = set().union(*map(find_imports, read_programs()))
    assert "from flax import nnx" in statements
    for statement in sorted(statements):
        print(statement, flush=True)
        exec(statement, {})
    for name in runpy.run_path(str(ROOT / "tests/support/api.py"))["PUBLIC_MODULES"]:
        importlib.import_module(name)
