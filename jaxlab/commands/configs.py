"""Lists the shipped configs, or copies one to edit.

jaxlab configs                           # lists them
jaxlab configs copy gpt_tiny .           # ./gpt_tiny.py, to edit
jaxlab configs copy gpt_tiny wider.py    # under another name
"""

import ast

from jaxlab.errors import ConfigError, UserError
from jaxlab.system.files import require_local
from jaxlab.system.flags import program_name
from jaxlab.system.package import find_config, shipped_configs

GUI_STARTING_POINTS = ("gui_pix", "gui_smolvlm", "gui_web")


def main(arguments: list[str]) -> None:
    """Lists the shipped configs, or copies one."""
    if not arguments:
        _list()
    elif arguments[0] in ("-h", "--help"):
        print(__doc__)
    elif arguments[0] == "copy" and len(arguments) in (2, 3):
        _copy(*arguments[1:])
    else:
        prog = program_name("configs")
        raise ConfigError(f"usage: {prog}, or {prog} copy NAME [FOLDER or FILE.py]")


def _list() -> None:
    shipped = shipped_configs()
    width = max(map(len, shipped)) + 2
    for name, path in shipped.items():
        first, *_ = (ast.get_docstring(ast.parse(path.read_text())) or " ").splitlines()
        label = f"{name} *" if name in GUI_STARTING_POINTS else name
        print(f"{label:{width}}{first}")
    print("\n* For a GUI agent, start from one of these.")
    print("Train one: jaxlab train NAME. Edit one: jaxlab configs copy NAME .")


def _copy(name: str, to: str = ".") -> None:
    source = find_config(name)
    target = require_local(to, "the copy of a config")
    if target.is_dir():
        target /= source.name
    try:
        with open(target, "x") as file:
            file.write(source.read_text())
    except FileExistsError:
        raise UserError(
            f"{target} exists and was not overwritten; name another file"
        ) from None
    except OSError as error:
        raise UserError(f"cannot write {target}: {error.strerror}") from error
    print(f"wrote {target}; train it: jaxlab train {target}")
