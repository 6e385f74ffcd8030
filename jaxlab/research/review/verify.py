"""Implements `jaxlab research verify`: recomputes a paper's numbers from its runs.

It trusts nothing that an agent or tool wrote. The journal's hashes detect modified
files. The gates in `checks` recompute every fact, figure and page, so they also detect
changes for which the journal was rewritten. See `stored_paper` for the papers of other
versions.
"""

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import preregistration
from jaxlab.research.review import checks, old_scores, stored_paper
from jaxlab.research.storage.journal import Event, JournalError
from jaxlab.research.storage.workspace import Workspace, open_workspace
from jaxlab.research.writeup import build_pdf, facts


@dataclasses.dataclass(frozen=True)
class Report:
    """The result of `verify`."""

    findings: tuple[str, ...]
    """One line per problem, prefixed with its gate; empty if the study verifies."""
    facts: int = 0
    runs: int = 0
    """Number of runs whose files were checked."""
    warnings: tuple[str, ...] = ()
    """Ways in which an earlier release may have measured the scores wrongly."""

    @property
    def ok(self) -> bool:
        """Whether there are no findings."""
        return not self.findings

    def json(self) -> dict[str, Any]:
        """Returns the report as JSON-serializable data."""
        return {
            "ok": self.ok,
            "findings": list(self.findings),
            "facts": self.facts,
            "runs": self.runs,
        }


def verify(root: str | Path) -> Report:
    """Recomputes and checks everything in a workspace, without writing to it.

    The study may still be running; before it has a paper, only its plans and runs are
    checked. Raises `UserError` if `root` is not a workspace.
    """
    workspace = open_workspace(root)
    try:
        events = workspace.read_events()
    except JournalError as error:
        return Report((f"journal: {error}",))
    findings = [f"journal: {line}" for line in _check_file_hashes(workspace, events)]
    runs = len(list((workspace.root / "runs").glob("*/result.json")))
    warnings = ()
    with contextlib.suppress(*checks.READ_ERRORS):  # a gate reports the file
        warnings = tuple(old_scores.list_warnings(workspace))
    if _precedes_paper(workspace, events):
        if preregistration.registration_events(events):
            # Without agents' events, G2 accepts a plan that is still running.
            events = [event for event in events if event.kind != "agent_start"]
            results = [
                checks.run_gate(g, workspace, events) for g in ("G1", "G2", "G8")
            ]
            findings += [f"{r.gate}: {line}" for r in results for line in r.findings]
        state = "were checked" if findings else "are intact"
        findings.append(f"there is no paper yet; the plans and runs {state}")
        return Report(tuple(dict.fromkeys(findings)), runs=runs, warnings=warnings)
    results = checks.run_gates(workspace, events)
    findings += [f"{r.gate}: {finding}" for r in results for finding in r.findings]
    # An outdated paper explains the others.
    findings.sort(key=lambda line: not line.endswith("write the paper again"))
    n_facts = 0
    with contextlib.suppress(*checks.READ_ERRORS):
        n_facts = len(facts.load_ledger(workspace))
    return Report(tuple(dict.fromkeys(findings)), n_facts, runs, warnings)


def _precedes_paper(workspace: Workspace, events: Sequence[Event]) -> bool:
    """Returns whether no paper was built."""
    if not events:
        return False
    is_finished = any(e.kind == "finish" and e.data.get("code") == 0 for e in events)
    outputs = "paper/paper.pdf", build_pdf.BUILD_INFO_PATH
    return not is_finished and not any(map(workspace.exists, outputs))


def _check_file_hashes(workspace: Workspace, events: Sequence[Event]) -> Iterator[str]:
    for path, sha in stored_paper.fold_hashes(events).items():
        if path.startswith(("notes/", "inbox/")):
            continue
        if not workspace.exists(path):
            yield f"{path} is missing"
        elif workspace.ref(path).sha256 != sha:
            yield f"{path} was changed since it was written"
