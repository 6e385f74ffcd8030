"""The compatibility layer: keeps every released spelling working.

The working code has one name for each thing. Released names that have since changed
are listed as data, in these tables:

- `modules.MODULES`: import paths. An old path gives the same module object as the new
  one, so patching, pickling and reloading agree.
- `names.NAMES`: functions, classes and constants that were moved or renamed.
- `fields.FIELDS`: fields, their flags, and keywords of the public API.
  `dataclass_aliases` gives a dataclass both spellings.
- `members.MEMBERS`: methods, fields and attributes that were renamed.
- `arguments.ARGUMENTS`: parameters that were renamed.
- `adapters.ADAPTERS` and `DECORATORS`: types and functions that a redesign replaced.
  Their released forms, and internals that are no longer used, are in `jaxlab._legacy`.

This layer is for programs. `jaxlab.config_json` has what stored configs need.

`import jaxlab` installs an import hook that applies a module's entries right after the
module has run. Nothing is imported before it is used. Only a form that gives wrong
results warns: the promise has no end date, and a warning is an error under `-W error`.
"""

from jaxlab._moved.importer import install
from jaxlab._moved.modules import MODULES
from jaxlab._moved.names import NAMES

__all__ = ["MODULES", "NAMES", "install"]
