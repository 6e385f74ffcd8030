"""Runs one program within resource limits and records the outcome.

It is started as `python -I -S worker.py RUN_FOLDER` in its own session, so it outlives
the driver and may import only the standard library. The folder's `spec.json` gives the
command, limits and GPUs, and may give a second command, `score`,
whose metrics count instead. A program that runs `in_place`, in the folder's `tree`, may
change neither the `guarded` files nor the `shared` inputs; `outputs.json` lists the
files that it wrote, and `accessed.json` those that it opened, if that is known.
`result.json` is written atomically when the run and all its processes are over:

    status    done, failed, diverged, timeout or cancelled
    reason    one line, for any status but done
    rc        the program's exit code, negative for a signal
    metrics_sha256, rows        hash and line count of the final metrics.jsonl
    started, ended              Unix time
    seconds, cpu_seconds, peak_memory (bytes), disk (bytes)
    budget, row_scores          see `read_budget` and `convert_row_scores`
    counter                     the x-axis of a program's metric; see `read_counter`
"""

import contextlib
import ctypes
import fcntl
import functools
import glob
import hashlib
import json
import math
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
import types
import urllib.parse
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    # Empty packages stand in for jaxlab's, whose `__init__.py` may need site packages.
    for _name in ("", ".system", ".research", ".research.experimentation"):
        _package = sys.modules[f"jaxlab{_name}"] = types.ModuleType(f"jaxlab{_name}")
        _package.__path__ = [str(Path(__file__).parents[2].joinpath(*_name.split(".")))]

from jaxlab.research.experimentation import (
    dotenv_files,
    metric_parsers,
    opened_files,
    row_files,
)
from jaxlab.research.patching import file_versions

GRACE_SECONDS = 10.0  # seconds between SIGTERM, on which a trainer saves, and SIGKILL
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


class _StageResult(NamedTuple):
    """The outcome of one command of a run."""

    rc: int
    verdict: tuple[str, str] | None
    """The status and reason, if the command exceeded a limit or could not start."""
    log_offset: int
    """The offset of the command's output in `stdout.log`."""


class _StageRunner:
    """Runs a run's commands, which share its limits on wall time, memory and disk."""

    def __init__(self, folder: Path, limits: dict[str, Any]) -> None:
        self.signals: list[int] = []  # those received from now on, which stop the run
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(signum, lambda received, _: self.signals.append(received))
        self.peak_memory = 0
        self._folder = folder
        self._limits = (
            dict.fromkeys(("wall", "cpu", "memory", "disk"), math.inf) | limits
        )
        self._started = time.monotonic()
        self._copied_bytes = _disk_usage(folder / "tree")  # the run did not write these

    def run(self, stage: dict[str, Any]) -> _StageResult:
        """Runs the `command` of `stage`, and then ends all processes that it left."""
        os.environ["PWD"] = stage["cwd"]
        apply_limits = functools.partial(_apply_limits, self._limits)
        try:
            with open(self._folder / "stdout.log", "ab") as log:
                log_offset = log.tell()
                child = subprocess.Popen(
                    stage["command"],
                    cwd=stage["cwd"],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    preexec_fn=apply_limits,
                )
                verdict = self._watch(child)
                rc = _terminate_all(child)
                return _StageResult(rc=rc, verdict=verdict, log_offset=log_offset)
        except OSError as error:
            verdict = "failed", f"cannot start: {error}"
            return _StageResult(rc=127, verdict=verdict, log_offset=0)

    def _watch(self, child: subprocess.Popen) -> tuple[str, str] | None:
        """Waits for the child's exit, a signal, or an exceeded limit's verdict."""
        limits = self._limits
        interval = 0.01  # short at first, so that a brief run is also measured
        while _wait(child, interval) is None and not self.signals:
            memory = _measure_memory(_descendants(child))
            self.peak_memory = max(self.peak_memory, memory)
            if time.monotonic() - self._started > limits["wall"]:
                return "timeout", f"took more than {limits['wall']:g} s"
            if self.peak_memory > limits["memory"]:
                return "failed", f"used more than {limits['memory']} bytes of memory"
            max_bytes = self._copied_bytes + limits["disk"]
            if math.isfinite(max_bytes) and _disk_usage(self._folder) > max_bytes:
                return "failed", f"wrote more than {limits['disk']} bytes"
            interval = min(2 * interval, 0.5)
        return None


def main(folder: Path) -> None:
    """Runs the command in `spec.json`, and writes `result.json`.

    Returns at once if another worker holds the folder's lock.
    """
    lock = open(folder / "worker.lock", "a")  # noqa: SIM115 (held until exit)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return
    write_process_file(folder, os.getpid(), _start_ticks())
    spec = json.loads((folder / "spec.json").read_text())
    _share_gpu_locks(spec)
    started = time.time()
    runner = _StageRunner(folder, spec["limits"])
    signals = runner.signals
    _set_environment(spec)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # orphans and daemons remain its descendants
    reads = spec.get("reads")
    (folder / "accessed.json").unlink(missing_ok=True)  # of an interrupted attempt
    _remove_metrics(folder, spec)  # the project may hold those of an earlier run
    copied_files = _list_files(folder / "tree")
    watch = opened_files.Watch([path for path, _ in copied_files])
    guarded = {name: _read_version(name) for name in spec.get("guarded", ())}
    replaced = spec.get("replaced", {})
    originals = {name: _read_version(name) for name in replaced}
    extra: dict[str, Any] = {}

    if "score" not in spec:
        _replace_unchanged(replaced, originals)
    stage = runner.run(spec)
    # Read before scoring, which replaces the program's own metrics.
    if reads and reads["metric"]:
        logged = {folder / "stdout.log": "output", _locate(reads): reads["kind"]}
        extra["budget"] = metric_parsers.read_budget(spec["config"], logged)
        extra |= _store_curves(folder, spec, stage.log_offset)
    violation = _check_guarded(guarded)
    verdict = stage.verdict or violation
    is_scored = "score" in spec and stage.rc == 0 and not verdict and not signals
    if is_scored:
        _remove_metrics(folder, spec)
        _replace_unchanged(replaced, originals)
        stage = runner.run(spec["score"])
        verdict = stage.verdict
    verdict = _check_shared(spec.get("shared", {})) or verdict
    if signals:
        verdict = "cancelled", f"stopped by {signal.Signals(signals[0]).name}"
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    if accessed := _list_accessed(folder / "tree", watch.finish()):
        (folder / "accessed.json").write_text(json.dumps(accessed))

    metrics_status = None
    if reads:
        path = _locate(reads)
        # The log's first bytes belong to the training, or to an earlier attempt.
        offset = stage.log_offset if path == folder / "stdout.log" else 0
        source = path, reads["kind"], offset
        metrics_status = _convert_metrics(folder, source, reads["metric"])
        extra["counter"] = metric_parsers.read_counter(*source, reads["metric"])
    written = _remove_unchanged(folder / "tree", copied_files)
    if not (folder / "work").exists():  # a link into a tree without outputs is broken
        (folder / "work").unlink(missing_ok=True)
    if spec.get("in_place") and not violation:
        (folder / "outputs.json").write_text(json.dumps(written))
    redact_logs(folder, spec)  # first, since the reason may quote the log
    status, reason = verdict or classify_exit(folder, spec, stage.rc, metrics_status)
    if is_scored and reads and status == "failed":
        reason = f"scoring failed: {reason}"
    if status == "done" and spec.get("rows"):
        status, reason, extra["row_scores"] = _convert_rows(folder, spec["rows"])
    write_result(
        folder,
        spec,
        started=started,
        status=status,
        reason=reason,
        rc=stage.rc,
        # Polling can miss a brief peak. The kernel's maximum is in KiB.
        peak=max(runner.peak_memory, usage.ru_maxrss * 1024),
        cpu=usage.ru_utime + usage.ru_stime,
        **extra,
    )
    if status == "done" and not spec.get("keep_checkpoints"):
        for parent in (folder, folder / "work"):
            if parent.resolve().is_relative_to(folder.resolve()):  # not through a link
                shutil.rmtree(parent / "checkpoints", ignore_errors=True)


def _share_gpu_locks(spec: dict[str, Any]) -> None:
    """Keeps the driver's claim on the run's GPUs until exit; see `gpu_claims`."""
    for path in spec.get("gpu_locks", ()):
        fcntl.flock(os.open(path, os.O_RDWR | os.O_CREAT), fcntl.LOCK_SH)


def _set_environment(spec: dict[str, Any]) -> None:
    """Sets this process's environment variables, which the commands inherit."""
    os.environ.update(spec.get("gpus", {}) | spec.get("variables", {}))
    # The order of a set of strings is as random as the seed, and no more.
    seed = spec.get("config", {}).get("seed") or 0
    os.environ.setdefault("PYTHONHASHSEED", str(seed % 2**32))
    for name in spec.get("unset", ()):
        os.environ.pop(name, None)


def _store_curves(
    folder: Path, spec: dict[str, Any], log_offset: int
) -> dict[str, str]:
    """Writes a program's `curves.json`, if it logged any; returns the result's hash."""
    log = folder / "stdout.log"
    curves = metric_parsers.read_curves(log, "output", log_offset)
    if (path := _locate(spec["reads"])) != log:
        curves |= metric_parsers.read_curves(path, spec["reads"]["kind"], 0)
    if not curves:
        return {}
    if "score" in spec:  # the scorer may use the same names for other quantities
        curves = {f"training/{name}": curve for name, curve in curves.items()}
    body = json.dumps(curves).encode()
    _remove(folder, Path("curves.json"))
    (folder / "curves.json").write_bytes(body)
    return {"curves_sha256": hashlib.sha256(body).hexdigest()}


def _list_files(folder: Path) -> set[tuple[Path, int]]:
    """Returns each file and symbolic link with its modification time."""
    paths = (p for p in folder.rglob("*") if p.is_symlink() or p.is_file())
    return {(path, path.lstat().st_mtime_ns) for path in paths}


def _list_accessed(tree: Path, opened: list[Path]) -> list[str]:
    """Returns the files that a run may depend on; none if that is unknown."""
    if tree / ".git/index" in opened:  # a tracker's `git diff` opens every file
        return []
    return sorted(str(path.relative_to(tree)) for path in opened)


def _read_version(name: str) -> tuple[int, int] | None:
    """Returns a file's inode and change time, which a program cannot set."""
    with contextlib.suppress(OSError):
        status = os.stat(name)
        return status.st_ino, status.st_ctime_ns
    return None


def _check_guarded(versions: dict[str, Any]) -> tuple[str, str] | None:
    """Returns the verdict on a program that has changed one of the scorer's files."""
    for name, version in versions.items():
        if _read_version(name) != version:
            return "failed", f"it changed {Path(name).name}, with which it is scored"
    return None


def _check_shared(shared: dict[str, str]) -> tuple[str, str] | None:
    """Returns the verdict on a run whose `shared` inputs have another version now."""
    for name, version in shared.items():
        if file_versions.hash_times(Path(name)) != version:
            return "failed", (
                f"a run wrote to {Path(name).name}, which is too large to copy for "
                "each run; make the program write to another file or folder"
            )
    return None


def _replace_unchanged(sources: dict[str, str], versions: dict[str, Any]) -> None:
    """Gives the scorer other versions of the files that the training has not written.

    A file whose source is "" is removed, as an old output must be. `versions` has each
    file's `_read_version` from before the training.
    """
    for name, source in sources.items():
        if _read_version(name) == versions[name]:
            Path(name).unlink(missing_ok=True)
            if source:
                Path(name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(source, name)


def _list_matches(output: dict[str, Any]) -> list[Path]:
    """Returns the files at an output's `path` or `fallback`; * is a wildcard."""
    paths = [output[key] for key in ("path", "fallback") if key in output]
    patterns = [glob.escape(os.path.normpath(p)).replace("[*]", "*") for p in paths]
    return [Path(name) for pattern in patterns for name in sorted(glob.glob(pattern))]


def _locate(output: dict[str, Any]) -> Path:
    """Returns the last written of an output's files, or its `path` if there is none."""
    files = [path for path in _list_matches(output) if path.is_file()]
    missing = Path(output["path"])
    return max(files, key=lambda path: path.stat().st_mtime_ns, default=missing)


def _remove_metrics(folder: Path, spec: dict[str, Any]) -> None:
    """Removes the files of metrics and rows from the places where a program writes."""
    for output in filter(None, (spec.get("reads"), spec.get("rows"))):
        for path in _list_matches(output) if output["metric"] else ():
            if {folder / "work", folder / "tree"} & {*path.parents}:
                _remove(folder, path.relative_to(folder))


def _convert_rows(folder: Path, rows: dict[str, Any]) -> tuple[str, str, Any]:
    """Returns a successful run's final status, reason and record of row scores."""
    path = _locate(rows)
    convert = row_files.convert_row_scores
    if not rows["required"] and not path.exists():
        return "done", "", None
    try:
        record = convert(path, rows["metric"], folder, rows.get("statistic", "mean"))
        return "done", "", record
    except ValueError as error:
        return "failed", str(error), None


def _remove_unchanged(tree: Path, before: set[tuple[Path, int]]) -> list[str]:
    """Deletes all but a run's outputs from `tree`, its copy of the project.

    `before` is the result of `_list_files` from before the run. Files that are new or
    modified since then are outputs, except for bytecode and new virtual environments.
    Returns the outputs' paths, relative to `tree`.
    """
    shutil.rmtree(tree / ".git", ignore_errors=True)
    for path, _ in _list_files(tree) - before:
        if path.name == "pyvenv.cfg" and path.parent != tree:  # as `uv run` makes one
            shutil.rmtree(path.parent, ignore_errors=True)
    outputs = []
    for path, mtime in _list_files(tree):
        if (path, mtime) in before or path.suffix == ".pyc":
            with contextlib.suppress(OSError):
                path.unlink()
                os.removedirs(path.parent)
        else:
            outputs.append(str(path.relative_to(tree)))
    return sorted(outputs)


def redact_logs(folder: Path, spec: dict[str, Any]) -> None:
    """Removes the secrets that a run was given from its logs."""
    secrets = _list_secrets(spec)
    for path, _ in _list_files(folder) if secrets else ():
        if path.suffix in (".log", ".out", ".err", ".txt") and not path.is_symlink():
            text = os.fsdecode(path.read_bytes())
            if (redacted := _redact(text, secrets)) != text:
                path.write_bytes(os.fsencode(redacted))


def _list_secrets(spec: dict[str, Any]) -> list[str]:
    """Returns each form of the `secrets` and of those in `.env`, longest first."""
    values = [os.environ.get(name, "") for name in spec.get("secrets", ())]
    values += dotenv_files.list_values(spec.get("configs", ()), spec.get("config", {}))
    values += re.findall(r"://[^/\s:@]*:([^/\s@]+)@", " ".join(values))  # passwords
    forms = set()
    for value in values:
        if len(value) >= 4:
            forms |= {value, json.dumps(value)[1:-1], repr(value)[1:-1]}
            forms.add(urllib.parse.quote_plus(value, errors="replace"))
    return sorted(forms, key=len, reverse=True)


def _redact(text: str, secrets: list[str]) -> str:
    for secret in secrets:
        text = text.replace(secret, "[redacted]")
    return text


def _remove(path: Path, name: Path) -> None:
    """Removes `path / name`, without following a link that the program has made."""
    for part in name.parts:
        if (path := path / part).is_symlink() or path.is_file():
            return path.unlink()
    shutil.rmtree(path, ignore_errors=True)


def _convert_metrics(
    folder: Path, source: tuple[Path, str, int], metric: str
) -> tuple[str, str] | None:
    """Writes a program's `metrics.jsonl`; returns (status, reason) or None.

    `source` is the output's path, kind and offset, and `metric` is the name that it
    must have ("" for a trainer).
    """
    metrics = folder / "metrics.jsonl"
    metrics.unlink(missing_ok=True)
    if error := metric_parsers.convert_metrics(*source, metrics, metric):
        return "failed", error
    return metric_parsers.classify_metrics(metrics, metric) if metric else None


def classify_exit(
    folder: Path,
    spec: dict[str, Any],
    rc: int,
    metrics_status: tuple[str, str] | None = None,
) -> tuple[str, str]:
    """Returns (status, reason) for a program that exited on its own.

    If the exit code is 0, `metrics_status` decides; a trainer has none.
    """
    log = folder / "stdout.log"
    tail = log.read_bytes()[-4000:].decode("utf-8", "replace") if log.exists() else ""
    last = tail.strip().splitlines()[-1][-300:] if tail.strip() else ""
    metrics = folder / "metrics.jsonl"
    rows = metrics.read_text().splitlines() if metrics.exists() else []
    if metrics_status is None and any(
        s in row for row in rows[-3:] for s in ('"NaN"', 'Infinity"')
    ):
        return "diverged", "a metric of the last steps is not finite"
    if rc != 0:
        if "is not finite" in tail:  # the trainer's error for a NaN or infinite step
            return "diverged", last
        if rc == -signal.SIGXCPU and "cpu" in spec["limits"]:
            return "failed", f"used more than {spec['limits']['cpu']:g} s of CPU"
        if "out" in spec and ("No such file" in last or "Permission denied" in last):
            last += "; list the program's inputs under `data` in its TOML file"
        return "failed", f"exit code {rc}: {last}"
    return metrics_status or ("done", "")


def write_result(
    folder: Path,
    spec: dict[str, Any],
    started: float,
    status: str,
    reason: str,
    rc: int,
    peak: int,
    cpu: float,
    **extra: Any,
) -> None:
    """Writes `result.json` atomically and syncs it to disk."""
    metrics = folder / "metrics.jsonl"
    ended = time.time()
    body = metrics.read_bytes() if metrics.exists() else b""
    result = extra | {
        "run_id": spec["run_id"],
        "spec_hash": spec.get("spec_hash"),
        "code_hash": spec.get("code_hash"),
        "status": status,
        "reason": _redact(reason, _list_secrets(spec)),
        "rc": rc,
        "metrics": f"runs/{spec['run_id']}/metrics.jsonl",
        "metrics_sha256": hashlib.sha256(body).hexdigest(),
        "rows": body.count(b"\n"),
        "started": started,
        "ended": ended,
        "seconds": ended - started,
        "cpu_seconds": cpu,
        "peak_memory": peak,
        "disk": _disk_usage(folder),
        "env": spec["env"],
    }
    temporary = folder / f".result.{os.getpid()}"
    with open(temporary, "w") as file:
        file.write(json.dumps(result, indent=1, sort_keys=True) + "\n")
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, folder / "result.json")


def write_process_file(folder: Path, pid: int, started: int) -> None:
    """Writes `process.json`: the worker's pid and start time, in ticks since boot."""
    temporary = folder / f".process.{os.getpid()}"
    temporary.write_text(json.dumps({"pid": pid, "started": started}))
    os.replace(temporary, folder / "process.json")


def _start_ticks() -> int:
    """Returns this process's start time in ticks since boot, or 0 without /proc."""
    with contextlib.suppress(OSError):
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        return int(fields[19])
    return 0


def _apply_limits(limits: dict[str, float]) -> None:
    """In the child: sets the CPU limit, and arranges to die with the worker."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if math.isfinite(limits["cpu"]):
        cpu = int(limits["cpu"])
        resource.setrlimit(resource.RLIMIT_CPU, (cpu, cpu + 5))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value)


def _wait(child: subprocess.Popen, seconds: float) -> int | None:
    with contextlib.suppress(subprocess.TimeoutExpired):
        return child.wait(seconds)
    return None


def _terminate_all(child: subprocess.Popen) -> int:
    """Ends the child and all other descendants; returns the child's exit code."""
    deadline = time.monotonic() + GRACE_SECONDS
    child.terminate()
    notified = {child.pid}
    while time.monotonic() < deadline + GRACE_SECONDS:  # not all can be killed
        running = _wait(child, 0.0) is None  # first, so that its orphans are listed
        pids = _descendants(child).keys()
        if not running and not pids:
            break
        if overdue := time.monotonic() > deadline:
            child.kill()
        for pid in pids if overdue else pids - notified:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL if overdue else signal.SIGTERM)
        notified.update(pids)
        time.sleep(0.02)
    return child.wait()


def _descendants(child: subprocess.Popen) -> dict[int, int]:
    """Returns the resident bytes of each live descendant by pid; reaps orphans."""
    children: dict[int, list[tuple[int, str, int]]] = {}
    # This runs at each poll, and `pathlib` would make it several times slower.
    names = os.listdir("/proc") if os.path.isdir("/proc") else []
    for name in filter(str.isdigit, names):
        with (
            contextlib.suppress(OSError, ValueError, IndexError),
            open(f"/proc/{name}/stat", "rb", buffering=0) as file,
        ):
            fields = file.read(4096).rpartition(b")")[2].split()
            entry = int(name), fields[0].decode(), int(fields[21])
            children.setdefault(int(fields[1]), []).append(entry)
    resident = {}
    stack = children.pop(os.getpid(), [])
    while stack:
        pid, state, pages = stack.pop()
        stack += children.pop(pid, [])
        if state != "Z":
            resident[pid] = pages * resource.getpagesize()
        elif pid != child.pid:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
    return resident


def _measure_memory(resident: dict[int, int]) -> int:
    """Returns the bytes of some processes, of which a shared page counts once.

    `resident` has each one's resident bytes by pid, which count all such pages.
    """
    sizes = dict(resident)
    for pid in resident if len(resident) > 1 else ():
        with contextlib.suppress(OSError):  # it has just exited
            text = Path(f"/proc/{pid}/smaps_rollup").read_text()
            if match := re.search(r"^Pss: +(\d+) kB", text, re.MULTILINE):
                sizes[pid] = 1024 * int(match[1])
    return sum(sizes.values())


def _disk_usage(folder: Path) -> int:
    """Returns the bytes in a folder, in which a program may be renaming folders."""
    total = 0
    for parent, folders, files in os.walk(folder):
        for name in folders + files:
            with contextlib.suppress(OSError):
                total += Path(parent, name).lstat().st_size
    return total


if __name__ == "__main__":
    main(Path(sys.argv[1]))
