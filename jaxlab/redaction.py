"""Keeps the passwords and tokens in URLs out of files, logs and error messages.

A stored config has `MASK` in their place. It gets them back from the complete URLs in
the environment variable `SECRET_URLS_ENV`.
"""

import os
import re
from collections.abc import Callable
from typing import Any

MASK = "..."
SECRET_URLS_ENV = "JAXLAB_SECRET_URLS"

_USER_INFO = re.compile(
    r"""
    (?P<postgres>postgres(?:ql)?)?
    (?P<slashes>(?<=\w)://?)  # pathlib collapses the two slashes
    (?:
        (?P<user>[^\s/:?#[]*):
        (?!(?<!/:)\d+[/?#\s])  # a port, unless there is no host before it
        # Users forget to percent-encode, so a password ends only at the last @.
        (?P<password>(?:(?!://|\?\w+=)\S)*|\S[^/@\n]*)
    |
        [^\s/?#]+  # a token in the place of a user name
    )@
    """,
    re.VERBOSE | re.IGNORECASE,
)
_AFTER_SCHEME = re.compile(r"(?<=\w):/\S+")
_SECRET_PARAMETER = re.compile(
    r"""
    (?P<name>[?&;#](?:
        (?=[\w.-]*?(?:passw|secret|token(?![a-z])|signature|credential))[\w.-]+
        | (?:[\w.-]*(?:api|access|[_.-]))?key | pwd | pass | sig | auth | jwt
    )=)
    (?P<value>[^&#]+)
    """,
    re.VERBOSE | re.IGNORECASE,
)


def redact_urls(text: str) -> str:
    """Replaces the user info and the secret query parameters of each URL by `MASK`.

    PostgreSQL's user name stays, since it needs that to look up a password.
    """
    if ":/" not in text:
        return text
    text = _USER_INFO.sub(_mask_user_info, text)
    return _AFTER_SCHEME.sub(_mask_parameters, text)


def _mask_user_info(match: re.Match[str]) -> str:
    if not match["postgres"]:
        return f"{match['slashes']}{MASK}@"
    if match["password"] is None:
        return match[0]
    return f"{match['postgres']}{match['slashes']}{match['user']}:{MASK}@"


def _mask_parameters(url: re.Match[str]) -> str:
    return _SECRET_PARAMETER.sub(rf"\g<name>{MASK}", url[0])


def redact_tree(tree: Any) -> Any:
    """Applies `redact_urls` to each string in nested dicts, lists and tuples."""
    return _map_strings(redact_urls, tree)


def restore_tree(tree: Any) -> Any:
    """Inverts `redact_tree`, for the URLs that `SECRET_URLS_ENV` lists."""
    urls = {redact_urls(x): x for x in os.environ.get(SECRET_URLS_ENV, "").split()}
    return _map_strings(lambda text: urls.get(text, text), tree)


def _map_strings(function: Callable[[str], str], tree: Any) -> Any:
    if isinstance(tree, dict):
        return {key: _map_strings(function, item) for key, item in tree.items()}
    if type(tree) in (list, tuple):
        return type(tree)(_map_strings(function, item) for item in tree)
    return function(tree) if isinstance(tree, str) else tree


def is_redacted(text: str) -> bool:
    """Returns whether a text is a URL with `MASK` in the place of a secret."""
    if not re.match(r"[\w+.-]+://", text):
        return False
    values = (match["value"] for match in _SECRET_PARAMETER.finditer(text))
    return f"{MASK}@" in text or MASK in values


def describe_client_error(url: str, error: Exception, reserved: str) -> str:
    """Returns a client library's error about a URL, without any part of its password.

    Args:
        url: the complete URL.
        error: it may quote the pieces into which the library has split the URL.
        reserved: the characters that the library misreads in a password.
    """
    match = _USER_INFO.search(url)
    passwords = [match["password"] or ""] if match else []
    passwords += [x["value"] for x in _SECRET_PARAMETER.finditer(url)]
    # The rest of a misread password appears as a host, a port or a database.
    if match and set(match["password"] or "") & set(reserved):
        return f"percent-encode each of {' '.join(reserved)} in its password"
    text = " ".join(str(error).split())
    for password in filter(None, passwords):
        text = re.sub(rf"""(?<=['"]){re.escape(password)}(?=['"])""", MASK, text)
    return redact_urls(text)
