"""Measures the web guide's path on a task that names two records, in the shop Oscar.

    pip install django-oscar==4.2.1 sorl-thumbnail
    python -m benchmarks.rl.oscar > rl_oscar.json

The task is to combine one offer with another. It takes five clicks on three pages, and
both offers are among the choices twice. After recording and training, the agent gets 40
calls by name. No offer's name occurs in training, half of the names are awkward, and
each problem has further offers with similar names. The database is compared afterwards,
by other code than the task's checks. The same command resumes.
"""

import contextlib
import sqlite3
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

from benchmarks.common.report import print_report
from benchmarks.rl.support.evaluation import cache_json, log, open_results
from benchmarks.rl.support.oscar.env import Shop, fill_database, open_shop
from benchmarks.rl.support.web_guide import (
    Row,
    call_agent,
    record_and_train,
    summarize_calls,
)
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

FOLDER = Path(__file__).parent / "support/oscar"
CALLS = 40
NAMES = (
    *("Black Friday", "Back to school", "Free shipping", "Loyalty bonus", "Clearance"),
    *("Easter 2027", "Two for one", "Newsletter gift", "Café crème", "Early bird"),
    *('The "big" one', '"VIP"', '27" screens', "Mother's day", "«Été»", "Ben", "Go"),
    *("50% off", "A & B <new>", "offer"),
)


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


def try_call(folder: Path, shop: Shop, key: str) -> Row:
    """Calls the task, and returns its outcome and what it did to the database."""
    rng = Random(key)
    offer, other, *rest = rng.sample(NAMES, rng.randint(3, 5))
    twin = rng.choice([offer, other])
    if rng.random() < 0.2:  # one value inside the other
        offer, other = rng.sample([twin, f"{twin} two"], 2)
    similar = f"{twin} plus", twin.replace('"', "").swapcase()
    names = [*dict.fromkeys([offer, other, *similar, *rest])]
    fill_database(shop.db, rng.sample(names, len(names)))
    offers, _ = before = read_database(shop.db)
    result = call_agent(
        folder,
        shop.url,
        "combine",
        cookies={"sessionid": shop.session},
        code=FOLDER / "tasks.py",
        arguments={"offer": offer, "other": other, "db": shop.db},
    )
    after = read_database(shop.db)
    low, high = sorted(x["id"] for x in offers if x["name"] in (offer, other))
    truth = "unchanged" if after == before else "harmed"
    if after == (offers, [(low, high), (high, low)]):
        truth = "solved"
    log(f"{truth}, reported as {result.outcome}: {offer}, {other}")
    row = {"offers": [offer, other], "truth": truth}
    return row | {"outcome": result.outcome, "actions": result.actions}


def try_calls(folder: Path, out: Path, seed: int) -> Row:
    """Calls the task `CALLS` times, keeps the results in `out`, and counts them."""
    out.mkdir(exist_ok=True)
    with open_shop() as shop:
        rows = [
            cache_json(
                out / f"{i}.json", partial(try_call, folder, shop, f"{seed}/{i}")
            )
            for i in range(CALLS)
        ]
    return summarize_calls(rows)


def main(arguments: list[str]) -> None:
    """Runs what is missing, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.oscar")
    out = Path(options.out).absolute()
    open_results(out, options.seed)
    cost = record_and_train(str(FOLDER / "train.py"), out, options.seed)
    results = {"calls": try_calls(out / "run", out / "calls", options.seed)}
    print_report({"benchmark": "rl_oscar", "seed": options.seed} | cost | results)


if __name__ == "__main__":
    run_main(main)
