"""Executes a plan's runs in processes that outlive the driver.

This module, not an agent, schedules the interim analyses (`looks`): an agent sees no
result until all runs of one have finished. A finished run is repeated only after
`archive_failures`. After a driver crash, a run is found again by its pid and start time
or by its `result.json`.
"""

import contextlib
import json
import os
import platform
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import psutil

from jaxlab.research import memory
from jaxlab.research.experimentation import (
    arms,
    environment,
    input_hashes,
    preregistration,
    program_commands,
    program_inputs,
    ray_executor,
    runtime,
    snapshots,
    worker,
)
from jaxlab.research.experimentation.gpu_claims import Claim, GpuClaims
from jaxlab.research.patching import patches
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.journal import hash_json
from jaxlab.research.storage.state import find_denials, fold_events
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Held, Stopped, ToolError
from jaxlab.system import logs, process

logger = logs.get_logger(__name__)
POLL_SECONDS = 0.05  # seconds between polls of the workers


@runtime_checkable
class Executor(Protocol):
    """Starts and stops workers, locally or on a cluster with a shared file system."""

    def start(self, folder: Path) -> None:
        """Starts the worker for a run folder that contains `spec.json`."""
        ...

    def running(self, folder: Path) -> bool:
        """Returns whether the run has a live worker, from this or an earlier driver."""
        ...

    def end(self, folder: Path) -> None:
        """Terminates the worker and its descendants."""
        ...


class LocalExecutor:
    """Runs workers on this machine, each in its own session."""

    def __init__(self, options: dict[str, Any] | None = None) -> None:
        self._env = environment.run_environment(options)
        self._started: dict[Path, process.Process] = {}

    def start(self, folder: Path) -> None:
        """Starts the run's worker."""
        command = [sys.executable, "-I", "-S", worker.__file__, str(folder)]
        launched = process.launch(command, folder / "worker.log", folder, self._env)
        # The worker writes this too, but the driver may die before it does.
        worker.write_process_file(folder, launched.pid, launched.started)
        self._started[folder] = launched

    def running(self, folder: Path) -> bool:
        """Returns whether the run's worker is alive."""
        return any(process.is_alive(p) for p in self._processes(folder))

    def end(self, folder: Path) -> None:
        """Terminates the worker and its descendants, also those in other groups."""
        for p in self._processes(folder):
            descendants = []
            if process.is_alive(p):
                with contextlib.suppress(psutil.Error):
                    descendants = psutil.Process(p.pid).children(recursive=True)
            process.terminate_groups(p)
            for descendant in descendants:
                with contextlib.suppress(psutil.Error):
                    descendant.kill()

    def _processes(self, folder: Path) -> list[process.Process]:
        processes = [self._started[folder]] if folder in self._started else []
        path = folder / "process.json"  # a resumed driver has only this
        if path.exists():
            processes.append(process.Process(**json.loads(path.read_text())))
        return processes


class ReplayExecutor(LocalExecutor):
    """Copies runs from a recorded study, and runs locally those that it lacks.

    A replay needs this, since even a different running time would change its results.
    """

    def __init__(self, study: str, options: dict[str, Any] | None = None) -> None:
        super().__init__(options)
        self._study = Workspace(Path(study))

    def has(self, run: str) -> bool:
        """Returns whether the recorded study has a result for the run."""
        return self._study.exists(f"runs/{run}/result.json")

    def start(self, folder: Path) -> None:
        """Copies the recorded run, or starts it if there is none."""
        if not self.copy_attempt(Workspace(folder.parent.parent), folder.name):
            super().start(folder)

    def copy_attempt(self, workspace: Workspace, run: str) -> bool:
        """Copies a run's next recorded attempt, and returns whether there is one."""
        failure = self._study.root / _next_failure(workspace, run)
        if failure.is_dir() and analysis.has_finished(workspace, run):
            archive_failures(workspace, [run])  # as the skipped call had done
            return self.copy_attempt(workspace, run)
        if failure.is_dir():
            folder = workspace.root / "runs" / run
            shutil.copytree(failure, folder, symlinks=True, dirs_exist_ok=True)
        elif self.has(run):
            memory.copy_run(self._study, workspace, run)
        return failure.is_dir() or self.has(run)


def make_executor(options: dict[str, Any]) -> Executor:
    """Returns the replay executor, or the one that option `executor` selects."""
    if "recorded" in options:
        return ReplayExecutor(options["recorded"], options)
    if options.get("executor", "local") == "ray":
        return ray_executor.RayExecutor(options)
    return LocalExecutor(options)


def max_concurrent_runs(options: dict[str, Any]) -> int:
    """Returns option `parallel`, at most one run per GPU slot; else half the cores."""
    slots = 0 if "recorded" in options else len(environment.gpu_slots(options))
    requested = int(options.get("parallel") or slots or (os.cpu_count() or 1) // 2 or 1)
    return min(requested, slots or requested)


@tool("idempotent")
def run_plan(context: Context, plan: int) -> Result:
    """Runs a plan's experiments, waits for them, and returns the test results.

    It stops at the first interim analysis that decides every comparison. If the result
    has "waiting", read the user's message and call it again; no run is repeated. The
    user may have to approve the plan, and can deny it.

    Args:
        plan: the plan's number.
    """
    return execute_plan(context, plan, retry=True)


def execute_plan(context: Context, plan: int, retry: bool = False) -> Result:
    """Runs a plan; with `retry`, a sporadic failure is repeated before the analysis."""
    body = preregistration.read_plan(context.workspace, plan)
    done = True
    for k, n in enumerate(body["looks"]):
        requested = [item for item in preregistration.iter_runs(body) if item[0] < n]
        is_new = analysis.seeds_complete(context.workspace, body) < n
        done = run_all(context, plan, body, requested)
        if done and retry and (runs := _find_sporadic(context.workspace, body)):
            archive_failures(context.workspace, runs)
            done = run_all(context, plan, body, requested)
        if not done:
            break
        if is_new and "recorded" not in context.options:
            runtime.check_libraries(context.options, body)
        verdicts = analysis.compute_verdicts(context.workspace, body)
        looks = [e.data for e in context.events() if e.kind == "look"]
        if not any(look["plan"] == plan and look["look"] == k for look in looks):
            outcomes = {name: v.found for name, v in verdicts.items()}
            context.record("look", plan=plan, look=k, found=outcomes)
        if analysis.is_over(verdicts.values()):
            break
    value = {"plan": plan} | analysis.summarize_briefly(context.workspace, body)
    if failures := describe_failures(context.workspace, body):
        value["went_wrong"] = failures
    if done:
        patches.remove_trees(context.workspace)
    else:
        value["waiting"] = "a message from a person waits; then call run_plan again"
    runs = [run for _, _, run in preregistration.iter_runs(body)]
    finished = [run for run in runs if analysis.read_result(context.workspace, run)]
    refs = [context.workspace.run_ref(r) for r in dict.fromkeys(finished)]
    return Result(value, tuple(refs))


def failed_runs(workspace: Workspace, plan: StoredPlan) -> list[str]:
    """Returns a plan's runs whose failure may pass, which divergence does not."""
    runs = [run for _, _, run in preregistration.iter_runs(plan)]
    return [
        r
        for r in runs
        if analysis.run_status(workspace, plan, r) in ("failed", "timeout")
    ]


def _find_sporadic(workspace: Workspace, plan: StoredPlan) -> list[str]:
    """Returns the runs whose failure may be sporadic, and so is worth one repetition.

    Such a run has failed for the first time, and another run of its arm has succeeded.
    """
    statuses = analysis.run_statuses(workspace, plan)
    return [
        run
        for i, arm, run in preregistration.iter_runs(plan)
        if statuses[arm][i] == "failed"
        and "done" in statuses[arm]
        and not workspace.exists(f"failed/{run}-1/result.json")
    ]


def archive_failures(workspace: Workspace, runs: Sequence[str]) -> None:
    """Moves runs to failed/, so that they are started again."""
    for run in runs:
        (workspace.root / "failed").mkdir(exist_ok=True)
        (workspace.root / "runs" / run).rename(
            workspace.root / _next_failure(workspace, run)
        )


def _next_failure(workspace: Workspace, run: str) -> str:
    return f"failed/{run}-{len([*workspace.root.glob(f'failed/{run}-*')]) + 1}"


def describe_failures(workspace: Workspace, plan: StoredPlan) -> dict[str, str]:
    """Returns the status and reason of each arm's first unsuccessful run."""
    reasons = {}
    for _, arm, run in preregistration.iter_runs(plan):
        status = analysis.run_status(workspace, plan, run)
        if arm not in reasons and status not in ("done", "planned"):
            result = analysis.read_result(workspace, run) or {}
            rows = analysis.read_metrics(workspace, run)
            names = ", ".join(sorted({name for row in rows for name in row})[:12])
            no_metric = status == "no metric"
            fallback = f"its metrics are {names}" if no_metric else "it diverged"
            reasons[arm] = f"{status}: {result.get('reason') or fallback}"
    return reasons


def run_all(
    context: Context,
    number: int,
    plan: StoredPlan,
    wanted: Sequence[tuple[int, str, str]],
) -> bool:
    """Executes the unfinished runs in `wanted`, each (seed index, arm, run id).

    Returns False if it stopped early for a user's message; started runs continue.
    """
    backend = make_executor(context.options)
    root = context.workspace.root / "runs"
    max_active = max_concurrent_runs(context.options)
    unfinished = {item[2]: item for item in wanted}
    active: list[str] = []
    claims = GpuClaims(context.options, root)
    try:
        while True:
            previous = active
            active = [run for run in unfinished if backend.running(root / run)]
            for run in list(unfinished):
                if run in previous and run not in active:
                    _handle_exit(context, backend, run)
                if analysis.has_finished(context.workspace, run):
                    _review_run(context, backend, plan, unfinished[run])
                    _record_end(context, run)
                    del unfinished[run]
            active = [run for run in active if run in unfinished]
            for run in set(previous) - set(active):
                claims.release(run)
            if len(active) < max_active and unfinished:
                _check_first_rows(context, backend, plan, active)
            for run in [run for run in unfinished if run not in active]:
                seed = plan["seeds"][unfinished[run][0]]
                if len(active) < max_active and (gpus := claims.claim(run, seed)):
                    context.admit_plan(number)
                    _start_run(context, backend, number, plan, unfinished[run], gpus)
                    active.append(run)
            if not unfinished:
                return True
            if context.poll():
                # The model need not see a pause, so that one ends no call.
                context.admit_plan(number)
                if context.poll():
                    return False
            time.sleep(POLL_SECONDS)
    except Held:
        return False
    except Stopped:
        for run in active:
            _cancel(context, backend, run)
        patches.remove_trees(context.workspace)
        raise
    finally:
        claims.close()


def _review_run(
    context: Context, backend: Executor, plan: StoredPlan, item: tuple[int, str, str]
) -> None:
    """Checks whether a finished run shows a fault in the built-in agents' snapshot.

    The verb `open` makes the same checks on its baseline. They apply to runs of an
    unpatched program; `item` is the run's (seed index, arm, run id). The patterns of
    the run's outputs are recorded.

    The snapshot is revised if it holds outputs of the user's own runs. In that case the
    plan's runs whose end has not been recorded are cancelled, and `ToolError` is
    raised.
    """
    _, arm, run = item
    resolved = plan["resolved"][arm]
    snapshot = resolved.get("snapshot", {})
    is_original = "program" in resolved and "change" not in resolved
    if "folder" not in snapshot or not is_original or "recorded" in context.options:
        return
    statuses = fold_events(context.events()).runs
    if statuses.get(run) != "running":  # it is reused
        return
    workspace = context.workspace
    patterns, leftovers = snapshots.find_outputs(context, resolved, [run])
    if leftovers:
        snapshots.revise(workspace, snapshot, leftovers)
    if patterns:
        context.record("outputs", n=0, root=snapshot["root"], patterns=patterns)
    if not leftovers:
        return
    reason = (
        f"the program writes {leftovers[0]}, so it runs again without your copy; "
        "list such files under `outputs` to save a run"
    )
    logger.info(reason)
    for _, _, other in preregistration.iter_runs(plan):
        if statuses.get(other) == "running":
            backend.end(workspace.root / "runs" / other)
            _write_result(workspace, other, "cancelled", reason)
            _record_end(context, other)
    raise ToolError(f"{reason}. Amend the plan, or call open, try or confirm again")


def _check_first_rows(
    context: Context, backend: Executor, plan: StoredPlan, active: Sequence[str]
) -> None:
    """Cancels the `active` runs and raises `ToolError` if the arms score other rows."""
    if mismatch := analysis.describe_row_mismatch(context.workspace, plan):
        for run in active:
            _cancel(context, backend, run)
        raise ToolError(f"{mismatch}. No alpha was spent")


def _log_environment(options: dict[str, Any]) -> None:
    is_verb = arms.is_led_by_user(options)
    if names := environment.withheld_variables(options):
        flag = (
            "--pass-env NAME of open or compare"
            if is_verb
            else "--option pass_env=NAME,NAME"
        )
        logger.info(
            f"environment variables withheld from runs as secrets: {', '.join(names)}; "
            f"{flag} passes them"
        )
    if (n := max_concurrent_runs(options)) < int(options.get("parallel") or 0):
        flag = "open --run-gpus " if is_verb else "--option run_gpus="
        logger.info(
            f"the GPUs allow {n} of {options['parallel']} parallel runs; {flag}0.5 "
            "puts two on each, and 0 assigns none"
        )


def _start_run(
    context: Context,
    backend: Executor,
    number: int,
    plan: StoredPlan,
    item: tuple[int, str, str],
    gpus: Claim,
) -> None:
    i, arm, run = item
    resolved = plan["resolved"][arm]
    workspace = context.workspace
    is_recorded = isinstance(backend, ReplayExecutor) and backend.has(run)
    preregistration.check_environment(context, plan)
    if not is_recorded and arms.plan_code_hash(plan) != plan["code_hash"]:
        raise ToolError(
            "the code, a library or JAX_PLATFORMS has changed since plan "
            f"{number} was registered, so its runs would differ from the planned ones; "
            "amend the plan, which repeats all its runs"
        )
    seed = plan["seeds"][i]
    spec = prepare_run(context, plan, resolved, seed, f"runs/{run}", gpus, is_recorded)
    workspace.write_json(f"runs/{run}/spec.json", spec, redact=False)
    plans = [e.data.get("plan") for e in context.events() if e.kind == "run_start"]
    # The verbs make a plan of each try, and `open` returns the withheld variables.
    is_logged = bool(plans) if arms.is_led_by_user(context.options) else number in plans
    if not is_logged and not is_recorded:
        _log_environment(context.options)
        if "program" in resolved and not {"snapshot", "written"} & resolved.keys():
            logger.info(snapshots.OUTSIDE_GIT.format(file=resolved["program"]["file"]))
    context.start_run(run, plan=number, arm=arm, seed=seed)
    folder = workspace.root / "runs" / run
    for file in ("result.json", "process.json"):  # left by a cancelled attempt
        if workspace.exists(f"runs/{run}/{file}"):
            (folder / file).rename(folder / f"{file}.{time.time_ns()}")
    backend.start(folder)


def prepare_run(
    context: Context,
    plan: StoredPlan,
    resolved: dict[str, Any],
    seed: int,
    name: str,
    gpus: Claim,
    is_recorded: bool = False,
) -> dict[str, Any]:
    """Fills the workspace's folder `name` for a run of an arm, and returns its spec."""
    workspace = context.workspace
    folder = workspace.root / name
    config = resolved["config"] | {"seed": seed}
    tree = None
    if "snapshot" in resolved and not is_recorded:
        resolved = _check_out_snapshot(context, resolved)
    elif "change" in resolved and not is_recorded:
        patch_id = resolved["change"]["patch"]
        root = Path(resolved["change"]["root"])
        is_editable = patches.editable(())  # `propose_patch` knew the protected files
        tree = patches.ensure_tree(
            workspace, patch_id, root, plan["code_hash"], is_editable
        )
    if not is_recorded:
        _check_data(context, resolved)
    limits = resolved.get("limits", {}) | plan["limits"]
    spec = describe_worker(context.options, folder.name, limits, gpus) | {
        "spec_hash": hash_json({"config": config, "data": resolved["data"]}),
        "code_hash": plan["code_hash"],
        "config": config,
        "data": resolved["data"],
    }
    if not is_recorded:  # a recorded run's project need not exist
        spec |= arms.launch_spec(resolved, Path(plan["trainer"]), config, folder, tree)
    if spec.get("sandboxed"):  # a model's code is limited, and receives no secrets
        spec["limits"] = preregistration.LIMITS | limits
        spec["unset"] = environment.passed_secrets(context.options)
    if "reads" in spec:  # an interrupted external program restarts from scratch
        work = folder / "work"
        program_commands.link_work(work, Path(spec.get("out", work)))
    trainer_config = {k: v for k, v in config.items() if k != "patch"}
    workspace.write_json(f"{name}/run.json", trainer_config, redact=False)
    return spec


def describe_worker(
    options: dict[str, Any], run: str, limits: dict[str, Any], gpus: Claim
) -> dict[str, Any]:
    """Returns the part of a worker's spec that does not depend on its program."""
    return {
        "run_id": run,
        "limits": limits,
        "keep_checkpoints": bool(options.get("keep_checkpoints")),
        "env": {"host": platform.node(), "python": platform.python_version()},
        "gpus": gpus.variables,
        "gpu_locks": gpus.locks,
        "variables": environment.gpu_memory_variables(options),
        "secrets": environment.passed_secrets(options),
        "configs": options.get("configs", []),
    }


def _check_out_snapshot(context: Context, resolved: dict[str, Any]) -> dict[str, Any]:
    """Returns an arm whose paths lead to its snapshot, also if the study has moved."""
    snapshot = resolved["snapshot"]
    repository = snapshots.open_repository(context.workspace, snapshot)
    patch = resolved["config"].get("patch", "none")
    tree = repository.ensure_tree(patch, context.options.get("protected", []))
    if "program" not in resolved:
        return resolved
    file = tree / Path(resolved["program"]["file"]).relative_to(snapshot["tree"])
    return resolved | {
        "snapshot": snapshot | {"tree": str(tree)},
        "program": resolved["program"] | {"file": str(file)},
    }


def _check_data(context: Context, resolved: dict[str, Any]) -> None:
    """Raises `ToolError` if a run would get other data than its plan names."""
    planned = program_inputs.read_hashes(resolved)
    if planned is None or "snapshot" not in resolved:  # the latter copies nothing
        return
    current = program_inputs.hash_data(resolved)
    if changed := input_hashes.list_changes(planned["copied"], current["copied"]):
        is_verb = arms.is_led_by_user(context.options)
        raise ToolError(
            f"the data have changed between runs that are compared ({changed[0]}); "
            + ("repeat the call" if is_verb else "amend the plan")
            + ", which repeats all its runs"
        )


def record_late_ends(context: Context, runs: Sequence[str]) -> None:
    """Journals those of `runs` that have ended while no call was waiting for them."""
    for run in runs:
        result = analysis.read_result(context.workspace, run) or {}
        if "metrics_sha256" in result:  # a plug-in journals its own runs
            _record_end(context, run)


def _record_end(context: Context, run: str) -> None:
    result = context.workspace.read_json(f"runs/{run}/result.json")
    ref = context.workspace.run_ref(run)
    for event in reversed(context.events()):
        same = event.data.get("run") == run and event.kind == "run_end"
        if same and event.data.get("sha256") == ref.sha256:
            return
    context.record(
        "run_end",
        run=run,
        status=result["status"],
        reason=result["reason"],
        seconds=result["seconds"],
        sha256=ref.sha256,
        metrics_sha256=result["metrics_sha256"],
    )


def _handle_exit(context: Context, backend: Executor, run: str) -> None:
    """Cleans up after a worker that died; its run fails after the third time."""
    if analysis.has_finished(context.workspace, run):
        return
    backend.end(context.workspace.root / "runs" / run)
    starts = [e.data.get("run") for e in context.events() if e.kind == "run_start"]
    if starts.count(run) >= 3:
        _write_result(context.workspace, run, "failed", "its worker died three times")


def _cancel(context: Context, backend: Executor, run: str) -> None:
    backend.end(context.workspace.root / "runs" / run)
    if analysis.read_result(context.workspace, run) is None:
        _write_result(context.workspace, run, "cancelled", "terminated by the driver")
    _record_end(context, run)


def _write_result(workspace: Workspace, run: str, status: str, reason: str) -> None:
    folder = workspace.root / "runs" / run
    spec = workspace.read_json(f"runs/{run}/spec.json")
    worker.redact_logs(folder, spec)
    worker.write_result(folder, spec, time.time(), status, reason, -1, 0, 0.0)


@tool("pure")
def run_status(context: Context, plan: int | None = None) -> dict[str, Any]:
    """Returns each plan's run counts, test results and live metrics.

    Args:
        plan: a plan's number; default: all plans.
    """
    registered = preregistration.registration_events(context.events())
    numbers = [n for n in registered if plan in (None, n)]
    backend = make_executor(context.options)
    by_plan = {}
    for n in numbers:
        body = preregistration.read_plan(context.workspace, n)
        live = {}
        for i, arm, run in preregistration.iter_runs(body):
            folder = context.workspace.root / "runs" / run
            result = analysis.read_result(context.workspace, run)
            if result is None and backend.running(folder):
                rows = analysis.read_metrics(context.workspace, run)
                live[run] = {"arm": arm, "seed": body["seeds"][i]} | (rows or [{}])[-1]
        summary = analysis.summarize(context.workspace, body)
        by_plan[str(n)] = summary | {"running": live}
        if n in find_denials(context.events()):
            by_plan[str(n)]["denied"] = "its counts include runs of other plans"
    return {"plans": by_plan}


@tool("pure")
def run_log(context: Context, run: str, lines: int = 40) -> str:
    """Returns the last lines of a run's output, for example to diagnose a failure.

    Args:
        run: a run ID, from the references that `run_plan` returns.
        lines: number of lines.
    """
    output = context.workspace.read_text(f"runs/{run}/stdout.log").splitlines()
    return "\n".join(output[max(0, len(output) - lines) :])


@tool("idempotent")
def cancel_runs(context: Context, runs: list[str]) -> dict[str, Any]:
    """Terminates running runs, which stay in their plan as cancelled.

    Args:
        runs: run IDs, from `run_status`.
    """
    backend = make_executor(context.options)
    cancelled = []
    for run in runs:
        folder = context.workspace.resolve(f"runs/{run}")
        if backend.running(folder):
            _cancel(context, backend, run)
            cancelled.append(run)
    return {"cancelled": cancelled}


TOOLS = (run_plan, run_status, run_log, cancel_runs)
