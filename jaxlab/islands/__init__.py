"""Asynchronous gossip between independent jobs ("islands") that train one model.

Islands may join, leave or crash, and may run at different speeds. Each exchanges
one-bit differences with a neighbor whenever its link is free, while its training
continues. There is no global barrier.
"""

import lazy_loader as lazy

__getattr__, __dir__, __all__ = lazy.attach_stub(__name__, __file__)
