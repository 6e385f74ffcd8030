"""The processes of a job check that they agree, and end together."""

import pytest

from jaxlab import config
from tests.core.support.pair import PAIR_FILE
from tests.support.runs import run_ranks, without_gloo_lines, write_corpus
from tests.training.support.programs import tiny_pair

pytestmark = pytest.mark.slow

PROGRAM = """
import os, sys
from dataclasses import replace
import jax
from jaxlab import cli, config
from jaxlab.errors import UserError
from jaxlab.system import coordination
from jaxlab.train import train
from jaxlab.training.loop import hosts

port, rank, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
jax.distributed.initialize(f"127.0.0.1:{port}", 2, rank)
hosts.VISIBILITY_TIMEOUT_S, hosts.POLL_INTERVAL_S = 0.0, 0.1
run = config.load(f"{folder}/run.json", sys.argv[4])

def on_own_disk(corpus):
    data = replace(run.data, corpus=f"{folder}/{corpus}", cache=f"{folder}/{rank}")
    return replace(run, data=data)

for wrong in (
    replace(run, optimizer=replace(run.optimizer, lr=1.0 + rank)),
    replace(run, out=f"{folder}/out{rank}"),
    on_own_disk(["corpus", "incomplete"][rank]),
):
    try:
        train(wrong, None)
    except UserError as error:
        print(error)

def fail(step, state, metrics):
    if rank == 1:
        raise UserError("the disk is on fire")

# To exit while the service still answers would abort the other process now and then.
leave = os._exit
os._exit = lambda code: leave(99 if coordination.find_state().service else code)
cli.run_main(lambda _: train(on_own_disk(["corpus", "copy"][rank]), None, fail))
"""


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """The exit code, stdout and stderr of both processes."""
    folder = tmp_path_factory.mktemp("hosts")
    config.save(tiny_pair(folder), folder / "run.json")
    write_corpus(folder / "copy")
    write_corpus(folder / "incomplete", documents=23)
    return run_ranks(PROGRAM, 2, folder, PAIR_FILE)


def test_differences_are_reported_on_every_process(results):
    first, second = (without_gloo_lines(output) for _, output, _ in results)
    assert first == second and len(first) == 3, results
    assert (
        "optimizer.lr: 1.0 on process 0" in first[0] and "2.0 on process 1" in first[0]
    )
    assert first[1].startswith("process 1") and "cannot see the files" in first[1]
    assert "differ in the tokens of data.corpus" in first[2]


def test_an_error_on_one_process_ends_all_with_its_reason(results):
    """The hosts have copies of the corpus under different paths, which is allowed."""
    for code, _, error in results:
        assert code == 1 and "the disk is on fire" in error, results
    assert "error: process 1" in results[0][2]
