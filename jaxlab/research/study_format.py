"""The capabilities of each version of a study.

A study keeps the version that it began with, so that the same calls make the same runs
and tests when it is resumed or replayed. Only a change of what a call does or accepts
needs a capability here. Wording never does. No other module compares versions.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from jaxlab.errors import UserError

OPTION = "protocol"
"""The option under which a study's first event stores its version."""


@dataclasses.dataclass(frozen=True)
class _Since:
    """A capability that studies have from this version on."""

    version: int

    def __get__(self, study_format: "StudyFormat | None", owner: type) -> bool:
        return (study_format or LATEST).version >= self.version


@dataclasses.dataclass(frozen=True)
class StudyFormat:
    """A study's version, as named capabilities."""

    version: int

    # Agents.
    manager_takes_over = _Since(2)
    """The manager does the work of a needed agent that was removed."""
    approves_each_plan = _Since(4)
    """An approval names one plan, and a message holds back the calls that follow."""
    has_agent_models = _Since(4)
    """An agent uses the model that its `AgentSpec` names."""

    # Questions, code and literature.
    checks_question = _Since(2)
    """The rules reject a question with words that they cannot account for."""
    checks_negation = _Since(3)
    """The rules also account for a question's negations."""
    shares_code = _Since(2)
    """More agents read code, by default that of the study's only program."""
    protects_scorer = _Since(3)
    """A patch may neither edit the scorer's files nor tamper with them."""
    writes_programs = _Since(4)
    """Agents can write a program and its scorer, and a patch can add a setting."""
    searches_online = _Since(4)
    """Agents search arXiv and a citation index, and a replay reuses what they found."""

    # Runs, tries and tests.
    has_holdouts = _Since(3)
    """`confirm` uses the holdout and its rows, and reports its limits."""
    repeats_failed_runs = _Since(3)
    """A failed run is started again, and no verdict rests on it."""
    isolates_runs = _Since(3)
    """A program runs in a copy of its project, and its data are hashed."""
    commits_tries = _Since(3)
    """The built-in agents' tries are commits of the study's repository."""
    measures_budgets = _Since(3)
    """Steps, tokens and epochs are read from what a run logs."""
    tracks_environment = _Since(4)
    """Runs with other libraries or variables are measured again, not compared."""
    keeps_min_effect = _Since(4)
    """A plan's minimum effect size applies to every comparison."""
    moves_final_look = _Since(4)
    """An amendment of the seeds moves a plan's only analysis to the last of them."""
    flags_jumps = _Since(4)
    """A gain far outside the study's history is flagged."""
    stops_after_crashes = _Since(4)
    """The rules propose no lower learning rate for a pilot that crashed."""
    tests_on_holdout = _Since(5)
    """Every test of a program uses its holdout, and not only `confirm`'s."""

    # The contents that a paper may have.
    rejects_single_points = _Since(2)
    """A single point is not drawn as a curve."""
    separates_configs = _Since(3)
    """Arms of different configs are not plotted as one sweep."""
    rejects_typed_citations = _Since(4)
    """A citation that is not a stored entry's key fails the paper's check."""


LATEST = StudyFormat(5)


def read_format(options: Mapping[str, Any]) -> StudyFormat:
    """Returns the format in a study's options; `UserError` if it is too new."""
    version = options.get(OPTION, 1)
    if version > LATEST.version:
        raise UserError(
            f"the study has format {version}, and this jaxlab reads up to "
            f"{LATEST.version}; upgrade jaxlab"
        )
    return StudyFormat(version)
