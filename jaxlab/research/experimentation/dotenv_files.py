"""Finds the secrets in a project's `.env` files, which a program may print.

The worker imports this module, so it may import only the standard library.
"""

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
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
_SWITCH = re.compile(r"true|false|none|null", re.IGNORECASE)
_MIN_CHARS = 8
_MIN_UNNAMED_CHARS = 16
"""A value of this length is a secret under any name, as a webhook's URL is."""


def list_secrets(configs: Sequence[str]) -> list[str]:
    """Returns the values that are secrets by their name or length, in any text."""
    return sorted(
        {
            value
            for name, value in _read_private(configs)
            if len(value) >= (_MIN_CHARS if SECRET.search(name) else _MIN_UNNAMED_CHARS)
        }
    )


def list_values(configs: Sequence[str], settings: Mapping[str, object]) -> list[str]:
    """Returns the values to erase from the logs of a run with these `settings`."""
    public = {str(value) for value in settings.values()}
    values = {value for _, value in _read_private(configs)}
    return sorted(x for x in values - public if not _SWITCH.fullmatch(x))


def _read_private(configs: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yields the entries of the `.env` files beside some configs, and above them.

    That is where python-dotenv looks. A path is not private, and neither is a value
    that a config spells out.
    """
    folders = {folder for config in configs for folder in Path(config).parents}
    patterns = "*.env", ".env.*"
    files = [x for folder in folders for p in patterns for x in folder.glob(p)]
    public = "".join(_read_text(Path(config)) for config in configs)
    for text in map(_read_text, files):
        for name, *forms in _ASSIGNMENT.findall(text):
            value = "".join(forms)
            is_path = value.startswith(("/", "./", "../", "~/"))
            if value not in public and (SECRET.search(name) or not is_path):
                yield name, value


def _read_text(file: Path) -> str:
    with contextlib.suppress(OSError):  # then no run can read it either
        return decode_text(file.read_bytes())
    return ""
