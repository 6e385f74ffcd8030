"""`jaxlab act`, from a checkout."""

from jaxlab.cli import run_main
from jaxlab.commands.act import *  # noqa: F403
from jaxlab.commands.act import main

if __name__ == "__main__":
    run_main(main)
