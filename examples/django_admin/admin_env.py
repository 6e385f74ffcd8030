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
STATE = """SELECT username, first_name, last_name, email, is_active, is_staff,
    is_superuser FROM auth_user"""
ADD = """INSERT INTO auth_user (username, first_name, last_name, email, is_active,
    is_staff, is_superuser, password, date_joined)
    VALUES (?, ?, ?, ?, ?, ?, ?, '!', '2025-01-01 00:00:00')"""


def reset(db, session, task, rng):
    """Fills the database with four users, and returns a problem about one."""
    user, *others = [f"{name}{rng.randrange(1000)}" for name in rng.sample(NAMES, 4)]
    rows = [("admin", "", "", "", 1, 1, 1)]
    rows += [(name, "", "", "", 1, 0, 0) for name in others]
    with db:
        for table in "auth_user auth_group django_admin_log sqlite_sequence".split():
            db.execute(f"DELETE FROM {table}")
        for table in "user_groups", "user_user_permissions", "group_permissions":
            db.execute(f"DELETE FROM auth_{table}")
        db.executemany(ADD, [*rows, (user, "", "", "", 1, 0, 0)])
    email = f"{rng.choice(NAMES[2:9])}@example.org"
    tasks = {
        "email": (
            f'Set the email address of the user {user} to "{email}".',
            [("type", "Email address", email), ("click", "Save")],
            [(user, "", "", email, 1, 0, 0)],
        ),
        "staff": (
            f'Give the user "{user}" staff status.',
            [("click", "Staff status"), ("click", "Save")],
            [(user, "", "", "", 1, 1, 0)],
        ),
        "delete": (
            f'Delete the user "{user}".',
            [("click", "Delete"), ("click", "Yes, I’m sure")],
            [],
        ),
    }
    if task not in tasks:
        raise ValueError(f"there is no task {task!r}; choose from {', '.join(tasks)}")
    instruction, steps, after = tasks[task]
    return WebProblem(
        instruction,
        success=lambda: set(db.execute(STATE)) == {*rows, *after},
        solution=[("click", "Users"), ("click", user), *steps],
        cookies={"sessionid": session},
    )


def make():
    """Returns an environment with a server and a database of its own."""
    stack, pipe = ExitStack(), subprocess.PIPE
    path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "site.db")
    command = [sys.executable, Path(__file__).with_name("admin_site.py"), path]
    server = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe))
    url, session = server.stdout.readline().decode().split()
    db = stack.enter_context(closing(sqlite3.connect(path, check_same_thread=False)))
    start = partial(reset, db, session)
    return WebAppEnv(url, start, size=(2600, 1280), close=stack.close)
