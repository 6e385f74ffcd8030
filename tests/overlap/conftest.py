"""Gives all tests of `overlap` the source locations that its reports show."""

import pytest


@pytest.fixture(scope="module", autouse=True)
def keep_locations(source_locations):
    """Requests `source_locations` for each file."""
