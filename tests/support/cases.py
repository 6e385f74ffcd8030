"""Marks single cases of a parametrized test."""

from collections.abc import Iterable

import pytest

COMPILERS = {"tpu": "libtpu", "cuda": "jax_cuda13_plugin"}


def slow_after(quick: int, cases: Iterable) -> list:
    """Marks the cases after the first `quick` as slow."""
    params = []
    for i, case in enumerate(cases):
        values = case if isinstance(case, tuple) else (case,)
        marks = pytest.mark.slow if i >= quick else ()
        params.append(pytest.param(*values, marks=marks))
    return params


def with_compilers(cases: Iterable) -> list:
    """Makes each case require the compiler of its first value, a target."""
    params = []
    for case in cases:
        values = case if isinstance(case, tuple) else (case,)
        platform = values[0].partition(":")[0]
        requirement = pytest.mark.requires(COMPILERS[platform])
        params.append(pytest.param(*values, marks=requirement))
    return params
