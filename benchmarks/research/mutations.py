"""Mutation-tests `verify`: counts the edits of a finished study that it detects.

python -m benchmarks.research.mutations WORKSPACE --edits 240

Each edit makes one change to a copy of the workspace: a digit of the PDF, the
manuscript, its sources or the metrics, or a field of a fact, plan, result, figure or
the journal. For half of the source, PDF, metrics and fact edits, the results and
journal are also rewritten so that all hashes match; only recomputation detects those.
`outcome` edits the final value of a plan's metric; most `metrics` edits change values
that no fact uses.
"""

import argparse
import collections
import random
import shutil
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.common.report import print_report
from jaxlab.research.review import verify
from tests.research.support.mutations import KINDS, mutate, rehash

REHASHED_KINDS = ("source", "pdf", "metrics", "outcome", "fact")


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workspace", type=Path)
    parser.add_argument("--edits", type=int, default=240)
    parser.add_argument("--kinds", nargs="+", default=KINDS, choices=KINDS)
    args = parser.parse_args()
    before = verify.verify(args.workspace)
    if not before.ok:
        sys.exit(f"the workspace does not verify: {before.findings[0]}")
    counts: dict[str, collections.Counter] = collections.defaultdict(
        collections.Counter
    )
    missed, by_gate, start = [], collections.Counter(), time.perf_counter()
    for number in range(args.edits):
        rng, kind = random.Random(number), args.kinds[number % len(args.kinds)]
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name) / "ws"
            shutil.copytree(args.workspace, folder)
            _, description = mutate(folder, rng, kind)
            rehashed = kind in REHASHED_KINDS and number // len(args.kinds) % 2 == 1
            if rehashed:
                rehash(folder)
            report = verify.verify(folder)
        name = kind + (", journal rewritten" if rehashed else "")
        counts[name]["found" if report.findings else "missed"] += 1
        if report.findings:
            by_gate.update({finding.split(":")[0] for finding in report.findings})
        else:
            missed.append({"kind": name, "edit": description, "number": number})
    result = {
        "edits": args.edits,
        "missed": missed,
        "by kind": {k: dict(v) for k, v in sorted(counts.items())},
        "found by": dict(by_gate.most_common()),
        "facts": before.facts,
        "numbers": before.json()["numbers"],
        "seconds": round(time.perf_counter() - start, 1),
    }
    print_report(result)


if __name__ == "__main__":
    main()
