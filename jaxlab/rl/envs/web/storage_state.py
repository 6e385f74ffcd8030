"""Converts cookies and localStorage in Playwright's `storage_state` format.

Format: https://playwright.dev/python/docs/api/class-browsercontext
"""

import json
import math
import os
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.web.chromium import parse_origin
from jaxlab.rl.notices import warn_once
from jaxlab.system.files import normalize_path

StorageSource = str | os.PathLike[str] | Mapping[str, Any]
"""The path of a JSON file, or its content."""
_COOKIE_TYPES = {
    "name": str,
    "value": str,
    "url": str,
    "domain": str,
    "path": str,
    "expires": int | float,
    "httpOnly": bool,
    "secure": bool,
    "sameSite": str,
}


class StorageState(NamedTuple):
    """The cookies and the localStorage with which an episode starts."""

    cookies: Sequence[Mapping[str, Any]] = ()
    """Parameters of CDP's Network.setCookie."""
    local_storage: Mapping[str, Mapping[str, str]] = {}
    """Items by origin."""


def load_storage_state(source: StorageSource, origins: Sequence[str]) -> StorageState:
    """Returns the part of a storage state that is for these origins.

    Raises ConfigError if it is unreadable or malformed, or only for other addresses.
    """
    label = "storage_state"
    try:
        content: Any = source
        if isinstance(source, str | os.PathLike):
            label = f"storage_state {os.fspath(source)[:200]}"
            content = json.loads(normalize_path(source).read_bytes())
        state = _parse_state(content)
    except OSError as error:
        remedy = "give the path of a JSON file, or a mapping"
        raise ConfigError(f"{label}: {error.strerror}; {remedy}") from None
    except ValueError as error:
        remedy = "save it with Playwright's context.storage_state()"
        kind = "invalid JSON: " if isinstance(error, json.JSONDecodeError) else ""
        raise ConfigError(f"{label}: {kind}{error}; {remedy}") from None
    state = _select_origins(state, origins, label)
    for cookie in state.cookies:
        if cookie.get("expires", math.inf) < time.time():
            name = cookie["name"]
            warn_once(f"{label}: the cookie {name!r} has expired; log in again")
    return state


def format_storage_state(
    cookies: Sequence[Mapping[str, Any]], origin: str, items: Sequence[Sequence[str]]
) -> dict[str, Any]:
    """Returns CDP's cookies and an origin's localStorage in Playwright's format."""
    local_storage = [{"name": name, "value": value} for name, value in items]
    return {
        "cookies": [
            {"sameSite": "Lax"} | {key: x[key] for key in _COOKIE_TYPES if key in x}
            for x in cookies
        ],
        "origins": [{"origin": origin, "localStorage": local_storage}] if items else [],
    }


def _parse_state(content: Any) -> StorageState:
    if not isinstance(content, Mapping):
        raise ValueError('it must be an object with "cookies" and "origins"')
    if unknown := [key for key in content if key not in ("cookies", "origins")]:
        raise ValueError(f'its key {unknown[0]!r} is not "cookies" or "origins"')
    cookies = [_parse_cookie(entry) for entry in _list_objects(content, "cookies")]
    local_storage: dict[str, dict[str, str]] = {}
    for entry in _list_objects(content, "origins"):
        address = entry.get("origin")
        origin = parse_origin(address) if isinstance(address, str) else ""
        if not origin:
            raise ValueError(f"the origin {address!r} is not an http or https address")
        for key in entry:
            if key not in ("origin", "localStorage") and entry[key]:
                raise ValueError(f"{address} has {key}, but only localStorage is read")
        items = local_storage.setdefault(origin, {})
        for item in _list_objects(entry, "localStorage"):
            _require_name_and_value(item, "localStorage item")
            items[item["name"]] = item["value"]
    return StorageState(cookies, local_storage)


def _list_objects(parent: Mapping[str, Any], key: str) -> Sequence[Mapping[str, Any]]:
    entries = parent.get(key, ())
    if isinstance(entries, list | tuple):
        if all(isinstance(entry, Mapping) for entry in entries):
            return entries
    raise ValueError(f'"{key}" must be a list of objects')


def _require_name_and_value(entry: Mapping[str, Any], kind: str) -> None:
    # The value is a secret, so no message shows it.
    for key in ("name", "value"):
        if not isinstance(entry.get(key), str):
            raise ValueError(f'the {kind} {entry.get("name")!r} needs a string "{key}"')


def _parse_cookie(entry: Mapping[str, Any]) -> dict[str, Any]:
    _require_name_and_value(entry, "cookie")
    label = f"the cookie {entry['name']!r}"
    cookie = {key: entry[key] for key in _COOKIE_TYPES if entry.get(key) is not None}
    for key, value in cookie.items():
        is_finite = not isinstance(value, float) or math.isfinite(value)
        if not isinstance(value, _COOKIE_TYPES[key]) or not is_finite:
            raise ValueError(f'{label} has an invalid "{key}", {value!r}')
    if cookie.get("sameSite", "Lax") not in ("Strict", "Lax", "None"):
        raise ValueError(f'{label} needs a "sameSite" of Strict, Lax or None')
    if not cookie.get("domain") and not parse_origin(cookie.get("url", "")):
        raise ValueError(f'{label} needs a "domain" or a "url"')
    if cookie.get("expires", 0) < 0:  # a session's cookie
        del cookie["expires"]
    return {"path": "/"} | cookie


def _select_origins(
    state: StorageState, origins: Sequence[str], label: str
) -> StorageState:
    """Drops what is for other addresses, such as a login provider's, with a warning."""
    hosts = [urlsplit(origin).hostname for origin in origins]
    cookies = []
    unused = {origin for origin in state.local_storage if origin not in origins}
    for cookie in state.cookies:
        domain = cookie.get("domain") or urlsplit(cookie["url"]).hostname or ""
        suffix = "." + domain.lstrip(".").strip("[]").lower()
        if any(f".{host}".endswith(suffix) for host in hosts):
            cookies.append(cookie)
        else:
            unused.add(domain)
    items = {key: value for key, value in state.local_storage.items() if key in origins}
    if unused:
        others = ", ".join(sorted(unused))
        if not cookies and not items:
            raise ConfigError(
                f"{label} is for {others}, but the application is at {origins[0]}; "
                "use the same host and port in both"
            )
        warn_once(f"{label}: its entries for {others} are unused; see origins")
    return StorageState(cookies, items)
