"""Tests a scripted three-part study with a code patch, up to its verified paper."""

import json
import sys

import pytest

from jaxlab.research.patching import patches, sandbox
from jaxlab.research.review import verify
from tests.research.support.scripted import GPT_TINY, Subject, run_scripted_study
from tests.research.support.study import repository

FILES = {
    "descent.toml": f"""
command = "{sys.executable} descent.py"
metric = "loss"
[fields]
schedule = "cosine"
batch = 8
""",
    "descent.py": """
import json, math, random, sys
from optimizer import update
given = dict(zip(sys.argv[1::2], sys.argv[2::2]))
draw, noise = random.Random(int(given["--seed"])), int(given["--batch"]) ** -0.5
rates = {
    "cosine": lambda t: 0.01 + 0.5 * (1 + math.cos(math.pi * t)) / 2,
    "wsd": lambda t: 0.5 if t < 0.8 else 0.5 - 2.4 * (t - 0.8),
    "constant": lambda t: 0.5,
}
x, memory = [1.0] * 50, [0.0] * 50
for step in range(100):
    gradient = [a + noise * draw.gauss(0, 1) for a in x]
    x, memory = update(x, gradient, rates[given["--schedule"]](step / 100), memory)
with open("metrics.json", "w") as file:
    json.dump({"loss": sum(a * a for a in x) / 50}, file)
""",
    "optimizer.py": '''"""Gradient descent."""


def update(x, gradient, rate, memory):
    """The weights after a step, and what the next step remembers."""
    return [a - rate * g for a, g in zip(x, gradient)], memory
''',
    "test_optimizer.py": """
from optimizer import update


def test_it_goes_down():
    assert update([1.0], [1.0], 0.5, [0.0])[0][0] < 1
""",
    ".gitignore": "__pycache__\nstudies\n",
}
CHANGE = [
    {
        "file": "optimizer.py",
        "old": "    return [a - rate * g for a, g in zip(x, gradient)], memory",
        "new": """    memory = [0.5 * m + 0.5 * g for m, g in zip(memory, gradient)]
    return [a - rate * m for a, m in zip(x, memory)], memory""",
    }
]


@pytest.fixture
def project(tmp_path):
    return repository(tmp_path / "project", FILES)


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.skipif(bool(sandbox.check()), reason="no sandbox here")
def test_three_part_study_with_a_patch_verifies(project):
    """CI replays a study with a sweep and a patch in test_idea_study.py."""
    config = str(project / "descent.toml")
    why = "Each step follows the mean of the last gradients."
    tests, half = ["test_optimizer.py"], {"batch": 4}
    subject = Subject(config, "schedule", {}, half, why, CHANGE, tests, config, 6)
    folder = project / "studies/a"
    outcome = run_scripted_study(subject, folder, configs=[config], parallel=2)
    assert outcome.code == 0, outcome
    assert verify.verify(folder).findings == ()
    plans = [json.loads((folder / f"plans/{n}.json").read_text()) for n in (1, 2, 3)]
    assert [len(plan["arms"]) for plan in plans] == [3, 2, 2]
    patch = plans[2]["resolved"][plans[2]["arms"][0]["name"]]["change"]["patch"]
    text = (folder / "paper/main.typ").read_text()
    assert why in (folder / "paper/supplement.typ").read_text() and patch in text
    abstract = text.partition("= Introduction")[0]
    run_ids = {run for plan in plans for runs in plan["runs"].values() for run in runs}
    assert f'"{len(run_ids)}")#" runs of this study have ended."' in abstract
    assert not (folder / "trees").exists()


@pytest.mark.slow
def test_example_patch_applies_to_jaxlab(tmp_path):
    root = patches.repository_root(patches.Path(patches.__file__))
    diff = patches.edits_to_diff(root, GPT_TINY.edits)
    assert patches.validate_patch(diff)["files"] == ["jaxlab/optim/adamw.py"]
    patches.make_tree(root, diff, tmp_path / "tree", lambda name: True)
    code = (tmp_path / "tree/jaxlab/optim/adamw.py").read_text()
    compile(code, "adamw.py", "exec")
    assert "optax.chain(centred(), tx)" in code
