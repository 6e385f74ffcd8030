"""A forked command behaves as it does in a new interpreter."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support import forked

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers"),
]

PROGRAM = """
import atexit, os, sys
atexit.register(print, "exit handler", file=sys.stderr)
print(__name__, sys.argv, sys.path[:2], os.getcwd(), os.getppid(), os.environ["WORD"])
sys.exit(3)
"""
IS_FORKED = "import sys; print('jax' in sys.modules)"


@pytest.mark.parametrize("form", [["-c", PROGRAM], ["-m", "program"], ["program.py"]])
def test_command_has_the_same_output_and_exit_code(form, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    env = os.environ | {"WORD": "hello", "PYTHONPATH": str(tmp_path / "modules")}
    options = dict(cwd=tmp_path, env=env, capture_output=True, text=True)
    command = [sys.executable, *form, "argument"]
    assert vars(forked.run(command, **options)) == vars(
        subprocess.run(command, **options)
    )


def test_process_is_a_child_that_reads_input_and_receives_signals():
    command = [sys.executable, "-c", "print(input(), flush=True); input()"]
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with forked.Popen(command, start_new_session=True, **pipes) as process:
        print("hello", file=process.stdin, flush=True)
        assert process.stdout.readline() == "hello\n"
        os.killpg(process.pid, signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL


def test_number_of_devices_is_applied_after_the_fork():
    code = f"{IS_FORKED}; import jax; print(jax.device_count('cpu'))"
    env = os.environ | {"JAX_NUM_CPU_DEVICES": "3"}
    result = forked.run([sys.executable, "-c", code], env=env, capture_output=True)
    assert result.stdout.split() == [b"True", b"3"]


def test_other_variable_of_jax_gets_a_new_interpreter():
    env = os.environ | {"JAX_ENABLE_X64": "1"}
    result = forked.run([sys.executable, "-c", IS_FORKED], env=env, capture_output=True)
    assert result.stdout.split() == [b"False"]
