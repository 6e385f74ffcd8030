"""Runs the two sides of a comparison, each run in a copy of its side."""

import dataclasses
import os
import shutil
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from jaxlab.research.comparison import builds
from jaxlab.research.comparison.sides import Side
from jaxlab.research.experimentation import (
    libraries,
    program_commands,
    runner,
    virtualenvs,
)
from jaxlab.research.experimentation.command_lines import split_command
from jaxlab.research.experimentation.gpu_claims import Claim, GpuClaims
from jaxlab.research.patching import copies, untracked
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import Json, ToolError
from jaxlab.system import logs

logger = logs.get_logger(__name__)
Run = tuple[Side, int]
"""A side and a seed."""
_LOG_CHARACTERS = 4000
"""So much of the end of a failed `setup`'s output is shown."""


class _Launch(NamedTuple):
    """A run that is yet to start."""

    seed: int | None
    prepare: Callable[[Path], Json]
    """Fills the run's folder, and returns its launch settings."""


def name_run(side: Side, seed: int) -> str:
    """Returns the name of a run's folder."""
    return f"{side.name}-{seed}"


@dataclasses.dataclass(frozen=True)
class Runner:
    """Starts the workers of a comparison, and waits for them."""

    workspace: Workspace
    checkout: Path
    options: Json
    check_cancelled: Callable[[], None]
    """Raises if the caller has cancelled the comparison; it precedes each run."""

    def set_up(self, side: Side) -> Side:
        """Returns a side after its `setup`; raises `ToolError` if that fails."""
        if words := split_command(side.program.setup):
            side = builds.add_layers(self.checkout, side)
            variables = [f"{name}={value}" for name, value in side.variables.items()]
            launch = {
                "command": ["env", *variables, *builds.select_words(side, words)],
                "cwd": str(side.program.path.parent),
                "limits": side.program.limits,
            }
            run = f"{side.name}-setup"
            self._execute({run: _Launch(None, lambda _: launch)})
            if reason := self._describe_failure(run):
                log = self.workspace.root / "runs" / run / "stdout.log"
                if log.exists():  # in CI, it goes with the runner
                    logger.info(log.read_text(errors="replace")[-_LOG_CHARACTERS:])
                raise ToolError(f"`setup` of {side.name.upper()} failed: {reason}")
        untracked.create_output_folders(self.checkout, side.root)
        builds.check_imports(self.checkout, side)
        return side

    def run_all(self, runs: Sequence[Run]) -> None:
        """Makes the unfinished runs; raises `ToolError` if one fails twice."""
        for _ in range(2):
            self._execute(
                {
                    name_run(side, seed): _Launch(
                        seed, partial(self._prepare, side, seed)
                    )
                    for side, seed in runs
                    if self._describe_failure(name_run(side, seed))
                }
            )
        for side, seed in runs:
            if reason := self._describe_failure(name_run(side, seed)):
                raise ToolError(
                    f"{side.name.upper()} does not run with its committed files, its "
                    f"data and what `setup` builds: {reason}"
                )

    def _describe_failure(self, run: str) -> str:
        """Returns why a run has no result, or ""; a divergence is a result."""
        result = analysis.read_result(self.workspace, run)
        if result and result["status"] in ("done", "diverged") and not result["rc"]:
            return ""
        reason = result["reason"] if result else "its worker died"
        return f"{reason}; see {self.workspace.root}/runs/{run}/stdout.log"

    def _execute(self, launches: dict[str, _Launch]) -> None:
        """Runs workers to their end."""
        executor = runner.LocalExecutor(self.options)
        limit = runner.max_concurrent_runs(self.options)
        root = self.workspace.root / "runs"
        claims = GpuClaims(self.options, root)
        waiting = dict(launches)
        active: list[str] = []
        for run in waiting:
            executor.end(root / run)  # of an interrupted comparison
        try:
            while waiting or active:
                for run in [x for x in active if not executor.running(root / x)]:
                    active.remove(run)
                    claims.release(run)
                    shutil.rmtree(root / run / "tree", ignore_errors=True)  # outputs
                for run, launch in list(waiting.items()):
                    if len(active) == limit:
                        break
                    self.check_cancelled()
                    if gpus := claims.claim(run, launch.seed):
                        self._write_spec(run, waiting.pop(run), gpus)
                        active.append(run)
                        executor.start(root / run)
                time.sleep(runner.POLL_SECONDS * bool(waiting or active))
        finally:
            for run in active:
                executor.end(root / run)
            claims.close()

    def _write_spec(self, run: str, launch: _Launch, gpus: Claim) -> None:
        logger.info(f"running {run}")
        folder = self.workspace.root / "runs" / run
        shutil.rmtree(folder, ignore_errors=True)
        settings = launch.prepare(folder)
        spec = runner.describe_worker(self.options, run, settings["limits"], gpus)
        self.workspace.write_json(
            f"runs/{run}/spec.json", spec | settings, redact=False
        )

    def _prepare(self, side: Side, seed: int, folder: Path) -> Json:
        """Copies a side into a run's folder, and returns the run's launch settings."""
        tree = folder / "tree"
        shared = side.shared | _copy_side(side.root, tree)
        resolved = side.resolve(self.checkout)
        file = tree / side.program.path.relative_to(side.root)
        program = resolved["program"] | {"file": str(file)}
        config = resolved["config"] | {"seed": seed}

        def describe_command(words: list[str]) -> Json:
            launch = program_commands.program_launch_spec(
                program | {"words": builds.select_words(side, words)}, config, folder
            )
            command = self._wrap(side, words, launch["command"], tree)
            return launch | {"command": command, "in_place": True}

        launch = describe_command(program["words"])
        if "score" in program:
            launch["score"] = describe_command(program["score"])
        program_commands.link_work(folder / "work", Path(launch["out"]))
        return launch | {
            **program_commands.locate_results(launch, program, needs_rows=True),
            "config": config,
            "limits": resolved["limits"],
            "shared": shared,
            "replaced": {str(tree / x): source for x, source in side.replaced.items()},
        }

    def _wrap(
        self, side: Side, words: list[str], command: list[str], tree: Path
    ) -> list[str]:
        """Returns a command with the side's imports, and layers of the run's own."""
        pythons = builds.find_pythons(side, words)
        prefix = builds.select_imports(self.checkout, side, pythons, tree)
        folders = libraries.list_project_folders(side.program.path.parent, side.root)
        prefix += libraries.skip_uv_sync(words, folders)
        layers = virtualenvs.redirect_variables(os.environ | side.variables, tree)
        prefix += [f"{k}={v}" for k, v in (side.variables | layers).items()]
        return prefix + [virtualenvs.redirect_path(word, tree) for word in command]


def _copy_side(root: Path, tree: Path) -> copies.Shared:
    """Copies a side; its largest files are linked, and its environments get layers."""
    files = []
    environments = []
    for parent, folders, names in os.walk(root):
        copy = tree / Path(parent).relative_to(root)
        copy.mkdir(parents=True)
        for name in [*folders, *names]:
            path = Path(parent, name)
            if untracked.is_virtualenv(path):
                folders.remove(name)
                (copy / name).symlink_to(path.resolve())
                environments.append(str(path.relative_to(root)))
            elif path.is_symlink():
                (copy / name).symlink_to(path.readlink())
            elif path.is_file():
                files.append(path)
    small, large = copies.split_by_size(files)
    for file in small:
        shutil.copy2(file, tree / file.relative_to(root))
    virtualenvs.relink_environments(tree, environments, tree)
    return copies.link_all(large, root, tree, share=Path)
