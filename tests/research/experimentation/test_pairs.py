"""The runs of one seed differ only in their arm."""

import json
from pathlib import Path

import pytest

from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.research.experimentation.gpu_claims import GpuClaims
from tests.research.support.projects import GIT, describe_program, shell


@pytest.fixture(autouse=True)
def use_two_gpus(monkeypatch, tmp_path):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3,5")
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)


def get_gpu(claim):
    return claim and claim.variables["CUDA_VISIBLE_DEVICES"]


def test_a_seed_waits_for_its_gpu_and_keeps_it_in_later_plans(tmp_path):
    claims = GpuClaims({}, tmp_path)
    first = [claims.claim(run, seed) for run, seed in [("a", 1), ("b", 1), ("c", 2)]]
    assert [*map(get_gpu, first)] == ["3", None, "5"]
    claims.close()
    (tmp_path / "c").mkdir()
    spec = {"gpus": first[2].variables, "config": {"seed": 2}}
    (tmp_path / "c/spec.json").write_text(json.dumps(spec))
    later = GpuClaims({}, tmp_path)
    assert get_gpu(later.claim("d", 2)) == "5"
    later.close()


def test_studies_take_other_gpus_unless_both_share_one(tmp_path):
    studies = [GpuClaims({"run_gpus": x}, tmp_path) for x in (0.5, 1, 0.5, 0.5)]
    assert [get_gpu(x.claim("a", 1)) for x in studies] == ["3", "5", "3", None]
    for study in studies:
        study.close()


@pytest.mark.slow
def test_neither_the_gpu_nor_the_hashes_of_strings_make_a_difference(make_project):
    fit = "import os\ngpu = int(os.environ['CUDA_VISIBLE_DEVICES'])\n"
    fit += "print('loss=', gpu + hash('a') % 1000)"
    make_project({"fit.py": fit, "fit.toml": describe_program()})
    shell(f"echo Notes > README.md && git add . && {GIT} commit -qm Notes")
    assert verbs.compare("HEAD^", "HEAD")["verdict"] == "no difference"


@pytest.mark.slow
def test_rows_that_do_not_pair_end_a_test_early_and_spend_no_alpha(make_project):
    fit = "import json, sys\nrows = [1 / int(sys.argv[-3])] * int(sys.argv[-3])\n"
    fit += "json.dump(rows, open('rows.json', 'w'))\nprint('loss=', rows[0])"
    lines = 'holdout = "PYTHON fit.py test"', 'rows = "rows.json"', "fields.n = 20"
    toml = describe_program("PYTHON fit.py", *lines)
    study = make_project({"fit.py": fit, "fit.toml": toml})
    verbs.open(study, "fit.toml", parallel=1)
    verbs.try_(study, "More rows", {"n": 30})
    with pytest.raises(UserError, match="try1 has 30.*No alpha was spent"):
        verbs.confirm(study)
    assert len([*Path(study, "runs").iterdir()]) == 4
    assert verbs.open(study)["alpha_left"] == 0.05


@pytest.mark.slow
def test_memory_that_forked_workers_share_counts_once(make_project):
    fit = """import os, time
data = b"x" * 100_000_000
for _ in range(6):
    if not os.fork():
        time.sleep(1)
        os._exit(0)
time.sleep(1)
print("loss=1")
"""
    toml = describe_program("PYTHON fit.py", "limits.memory = 3e8")
    study = make_project({"fit.py": fit, "fit.toml": toml})
    assert verbs.open(study, "fit.toml")["baseline"]["status"] == "done"
