"""Three tasks on Django's admin, with success read from its database."""

import sqlite3
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from jaxlab.rl.envs import WebAppEnv, WebProblem

NAMES = "ada björn chen dara emeka farah goran hana ivan josé kiran lena".split()
SURNAMES = "berg costa diaz endo fofana gill horvat".split()
STATE = """SELECT username, first_name, last_name, email, is_active, is_staff,
    is_superuser FROM auth_user"""
ADD = """INSERT INTO auth_user (username, first_name, last_name, email, is_active,
    is_staff, is_superuser, password, date_joined)
    VALUES (?, ?, ?, ?, ?, ?, ?, '!', '2025-01-01 00:00:00')"""
WORDINGS = {
    "email": [
        "Set the email address of the user {user} to {email}.",
        "Change the email of {user} to {email}",
        "{user} has a new address: {email}",
        "Please use {email} as the email for {user}.",
        "Give the account {user} the mail address {email}",
    ],
    "staff": [
        "Give the user {user} staff status.",
        "Make {user} a staff member",
        "{user} should be staff.",
        "Please grant staff access to {user}",
        "Let the account {user} log in to the admin site.",
    ],
    "delete": [
        "Delete the user {user}.",
        "Remove the account of {user}",
        "{user} should be deleted.",
        "Please erase {user} from the users",
        "We no longer need {user}.",
    ],
}


def invent_user(name, rng):
    """Returns a row of `STATE` for someone who is active, and not staff."""
    surname = rng.choice(SURNAMES)
    forms = name, f"{name}{rng.randrange(100)}", f"{name}.{surname}", name[0] + surname
    full_name = rng.choice([("", ""), (name.title(), surname.title())])
    email = rng.choice(["", f"{surname}@example.com"])
    return rng.choice(forms), *full_name, email, 1, 0, 0


def reset(db, session, scripted, task, rng):
    """Fills the database with a few users, and returns a problem about one."""
    if task not in WORDINGS:
        raise ValueError(f"there is no task {task!r}; use one of {', '.join(WORDINGS)}")
    row, *others = [invent_user(x, rng) for x in rng.sample(NAMES, rng.randint(2, 7))]
    user = row[0]
    rows = [("admin", "", "", "", 1, 1, 1)]
    rows += [(*x[:5], rng.randrange(2), 0) for x in others]
    with db:
        for table in "auth_user auth_group django_admin_log sqlite_sequence".split():
            db.execute(f"DELETE FROM {table}")
        for table in "user_groups", "user_user_permissions", "group_permissions":
            db.execute(f"DELETE FROM auth_{table}")
        db.executemany(ADD, [*rows, row])
    email = f"{rng.choice(NAMES[2:9])}@example.org"
    steps, after = {
        "email": (
            [("type", "Email address", email), ("click", "Save")],
            [(*row[:3], email, *row[4:])],
        ),
        "staff": (
            [("click", "Staff status"), ("click", "Save")],
            [(*row[:5], 1, 0)],
        ),
        "delete": ([("click", "Delete"), ("click", "Yes, I’m sure")], []),
    }[task]
    quote = rng.choice(["{}", '"{}"']).format
    return WebProblem(
        rng.choice(WORDINGS[task]).format(user=quote(user), email=quote(email)),
        success=lambda: set(db.execute(STATE)) == {*rows, *after},
        unchanged=lambda: set(db.execute(STATE)) == {*rows, row},
        solution=[("click", "Users"), ("click", user), *steps] if scripted else [],
        cookies={"sessionid": session},
    )


def make(scripted=False):
    """Returns an environment with a server and a database of its own."""
    stack = ExitStack()
    pipe = subprocess.PIPE
    path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "site.db")
    command = [sys.executable, Path(__file__).with_name("admin_site.py"), path]
    server = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe))
    url, session = server.stdout.readline().decode().split()
    db = stack.enter_context(closing(sqlite3.connect(path, check_same_thread=False)))
    start = partial(reset, db, session, scripted)
    return WebAppEnv(url, start, close=stack.close)
