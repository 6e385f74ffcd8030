"""Start-up resolves a run's choices first, and then builds its program once."""

import json
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from jaxlab import config
from jaxlab.strategies import overlap_choice
from jaxlab.training import program, state_plan
from jaxlab.training.loop.setup import open_job
from tests.support import runs


def test_tuned_overlap_and_planned_pairs_take_one_build(tmp_path, monkeypatch):
    mesh = config.MeshShape(replica=4, data=1, tensor=2)
    run = runs.tiny(tmp_path, mesh=mesh, optimizer=config.NoLoCo(pairing="planned"))
    table = [[1, 0, 3, 2], [2, 3, 0, 1]]
    Path(run.out).mkdir()
    Path(run.out, "pairs.json").write_text(json.dumps({"replicas": 4, "table": table}))
    tuning = SimpleNamespace(winner="plain", date="today", summarize=lambda: "plain")
    monkeypatch.setattr(overlap_choice, "load_choice", lambda *_: tuning)
    build_model = mock.Mock(wraps=state_plan.build_model)
    build_step = mock.Mock(wraps=program._build_step)
    monkeypatch.setattr(state_plan, "build_model", build_model)
    monkeypatch.setattr(program, "_build_step", build_step)

    with open_job(run) as job:
        assert job.program.overlap_mode == "plain"
        assert job.program.outer["pairing"].tolist() == table
    assert build_model.call_count == build_step.call_count == 1
