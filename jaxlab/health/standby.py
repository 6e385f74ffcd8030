"""The call at which a standby process waits to replace its rank."""

import sys
from collections.abc import Iterable

HOOK_MODULE = "jaxlab_standby"
"""The start-up hook loads this module under `jaxlab supervise --standby`."""


def wait_in_standby(preload: Iterable[str] = ()) -> bool:
    """Marks the point up to which `jaxlab supervise --standby` runs a program early.

    Call it after the imports, and before the program uses a device, joins the job,
    opens the monitor, or reads or writes a checkpoint. Each rank then gets a second
    process, its standby, which runs the program up to this call and waits. At the next
    restart it continues as that rank. In any other process, the call returns at once.

    The code before the call runs beside the training job, and possibly hours before
    the code after it. So it should only import modules and set options.

    Args:
        preload: the names of modules that the program imports only later. A standby
            imports them before it waits.

    Returns:
        Whether this process has waited as a standby.

    Examples:
        >>> from jaxlab.health import wait_in_standby
        >>> wait_in_standby(preload=["orbax.checkpoint"])
        False
    """
    if isinstance(preload, str):
        preload = [preload]
    hook = sys.modules.get(HOOK_MODULE)
    return hook is not None and hook.reach_call(preload)
