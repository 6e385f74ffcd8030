"""Tests of verdicts and summaries that are computed from run files."""

import json

from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import open_workspace


def test_arms_that_ignore_their_seed_count_once(tmp_path):
    workspace = open_workspace(tmp_path, create=True)
    runs = {arm: [f"{arm}{seed}" for seed in range(8)] for arm in "ab"}
    for arm, level in (("a", 2.0), ("b", 1.0)):
        for seed, run in enumerate(runs[arm]):
            workspace.write_json(f"runs/{run}/result.json", {"status": "done"})
            row = json.dumps({"score": level * (1 + 1e-8 * seed)})  # roundoff
            workspace.write_text(f"runs/{run}/metrics.jsonl", row + "\n")
    comparison = {"name": "a_vs_b", "weights": {"a": 1.0, "b": -1.0}, "scale": "linear"}
    plan = {"runs": runs, "seeds": [*range(8)], "looks": [8], "metric": "score"}
    plan |= {"comparisons": [comparison], "alpha": 0.05, "test": "t", "min_effect": 0.0}
    plan |= {"stage": "confirmatory"}

    summary = analysis.summarize_briefly(workspace, plan | {"rules": 3})
    assert summary["found"] == {"a_vs_b": "undecided"} and "seed" in summary["warning"]
    assert summary["values"] == {"a": [2.0] * 8, "b": [1.0] * 8}
    stored = analysis.summarize_briefly(workspace, plan | {"rules": 2})
    assert stored == summary | {"found": {"a_vs_b": "higher"}}
