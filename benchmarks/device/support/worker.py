"""The main program of a worker: `python -m ...worker PIPE MODULE.NAME ARGUMENTS`.

It calls `NAME(*ARGUMENTS)`, and replies on the pipe with lines of JSON. After a
function, it replies with the result and exits. After a class, it replies with the
instance's `description`, and then to each `[method, arguments]` on stdin.
"""

import importlib
import inspect
import json
import os
import sys


def main(pipe: str, target: str, arguments: str) -> None:
    """Runs the worker until stdin ends."""
    replies = os.fdopen(int(pipe), "w", buffering=1)
    module, name = target.split(".")
    create = getattr(importlib.import_module(f"{__package__}.{module}"), name)
    result = create(*json.loads(arguments))
    if not inspect.isclass(create):
        print(json.dumps({"value": result, "is_last": True}), file=replies)
        return
    print(json.dumps({"value": result.description}), file=replies)
    for line in sys.stdin:
        method, values = json.loads(line)
        print(json.dumps({"value": getattr(result, method)(*values)}), file=replies)


if __name__ == "__main__":
    main(*sys.argv[1:])
