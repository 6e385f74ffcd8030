"""Fixes the random inputs of all tests, and offers options to try others.

`@pytest.mark.seeds(3, 7)` runs a test with `seed` 3 and 7, and `--more-seeds N` adds
the N seeds after the largest. A test whose seeds select among a few cases limits them
with `stop`, as in `range`. With `quick=N`, the seeds after the first N are slow.
Hypothesis generates the same examples in every run, unless `--random-search` is given.
"""

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from tests.support.cases import slow_after


def pytest_addoption(parser):
    parser.addoption(
        "--more-seeds",
        type=int,
        default=0,
        metavar="N",
        help="run each test that is marked `seeds` with N further seeds",
    )
    parser.addoption(
        "--random-search",
        action="store_true",
        help="give property tests other examples in every run",
    )


def pytest_configure(config):
    marker = "seeds(*seeds, stop, quick): the values of `seed`"
    config.addinivalue_line("markers", marker)
    search = config.getoption("random_search")
    # Hypothesis has other defaults where the variable CI is set; these hold everywhere.
    defaults = hypothesis.settings.get_profile("default")
    hypothesis.settings.register_profile(
        "jaxlab",
        defaults,
        derandomize=not search,
        database=defaults.database if search else None,
        print_blob=True,
        # Both would bound the wall time.
        deadline=None,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("jaxlab")
    if not search:
        # Hypothesis also draws literals from the modules imported so far, so a test's
        # examples would depend on the tests before it, and on any edit of the source.
        providers._get_local_constants = providers.Constants


def pytest_generate_tests(metafunc: pytest.Metafunc):
    mark = metafunc.definition.get_closest_marker("seeds")
    if mark is None:
        return
    start = max(mark.args) + 1
    stop = start + metafunc.config.getoption("more_seeds")
    further = range(start, min(stop, mark.kwargs.get("stop", stop)))
    seeds = [*mark.args, *further]
    quick = mark.kwargs.get("quick", len(seeds))
    metafunc.parametrize("seed", slow_after(quick, seeds))
