"""Skips tests whose browser or desktop programs are missing."""

import pytest

from jaxlab.errors import UserError
from jaxlab.rl.envs.web import adapters, chromium, miniwob_tasks

PROGRAMS = "Xvfb", "xdotool", "matchbox-window-manager", "xterm"
programs = pytest.mark.requires(*PROGRAMS, "l3afpad", "xfe", "gnumeric")
TIMEOUT_S = 60.0
"""Generous, since these tests do not measure speed and the machine may be busy."""


def skip_reason() -> str:
    """Returns the reason to skip the browser tests; empty if there is none."""
    try:
        chromium.find_browser()
        miniwob_tasks.html_root()
    except UserError as error:
        return str(error)
    return ""


needs_browser = pytest.mark.skipif(bool(skip_reason()), reason=skip_reason())


def selenium_skip_reason() -> str:
    """Returns why Farama's environments cannot run; empty if they can."""
    try:
        with adapters.selenium_paths():
            return ""
    except UserError as error:
        return str(error)
