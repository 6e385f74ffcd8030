"""The folder of recordings, and the format of its files.

A recording is a ZIP file with `episode.json`, and a PNG screenshot for each
observation. It holds nothing that depends on a policy, and nothing executable.
"""

import io
import json
import re
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.envs.elements import extract_instruction
from jaxlab.system.files import require_local, write_bytes

FORMAT = 1
_INDEX = "episode.json"
_SUFFIX = ".zip"


class Recording(NamedTuple):
    """An episode that a user played, without its screenshots."""

    env: str
    """`envs.id` when it was recorded."""
    task: str
    seed: int
    reward: float
    success: bool
    screenshots: str
    """plain, marked or none, as in `envs.screenshots`."""
    texts: list[str]
    """The instruction or serialized page before each action, and after the last."""
    word_ids: list[list[int]]
    """The environment's own ids of the instruction's words, for each of `texts`."""
    actions: list[dict[str, Any]]
    """As in `recording.manual.serialize_manual_action`."""

    @property
    def name(self) -> str:
        """The name of its file, without the suffix."""
        return f"{quote(self.task, safe='')}-{self.seed}"

    @property
    def instruction(self) -> str:
        """The first instruction."""
        return extract_instruction(self.texts[0])


def find_folder(run: RLRun) -> Path:
    """Returns the folder of a run's recordings, which need not exist."""
    if run.cloning.recordings is not None:
        return require_local(run.cloning.recordings, "cloning.recordings")
    return Path("recordings", re.sub(r"[^\w.-]+", "_", run.envs.id))


class Archive:
    """A folder of recordings; errors are `UserError`s that name the file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def list_names(self) -> list[str]:
        """Returns the names of the recordings, sorted."""
        return sorted(path.stem for path in self.folder.glob(f"*{_SUFFIX}"))

    def read_all(self) -> tuple[list[Recording], dict[str, str]]:
        """Returns the readable recordings, and the error of each other one by name."""
        recordings = []
        errors = {}
        for name in self.list_names():
            try:
                recordings.append(self.read(name))
            except UserError as error:
                errors[name] = str(error)
        return recordings, errors

    def read(self, name: str) -> Recording:
        """Reads a recording."""
        with self._open(name) as file:
            recording = _parse(json.loads(file.read(_INDEX)))
            if recording.name != name:
                raise ValueError(f"it must be named {recording.name}{_SUFFIX}")
            return recording

    def read_image(self, name: str, step: int) -> np.ndarray:
        """Reads the screenshot before an action, as uint8 [height, width, 3]."""
        from PIL import Image

        with self._open(name) as file:
            with Image.open(io.BytesIO(file.read(f"{step}.png"))) as image:
                return np.array(image.convert("RGB"))

    def write(self, recording: Recording, images: Sequence[np.ndarray]) -> None:
        """Writes a recording atomically; it replaces an earlier try of its problem."""
        from PIL import Image

        index = json.dumps({"format": FORMAT, **recording._asdict()})
        data = io.BytesIO()
        with zipfile.ZipFile(data, "w") as file:
            file.writestr(_INDEX, index, zipfile.ZIP_DEFLATED)
            for step, image in enumerate(images):
                with file.open(f"{step}.png", "w") as member:
                    Image.fromarray(image).save(member, "PNG", compress_level=1)
        with self._report_write_errors():
            self.folder.mkdir(parents=True, exist_ok=True)
            write_bytes(self.folder / f"{recording.name}{_SUFFIX}", data.getvalue())

    def delete(self, *names: str) -> None:
        """Deletes recordings; none if one of them is missing."""
        paths = {self._find(name) for name in names}
        with self._report_write_errors():
            for path in paths:
                path.unlink()

    def _find(self, name: str) -> Path:
        if name not in self.list_names():
            raise UserError(
                f"{self.folder} has no recording {name!r}; `jaxlab record CONFIG "
                "--list` shows their names"
            )
        return self.folder / f"{name}{_SUFFIX}"

    @contextmanager
    def _open(self, name: str) -> Iterator[zipfile.ZipFile]:
        path = self._find(name)
        try:
            with zipfile.ZipFile(path) as file:
                yield file
        except (OSError, KeyError, ValueError, zipfile.BadZipFile, zlib.error) as error:
            raise UserError(f"{path} cannot be read: {error}") from error

    @contextmanager
    def _report_write_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UserError(
                f"cannot write to {self.folder}: {error.strerror}; fix that, or choose "
                "another cloning.recordings"
            ) from error


def _parse(fields: Any) -> Recording:
    """Validates the contents of `episode.json`; raises ValueError."""
    if not isinstance(fields, dict) or "format" not in fields:
        raise ValueError(f"{_INDEX} has no format")
    if fields["format"] != FORMAT:
        raise ValueError(f"its format {fields['format']!r} needs a newer jaxlab")
    scalars = {"env": str, "task": str, "seed": int, "reward": float | int}
    scalars |= {"success": bool, "screenshots": str}
    for name, kind in scalars.items():
        if not isinstance(fields.get(name), kind):
            raise ValueError(f"{name} is {fields.get(name)!r}")
    for name, kind in {"texts": str, "word_ids": list, "actions": dict}.items():
        items = fields.get(name)
        if not isinstance(items, list) or {type(item) for item in items} != {kind}:
            raise ValueError(f"{name} is not a list of {kind.__name__}")
    recording = Recording(**{name: fields[name] for name in Recording._fields})
    if (
        not len(recording.texts)
        == len(recording.word_ids)
        == len(recording.actions) + 1
    ):
        raise ValueError("it does not have one observation more than actions")
    if not 0 <= recording.reward <= 1:
        raise ValueError(f"reward is {recording.reward}")
    return recording
