"""Fixtures that several of the research tests share."""

import shutil

import pytest

from jaxlab.research.writeup import build_pdf
from tests.research.support import story
from tests.research.support.projects import make_project
from tests.research.support.shortcuts import plotting_bytecode, take_shortcuts

__all__ = ["make_project", "plotting_bytecode", "take_shortcuts"]


@pytest.fixture
def with_tex(monkeypatch):
    """Also compiles papers with pdflatex, if it is installed."""
    monkeypatch.setattr(build_pdf, "shutil", shutil)


@pytest.fixture
def inline_runs():
    """Runs the fake trainer in the test's process."""
    with story.inline_runs():
        yield
