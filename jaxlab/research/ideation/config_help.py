"""The tool that shows agents the fields which an arm can override."""

import re
import subprocess
from pathlib import Path
from typing import Any

from jaxlab.config_json import match_spelling
from jaxlab.research.experimentation import arms
from jaxlab.research.experimentation.environment import run_environment
from jaxlab.research.experimentation.fingerprint import CHECKOUT, TRAINER
from jaxlab.research.ideation.question_parser import config_fields
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import ToolError


@tool("pure")
def describe_config(context: Context, config: str, prefix: str = "") -> dict[str, Any]:
    """Returns the fields of a config that an arm can override, with their values.

    Args:
        config: configs/NAME.py, or the path of a user's config.
        prefix: return only the fields that start with it, such as "optimizer", and
            include their documentation.
    """
    path = arms.config_path(config, context)
    docs = _read_help(path, context)
    if prefix and docs:
        fields = docs
    else:
        values = config_fields(config, context)
        fields = {match_spelling(name, docs): x for name, x in values.items()}
    allowed = [name for name in fields if not arms.FORBIDDEN_FIELDS.fullmatch(name)]
    if not (names := [name for name in allowed if name.startswith(prefix)]):
        raise ToolError(f"no field starts with {prefix!r}; omit it to list all fields")
    return {name: fields[name] for name in names}


def _read_help(path: Path, context: Context) -> dict[str, str]:
    """Returns each field's text from jaxlab's help; nothing for another program."""
    if path.suffix != ".py" or arms.trainer_path(context.options) != TRAINER:
        return {}
    command = [*arms.trainer_command(TRAINER), str(path), "--help-all"]
    env = run_environment(context.options) | {"PYTHONIOENCODING": "utf-8"}
    result = subprocess.run(
        command, cwd=CHECKOUT, env=env, timeout=120, capture_output=True
    )
    flags = re.findall(r"^│ --([\w.-]+)(.*(?:\n│  .*)*)", result.stdout.decode(), re.M)
    return {
        flag.replace("-", "_"): re.sub(r"^, --\S+|[│\s]+", " ", doc).strip()
        for flag, doc in flags
    }


TOOLS = (describe_config,)
