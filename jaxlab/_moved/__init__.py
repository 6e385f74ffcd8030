"""The compatibility layer: keeps every released spelling working.

The working code has one name for each thing. Released names that have since changed
are listed as data, in six tables:

- `modules.MODULES`: import paths. An old path gives the same module object as the new
  one, so patching, pickling and reloading agree.
- `names.NAMES`: functions, classes and constants that were moved or renamed.
- `fields.FIELDS`: config fields, their flags, and keywords of the public API. Stored
  files keep the released spellings, and `dataclass_aliases` gives classes both.
- `members.MEMBERS`: methods, fields and attributes that were renamed.
- `arguments.ARGUMENTS`: parameters that were renamed.
- `adapters.ADAPTERS`: types that a redesign replaced. Their released forms, and other
  internals that are no longer used, are in `jaxlab._legacy`.

`later_fields` keeps new config fields out of the hashes that stored studies hold, and
`research_prompts.toml` has the prompts that their replay needs. `earlier_defaults` lets
a stored run of a shipped config resume.

`import jaxlab` installs an import hook that applies a module's entries right after the
module has run. Nothing is imported before it is used, and nothing warns: the promise
has no end date, and a warning is an error under `-W error`.
"""

from jaxlab._moved.importer import install
from jaxlab._moved.modules import MODULES
from jaxlab._moved.names import NAMES

__all__ = ["MODULES", "NAMES", "install"]
