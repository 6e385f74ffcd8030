"""Defines a GUI environment, checks it, and trains a policy on it with DART."""

import shutil
import subprocess
import sys
from pathlib import Path

import gymnasium
import numpy as np

from jaxlab import rl
from jaxlab.config import AdamW
from jaxlab.rl.config import Curation, Envs, RLRun, Rollout
from jaxlab.rl.envs import Kind, action_space, encode_instruction, observation_space

OUT = Path("runs/examples/custom_gui_env").absolute()
ENV_ID = "custom_gui_env:RedSquare"  # module:class; each env host imports this file


class RedSquare(gymnasium.Env):
    """A white screen with a red square, which the agent must click."""

    vocabulary = ("", "?", "click", "red")  # ids 0 and 1: padding, unknown word
    observation_space = observation_space(64, 64, 4, words=4, characters=16)
    action_space = action_space(len(vocabulary))

    def reset(self, *, seed: int | None = None, options: dict | None = None) -> tuple:
        """Moves the square to a position that depends only on the seed."""
        super().reset(seed=seed)
        self.corner = self.np_random.integers(0, 48, 2)
        return self._observe(), {}

    def step(self, action: dict) -> tuple:
        """Ends the episode, with reward 1 for a click on the square."""
        x, y = 64 * action["xy"] - self.corner  # "xy" is a fraction of the screen
        hit = bool(action["kind"] == Kind.CLICK and 0 <= x < 16 and 0 <= y < 16)
        return self._observe(), float(hit), True, False, {"success": hit}

    def _observe(self) -> dict:
        image = np.full((64, 64, 3), 255, np.uint8)
        x, y = self.corner
        image[y : y + 16, x : x + 16] = 200, 0, 0
        ids = encode_instruction("click red", {"click": 2, "red": 3}, length=4)
        return {"image": image, "instruction": ids, "text": "click red"}


def main() -> None:
    """Checks the environment, trains, and compares with a random policy."""
    shutil.rmtree(OUT, ignore_errors=True)  # otherwise the run would resume
    check = [sys.executable, "-m", "jaxlab", "env", "check", ENV_ID]
    check += ["--render-dir", str(OUT / "check")]
    subprocess.run(check, cwd=Path(__file__).parent, check=True)

    run = RLRun(
        out=str(OUT),
        steps=40,
        groups=8,
        log_every=10,
        envs=Envs(id=ENV_ID, tasks=("red",), hosts=1, slots=8, max_steps=1),
        rollout=Rollout(workers=1, buckets=(8,)),
        curation=Curation(max_rejected=8),  # do not wait for failures once none occur
        optimizer=AdamW(lr=3e-2, weight_decay=0.0, schedule="constant"),
    )
    rl.train(run)

    seeds = range(1_000_000, 1_000_100)  # training uses smaller seeds
    report = rl.evaluate_run(OUT, ["red"], seeds, ["policy", "random"], log_fn=None)
    for actor, success in report["success"].items():
        print(f"held-out success, {actor}: {success['mean']:.2f}")


if __name__ == "__main__":  # required: training spawns processes
    main()
