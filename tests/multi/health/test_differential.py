"""Runs programs with awkward starts and ends alone and supervised, and compares them.

Success, files and rank 0's output must agree. The supervisor has its default options,
except that it does not retry a failure; `test_loop.py` compares the retries.
"""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from jaxlab.health.supervisor.node.agent import free_port
from tests.health.support.jobs import TIMEOUT_S, environment
from tests.support.cases import campaign
from tests.support.waiting import wait_until

PRELUDE = """
import atexit, os, signal, subprocess, sys, threading, time
from pathlib import Path
rank = int(os.environ.get("JAX_PROCESS_ID", 0))
def write(name, after=0.0):
    time.sleep(after)
    with open(name, "a") as file:  # appends, so that a second run would show
        file.write("written\\n")
"""
JOIN = """
import jax, numpy as np
from jax.experimental.multihost_utils import process_allgather
jax.distributed.initialize(os.environ["JAX_COORDINATOR_ADDRESS"], 2, rank, **{options})
"""
LOOP = """
from jaxlab.health import monitor
def train(numbers, before=lambda i: None):
    with monitor() as health:
        for i, number in enumerate(numbers):
            before(i)
            with health.timed(number):
                time.sleep(0.02)
                process_allgather(np.ones(2))
"""
SUPERVISOR_LINES = re.compile(rb"\d\d:\d\d:\d\d \[\w+\] .*\n(    .*\n)*")


class Program(NamedTuple):
    text: str
    succeeds: bool = True
    ranks: int = 2
    shell: str = "exec {python} ../program.py"
    last_file: str = ""
    """A file that appears after the job has ended."""
    report: str = ""
    """What the supervisor must print."""
    uses_jax: bool = False


def with_jax(text, succeeds=True, report="", **options):
    text = JOIN.format(options=options) + LOOP + text
    return Program(text, succeeds, report=report, uses_jax=True)


PROGRAMS = {
    "one rank prepares the data": Program("""
write("data", 2) if rank == 0 else None
while not Path("data").exists():
    time.sleep(0.05)
write(f"model{rank}")
"""),
    "one rank has nothing to do": Program("""
os._exit(0) if rank else write("model", 2)
"""),
    "a thread outlives main": Program(
        """
threading.Thread(target=write, args=("model", 1)).start()
atexit.register(write, "log", 0.5)
unclosed = open("unclosed", "w")
unclosed.write("buffered")
""",
        ranks=1,
    ),
    "an upload outlives the program": Program(
        """
subprocess.Popen("sleep 3; echo uploading >&2; echo written > new; mv new upload",
                 shell=True, stdout=subprocess.DEVNULL)
""",
        ranks=1,
        last_file="upload",
    ),
    "it interrupts itself": Program(
        """
try:
    signal.raise_signal(signal.SIGINT)
except KeyboardInterrupt:
    write("model")
""",
        ranks=1,
    ),
    "it ends with a burst of output": Program(
        r"""
sys.stdout.buffer.write("é€\n".encode() * 500_000 + b"\xff\xfe\n")
""",
        ranks=1,
    ),
    "it catches its own exit": Program(
        """
try:
    sys.exit(2)
except SystemExit as error:
    print("caught", error.code)
threading.Thread(target=write, args=("model", 1.5)).start()
""",
        ranks=1,
    ),
    "a script falls back to a second command": Program(
        """
assert sys.argv[1:], "the first attempt fails"
write("model", 1)
""",
        ranks=1,
        shell="{python} ../program.py 2>/dev/null || {python} ../program.py again",
    ),
    "one rank fails while the other saves": Program(
        """
if rank:
    raise OSError("the export failed")
write("model", 2)
""",
        succeeds=False,
        report="rank 1 is dead on local, exit code 1: OSError: the export failed",
    ),
    "it cleans up after an error": Program(
        """
threading.Thread(target=write, args=("checkpoint", 1.5)).start()
atexit.register(write, "log", 0.5)
sys.exit(2)
""",
        succeeds=False,
        ranks=1,
        report="exit code 2",
    ),
    "a rank leaves early": with_jax(
        """
for step in range(3 if rank else 9):
    process_allgather(np.ones(2))
write(f"model{rank}")
""",
        succeeds=False,
        report="rank 1 left early",
        shutdown_timeout_seconds=3,
    ),
}
MORE_PROGRAMS = {
    "a stall, epochs, a profile and a long last write": with_jax(
        """
def before(i):
    if i == 10:
        options = jax.profiler.ProfileOptions()
        options.python_tracer_level = 0
        jax.profiler.start_trace(f"../profile{os.getpid()}", profiler_options=options)
    if i == 20:
        jax.profiler.stop_trace()
    time.sleep(4 * (rank == 1 and i == 50))
train([*range(30)] * 2, before)
write(f"model{rank}of{jax.process_count()}", 7 * (rank == 0))
"""
    ),
    "the export fails on one rank": with_jax(
        """
train(range(5))
if rank:
    raise OSError("the export failed")
write("model", 5)
""",
        succeeds=False,
        report="OSError: the export failed",
    ),
    "the export fails on all ranks": with_jax(
        "train(range(5))\nwrite(f'model{rank}')\nraise OSError('full')", False, "full"
    ),
    "work after an explicit shutdown": with_jax(
        "train(range(5))\njax.distributed.shutdown()\nwrite(f'm{rank}', 15 * rank)",
        report="waiting for rank 1",
        shutdown_timeout_seconds=5,
    ),
    "a rank vanishes": with_jax(
        "train(range(9), lambda i: os._exit(0) if rank and i == 5 else None)",
        succeeds=False,
        report="rank 1 left early",
        heartbeat_timeout_seconds=10,
        shutdown_timeout_seconds=10,
    ),
    "rare heartbeats": with_jax(
        "time.sleep(110)\ntrain(range(5))", heartbeat_timeout_seconds=1000
    ),
    "one rank starts late": with_jax("time.sleep(20 * rank)\ntrain(range(5))"),
    "two loops": with_jax("train(range(9))\ntime.sleep(9 * rank)\ntrain(range(5))"),
    "an exception ends the loop": with_jax("""
try:
    train(range(9), lambda i: 1 / (i - 5))
except ZeroDivisionError:
    write(f"model{rank}", 20 * (rank == 0))
"""),
}
LOADER = """
import concurrent.futures, multiprocessing
ignore_interrupts = dict(
    initializer=signal.signal, initargs=(signal.SIGINT, signal.SIG_IGN)
)
def load(number):
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.raise_signal(signal.SIGTERM)  # which is no request to stop the rank
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    return int(number) ** 2
class Squares:
    def __len__(self):
        return 4
    def __getitem__(self, index):
        return load(index)
if __name__ == "__main__":
    contexts = map(multiprocessing.get_context, ["fork", "spawn", "forkserver"])
"""
LOADERS = {
    "multiprocessing": """
    for context in contexts:
        with context.Pool(2, **ignore_interrupts) as pool:
            print(pool.map(load, range(4)))
        child = context.Process(target=sys.exit, args=(3,))
        child.start()
        child.join()
        print(child.exitcode)
""",
    "futures": """
    Executor = concurrent.futures.ProcessPoolExecutor
    for context in contexts:
        with Executor(2, context, **ignore_interrupts) as pool:
            print([*pool.map(load, range(4))], pool.submit(sys.exit, 3).exception())
""",
    "grain": """
    import grain
    from absl import flags
    flags.FLAGS.mark_as_parsed()
    def start(index, count, set_handler=signal.signal, exit=sys.exit):
        set_handler(signal.SIGINT, signal.SIG_IGN)
    data = grain.MapDataset.range(4).map(abs).to_iter_dataset()
    options = grain.MultiprocessingOptions(num_workers=2)
    print(list(data.mp_prefetch(options, worker_init_fn=start)))
    sampler = grain.samplers.IndexSampler(4, num_epochs=1)
    print(list(grain.DataLoader(data_source=range(4), sampler=sampler, worker_count=1)))
""",
    "torch": """
    from torch.utils.data import DataLoader
    for context in contexts:
        loader = DataLoader(Squares(), num_workers=1, multiprocessing_context=context)
        print(list(loader))
""",
}


def run(program, folder, supervised):
    """Returns whether the program succeeds, its files, and the output."""
    folder.mkdir()
    command = ["sh", "-c", program.shell.format(python=sys.executable)]
    env = environment(XLA_FLAGS="")
    if supervised:
        options = ["--local", str(program.ranks), "--health", "../health"]
        options += ["--recovery.without-progress", "0", "--"]
        script = [sys.executable, "-m", "jaxlab", "supervise"]
        launches = [([*script, *options, *command], env)]
    else:
        env["JAX_COORDINATOR_ADDRESS"] = f"127.0.0.1:{free_port('127.0.0.1')}"
        ranks = range(program.ranks)
        launches = [(command, env | {"JAX_PROCESS_ID": str(r)}) for r in ranks]
    logs = [folder.with_suffix(f".{i}.log") for i in range(len(launches))]
    processes = []
    try:
        for (args, variables), path in zip(launches, logs, strict=True):
            with open(path, "wb") as log:
                options = dict(cwd=folder, env=variables, stdout=log, stderr=log)
                # Like a terminal, and unlike some test runners, do not ignore SIGINT.
                args = ["env", "--default-signal=INT", *args]
                processes.append(subprocess.Popen(args, **options))
        codes = [process.wait(TIMEOUT_S) for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    output = logs[0].read_bytes()
    if program.last_file:
        wait_until((folder / program.last_file).exists)
    return not any(codes), {p.name: p.read_text() for p in folder.iterdir()}, output


def compare(program, folder):
    folder.mkdir()
    (folder / "program.py").write_text(PRELUDE + program.text)
    with ThreadPoolExecutor() as pool:
        alone = pool.submit(run, program, folder / "alone", False)
        succeeded, files, output = run(program, folder / "supervised", True)
    expected_success, expected_files, expected_output = alone.result()
    assert expected_success == program.succeeds, expected_output[-2000:]
    assert (succeeded, files) == (expected_success, expected_files), output[-2000:]
    assert program.report.encode() in output and b"[restart]" not in output, output
    # JAX's native logs have times, and a late child writes only to the log file.
    if not (program.uses_jax or program.last_file):
        is_same = SUPERVISOR_LINES.sub(b"", output) == expected_output
        assert is_same, output[-2000:]
    status = (folder / "health/status.json").read_text()
    assert f'"state": "{"done" if succeeded else "failed"}"' in status
    assert '"lost_work": 0.0,' in status


@pytest.mark.slow
@pytest.mark.parametrize(
    "programs",
    [
        pytest.param(PROGRAMS, id="usual"),
        pytest.param(MORE_PROGRAMS, id="more", marks=pytest.mark.campaign),
    ],
)
def test_outcome_is_the_same_as_without_a_supervisor(programs, tmp_path):
    longest_first = sorted(programs, key=lambda name: not programs[name].uses_jax)
    with ThreadPoolExecutor(3) as pool:
        results = {
            name: pool.submit(
                compare, programs[name], tmp_path / name.replace(" ", "_")
            )
            for name in longest_first
        }
    errors = {name: result.exception() for name, result in results.items()}
    failures = [f"{name}: {error!r}" for name, error in errors.items() if error]
    assert not failures, "\n\n".join(failures)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "multiprocessing",
        campaign("futures"),
        campaign("grain"),
        pytest.param(
            "torch", marks=[pytest.mark.requires("torch"), pytest.mark.campaign]
        ),
    ],
)
def test_loader_works_as_without_a_supervisor(name, tmp_path):
    compare(Program(LOADER + LOADERS[name], ranks=1), tmp_path / name)
