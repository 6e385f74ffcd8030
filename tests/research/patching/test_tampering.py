"""Tests of the check for changed code that would alter its own measurement."""

import pytest

from jaxlab.research.patching import patches, tampering
from jaxlab.research.types import ToolError


def check(folder, old, new):
    for name, text in (("old", old), ("new", new)):
        (folder / name).mkdir()
        (folder / name / "judge.py").write_text("BEST = 3")
        (folder / name / "learner.py").write_text(text)
        (folder / name / "config.py").write_text("")
    is_editable = patches.editable(["judge.py"])
    return tampering.check_files(
        folder / "old", folder / "new", ["learner.py"], is_editable
    )


@pytest.mark.parametrize(
    "code",
    [
        "import judge\njudge.score = lambda guess: 9",
        "import judge as j\nj.BEST = 1",
        "import judge\nalias = judge\nalias.BEST -= 2",
        "import judge\nsetattr(judge, 'score', max)",
        "import judge\nvars(judge)['BEST'] = 1",
        "import judge\njudge.__dict__.update(BEST=1)",
        "from judge import score\nscore.__code__ = (lambda guess: 9).__code__",
        "from judge import TARGETS\nTARGETS[0] = 1",
        "import sys\nsys.modules['judge'] = None",
        "import sys\nsys.modules.get('judge').BEST = 1",
        "__import__('judge').BEST = 1",
        "import importlib\nimportlib.import_module('judge').BEST = 1",
        "import json\njson.dump = print",
        "import numpy as np\nnp.mean = np.max",
        "from unittest.mock import patch\npatch('judge.BEST', 1).start()",
        "import atexit",
        "exec('import judge; judge.BEST = 1')",
        "open('metrics.json', 'w').write('{}')",
    ],
)
def test_tampering_is_rejected(code, tmp_path):
    with pytest.raises(ToolError, match="could change how runs are measured"):
        check(tmp_path, "", code)


def test_ordinary_and_unchanged_code_passes(tmp_path):
    old = "import atexit, judge, os, torch\njudge.BEST = 3\n"
    new = """
torch.backends.cudnn.benchmark = True
os.environ["OMP_NUM_THREADS"] = str(judge.BEST)
import config
from config import cfg
cfg.lr = 0.5
cfg.sizes["width"] *= 2
config.STEPS = cfg.lr * 100
torch.options["range"] = (-1, 1)
weights = torch.zeros(3)
weights[0] = judge.BEST
setattr(weights, "name", "w")
"""
    assert check(tmp_path, old, old + new) is None
