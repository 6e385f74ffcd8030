"""`jaxlab record`, from a checkout."""

from jaxlab.cli import run_main
from jaxlab.commands.record import *  # noqa: F403
from jaxlab.commands.record import main

if __name__ == "__main__":
    run_main(main)
