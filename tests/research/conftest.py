"""Fixtures that several of the research tests share.

They import jaxlab only when they run, since `--check-types` must be set up before that.
"""

import importlib

import pytest

from tests.research.support.projects import make_project

__all__ = ["make_project"]


@pytest.fixture(scope="module", autouse=True)
def take_shortcuts():
    from tests.research.support import shortcuts

    with shortcuts.all_shortcuts():
        yield


@pytest.fixture
def inline_runs():
    """Runs the fake trainer in the test's process."""
    from tests.research.support import story

    with story.inline_runs():
        yield


@pytest.fixture(scope="session")
def plotting_bytecode():
    """Imports what a script needs to plot, since the sandbox cannot store bytecode.

    In a new environment, each script would otherwise compile all of it again.
    """
    for name in "pyplot", *(f"backends.backend_{x}" for x in ("agg", "pdf", "svg")):
        importlib.import_module(f"matplotlib.{name}")
