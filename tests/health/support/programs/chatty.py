"""Prints a lot: progress bars, invalid UTF-8 and very long lines."""

import sys
import time

import numpy as np

x = np.ones(100, np.float32)
for step in range(int(sys.argv[1])):
    x = x * 0.99 + np.sin(x)
    for done in range(0, 101, 5):
        print(f"\r{'#' * (done // 5):20} {done} %", end="")
    length = 200_000 if step % 5 == 0 else 0
    sys.stdout.buffer.write(b"\n\xff\xfe\x00" + b"z" * length + b"\n")
    print(f"step {step}: {x}", flush=True)
    # Under a CPU quota, a step must outlast the sleep by far, on fast machines too:
    # the supervisor evicts only a rank that is hardly ever idle.
    end = time.process_time() + 0.01
    while time.process_time() < end:
        pass
    time.sleep(0.02)
