"""A supervisor hook that takes a node with broken hardware out of service.

$ jaxlab supervise --hook "python -m jaxlab.health.drain" ...

Reads one event as JSON from stdin, then drains the node (SLURM) or cordons it
(Kubernetes): running jobs continue and no new ones start. Both require permission.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any


def drain_command(event: Mapping[str, Any], slurm: bool) -> Sequence[str]:
    """Returns the command that drains an event's node; () if none is needed."""
    if event.get("event") != "hardware" or event.get("verdict") != "broken":
        return ()
    node = str(event["node"])
    reason = str(event["reason"])
    if slurm:
        args = f"nodename={node}", "state=drain", f"reason={reason}"
        return "scontrol", "update", *args
    return "kubectl", "cordon", "--", node


def main() -> int:
    """Reads the event, runs the command and returns its exit code."""
    args = drain_command(json.load(sys.stdin), shutil.which("scontrol") is not None)
    return subprocess.run(args, check=False).returncode if args else 0


if __name__ == "__main__":
    sys.exit(main())
