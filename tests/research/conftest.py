"""Fixtures that several of the research tests share."""

from tests.research.support.projects import make_project

__all__ = ["make_project"]
