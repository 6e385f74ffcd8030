"""The browser that the dashboard's tests share."""

import pytest

from tests.rl.support.browser import open_browser
from tests.rl.support.requirements import selenium_skip_reason


@pytest.fixture(scope="package")
def browser():
    if reason := selenium_skip_reason():
        pytest.skip(reason)
    with open_browser() as driver:
        yield driver
