"""Drives the real verbs at random, and checks the user's files and the true scores."""

import contextlib
import itertools
import re
import tempfile
from pathlib import Path

import hypothesis
import pytest
from hypothesis import stateful
from hypothesis import strategies as st

from jaxlab.research import verbs
from jaxlab.research.storage.journal import Journal
from tests.research.support.projects import GIT, PYTHON, read_files, shell
from tests.research.support.runs import started_runs
from tests.research.support.solver import FILES, install

STEPS = st.sampled_from([-3, 0, 2])
CRASHES = st.none() | st.integers(0, 7)
PRIVATE = "a-value-that-no-file-may-hold"


class Crash(BaseException):
    """Ends a verb between two events of its journal."""


class User(stateful.RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = contextlib.ExitStack()
        folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.patch = self.stack.enter_context(pytest.MonkeyPatch.context())
        self.patch.setattr(
            "jaxlab.research.writeup.figures.write_figure", lambda *_: []
        )
        self.root = folder / "project"
        self.site = folder / "site-packages"
        self.study = self.root / "studies/a"
        self.root.mkdir()
        for name, text in FILES.items():
            (self.root / name).write_text(text.replace("PYTHON", PYTHON))
        self.patch.setenv("PYTHONPATH", f"{self.site}:")
        self.patch.setenv("CUSTOMER", PRIVATE)
        self.counter = itertools.count(1)
        self.remarks = []
        self.lineage = [(0, "LEVEL = 100", 0)]  # number, code and x of each kept try
        self.change_environment(library=10, shift=10)
        self.measured_in = self.environment
        shell(f"git init -q {self.root}")
        self.commit()
        verbs.open(self.study, str(self.root / "fit.toml"), parallel=1)

    def teardown(self):
        with self.stack:
            assert not any(
                PRIVATE.encode() in x for x in read_files(self.study).values()
            )

    def compute_loss(self, code, x):
        return int(code.split()[2]) + x + sum(self.environment)

    def crash(self, call, after):
        """Calls a verb, and ends it after that many events."""
        append = Journal.append
        count = itertools.count()

        def append_or_crash(*args, **data):
            if next(count) == after:
                raise Crash
            return append(*args, **data)

        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Crash):
            patch.setattr(Journal, "append", append_or_crash)
            call()

    @stateful.rule()
    def commit(self):
        shell(f"cd {self.root} && git add . && {GIT} commit -qm Work --allow-empty")

    @stateful.rule(name=st.sampled_from(["notes.md", "plot.py", "talk.py", "model.py"]))
    def work(self, name):
        remark = f"# Remark {next(self.counter)}.\n"
        with (self.root / name).open("a") as file:
            file.write(remark)
        self.remarks.append((name, remark))
        # Uncommitted, a tracked script would be part of the next try's edit.
        if name != "notes.md" and shell(f"git -C {self.root} ls-files {name}"):
            shell(f"cd {self.root} && {GIT} commit -qm Work {name}")

    @stateful.rule(library=st.sampled_from([0, 10]), shift=st.sampled_from([0, 10]))
    def change_environment(self, library, shift):
        install(self.site, library)
        self.patch.setenv("SHIFT", str(shift))
        self.environment = library, shift

    @stateful.rule()
    def open_terminal(self):
        n = next(self.counter)
        for name in ("SSH_CONNECTION", "TMUX_PANE", "SHLVL", "PWD", "XDG_SESSION_ID"):
            self.patch.setenv(name, str(n))
        self.patch.setenv("PATH", f"/nowhere/{n}", prepend=":")
        self.patch.chdir(self.root if n % 2 else self.root.parent)

    @stateful.rule(edit=STEPS, step=STEPS, crash=CRASHES, works_on=st.booleans())
    def try_(self, edit, step, crash=None, works_on=False):
        _, old_code, old_x = self.lineage[-1]
        idea = f"Idea {next(self.counter)}"
        x = old_x + (step or int(not edit))
        code = old_code
        model = self.root / "model.py"
        if edit:
            code = f"LEVEL = {int(old_code.split()[2]) + edit}  # {idea}"
            model.write_text(re.sub("LEVEL.*", code, model.read_text()))
        runs = len(started_runs(self.study))
        if crash is not None:
            self.crash(lambda: verbs.try_(self.study, idea, {"x": x}), crash)
        result = verbs.try_(self.study, idea, {"x": x})

        new = self.compute_loss(code, x)
        old = self.compute_loss(old_code, old_x)
        assert (result["candidate"]["score"], result["parent"]["score"]) == (new, old)
        assert result["kept"] == (new < old)
        warnings = " ".join(result.get("warnings", []))
        if self.measured_in:
            assert ("solver" in warnings) == (
                self.measured_in[0] != self.environment[0]
            )
            assert ("SHIFT" in warnings) == (self.measured_in[1] != self.environment[1])
        if self.measured_in == self.environment:
            assert len(started_runs(self.study)) <= runs + 1
        self.measured_in = self.environment
        if works_on:
            self.work("plot.py")
        if result["kept"]:
            self.lineage.append((result["try"], code, x))
        elif edit:
            shell(result["restore"])
            assert code in Path(result["copy"], "model.py").read_text()
        else:
            assert "restore" not in result

    @stateful.precondition(lambda self: len(self.lineage) > 1)
    @stateful.rule(crash=st.integers(0, 14), shift=st.sampled_from([0, 10]))
    def confirm(self, crash, shift):
        self.crash(lambda: verbs.confirm(self.study, against=0, seeds=2), crash)
        self.change_environment(self.environment[0], shift)
        result = verbs.confirm(self.study, against=0, seeds=2)
        for arm, i in (("candidate", -1), ("reference", 0)):
            loss = self.compute_loss(*self.lineage[i][1:])
            assert result[arm]["score"] == pytest.approx(loss, rel=1e-3)  # seed noise
        assert result["confirmed"] and result["alpha_left"] == 0.05

    @stateful.precondition(lambda self: len(self.lineage) > 1)
    @stateful.rule(depth=st.integers(1, 3), crash=st.integers(0, 2))
    def retract(self, depth, crash):
        i = max(1, len(self.lineage) - depth)
        n = self.lineage[i][0]
        self.crash(lambda: verbs.retract(self.study, n, "A leak."), crash)
        result = verbs.retract(self.study, n, "A leak.")
        del self.lineage[i:]
        assert result["incumbent"] == self.lineage[-1][0]
        shell(result.get("restore", "true"))
        self.measured_in = None  # the new incumbent may be from another environment

    @stateful.rule()
    def apply(self):
        verbs.apply(self.study, self.lineage[-1][0])

    @stateful.invariant()
    def has_the_users_work_and_the_incumbents_code(self):
        for name, remark in self.remarks:
            assert remark in (self.root / name).read_text()
        code = (self.root / "model.py").read_text().splitlines()[0]
        assert code == self.lineage[-1][1]


def search(seed, examples, steps):
    settings = hypothesis.settings(
        max_examples=examples,
        stateful_step_count=steps,
        deadline=None,
        phases=[hypothesis.Phase.generate],  # shrinking real runs would take hours
        suppress_health_check=list(hypothesis.HealthCheck),
    )

    def create_user():
        return User()

    if settings.derandomize:
        hypothesis.seed(seed)(create_user)
    stateful.run_state_machine_as_test(create_user, settings=settings)


def test_a_day_with_each_kind_of_change():
    user = User()
    try:
        for rule, *arguments in [
            (user.work, "talk.py"),
            (user.work, "model.py"),
            (user.work, "plot.py"),
            (user.change_environment, 0, 0),
            (user.try_, 2, 0),
            (user.apply,),
            (user.open_terminal,),
            (user.try_, -3, 0, 2),
            (user.retract, 1, 1),
        ]:
            rule(*arguments)
            user.has_the_users_work_and_the_incumbents_code()
    finally:
        user.teardown()


def test_a_few_random_steps():
    search(0, examples=2, steps=6)


@pytest.mark.slow
def test_a_confirmation_survives_a_crash_and_a_new_environment():
    user = User()
    try:
        user.try_(-3, 0)
        user.confirm(crash=6, shift=0)
        user.has_the_users_work_and_the_incumbents_code()
    finally:
        user.teardown()


@pytest.mark.campaign
@pytest.mark.slow
def test_two_long_walks():
    """CI runs `test_a_few_random_steps` and the two scripted walks above."""
    search(1, examples=2, steps=25)


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.seeds(1, 2, stop=20)
def test_many_random_steps(seed):
    """Extends `test_two_long_walks`."""
    search(seed, examples=5, steps=25)
