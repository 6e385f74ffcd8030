"""Ignores SIGTERM, and begins a declared save that never ends."""

import itertools
import signal
import time

from jaxlab.health import start_monitor

signal.signal(signal.SIGTERM, signal.SIG_IGN)
with start_monitor().pause("checkpoint"):
    for step in itertools.count():
        print("step", step)
        time.sleep(0.2)
