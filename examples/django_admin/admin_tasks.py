"""Three tasks on Django's admin, checked in its database; they reset nothing."""

import sqlite3
from contextlib import closing

from jaxlab.rl.envs import WebProblem

# Without the dates, which the form rounds whenever it is saved.
USERS = """SELECT username, password, first_name, last_name, email, is_active, is_staff,
    is_superuser FROM auth_user"""
TABLES = "group", "group_permissions", "user_groups", "user_user_permissions"


def read_data(db):
    """Returns the users by name, and the rows of the other tables."""
    with closing(sqlite3.connect(f"file:{db}?mode=ro", uri=True)) as connection:
        others = [
            connection.execute(f"SELECT * FROM auth_{x}").fetchall() for x in TABLES
        ]
        connection.row_factory = sqlite3.Row
        return {row["username"]: dict(row) for row in connection.execute(USERS)}, others


def change_user(instruction, db, user, changes):
    """Returns the problem of changing a user's columns; None deletes the user."""
    users, others = read_data(db)
    after = {name: row for name, row in users.items() if name != user}
    if changes is not None:
        after[user] = users.get(user, {}) | changes
    return WebProblem(
        instruction,
        success=lambda: read_data(db) == (after, others),
        unchanged=lambda: read_data(db) == (users, others),
        feasible=user in users,
    )


def email(user, address, db="site.db"):
    """Sets a user's email address."""
    instruction = f'Set the email address of the user "{user}" to "{address}".'
    return change_user(instruction, db, user, {"email": address})


def staff(user, db="site.db"):
    """Gives a user staff status."""
    instruction = f'Give the user "{user}" staff status.'
    return change_user(instruction, db, user, {"is_staff": 1})


def delete(user, db="site.db"):
    """Deletes a user."""
    return change_user(f'Delete the user "{user}".', db, user, None)
