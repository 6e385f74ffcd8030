"""Practices the tasks on a site of its own, whose users it invents for each episode."""

import sqlite3
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import admin_tasks

from jaxlab.rl.envs import WebAppEnv

NAMES = "ada björn chen dara emeka farah goran hana ivan josé kiran lena".split()
SURNAMES = "berg costa diaz endo fofana gill horvat".split()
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
    """Returns the values of `ADD` for someone who is active, and not staff."""
    surname = rng.choice(SURNAMES)
    forms = name, f"{name}{rng.randrange(100)}", f"{name}.{surname}", name[0] + surname
    full_name = rng.choice([("", ""), (name.title(), surname.title())])
    email = rng.choice(["", f"{surname}@example.com"])
    return rng.choice(forms), *full_name, email, 1, 0, 0


def reset(path, session, scripted, task, rng):
    """Fills the database with a few users, and returns a problem about one."""
    if task not in WORDINGS:
        raise ValueError(f"there is no task {task!r}; use one of {', '.join(WORDINGS)}")
    row, *others = [invent_user(x, rng) for x in rng.sample(NAMES, rng.randint(2, 7))]
    user = row[0]
    rows = [("admin", "", "", "", 1, 1, 1)]
    rows += [(*x[:5], rng.randrange(2), 0) for x in others]
    with closing(sqlite3.connect(path)) as db, db:
        for table in "auth_user auth_group django_admin_log sqlite_sequence".split():
            db.execute(f"DELETE FROM {table}")
        for table in "user_groups", "user_user_permissions", "group_permissions":
            db.execute(f"DELETE FROM auth_{table}")
        db.executemany(ADD, [*rows, row])
    email = f"{rng.choice(NAMES[2:9])}@example.org"
    arguments, steps = {
        "email": ([email], [("type", "Email address", email), ("click", "Save")]),
        "staff": ([], [("click", "Staff status"), ("click", "Save")]),
        "delete": ([], [("click", "Delete"), ("click", "Yes, I’m sure")]),
    }[task]
    problem = getattr(admin_tasks, task)(user, *arguments, db=path)
    quote = rng.choice(["{}", '"{}"']).format
    wordings = [x.format(user=quote(user), email=quote(email)) for x in WORDINGS[task]]
    return problem._replace(
        instruction=rng.choice([problem.instruction, *wordings]),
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
    start = partial(reset, path, session, scripted)
    return WebAppEnv(url, start, close=stack.close)
