"""Runs the two sides of a comparison, each run in a copy of its side."""

import dataclasses
import os
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from jaxlab.research.comparison import builds
from jaxlab.research.comparison.sides import Side
from jaxlab.research.experimentation import (
    environment,
    libraries,
    program_commands,
    runner,
    virtualenvs,
)
from jaxlab.research.experimentation.command_lines import split_command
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
            self._execute({run: lambda _: launch})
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
                    name_run(*run): lambda folder, run=run: self._prepare(*run, folder)
                    for run in runs
                    if self._describe_failure(name_run(*run))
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

    def _execute(self, launches: dict[str, Callable[[Path], Json]]) -> None:
        """Runs workers to their end; each function fills a folder, and gives a spec."""
        executor = runner.LocalExecutor(self.options)
        limit = runner.max_concurrent_runs(self.options)
        free = (environment.gpu_slots(self.options) or [{}] * limit)[:limit]
        active: dict[Path, dict[str, str]] = {}

        def wait_for_slots(count: int) -> None:
            while len(free) < count:
                time.sleep(runner.POLL_SECONDS)
                for folder in [x for x in active if not executor.running(x)]:
                    free.append(active.pop(folder))
                    shutil.rmtree(folder / "tree", ignore_errors=True)  # its outputs

        try:
            for run, prepare in launches.items():
                wait_for_slots(1)
                self.check_cancelled()
                logger.info(f"running {run}")
                folder = self.workspace.root / "runs" / run
                executor.end(folder)  # of an interrupted comparison
                shutil.rmtree(folder, ignore_errors=True)
                launch = prepare(folder)
                limits = launch.pop("limits")
                spec = runner.describe_worker(self.options, run, limits, free[-1])
                path = f"runs/{run}/spec.json"
                self.workspace.write_json(path, spec | launch, redact=False)
                active[folder] = free.pop()
                executor.start(folder)
            wait_for_slots(limit)
        finally:
            for folder in active:
                executor.end(folder)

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
