"""Tests for which saves a stop waits, and which writes count as an attempt's."""

import sys

import pytest

from jaxlab.health import protocol
from jaxlab.health.supervisor.node import agent
from jaxlab.health.supervisor.observation import Ranks
from jaxlab.health.types import Phase
from tests.health.support.jobs import environment
from tests.support.waiting import wait_until

DECLARED = {"phase": int(Phase.CHECKPOINT)}
PAST_LOOP = {"phase": int(Phase.DONE)}
LOST = {"told": 0.0}
KILLED = {"code": -9, "exited": True}


@pytest.mark.parametrize(
    ("ranks", "is_awaited"),
    [
        ([DECLARED, {}], True),
        ([PAST_LOOP, {"code": 0, "exited": True}], True),
        ([PAST_LOOP | {"finished": True}, {}], False),
        ([{}, {}], False),
        ([DECLARED | {"code": 0, "exited": True}, {}], False),
        ([DECLARED | LOST], False),
        ([DECLARED, LOST], False),
        ([DECLARED, KILLED], False),
    ],
)
def test_only_a_live_save_delays_a_stop(ranks, is_awaited):
    entry = {"pid": 7, "code": None, "stopped": False}
    state, _ = protocol.parse_worker_report(entry, 100.0)
    job = Ranks(states={rank: state | x for rank, x in enumerate(ranks)})
    assert job.is_saving(100.0) == is_awaited


@pytest.mark.parametrize("size", [0, 2**20])
def test_files_count_as_written_but_output_does_not(size, tmp_path):
    program = f"print('x' * 10**5); {size} and open('w', 'wb').write(bytes({size}))"
    body = {"command": [sys.executable, "-BSc", program], "generation": 0}
    body |= {"folder": str(tmp_path), "env": environment()}
    worker = agent.start_worker(body, {"rank": 0, "env": {}}, tmp_path, tmp_path)
    wait_until(lambda: worker.exit_code() is not None)
    worker.kill()
    written = worker.count_written()  # a page counts again if it was flushed meanwhile
    assert written >= size and bool(written) == bool(size)
