from .config import Island
from .loop import IslandLoop, join
from .transport.connect import NetworkPeers, connect_peers

__all__ = [
    "Island",
    "IslandLoop",
    "NetworkPeers",
    "connect_peers",
    "join",
]
