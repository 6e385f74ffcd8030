"""Makes one save that takes longer than the grace period, as its program ends.

python slow_save.py resume|orbax|files signal|exception|peer monitored|plain [URL]
"""

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

writer, ending, kind, *urls = sys.argv[1:]
if os.environ.get("JAXLAB_HEALTH_RESTART"):
    sys.exit()
if os.environ.get("JAX_PROCESS_ID") == "1":  # a peer that does not use JAX
    while not Path("saving").exists():
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGKILL)

import numpy as np  # noqa: E402

from jaxlab import checkpoint, health  # noqa: E402


def slow_down(event, arguments):
    """Each writer commits by a rename, which this file system takes its time for."""
    if event == "os.rename" and Path(arguments[1]).name == "1":
        Path("saving").touch()
        time.sleep(5)


sys.addaudithook(slow_down)
signal.signal(signal.SIGTERM, lambda *_: None)
monitor = health.start_monitor() if kind == "monitored" else health.Monitor()
state = {"w": np.ones(3)}
folder = Path("checkpoints").resolve()
with contextlib.ExitStack() as stack:
    if writer == "resume":
        checkpoint.resume(urls[0] if urls else folder, state).save(1, state)
    elif writer == "orbax":
        import orbax.checkpoint as ocp

        manager = stack.enter_context(ocp.CheckpointManager(folder))
        manager.save(1, args=ocp.args.StandardSave(state))
    else:
        with monitor.pause("checkpoint"):
            folder.mkdir()
            np.save(folder / "new.npy", state["w"])
            os.rename(folder / "new.npy", folder / "1")
    if ending == "exception":
        raise ValueError("a corrupt example")
