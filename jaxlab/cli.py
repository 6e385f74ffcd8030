"""The `jaxlab` command, and the exit codes and one-line errors of all commands."""

import importlib
import io
import logging
import os
import signal
import sys
import traceback
from collections.abc import Callable, Sequence

from jaxlab import __version__
from jaxlab.commands import COMMANDS, GROUPS, MODULES
from jaxlab.errors import (
    ConfigError,
    UserError,
    explain_missing_module,
    explain_out_of_memory,
    suggest_name,
)
from jaxlab.redaction import redact_urls
from jaxlab.system import allocator


def main() -> None:
    """Runs `jaxlab` or `python -m jaxlab`."""
    if sys.argv[1:2] == ["train"]:
        allocator.tune()
    sys.path.append("")  # finds modules in the working directory, as `python -m` does
    run_main(run_command)


def run_command(arguments: list[str]) -> None:
    """Runs the command that the first argument names, or raises ConfigError."""
    name, *rest = arguments or ["--help"]
    if name in ("-h", "--help", "help"):
        _print_help()
    elif name == "--version":
        print(f"jaxlab {__version__}")
    elif name in COMMANDS:
        importlib.import_module(MODULES[name]).main(rest)
    else:
        hint = suggest_name(name, COMMANDS) or f"; there are {', '.join(COMMANDS)}"
        raise ConfigError(f"there is no command {name!r}{hint}")


def _print_help() -> None:
    print("usage: jaxlab COMMAND ...")
    for heading, commands in GROUPS.items():
        print(f"\n{heading}:")
        for name, purpose in commands.items():
            print(f"  {name:11}{purpose}")
    print("\nStart with: jaxlab train gpt_tiny")
    print("Options of a command: jaxlab COMMAND --help")


def _shorten_missing_gpu(record: logging.LogRecord) -> bool:
    """Replaces the CUDA plugin's traceback by one line, if there is no accelerator."""
    is_cuda_failure = record.exc_info and "jax_plugins.xla_cuda" in record.getMessage()
    if is_cuda_failure and allocator.is_cpu_only(os.environ):
        record.msg = "warning: no NVIDIA GPU was found, so JAX runs on the CPU"
        record.args = ()
        record.exc_info = None
    return True


def run_main(
    main: Callable[[list[str]], None], argv: Sequence[str] | None = None
) -> None:
    """Calls `main(arguments)` and exits: 0 done, 1 failed, 2 bad usage.

    A `UserError` is printed to stderr in one line; `--debug` anywhere on the
    command line adds its traceback. Other exceptions keep theirs.
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    debug = "--debug" in arguments
    arguments = [a for a in arguments if a != "--debug"]
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Keep progress visible when stdout is a file.
        sys.stdout.reconfigure(line_buffering=True, errors="replace")
    logging.getLogger("jax._src.xla_bridge").addFilter(_shorten_missing_gpu)
    try:
        with explain_out_of_memory("lower the batch size or the length; see --help"):
            main(arguments)
    except UserError as error:
        if debug:
            print(redact_urls(traceback.format_exc()), end="", file=sys.stderr)
        print(f"error: {error}", file=sys.stderr)
        code = error.exit_code
    except ModuleNotFoundError as error:
        if debug or not (message := explain_missing_module(error.name)):
            raise
        print(f"error: {message}", file=sys.stderr)
        code = 1
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        code = 130
    except BrokenPipeError:  # as after `| head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 128 + signal.SIGPIPE  # the command may not have done its work
    else:
        code = 0
    sys.exit(code)
