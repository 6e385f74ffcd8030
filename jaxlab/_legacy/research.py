"""Released internals of `jaxlab.research` that it no longer uses."""

import re

ALLOWED_ENV = re.compile(
    r"PATH|HOME|USER|LANG|LC_\w+|TZ|TMPDIR|PYTHONPATH|VIRTUAL_ENV|LD_LIBRARY_PATH"
    r"|OMP_NUM_THREADS|(JAX|XLA|JAXLAB|CUDA|NVIDIA|TPU)_\w+"
)
"""The environment variables that runs received."""
