"""Measures how often the rule for jumps flags ordinary gains, and planted leaks.

Each simulated study changes its loss by a random factor in each try, and keeps the
gains. The factor's logarithm has Student's t distribution, with 3 degrees of freedom.

    python -m benchmarks.research.jump_flags
"""

import argparse

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.research.statistics.jumps import describe_jump

STUDIES = 1000
TRIES = 20
SCALES = 0.02, 0.1, 0.3
LEAKS = 0.2, 0.5, 0.95
"""The fractions of the loss that a leak removes; each is planted at every try."""


def simulate(scale: float) -> dict[str, float]:
    """Returns the percentage of ordinary gains and of leaks that are flagged."""
    rng = np.random.default_rng(0)
    flags: dict[str, list[bool]] = {}
    for factors in np.exp(scale * rng.standard_t(3, (STUDIES, TRIES))).tolist():
        loss = 1.0
        gains = []
        for factor in factors:
            for leak in LEAKS:
                jump = describe_jump("loss", loss, loss * (1 - leak), gains)
                flags.setdefault(f"leak of {leak:.0%}", []).append(bool(jump))
            if factor >= 1:
                gains.append(0.0)
                continue
            jump = describe_jump("loss", loss, loss * factor, gains)
            flags.setdefault("ordinary gains", []).append(bool(jump))
            if not jump:
                gains.append(loss * (1 - factor))
            loss *= factor
    return {name: round(100 * sum(x) / len(x), 2) for name, x in flags.items()}


def main() -> None:
    """Prints the results as JSON, for each scale of ordinary changes."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print_report({"scales": [{"scale": x} | simulate(x) for x in SCALES]})


if __name__ == "__main__":
    main()
