"""Keeps the episodes of an unfinished evaluation, so that the same command resumes."""

import contextlib
import hashlib
import json
from pathlib import Path

from jaxlab.rl.evaluation.report import Episode


class EpisodeLog:
    """A file in `folder` that grows by one episode a line.

    `identity` is JSON data of all that the episodes depend on, such as the weights'
    hash. Another identity has another file.
    """

    def __init__(self, folder: Path, identity: object) -> None:
        digest = hashlib.sha256(json.dumps(identity).encode()).hexdigest()
        self.path = folder / f"unfinished-{digest[:16]}.jsonl"

    def read(self) -> list[Episode]:
        """Returns the episodes so far, without those that crashed."""
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        episodes = []
        for line in lines:
            with contextlib.suppress(ValueError):  # a kill truncated it; it runs again
                episodes.append(Episode(**json.loads(line)))
        return [episode for episode in episodes if episode.outcome != "crash"]

    def append(self, episode: Episode) -> None:
        """Adds an episode, on a new line even after a truncated one."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write("\n" + json.dumps(episode._asdict()))
