"""Ignores SIGTERM and saves in every step, as a single process of orbax can."""

import itertools
import signal
import time
from pathlib import Path

signal.signal(signal.SIGTERM, signal.SIG_IGN)
with Path("weights").open("wb", buffering=0) as file:
    for step in itertools.count():
        file.write(bytes(2**17))
        print("step", step)
        time.sleep(0.2)
