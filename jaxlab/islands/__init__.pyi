from .config import Island
from .loop import join
from .streaming.loop import IslandLoop
from .transport.connect import NetworkPeers, connect_peers

__all__ = [
    "Island",
    "IslandLoop",
    "NetworkPeers",
    "connect_peers",
    "join",
]
