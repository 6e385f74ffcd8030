"""Formats durations for messages."""


def format_seconds(seconds: float) -> str:
    """Formats a duration as "3.1 ms", "0.31 s", "46 s", "12 min" or "3.5 h"."""
    for limit, unit, name in ((0.0995, 1e-3, "ms"), (600, 1, "s"), (7200, 60, "min")):
        if seconds < limit:
            value = seconds / unit
            return f"{value:.0f} {name}" if value >= 10 else f"{value:.2g} {name}"
    return f"{seconds / 3600:.1f} h"
