"""The timing of packets between hosts that each have a link to one switch."""

from collections.abc import Sequence


class Wires:
    """Links that queue packets in each direction, and then delay them."""

    def __init__(self, rates: Sequence[float], round_trip: float) -> None:
        """`rates` has each host's bytes per second, which hold in each direction."""
        self._rates = rates
        self._delay = round_trip / 2
        self._upload_free_at = [0.0] * len(rates)
        self._download_free_at = [0.0] * len(rates)

    def upload(self, host: int, size: int, now: float) -> float:
        """Returns when a packet that a host sends now has reached the switch."""
        start = max(now, self._upload_free_at[host])
        self._upload_free_at[host] = start + size / self._rates[host]
        return self._upload_free_at[host] + self._delay

    def download(self, source: int, host: int, size: int, now: float) -> float:
        """Returns when a packet that has reached the switch now has reached a host.

        The switch forwards a packet while it arrives, as it would the many short ones
        of a real link.
        """
        began = now - size / self._rates[source]
        end = max(began, self._download_free_at[host]) + size / self._rates[host]
        self._download_free_at[host] = end
        return max(end, now)
