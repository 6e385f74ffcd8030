"""Tests patches as arms: validation, sandboxing, runs, reporting and clean-up."""

import json
import subprocess
import sys

import pytest

from jaxlab.research.experimentation import code_tools, preregistration, runner
from jaxlab.research.manager import plan_summary
from jaxlab.research.patching import patches, sandbox
from jaxlab.research.review import checks
from jaxlab.research.statistics import analysis
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import facts
from tests.research.support.study import repository, study

UNAVAILABLE = sandbox.check()
pytestmark = pytest.mark.skipif(
    bool(UNAVAILABLE), reason=f"no sandbox here: {UNAVAILABLE}"
)

FILES = {
    "fit.toml": f'command = "{sys.executable} fit.py"\nmetric = "loss"\n'
    'measures = ["judge.py"]\n[fields]\nx = 1\n',
    "fit.py": "import json, sys\nfrom lib import loss\n"
    "value = loss(int(sys.argv[2]), int(sys.argv[4]))\n"
    "with open('metrics.json', 'w') as file:\n    json.dump({'loss': value}, file)\n",
    "lib.py": "def loss(x, seed):\n    return x + seed / 10\n",
    "judge.py": "",
    ".gitignore": "__pycache__",
    "test_lib.py": "from lib import loss\n\n\n"
    "def test_sign():\n    assert loss(1, 1) > 0\n",
}
EDIT = {"file": "lib.py", "old": "x + seed", "new": "x / 2 + seed"}
WHY = "The loss counts half of x."


@pytest.fixture
def project(tmp_path):
    return repository(tmp_path / "project", FILES)


def open_study(project):
    config = str(project / "fit.toml")
    return study(project / "studies/a", configs=[config], parallel=2), config


def propose(context, of, **changes):
    arguments = {"why": WHY, "tests": ["test_lib.py"], "edits": [EDIT]} | changes
    return code_tools.propose_patch(context, of=of, **arguments).value["patch"]


def git_status(project):
    argv = ["git", "status", "--porcelain", "--", ".", ":!studies"]
    return subprocess.check_output(argv, cwd=project, text=True)


@pytest.mark.slow
def test_arm_runs_the_patched_code(project):
    before, (manager, config) = git_status(project), open_study(project)
    with manager as context:
        workspace = context.workspace
        patch_id = propose(context, config)
        arms = [
            {"name": "as-is", "config": config, "overrides": {}},
            {"name": "half", "config": config, "overrides": {"patch": patch_id}},
        ]
        n = preregistration.propose_plan(
            context, "loss", "lower", arms, [1, 2], stage="pilot"
        ).value["plan"]
        result = runner.run_plan(context, plan=n).value
        assert result["runs"] == {"done": 4}, result
        plan = preregistration.read_plan(workspace, n)
        values = analysis.metric_by_arm(workspace, plan)
        assert [*values["as-is"]] == [1.1, 1.2] and [*values["half"]] == [0.6, 0.7]
        change = {"plan": n, "op": "change", "selector": {"arm": "half", "part": "why"}}
        assert facts.compute(workspace, **change).value == WHY
        setting = {"arm": "as-is", "field": "patch"}
        assert facts.compute(workspace, n, "setting", setting).value == "none"
        assert not [*checks.check_patches(workspace, plan)]
        (diff,) = workspace.root.glob("patches/*.patch")
        prompt = plan_summary.format_plan(context, n)
        diff.write_text(f"{diff.read_text()}\n")
        (finding,) = checks.check_patches(workspace, plan)
        assert "was changed after it was tested" in finding
        assert "+    return x / 2 + seed / 10" in prompt
        assert not (workspace.root / "trees").exists()
    assert git_status(project) == before
    assert (project / "lib.py").read_text() == FILES["lib.py"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"edits": [EDIT | {"old": "y"}]}, "there 0 times"),
        ({"edits": [EDIT | {"old": ""}]}, "is there already"),
        ({"edits": [EDIT | {"file": "test_lib.py", "old": "> 0"}]}, "decides a test"),
        ({"edits": [EDIT | {"file": "conftest.py", "old": ""}]}, "decides a test"),
        ({"edits": [EDIT | {"file": "judge.py", "old": ""}]}, "how runs are measured"),
        ({"edits": [EDIT | {"file": "fit.toml", "old": "x = 1"}]}, "are measured"),
        ({"edits": [EDIT | {"file": "../a.py", "old": ""}]}, "no patch|not apply"),
        ({"edits": [EDIT | {"new": "-x - seed"}]}, "tests fail with this patch"),
        ({"edits": [], "diff": "nonsense"}, "this is no patch"),
        ({"edits": [], "diff": "--- a/lib.py\n+++ b/lib.py\n@@ -1 +1 @@\n-a\n+b\n"},
         "does not apply"),
        ({"edits": []}, "either edits or a diff"),
        ({"tests": []}, "name the project's tests"),
        ({"tests": ["test_no.py"]}, "there is no test 'test_no.py'"),
        ({"why": "x"}, "takes a sentence"),
    ],
)  # fmt: skip
def test_invalid_patches_are_rejected(project, changes, complaint):
    manager, config = open_study(project)
    with manager as context:
        with pytest.raises(ToolError, match=complaint):
            propose(context, config, **changes)
        assert not [*context.workspace.root.glob("patches/*.json")]
        assert not [*context.workspace.root.glob("trees/*")]


@pytest.mark.slow
def test_patched_code_is_sandboxed(project, tmp_path):
    """Patched code cannot read the user's files."""
    (tmp_path / "secret").write_text("secret")
    new = f"open({str(tmp_path / 'secret')!r}).read() and x + seed"
    manager, config = open_study(project)
    with manager as context, pytest.raises(ToolError, match="Permission denied"):
        propose(context, config, edits=[EDIT | {"new": new}])


@pytest.mark.slow
def test_read_code_lists_and_reads_files(project):
    manager, config = open_study(project)
    with manager as context:
        listed = code_tools.read_code(context, of=config)
        assert listed["has"] == sorted([*FILES])
        excerpt = code_tools.read_code(context, "lib.py", first=2, of=config)
        assert excerpt["text"] == "    return x + seed / 10" and excerpt["lines"] == 2
        with pytest.raises(ToolError, match="there is no 'no.py'"):
            code_tools.read_code(context, "no.py", of=config)
        assert code_tools.read_code(context) == listed  # the study's only program
        builtin = code_tools.read_code(context, "jaxlab/optim", of="gpt_tiny")
        assert "jaxlab/optim/adamw.py" in builtin["has"]


def test_patch_can_create_files(tmp_path):
    diff = patches.edits_to_diff(
        tmp_path, [{"file": "a/b.py", "old": "", "new": "x = 1"}]
    )
    assert patches.validate_patch(diff) == {
        "files": ["a/b.py"],
        "added": 1,
        "removed": 0,
    }
    patches.make_tree(tmp_path, diff, tmp_path / "trees/x", lambda name: True)
    assert (tmp_path / "trees/x/a/b.py").read_text() == "x = 1"
    assert json.dumps(diff)
