"""Live metrics of a run, for TensorBoard, the terminal and the dashboard."""

import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, variance
from typing import Any

import numpy as np

from jaxlab.rl.config import Envs, RLRun
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.database import Database
from jaxlab.rl.data_manager.queries import DROP_REASONS
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.host import SLOT_STATES
from jaxlab.rl.envs.elements import extract_instruction
from jaxlab.rl.envs.marks import BLANK_SHAPE, to_display_image
from jaxlab.rl.envs.web.app import GIVE_UP_REWARD
from jaxlab.rl.runtime.coordinator import Coordinator
from jaxlab.rl.runtime.progress import (
    CLONING,
    EXPERT,
    LEARNING,
    START,
    ProgressTracker,
    format_phase,
)
from jaxlab.system.durations import format_seconds

MAX_LISTED_TASKS = 6
"""With more tasks than this, the status line lists only the worst ones."""
NO_REWARD_EPISODES = 64
"""Episodes without any reward after which the user gets a hint."""
_WINDOW = 64
"""A task's success rate and reward are means over this many of its latest rollouts."""
_MIN_PERIOD_GROUPS = 16
_MIN_COLLAPSE = 0.2
"""A smaller drop in the success rate is not reported, however certain it is."""


class RunStats:
    """Accumulates a run's statistics and converts totals into interval metrics."""

    def __init__(self, run: RLRun) -> None:
        self.run = run
        self._results = {task: deque(maxlen=_WINDOW) for task in run.envs.tasks}
        """The reward of each task's latest rollouts, and whether they succeeded."""
        self._lowest_positive = 1.0
        self._has_succeeded = False
        self.lengths: deque[int] = deque(maxlen=256)
        self.capped: deque[bool] = deque(maxlen=256)
        self.stored = self.consumed = self.injected = 0
        self.env_steps = 0
        cloning = run.cloning
        self.progress = ProgressTracker(
            {
                START: run.envs.hosts * run.envs.slots + run.rollout.workers,
                EXPERT: cloning.episodes if cloning.updates else 0,
                CLONING: cloning.updates,
                LEARNING: run.max_env_steps or run.steps,
            }
        )
        self.expert: dict[str, float] = {}
        """The expert's success rate by task."""
        self.loss: float | None = None
        """The latest behavior cloning loss, in nats per action."""
        self.wait_notice = ""
        """The reason why the current update is waiting, if any."""
        self.best = 0.0
        self.at_limit = 0
        self._last_totals: dict[str, float] = {}
        self._last_time = time.monotonic()
        self._start_totals: dict[str, float] = {}
        """The env hosts' counters when RL began or resumed."""

    def restore_results(self, database: Database) -> None:
        """Reads the latest results of a run that resumes."""
        for task in self.run.envs.tasks:
            for reward, is_success in queries.recent_results(database, task, _WINDOW):
                self._record_result(task, reward, is_success)

    def _record_result(self, task: str, reward: float, is_success: bool) -> None:
        results = self._results.setdefault(task, deque(maxlen=_WINDOW))
        results.append((reward, is_success))
        self._has_succeeded |= is_success
        if self.run.envs.elements and reward <= GIVE_UP_REWARD:
            return  # on a page, that is for doing no harm, and shows no progress
        self.best = max(self.best, reward)
        if reward > 0:
            self._lowest_positive = min(self._lowest_positive, reward)

    def record_trajectories(self, trajectories: Iterable[Trajectory]) -> None:
        """Records newly stored trajectories."""
        for traj in trajectories:
            self.stored += 1
            self._count_env_steps(self.env_steps + traj.length)
            self.lengths.append(traj.length)
            self.at_limit += traj.truncated and traj.length == self.run.envs.max_steps
            self.capped.append(traj.cap_truncated)
            if traj.source != "human":  # the rates are the policy's
                self._record_result(traj.task, traj.reward, traj.is_success)

    def record_startup(self, coordinator: Coordinator) -> None:
        """Counts started slots and workers, until the trainer's first report."""
        if self.progress.current == START:
            num_started = len(coordinator.slots) + len(coordinator.router.workers)
            self.progress.update(START, num_started, time.monotonic())

    def record_progress(self, body: Mapping[str, Any]) -> None:
        """Records a trainer report; behavior cloning has negative steps."""
        now = time.monotonic()
        step = body["step"]
        self.wait_notice = ""
        if step < 0 and "shown" not in body and self.progress.current == START:
            self.progress.totals.pop(EXPERT, None)  # only recordings are cloned
        if "shown" in body:
            self.expert = body["expert"]
            self.progress.update(EXPERT, body["shown"], now)
        elif step < 0:
            self.loss = body.get("imitation", {}).get("loss", self.loss)
            self.progress.update(CLONING, step + self.run.cloning.updates + 1, now)
        elif self.run.max_env_steps:
            self._count_env_steps(max(body.get("env_steps", 0), self.env_steps))
        else:
            self.progress.update(LEARNING, step, now)

    def _count_env_steps(self, count: int) -> None:
        """Records the rollouts' actions, which measure a run with `max_env_steps`."""
        self.env_steps = count
        if limit := self.run.max_env_steps:
            self.progress.update(LEARNING, min(count, limit), time.monotonic())

    def record_update(self, metrics: Mapping[str, float]) -> None:
        """Records the trajectories that an update consumed."""
        self.injected += int(metrics["injected"])
        self.consumed += int(metrics["trajectories"] - metrics["injected"])

    def success_rates(self) -> dict[str, float]:
        """Returns the fraction of each task's recent rollouts that succeeded."""
        return {t: fmean(s for _, s in xs) for t, xs in self._results.items() if xs}

    def hint(self) -> str:
        """Returns a hint on why the run is not learning; empty if there is none."""
        if self.best > 0 or self.stored < NO_REWARD_EPISODES:
            return self.wait_notice or self._describe_partial_rewards()
        return format_no_reward_hint(self.run, self.stored, self.at_limit / self.stored)

    def _describe_partial_rewards(self) -> str:
        """Explains how to define success, if only rewards below 1 have occurred."""
        envs = self.run.envs
        defines_success = envs.id.startswith("jaxlab/") or envs.returns != Envs.returns
        if defines_success or self._has_succeeded or self.best == 0:
            return ""
        return (
            f"episodes have earned returns of {self._lowest_positive:.2f} to "
            f"{self.best:.2f}, but only 1 counts as a success; if they were solved, "
            "set envs.returns to 0 and the lowest return of a success, or have the "
            'environment set info["success"]'
        )

    def restart_timing(self, coordinator: Coordinator) -> None:
        """Excludes the time so far, such as that of cloning, from later rates."""
        self.scalars(coordinator)
        self._start_totals = coordinator.hosts.total()

    def format_activity(self, coordinator: Coordinator) -> str:
        """Formats the environments' throughput and load since `restart_timing`.

        One update is too short for these, since it may train on earlier rollouts alone.
        As in the live table, an environment is busy while it has a rollout.
        """
        totals = defaultdict(float, coordinator.hosts.total())
        for name, value in self._start_totals.items():
            totals[name] -= value
        slot_seconds = max(sum(totals[state] for state in SLOT_STATES), 1e-9)
        busy_seconds = totals["busy"] + totals["reset"] + totals["wait_policy"]
        slots = self.run.envs.hosts * self.run.envs.slots
        minutes = slot_seconds / slots / 60
        return (
            f"{totals['steps'] / minutes:.0f} actions/min, "
            f"environments {100 * busy_seconds / slot_seconds:.1f} % busy"
        )

    def scalars(self, coordinator: Coordinator) -> dict[str, float]:
        """Returns the metrics since the last call, by TensorBoard tag."""
        totals = {**coordinator.slot_seconds()}
        hosts = coordinator.hosts.total()
        workers = coordinator.workers.total()
        totals |= {"steps": hosts.get("steps", 0.0), "rollouts": float(self.stored)}
        totals |= {f"worker_{k}": v for k, v in workers.items()}
        now = time.monotonic()
        seconds = max(now - self._last_time, 1e-9)
        self._last_time = now
        delta = {
            k: max(v - self._last_totals.get(k, 0.0), 0.0) for k, v in totals.items()
        }
        self._last_totals = totals
        slot_seconds = max(sum(delta[state] for state in SLOT_STATES), 1e-9)
        values = {
            f"rl/env_{state}": delta[state] / slot_seconds for state in SLOT_STATES
        }
        batches = max(delta.get("worker_batches", 0.0), 1.0)
        values |= {
            "rl/env_utilisation": (delta["busy"] + delta["reset"]) / slot_seconds,
            "rl/worker_utilisation": delta.get("worker_busy", 0.0)
            / (seconds * self.run.rollout.workers),
            "rl/worker_batch": delta.get("worker_rows", 0.0) / batches,
            "rl/actions_per_minute": 60 * delta["steps"] / seconds,
            "rl/trajectories_per_minute": 60 * delta["rollouts"] / seconds,
            "rl/consumed_share": self.consumed / max(self.stored, 1),
            "rl/injected_share": self.injected / max(self.consumed + self.injected, 1),
        }
        if self.lengths:
            values["rl/length"] = sum(self.lengths) / len(self.lengths)
            values["rl/cap_truncated"] = sum(self.capped) / len(self.capped)
        values |= {f"rl/dropped/{reason}": 0.0 for reason in DROP_REASONS}
        for (reason, task), count in coordinator.store_writer.dropped.items():
            values[f"rl/dropped/{reason}"] += count
            values[f"rl/dropped/{reason}/{task}"] = float(count)
        shares = coordinator.store_writer.curation
        values |= {f"rl/curation/{name}": share for name, share in shares.items()}
        success = self.success_rates()
        values |= {f"rl/success/{task}": rate for task, rate in success.items()}
        if success:
            values["rl/success"] = fmean(success.values())
            rewards = [fmean(r for r, _ in self._results[task]) for task in success]
            values["rl/reward"] = fmean(rewards)
        return values


def filmstrip(trajectory: Trajectory, max_steps: int = 8) -> np.ndarray:
    """Joins the first `max_steps` screenshots and the final one; uint8 [h, w, 3]."""
    if trajectory.final.shape == BLANK_SHAPE:  # one wireframe, since drawing is slow
        last_page = trajectory.text_at(trajectory.length - 1)
        return to_display_image(trajectory.final, last_page)
    frames = [*trajectory.images[:max_steps], trajectory.final]
    gap = np.full((frames[0].shape[0], 2, 3), 255, np.uint8)
    parts = [part for frame in frames for part in (frame, gap)]
    return np.concatenate(parts[:-1], axis=1)


def describe_trajectory(trajectory: Trajectory) -> str:
    """Formats a trajectory's task, instruction, actions and reward as Markdown."""
    traj = trajectory
    versions = trajectory.version
    actions = [" ".join(map(str, row[row >= 0])) for row in traj.tokens]
    listed = "\n".join(f"{t + 1}. `{action}`" for t, action in enumerate(actions))
    return (
        f"{traj.task}, seed {traj.seed}: {extract_instruction(traj.text)}\n\n"
        f"{listed}\n\n"
        f"reward {traj.reward:.2f}, versions {versions.min()} to {versions.max()}"
    )


def format_no_reward_hint(run: RLRun, episodes: int, at_limit: float) -> str:
    """Suggests remedies for a run that has never earned a reward.

    `at_limit` is the fraction of the episodes that reached `envs.max_steps`.
    """
    max_steps = run.envs.max_steps
    remedies = [
        f"a longer limit (envs.max_steps is {max_steps}, and {at_limit:.0%} reached it)"
        if at_limit > 0.5
        else "",
        "" if run.cloning.updates else "behavior cloning first (cloning.updates)",
        "an easier task",
        "solving a few episodes manually (`jaxlab record CONFIG`)",
    ]
    return (
        f"none of {episodes} episodes has earned a reward, so there is no learning "
        f"signal; try {', '.join(remedy for remedy in remedies if remedy)}"
    )


def describe_collapse(history: Sequence[tuple[int, float]]) -> str:
    """Returns a warning if the success rate has ended far below its peak, or else "".

    `history` is from `queries.success_history`. It is divided into periods of a tenth
    of its length, but at least `_MIN_PERIOD_GROUPS`, and the last period is compared
    with the best period. The statistical unit is a group, because the rollouts of one
    problem are not independent.
    """
    size = max(len(history) // 10, _MIN_PERIOD_GROUPS)
    if len(history) < 2 * size:
        return ""
    updates, rates = zip(*history, strict=True)
    starts = range(len(rates) % size, len(rates), size)
    peak_start = max(starts, key=lambda start: sum(rates[start : start + size]))
    peak = rates[peak_start : peak_start + size]
    final = rates[-size:]
    # The best of ten periods is partly luck, which three standard errors allow for.
    standard_error = ((variance(peak) + variance(final)) / size) ** 0.5
    if fmean(peak) - fmean(final) < max(_MIN_COLLAPSE, 3 * standard_error):
        return ""
    return (
        f"success fell from {fmean(peak):.2f} near update "
        f"{updates[peak_start + size // 2]} to {fmean(final):.2f} at the end; train "
        "again with objective.replay or a lower optimizer.lr"
    )


def task_success_rates(coordinator: Coordinator, stats: RunStats) -> dict[str, float]:
    """Returns success rates by task, falling back to the monitoring rollouts."""
    return {**coordinator.monitoring.success_rates(), **stats.success_rates()}


def count_episodes(coordinator: Coordinator, stats: RunStats) -> int:
    """Counts the policy's episodes since the command started, trained on or not."""
    return stats.stored + coordinator.monitoring.finished


def format_success(success: Mapping[str, float]) -> str:
    """Formats success rates by task as one line."""
    if not success:
        return "not known yet"
    entries = [f"{task} {rate:.2f}" for task, rate in success.items()]
    if len(entries) <= MAX_LISTED_TASKS:
        return ", ".join(entries)
    lowest = sorted(success, key=lambda task: success[task])[: MAX_LISTED_TASKS // 2]
    mean = sum(success.values()) / len(success)
    return f"{mean:.2f} on average; lowest: " + ", ".join(
        f"{task} {success[task]:.2f}" for task in lowest
    )


def _format_run_success(coordinator: Coordinator, stats: RunStats) -> str:
    success = format_success(task_success_rates(coordinator, stats))
    age = _describe_monitoring(coordinator, stats)
    return f"{success} ({age})" if age else success


def _describe_monitoring(coordinator: Coordinator, stats: RunStats) -> str:
    """Returns a note on when the displayed success rates were measured, or "".

    The note is needed while the rates come from monitoring rollouts, which run only now
    and then during behavior cloning.
    """
    monitoring = coordinator.monitoring
    if stats.success_rates() or not monitoring.finished:
        return ""
    if not monitoring.cloning_steps:
        return "success was last measured before cloning"
    return f"success was last measured at step {monitoring.cloning_steps} of cloning"


def format_dropped(dropped: Mapping[tuple[str, str], int]) -> str:
    """Formats counts by reason and task as one line: `9 stale (a 8, b 1); ...`."""
    parts = []
    for reason in DROP_REASONS:
        counts = Counter({task: n for (r, task), n in dropped.items() if r == reason})
        tasks = ", ".join(f"{t} {n}" for t, n in counts.most_common(MAX_LISTED_TASKS))
        if counts:
            parts.append(f"{counts.total()} {reason.replace('_', ' ')} ({tasks})")
    return "; ".join(parts) or "none"


def progress_summary(coordinator: Coordinator, stats: RunStats) -> dict[str, Any]:
    """Returns the phases, tasks and hint as JSON for the dashboard."""
    success = task_success_rates(coordinator, stats)
    return {
        "phases": [
            p._asdict() | {"left": "" if p.left is None else format_seconds(p.left)}
            for p in stats.progress.phases(time.monotonic())
        ],
        "tasks": [
            {
                "task": task,
                "paused": task in coordinator.paused,
                "success": success.get(task),
                "expert": stats.expert.get(task),
            }
            for task in stats.run.envs.tasks
        ],
        "note": stats.hint() or _describe_monitoring(coordinator, stats),
    }


def format_status(coordinator: Coordinator, stats: RunStats) -> str:
    """Formats the current phase and the success rates as one line."""
    phase = stats.progress.current_phase(time.monotonic())
    if phase.name == EXPERT:
        return f"{format_phase(phase)}; expert success: {format_success(stats.expert)}"
    if phase.name == START:
        return format_phase(phase)
    counts_steps = phase.name == LEARNING and stats.run.max_env_steps
    unit = " environment steps" if counts_steps else ""
    status = format_phase(phase, unit)
    if phase.name == CLONING and stats.loss is not None:
        status += f"; loss {stats.loss:.3f}"
    # The success of the weights from before cloning would look like its failure.
    if phase.name != CLONING or coordinator.monitoring.cloning_steps:
        status += f"; success: {_format_run_success(coordinator, stats)}"
    if phase.name != CLONING:
        status += f"; {count_episodes(coordinator, stats)} episodes"
    if coordinator.paused:
        status += f"; paused: {', '.join(sorted(coordinator.paused))}"
    return status


def build_table(rows: Sequence[tuple[str, str]]) -> Any:
    """Builds a table for `rich.live`; cells are plain text, not markup."""
    from rich.table import Table
    from rich.text import Text

    grid = Table.grid(padding=(0, 2))
    for name, value in rows:
        grid.add_row(Text(name, "bold"), Text(value))
    return grid


def table_rows(
    coordinator: Coordinator, stats: RunStats, step: int
) -> list[tuple[str, str]]:
    """Returns the (label, value) rows of the live table after `step` updates."""
    run = stats.run
    slots = coordinator.slots.values()
    working = sum(slot.request is not None for slot in slots)
    router = coordinator.router
    versions = sorted(w.version for w in router.workers.values() if w.version >= 0)
    serving = f"{router.num_serving()} of {run.rollout.workers} serving"
    phase = stats.progress.current_phase(time.monotonic())
    rollouts = f"{stats.stored} stored, {stats.consumed} trained in {step} updates"
    if monitored := coordinator.monitoring.finished:
        rollouts += f"; {monitored} more during cloning"
    cells = [
        ("phase", format_phase(phase)),
        ("success", _format_run_success(coordinator, stats)),
        ("rollouts", rollouts),
        ("environments", f"{working} of {run.envs.hosts * run.envs.slots} busy"),
        ("workers", f"{serving}, versions {versions}"),
    ]
    if phase.name == EXPERT:
        cells[1:3] = [("expert success", format_success(stats.expert))]
    if phase.name == CLONING and stats.loss is not None:
        cells.insert(2, ("loss", f"{stats.loss:.3f} nats per action"))
    if coordinator.paused:
        cells.append(("paused", ", ".join(sorted(coordinator.paused))))
    if dropped := coordinator.store_writer.dropped:
        cells.append(("dropped", format_dropped(dropped)))
    hint = stats.hint()
    return cells + ([("note", hint)] if hint else [])
