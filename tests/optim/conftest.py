"""Fixtures of the optimizers' tests."""

import jax
import pytest


@pytest.fixture
def compiled():
    """Returns a list of the names of the programs that were lowered."""
    names = []

    def record(event, _, fun_name="", **__):
        if event.endswith("jaxpr_to_mlir_module_duration"):
            names.append(fun_name)

    jax.monitoring.register_event_duration_secs_listener(record)
    yield names
    jax.monitoring.unregister_event_duration_listener(record)
