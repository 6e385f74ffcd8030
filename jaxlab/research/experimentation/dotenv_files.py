"""Finds the secrets in a project's `.env` files, which a program may print.

The worker imports this module, so it may import only the standard library.
"""

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path

from jaxlab.system.parsing import decode_text

SECRET = re.compile(
    r"SECRET|PASSW|PASSPHRASE|CREDENTIAL|(KEYS?|TOKEN)(?![A-Z])"
    r"|(?<![A-Z])(AUTH|COOKIE|PASS|PAT)(?![A-Z])",
    re.IGNORECASE,
)
"""Matches the name of a secret: HF_TOKEN, but not TOKENIZERS_PARALLELISM."""
_ASSIGNMENT = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?([\w.-]+)[ \t]*=[ \t]*
    (?: "((?:\\.|[^"])*)" | '([^']*)' | (.*?)(?:[ \t]+\#.*)?[ \t]*$ )""",
    re.MULTILINE | re.VERBOSE,
)
_MIN_CHARS = 8
_MIN_UNNAMED_CHARS = 16
"""A value of this length is a secret under any name, as a webhook's URL is."""


def list_secrets(configs: Sequence[str]) -> list[str]:
    """Returns the secrets in the `.env` files beside some configs, and above them.

    That is where python-dotenv looks. A path is no secret, and neither is a value that
    a config spells out.
    """
    folders = {folder for config in configs for folder in Path(config).parents}
    patterns = "*.env", ".env.*"
    files = [x for folder in folders for p in patterns for x in folder.glob(p)]
    public = "".join(_read_text(Path(config)) for config in configs)
    secrets = []
    for text in map(_read_text, files):
        for name, *forms in _ASSIGNMENT.findall(text):
            value = "".join(forms)
            shortest = _MIN_CHARS if SECRET.search(name) else _MIN_UNNAMED_CHARS
            is_path = value.startswith(("/", "./", "../", "~/"))
            if len(value) >= shortest and (SECRET.search(name) or not is_path):
                secrets.append(value)
    return sorted(secret for secret in set(secrets) if secret not in public)


def _read_text(file: Path) -> str:
    with contextlib.suppress(OSError):  # then no run can read it either
        return decode_text(file.read_bytes())
    return ""
