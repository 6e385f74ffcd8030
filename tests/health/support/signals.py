"""Pauses a child process."""

import os
import signal
import time


def pause_process(process, seconds):
    """Stops a child for `seconds` or more; returns a lower bound of that time."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    begin = time.monotonic()
    time.sleep(seconds)
    stopped = time.monotonic() - begin
    process.send_signal(signal.SIGCONT)
    return stopped
