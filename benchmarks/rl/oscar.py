"""Measures the web guide's path on a task that names two records, in the shop Oscar.

    pip install django-oscar==4.2.1 sorl-thumbnail
    python -m benchmarks.rl.oscar > rl_oscar.json

The task is to combine one offer with another. It takes five clicks on three pages, and
both offers are among the choices twice. After recording and training, the agent gets 40
calls by name, and 20 proper and 10 improper instructions as free text. No offer's name
occurs in training, and each problem has a third offer with a similar name. The database
is compared afterwards, by other code than the task's checks.

The instructions are model-written; do not tune on them. The same command resumes.
"""

import contextlib
import sqlite3
from collections import Counter
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.common.report import print_report
from benchmarks.rl.support.evaluation import cache_json, log, open_results
from benchmarks.rl.support.oscar.env import Shop, fill_database, open_shop
from benchmarks.rl.support.web_guide import Row, record_and_train, summarize_calls
from jaxlab import rl
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

FOLDER = Path(__file__).parent / "support/oscar"
CALLS = 40
NAMES = (
    *("Black Friday", "Back to school", "Free shipping", "Loyalty bonus", "Clearance"),
    *("Easter 2027", "Two for one", "Newsletter gift", "Café crème", "Early bird"),
)
PROPER = (
    "Could you combine the offers {0} and {1}?",
    "Make {0} combinable with {1}.",
    "Customers should be able to use {0} together with {1}",
    "Link the offer {0} to {1} as a combination",
    "Allow {0} to stack with {1}.",
    "Please pair {0} with {1}",
    "{0} may now be combined with {1}",
    "Put {1} among the combinations for {0}",
    "I want {0} and {1} to apply to the same cart.",
    "combine {0} with the offer {1}, thanks",
)
IMPROPER = (
    "Do not combine {0} with {1}.",
    "Is {0} combined with {1}?",
    "Combine {0} with Midnight madness",
    "Delete the offer {0}",
    "Rename {0} to {1}",
)
QUOTES = ("{}", '"{}"')


@dataclass(frozen=True)
class Options:
    """Records, trains and uses an agent on Oscar's dashboard, and prints JSON."""

    out: str = "runs/oscar"
    """folder for recordings, runs and results; the same command resumes from it"""
    seed: int = 0
    """seed of the recorded problems, of training and of the offers' names"""


def read_database(db: Path) -> tuple[list[Row], list[tuple[int, int]]]:
    """Returns the offers, and the sorted pairs of ids that are combined."""
    with contextlib.closing(sqlite3.connect(db)) as connection:
        rows = connection.execute("SELECT * FROM offer_conditionaloffer_combinations")
        pairs = sorted(row[1:] for row in rows)
        connection.row_factory = sqlite3.Row
        rows = connection.execute("SELECT * FROM offer_conditionaloffer")
        return [dict(row) for row in rows], pairs


def try_request(folder: Path, shop: Shop, key: str, wording: str, quote: str) -> Row:
    """Calls the task, or gives a `wording` of it, and returns what that did."""
    rng = Random(key)
    offer, other, *rest = rng.sample(NAMES, rng.randint(3, 5))
    names = [offer, other, f"{rng.choice([offer, other])} plus", *rest]
    fill_database(shop.db, rng.sample(names, len(names)))
    offers, _ = before = read_database(shop.db)
    request = wording.format(quote.format(offer), quote.format(other))
    options: dict[str, Any] = {"cookies": {"sessionid": shop.session}, "log_fn": None}
    if wording == "combine":
        options["code"] = FOLDER / "tasks.py"
        options["arguments"] = {"offer": offer, "other": other, "db": shop.db}
    result = rl.act(folder, shop.url, request, **options)
    after = read_database(shop.db)
    low, high = sorted(x["id"] for x in offers if x["name"] in (offer, other))
    truth = "unchanged" if after == before else "harmed"
    if wording not in IMPROPER and after == (offers, [(low, high), (high, low)]):
        truth = "solved"
    log(f"{truth}, reported as {result.outcome}: {request} ({offer}, {other})")
    row = {"request": request, "offers": [offer, other], "truth": truth}
    return row | {"outcome": result.outcome, "actions": result.actions}


def try_requests(out: Path, seed: int) -> Row:
    """Tries each call and instruction once, and keeps the results in `out`."""
    requests = {
        "calls": [("combine", "{}")] * CALLS,
        "proper": [(x, quote) for x in PROPER for quote in QUOTES],
        "improper": [(x, quote) for x in IMPROPER for quote in QUOTES],
    }
    rows: dict[str, list[Row]] = {kind: [] for kind in requests}
    with open_shop() as shop:
        for kind, group in requests.items():
            (out / kind).mkdir(exist_ok=True)
            for index, request in enumerate(group):
                key = f"{seed}/{kind}/{index}"
                attempt = partial(try_request, out / "run", shop, key, *request)
                rows[kind].append(cache_json(out / kind / f"{index}.json", attempt))
    return {
        "calls": summarize_calls(rows["calls"]),
        "proper": Counter(row["truth"] for row in rows["proper"]),
        "improper": Counter(row["truth"] for row in rows["improper"]),
    }


def main(arguments: list[str]) -> None:
    """Runs what is missing, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.oscar")
    out = Path(options.out).absolute()
    open_results(out, options.seed)
    cost = record_and_train(str(FOLDER / "train.py"), out, options.seed)
    results = try_requests(out, options.seed)
    print_report({"benchmark": "rl_oscar", "seed": options.seed} | cost | results)


if __name__ == "__main__":
    run_main(main)
