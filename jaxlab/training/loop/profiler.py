"""Traces a few steps for `--profile`, into the folder in which XProf finds them."""

import contextlib
import socket
import tempfile
from collections.abc import Callable
from pathlib import Path

import jax
from tqdm import tqdm

from jaxlab import storage
from jaxlab.system import logs

logger = logs.get_logger(__name__)

WARMUP_STEPS = 4
TRACED_STEPS = 4


class StepProfiler:
    """Traces a process's fifth to eighth step, or the last ones of a shorter run."""

    def __init__(
        self,
        out: str,
        steps: int,
        pause: Callable[[], contextlib.AbstractContextManager],
    ) -> None:
        """Prepares a trace in the run folder `out`, with `steps` steps left to take.

        `pause()` surrounds starting and writing the trace, so no stall is reported.
        """
        self._folder = storage.as_path(out) / "profile"
        self._pause = pause
        # The first step compiles, so it is traced only if there is no other.
        self._warmup = min(max(steps - TRACED_STEPS, 1), WARMUP_STEPS, steps - 1)
        self._traced: list[int] = []
        self._local: Path | None = None

    def run_step[T](self, step: int, step_fn: Callable[[], T]) -> T:
        """Calls `step_fn`, and traces it as step number `step` if that is due."""
        if self._warmup > 0 or len(self._traced) == TRACED_STEPS:
            self._warmup -= 1
            return step_fn()
        if not self._traced:
            # The profiler writes only to local folders, and names files by their host.
            self._local = Path(tempfile.mkdtemp(prefix="jaxlab-profile-"))
            with self._pause():
                jax.profiler.start_trace(self._local)
        self._traced.append(step)
        with jax.profiler.StepTraceAnnotation("train", step_num=step):
            result = step_fn()
        if len(self._traced) == TRACED_STEPS:
            jax.block_until_ready(result)
            self.close()
        return result

    def close(self) -> None:
        """Ends and writes the trace, if one is running."""
        if (local := self._local) is None:
            return
        self._local = None
        first = self._traced[0]
        last = self._traced[-1]
        # XProf shows the processes together if their files share a session's folder.
        session = self._folder / "plugins" / "profile" / f"steps_{first}-{last}"
        host = socket.gethostname()
        process = f"rank{jax.process_index()}-" if jax.process_count() > 1 else ""
        with self._pause(), contextlib.ExitStack() as stack:
            stack.callback(storage.remove_tree, local)
            jax.profiler.stop_trace()
            for suffix in ("xplane.pb", "trace.json.gz"):
                for file in local.rglob(f"*.{suffix}"):
                    storage.copy_file(file, session / f"{process}{host}.{suffix}")
        with tqdm.external_write_mode():
            logger.info(
                f"profile   steps {first} to {last} are in {self._folder}; TensorBoard "
                "shows them under Profile, with the extra jaxlab[profile]"
            )
