"""`jaxlab train`, from a checkout; without a config it trains `gpt_tiny`."""

import sys

from jaxlab.cli import run_main
from jaxlab.commands.train import main, with_default_config
from jaxlab.system import allocator

if __name__ == "__main__":
    allocator.tune()
    run_main(main, with_default_config(sys.argv[1:]))
