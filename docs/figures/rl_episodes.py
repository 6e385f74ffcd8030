"""Renders MiniWoB++ episodes of a trained policy.

    make train CONFIG=configs/gui_miniwob.py EXTRAS=gui
    python docs/figures/rl_episodes.py runs/gui_miniwob

Writes docs/figures/rl_episodes.png from the run's store: for each task, the latest
success with the given number of actions. The policy's clicks are circled.
"""

import sys
from pathlib import Path

import numpy as np
from PIL import Image

from jaxlab import config
from jaxlab.rl import Store
from jaxlab.rl.dashboard.metrics import filmstrip
from jaxlab.rl.data_manager.schema import TrajectoryRef
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs import Kind
from jaxlab.rl.envs.web.miniwob import to_pixel

ROOT = Path(__file__).parents[2]
ROWS = (
    (("click-checkboxes", 4), ("click-collapsible-nodelay", 2)),
    (("enter-text", 3), ("identify-shape", 1), ("click-color", 1)),
)
"""Rows of (task, number of actions); eight frames per row."""
QUERY = """
    SELECT rollout, reward, steps, path, sha256 FROM trajectory
    WHERE task = ? AND steps = ? AND reward = 1 AND path != '' ORDER BY rollout DESC
"""
PADDING = ((0, 12), (0, 12), (0, 0))
"""White pixels below and to the right of each episode."""


def draw_pointer(image: np.ndarray, pointer: tuple[float, float] | None) -> np.ndarray:
    """Returns a copy of the image with a ring at the normalized `pointer`."""
    image = image.copy()
    if pointer is not None:
        x, y = to_pixel(pointer)
        rows, columns = np.ogrid[: image.shape[0], : image.shape[1]]
        distance = np.hypot(rows - y, columns - x)
        image[(distance > 4) & (distance < 6.5)] = (255, 0, 160)
    return image


def main(folder: str) -> None:
    """Renders the episodes of the run in `folder` and saves the image."""
    run = config.load(Path(folder) / "config.json")
    policy = run.policy.build(make_env(run.envs).observation_space)

    def render(task: str, steps: int) -> np.ndarray:
        ref = TrajectoryRef(*store.database.query(QUERY, task, steps)[0])
        episode = store.load(ref)
        images = []
        for image, tokens in zip(episode.images, episode.tokens, strict=True):
            action = policy.action(tokens)
            images.append(
                draw_pointer(image, action.xy if action.kind <= Kind.DRAG else None)
            )
        strip = filmstrip(episode._replace(images=np.stack(images)))
        return np.pad(strip, PADDING, constant_values=255)

    with Store(folder) as store:
        rows = [np.concatenate([render(*cell) for cell in row], 1) for row in ROWS]
    widest = max(row.shape[1] for row in rows)
    rows = [
        np.pad(r, ((0, 0), (0, widest - r.shape[1]), (0, 0)), constant_values=255)
        for r in rows
    ]
    Image.fromarray(np.concatenate(rows)).save(
        ROOT / "docs/figures/rl_episodes.png", optimize=True
    )


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "runs/gui_miniwob")
