"""Broadcasts of any length between processes."""

import json
import os
import shutil

import pytest

from jaxlab import checkpoint
from jaxlab.parallel.multihost import FIRST_ROUND_BYTES
from tests.checkpoint.support.states import MODEL, make_state
from tests.support.runs import run_ranks, without_gloo_lines

RANKS = 2
OVERHEAD_BYTES = 8 + len(json.dumps({"value": ""}))
"""Bytes of a broadcast message other than its text."""
TEXTS = {
    "empty": "",
    "just below a block": "a" * (FIRST_ROUND_BYTES - OVERHEAD_BYTES - 1),
    "a block": "b" * (FIRST_ROUND_BYTES - OVERHEAD_BYTES),
    "just above": "c" * (FIRST_ROUND_BYTES - OVERHEAD_BYTES + 1),
    "far beyond": "d" * (20 * FIRST_ROUND_BYTES),
    "not ASCII": "Größe 模型 🙂 " * 3000,
}

BROADCAST = """
    import json, sys
    import jax
    from jaxlab.errors import CheckpointError, UserError
    from jaxlab.parallel.multihost import broadcast_from_process_0

    port, rank = int(sys.argv[1]), int(sys.argv[2])
    texts = json.loads(open(sys.argv[3]).read())
    jax.distributed.initialize(f"localhost:{port}", 2, rank)

    def decide(text, error=None):
        assert rank == 0, "asked of another process"
        if error:
            raise error(text)
        return text

    # Not the texts: one process's output is read after the other's, and pipes fill.
    for name, text in texts.items():
        same = broadcast_from_process_0(lambda: decide(text)) == text
        for error in (UserError, CheckpointError):
            try:
                broadcast_from_process_0(lambda: decide(text, error))
            except UserError as raised:
                same &= type(raised) is error and str(raised) == text
            else:
                same = False
        print(json.dumps([name, same]))
"""


def run_on_all_ranks(program, *arguments):
    """Returns each process's JSON lines, after checking that all succeeded."""
    results = run_ranks(program, RANKS, *arguments)
    assert [code for code, _, _ in results] == [0] * RANKS, results
    return [
        [json.loads(line) for line in without_gloo_lines(out)] for _, out, _ in results
    ]


@pytest.mark.slow
def test_results_and_errors_of_any_length_are_broadcast(tmp_path):
    (tmp_path / "texts.json").write_text(json.dumps(TEXTS))
    outputs = run_on_all_ranks(BROADCAST, tmp_path / "texts.json")
    assert outputs == [[[name, True] for name in TEXTS]] * RANKS


RESTORE = """
    import json, sys
    import jax
    from jaxlab.checkpoint.manager import list_steps, open_checkpoints, restore
    from tests.checkpoint.support.states import MODEL, abstract, make_state

    port, rank, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
    jax.distributed.initialize(f"localhost:{port}", 2, rank)
    mesh = jax.make_mesh((2,), ("data",), axis_types=(jax.sharding.AxisType.Auto,))
    everywhere = jax.sharding.NamedSharding(mesh, jax.P())
    state = abstract(make_state(), everywhere)
    with open_checkpoints(folder, keep_last=5000) as manager:
        found, step = restore(manager, state, description=MODEL)
        print(json.dumps([list_steps(manager), len(manager.keep.losses), step]))
"""


@pytest.mark.slow
def test_all_ranks_resume_from_a_thousand_checkpoints(tmp_path):
    count, loss = 1000, 2.34567891
    assert len(json.dumps([[step, loss] for step in range(count)])) > FIRST_ROUND_BYTES
    with checkpoint.open_checkpoints(tmp_path) as manager:
        checkpoint.save(manager, count, make_state(), MODEL, {"eval/loss": loss})
    for step in range(1, count):
        last, copy = tmp_path / f"{count}", tmp_path / f"{step}"
        shutil.copytree(last, copy, copy_function=os.link)
    outputs = run_on_all_ranks(RESTORE, tmp_path)
    assert outputs == [[[[*range(1, count + 1)], count, count]]] * RANKS
