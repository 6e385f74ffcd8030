"""A task that names two of Oscar's offers, checked in its database."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from jaxlab.rl.envs import WebProblem

Offers = dict[str, tuple[Any, ...]]
Pairs = set[tuple[str, str]]
PAIRS = """SELECT a.name, b.name FROM offer_conditionaloffer_combinations
    JOIN offer_conditionaloffer a ON a.id = from_conditionaloffer_id
    JOIN offer_conditionaloffer b ON b.id = to_conditionaloffer_id"""
# Without the dates, which the date picker rewrites whenever the form is saved.
OFFERS = """SELECT name, description, offer_type, exclusive, status, priority,
    max_global_applications, max_user_applications, max_basket_applications,
    max_discount, benefit_id, condition_id FROM offer_conditionaloffer"""


def read_data(db: Path) -> tuple[Offers, Pairs]:
    """Returns the offers by name, and each offer with one that it is combined with."""
    with closing(sqlite3.connect(f"file:{db}?mode=ro", uri=True)) as connection:
        offers = {row[0]: row for row in connection.execute(OFFERS)}
        return offers, set(connection.execute(PAIRS))


def combine(offer: str, other: str, db: Path) -> WebProblem:
    """Combines two offers that have no combinations yet."""
    offers, pairs = read_data(db)
    added = {(offer, other), (other, offer)}  # Oscar stores both directions
    return WebProblem(
        f'Combine the offer "{offer}" with "{other}".',
        success=lambda: read_data(db) == (offers, pairs | added),
        unchanged=lambda: read_data(db) == (offers, pairs),
        feasible=offer != other and {offer, other} <= offers.keys(),
    )
