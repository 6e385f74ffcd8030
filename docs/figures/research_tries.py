"""Leads a small study with the verbs, and captures its dashboard.

PYTHONPATH=. python docs/figures/research_tries.py
"""

import contextlib
import subprocess
import sys
import tempfile
from pathlib import Path

from docs.figures.research_page import capture
from jaxlab.research import verbs

MODEL = """import numpy as np


def features(x):
    return np.stack([x**0, x], axis=1)
"""
FIT = """import argparse, json
import numpy as np
from model import features

parser = argparse.ArgumentParser()
for name in ("lr", "steps", "seed", "split"):
    parser.add_argument(f"--{name}", type=float, default=1)
args = parser.parse_args()

def sample(seed, n):
    rng = np.random.default_rng(int(seed))
    x = rng.uniform(-2, 2, n)
    return features(x), x + 0.5 * x**2 + np.sin(3 * x) + rng.normal(0, 0.5, n)

x, y = sample(args.seed + 10, 200)
w = np.zeros(x.shape[1])
for _ in range(int(args.steps)):
    w -= args.lr * x.T @ (x @ w - y) / len(y)
x, y = sample(args.split, 400)
rows = (x @ w - y) ** 2
json.dump(rows.tolist(), open("rows.json", "w"))
print(f"mse={rows.mean()}")
"""
PROGRAM = f"""command = "{sys.executable} fit.py"
holdout = "{sys.executable} fit.py --split 2"
metric = "mse"
metrics = "output"
rows = "rows.json"
fields = {{lr = 0.02, steps = 40}}
"""


def lead_study(study: Path) -> None:
    """Runs five tries and one test on a regression in the current folder."""
    for name, text in {"model.py": MODEL, "fit.py": FIT, "fit.toml": PROGRAM}.items():
        Path(name).write_text(text)
    subprocess.run("git init -q && git add .", shell=True, check=True)
    verbs.open(study, "fit.toml", goal="Lower the regression's squared error")
    Path("model.py").write_text(MODEL.replace("x]", "x, x**2]"))
    verbs.try_(study, "Add a quadratic feature")
    verbs.try_(study, "Stop earlier", {"steps": 10})
    verbs.try_(study, "Raise the learning rate", {"lr": 0.1})
    Path("model.py").write_text(MODEL.replace("x]", "x, x**2, np.sin(3 * x)]"))
    verbs.try_(study, "Add a periodic feature")
    verbs.try_(study, "Raise the rate further", {"lr": 0.6})
    verbs.confirm(study)


if __name__ == "__main__":
    figure = Path(__file__).resolve().with_suffix(".png")
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        Path("project").mkdir()
        with contextlib.chdir("project"):
            lead_study(Path(scratch, "studies/a"))
        figure.write_bytes(capture(Path("studies/a"), "#diff p", height=830))
