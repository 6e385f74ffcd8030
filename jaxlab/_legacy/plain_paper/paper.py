"""The released tables and phrases of plain-text papers."""

import re
from collections.abc import Iterator

from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.writeup import disclosures
from jaxlab.research.writeup.tables import STATUS_TITLES, Block, Ledger, count_fact_id

METHOD_CITATIONS = ("student1908", "holm1979", "landemets1983")
LLM_FOOTER = (
    "Written by a language model's agents; every number is recomputed from its runs."
)
PLACEHOLDER = re.compile(r"\{(?:fact|claim):[^{}]*\}")


def missing_placeholders(workspace: Workspace, text: str) -> Iterator[str]:
    """Yields the required placeholders that the manuscript `text` lacks."""
    required = PLACEHOLDER.findall(
        "\n".join(disclosures.required_disclosures(workspace))
    )
    yield from (item for item in dict.fromkeys(required) if item not in text)


def runs_table(ledger: Ledger, numbers: list[int], complete: bool) -> Block:
    """Returns the run counts of plans `numbers`, with a column per observed status.

    `complete` means that the skipped runs were not needed.
    """
    plans = [n for n in numbers if f"p{n}.runs" in ledger]
    titles = STATUS_TITLES | {"done": "ended well", "timeout": "out of time"}
    if not complete:
        titles["planned"] = "not run"
    statuses = []
    for status in titles:
        counts = [ledger.get(count_fact_id(n, status), {}) for n in plans]
        if any(count.get("value") for count in counts):
            statuses.append(status)

    header = ["plan", "planned"]
    header += [titles[status] for status in statuses]
    header.append("time")
    rows = []
    for n in plans:
        fact_ids = [f"p{n}.plan.stage", f"p{n}.runs"]
        fact_ids += [count_fact_id(n, status) for status in statuses]
        fact_ids.append(f"p{n}.cost.seconds")
        rows.append([f"{{fact:{fact_id}}}" for fact_id in fact_ids])
    return {
        "table": "runs",
        "caption": "All planned runs and what became of them, with their time together "
        "in seconds.",
        "header": header,
        "rows": rows,
    }
