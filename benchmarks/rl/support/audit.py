"""Queries that check a run's store, for benchmarks and tests."""

from jaxlab.rl.data_manager.database import Database


def group_counts(database: Database) -> dict[str, int]:
    """Returns the number of groups in each state."""
    return dict(database.query("SELECT state, COUNT(*) FROM grouping GROUP BY state"))


def max_staleness(database: Database) -> int | None:
    """Returns the largest staleness of a trained step, in versions; None: no step."""
    rows = database.query(
        "SELECT MAX(lease.version - step.version) FROM lease"
        " JOIN grouping ON grouping.lease = lease.id"
        " JOIN trajectory ON trajectory.grouping = grouping.id AND trajectory.stale = 0"
        " JOIN step ON step.rollout = trajectory.rollout"
    )
    return rows[0][0]
