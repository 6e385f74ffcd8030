"""Additional metric loggers: Weights & Biases, and the user's own.

A logger is a function `send(step, values)`, or a dataclass whose `build(folder)`
returns one. `folder` has the run's config.json, and its metrics.jsonl up to the resume
step; for a run in a bucket it is a `storage.BucketPath`. If the result has a `close()`
method, it is called at the end.

A failing logger loses only its own rows; the run continues.
"""

import importlib.util
import json
import os
import re
import shutil
import sys
import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from tqdm import tqdm

from jaxlab.config_json import UnloadedConfig
from jaxlab.errors import ConfigError, format_missing_extra, suggest_name
from jaxlab.storage import AnyPath, write_text
from jaxlab.system import logs

_logger = logs.get_logger(__name__)

FILES = ("jsonl", "tensorboard")
"""The loggers that `training.Writer` implements itself."""
NAMES = (*FILES, "wandb")

Send = Callable[[int, Mapping[str, float]], Any]


def check_loggers(loggers: Iterable[object]) -> None:
    """Raises ConfigError if a logger is unknown, not installed or of the wrong type."""
    if isinstance(loggers, str):
        raise ConfigError(
            f"loggers is {loggers!r}, and must be a tuple: ({loggers!r},)"
        )
    for logger in loggers:
        if isinstance(logger, str):
            if logger not in NAMES:
                hint = suggest_name(logger, NAMES) or f"; there are {', '.join(NAMES)}"
                raise ConfigError(f"loggers: there is no {logger!r}{hint}")
            if logger == "wandb" and not _is_installed(logger):
                raise ConfigError(format_missing_extra("--loggers wandb", "wandb"))
        elif isinstance(logger, UnloadedConfig):
            logger.build()  # raises, and names the file to pass as --code
        elif not (hasattr(logger, "build") or hasattr(logger, "__name__")):
            raise ConfigError(
                f"loggers: {logger!r} is neither a name, nor a function "
                "send(step, values), nor a dataclass with build(folder)"
            )


def _is_installed(package: str) -> bool:
    """Returns whether a package is installed; wandb's output folder does not count."""
    spec = importlib.util.find_spec(package)
    return spec is not None and spec.origin is not None


def open_loggers(
    loggers: Iterable[object], folder: AnyPath | None
) -> list[GuardedLogger]:
    """Opens the loggers other than the run's own files; none if `folder` is None."""
    if folder is None:
        return []
    others = [logger for logger in loggers if logger not in FILES]
    return [
        GuardedLogger(x if x != "wandb" else WeightsAndBiases(), folder) for x in others
    ]


class GuardedLogger:
    """Wraps a logger so that its errors are caught; the first one is logged."""

    def __init__(self, logger: Any, folder: AnyPath) -> None:
        self._name = getattr(logger, "__name__", type(logger).__name__)
        self._failed = False
        build = getattr(logger, "build", None)
        self._send = logger if build is None else self._try(build, folder)

    def send(self, step: int, values: Mapping[str, float]) -> None:
        """Sends a step's metrics, unless the logger failed to build."""
        if self._send is not None:
            self._try(self._send, step, values)

    def close(self) -> None:
        """Closes the logger, if it has a `close` method."""
        self._try(getattr(self._send, "close", lambda: None))

    def _try(self, function: Callable[..., Any], *arguments: object) -> Any:
        try:
            return function(*arguments)
        except Exception as error:
            if not self._failed:
                with tqdm.external_write_mode():
                    _logger.warning(
                        f"warning: the logger {self._name} failed, and the run "
                        f"continues: {error!r}"
                    )
            self._failed = True


class WeightsAndBiases:
    """Logs a run folder as one Weights & Biases run, offline unless WANDB_MODE is set.

    A resumed process rewrites the full curve from metrics.jsonl. Weights & Biases
    cannot delete rows, but a run that is synced again replaces the earlier one.
    """

    def build(self, folder: AnyPath) -> Send:
        """Starts the W&B run with the rows that the folder already has."""
        # Set before the import, or wandb reports its own errors to its vendor.
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        import wandb  # pyright: ignore[reportMissingImports]

        from jaxlab.training.metrics import METRICS_FILE, read_jsonl

        # W&B writes to a local folder only; its own default is the working directory.
        is_local = isinstance(folder, Path)
        local = folder if is_local else Path(os.environ.get("WANDB_DIR", "."))
        id_file = folder / "wandb" / "run-id"
        id_file.parent.mkdir(exist_ok=True)
        if not id_file.exists():
            write_text(id_file, uuid.uuid4().hex[:8])
        run_id = id_file.read_text()
        earlier = list(local.glob(f"wandb/offline-run-*-{run_id}"))
        # Not even a database's user name is sent.
        config = re.sub(r"://[^/\s\"]*@", "://", (folder / "config.json").read_text())
        self._run = wandb.init(
            dir=local,
            id=run_id,
            name=os.environ.get("WANDB_NAME", folder.name),
            project=os.environ.get("WANDB_PROJECT", "jaxlab"),
            mode=os.environ.get("WANDB_MODE", "offline"),  # pyright: ignore
            config=json.loads(config),
            reinit="create_new",  # the user's program may have a run of its own
            settings=wandb.Settings(
                console="off",
                quiet=True,
                host="",
                disable_git=True,
                x_disable_machine_info=True,
                x_disable_stats=True,
                x_save_requirements=False,
            ),
        )
        self._run.define_metric("*", step_metric="step")
        for row in read_jsonl(folder / METRICS_FILE):
            self._run.log(row)
        self._replaced = [] if self._run.disabled else earlier
        return self

    def __call__(self, step: int, values: Mapping[str, float]) -> None:
        """Logs a row in the format of metrics.jsonl."""
        self._run.log({"step": step, **values})

    def close(self) -> None:
        """Finishes the W&B run, as failed if an exception is propagating."""
        self._run.finish(exit_code=int(sys.exc_info()[0] is not None))
        for folder in self._replaced:
            shutil.rmtree(folder)
