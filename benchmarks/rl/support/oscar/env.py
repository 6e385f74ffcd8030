"""Practices the task on a shop of its own, whose offers it invents for each episode."""

import contextlib
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from benchmarks.rl.support.oscar import tasks
from jaxlab.rl.envs import WebAppEnv, WebProblem

OCCASIONS = "Spring Summer Winter Weekend Student Member Launch Holiday".split()
KINDS = ["sale", "deal", "special", "bundle", "discount 10", "price drop", ""]
WORDINGS = [
    "Combine {offer} with {other}",
    "Let the offer {offer} be used together with {other}.",
    "{offer} should be combinable with {other}.",
    "Add {other} to the combinations of {offer}",
    "Please allow {other} as a combination for the offer {offer}.",
]
ADD = """INSERT INTO offer_conditionaloffer (name, slug, description, offer_type,
    exclusive, status, priority, total_discount, num_applications, num_orders,
    redirect_url, date_created, start_datetime, benefit_id, condition_id)
    VALUES (?, ?, '', 'Site', 0, 'Open', 0, 0, 0, 0, '', '2025-01-01 00:00:00',
    '2025-01-01 00:00:00', 1, 1)"""


class Shop(NamedTuple):
    """A running shop."""

    url: str
    session: str
    db: Path


@contextlib.contextmanager
def open_shop() -> Iterator[Shop]:
    """Serves Oscar with a new database."""
    with tempfile.TemporaryDirectory() as folder:
        db = Path(folder, "shop.db")
        command = [sys.executable, "-m", "benchmarks.rl.support.oscar.site", db]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as server:
            assert server.stdout is not None
            url, session = server.stdout.readline().split()
            yield Shop(url, session, db)


def fill_database(db: Path, names: Sequence[str]) -> None:
    """Leaves only offers of these names, none of which is combined."""
    with contextlib.closing(sqlite3.connect(db)) as connection, connection:
        connection.execute("DELETE FROM offer_conditionaloffer_combinations")
        connection.execute("DELETE FROM offer_conditionaloffer")
        connection.execute("DELETE FROM sqlite_sequence")
        connection.executemany(ADD, [(x, f"offer-{i}") for i, x in enumerate(names)])


def reset(shop: Shop, scripted: bool, task: str, rng: Random) -> WebProblem:
    """Fills the database with a few offers, and returns a problem about two."""
    occasions = rng.sample(OCCASIONS, rng.randint(3, 6))
    names = [f"{x} {rng.choice(KINDS)}".strip() for x in occasions]
    fill_database(shop.db, names)
    offer, other = rng.sample(names, 2)
    problem = tasks.combine(offer, other, shop.db)
    quote = rng.choice(["{}", '"{}"']).format
    wordings = [x.format(offer=quote(offer), other=quote(other)) for x in WORDINGS]
    solution = [
        ("click", offer),
        ("click", "Edit", "Restrictions"),
        ("click", "Combinations"),
        ("click", other),
        ("click", "Save this offer"),
    ]
    return problem._replace(
        instruction=rng.choice([problem.instruction, *wordings]),
        solution=solution if scripted else [],
        cookies={"sessionid": shop.session},
    )


def make(scripted: bool = False) -> WebAppEnv:
    """Returns an environment with a server and a database of its own."""
    stack = contextlib.ExitStack()
    shop = stack.enter_context(open_shop())
    return WebAppEnv(shop.url, partial(reset, shop, scripted), close=stack.close)
