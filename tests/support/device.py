"""`make test-device`: runs the numerical tests on the accelerator that is present.

The variable JAXLAB_TEST_DEVICE turns it on, since the platform is chosen at import.
"""

import collections
import os
import platform

import jax
import pytest

from tests.support import ROOT

ON_DEVICE = bool(os.environ.get("JAXLAB_TEST_DEVICE"))
CHECKS = {
    "attention": [
        "models/test_kernels.py::test_selected_kernel_matches_float32_attention",
        "models/test_gpt.py::test_logits_match_float64_reference",
    ],
    "experts": ["models/test_moe.py::test_selected_matmul_matches_float32_experts"],
    "sampling": ["models/test_generate.py::test_cached_logits_match_full_forward_pass"],
    "LoRA": ["core/test_lora.py::test_lora_starts_at_the_base_model"],
    "NoLoCo": [
        "optim/test_noloco.py::test_matches_the_reference_equations[False",
        "optim/test_noloco.py::test_error_feedback_cancels_quantization_error",
    ],
    "rings": ["overlap/collective_matmul/test_matmul.py::test_matches_the_baseline"],
    "resume": [
        "test_train.py::test_resumed_run_is_bit_equal",
        "core/test_lora.py::test_lora_run_resumes_and_loads",
    ],
}
"""The beginnings of each check's test ids."""
OUTCOMES = ("passed", "failed", "error", "skipped")


def find_check(nodeid):
    name = nodeid.removeprefix("tests/")
    return next((k for k, ids in CHECKS.items() if name.startswith(tuple(ids))), None)


def pytest_configure(config):
    if ON_DEVICE:
        files = {x.partition("::")[0] for ids in CHECKS.values() for x in ids}
        config.args[:] = [str(ROOT / "tests" / name) for name in sorted(files)]
        # The tolerances are those of float32, not of TF32 or of a TPU's default.
        jax.config.update("jax_default_matmul_precision", "highest")


def pytest_collection_modifyitems(items):
    if not ON_DEVICE:
        return
    items[:] = [item for item in items if find_check(item.nodeid)]
    for item in items:
        if find_check(item.nodeid) == "rings":
            size = item.callspec.params["size"]
            if size > jax.device_count():
                item.add_marker(pytest.mark.skip(f"needs {size} devices"))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    yield
    if not ON_DEVICE:
        return
    counts = collections.Counter(
        (find_check(report.nodeid), outcome)
        for outcome in OUTCOMES
        for report in terminalreporter.stats.get(outcome, [])
    )
    device, line = jax.devices()[0], terminalreporter.line
    terminalreporter.section("to paste into a report")
    if device.platform == "cpu":
        line("JAX found no accelerator; pass EXTRAS=gpu, EXTRAS=cuda12 or EXTRAS=tpu.")
    runtime = " ".join(device.client.platform_version.split())
    line(
        f"{jax.device_count()} x {device.device_kind} ({runtime}), jax "
        f"{jax.__version__}, Python {platform.python_version()}\n"
    )
    line(f"| Check | {' | '.join(OUTCOMES)} |\n|---|{'--:|' * len(OUTCOMES)}")
    for check in CHECKS:
        line(f"| {check} | {' | '.join(str(counts[check, x]) for x in OUTCOMES)} |")
