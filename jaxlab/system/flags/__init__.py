"""The parsing of command lines, for every command and benchmark.

- `parser` fills a dataclass from flags, and `dicts` its dict fields.
- `synonyms` translates the flags of other trainers.
- `config_help` prints a config's flags.

`jaxlab.config_flags` applies these to a training config. It imports the config's
sections, so it belongs to a higher layer.
"""

from jaxlab.system.flags.parser import (
    ArgumentParser,
    parse_options,
    program_name,
    take_option,
)

__all__ = [
    "ArgumentParser",
    "parse_options",
    "program_name",
    "take_option",
]
