"""The contents of `plans/<n>.json`: a `types.Plan`, and what registration adds to it.

Keys that are not required are missing from other kinds of arms, or from older plans.
"""

from typing import Any, Literal, NotRequired, TypedDict


class StoredArm(TypedDict):
    """A `types.Arm`."""

    name: str
    config: str
    overrides: dict[str, Any]


class StoredComparison(TypedDict):
    """A `types.Comparison`."""

    name: str
    weights: dict[str, float]
    scale: Literal["linear", "log"]


class EarlierStudy(TypedDict):
    """A study that this one builds on: its findings, and the runs taken from it."""

    question: str
    found: str
    runs: list[str]
    verdicts: NotRequired[list[str]]
    code_hashes: NotRequired[list[str]]


class PriorKnowledge(TypedDict):
    """The results that were known at a plan's registration, which a paper discloses."""

    runs: int
    """The study's finished runs."""
    own: int
    """The number of finished runs that the plan reuses."""
    looks: int
    """The completed analyses of the plan that it amends."""
    studies: list[EarlierStudy]


class Resolution(TypedDict):
    """The code and the settings behind a plan's arms."""

    trainer: str
    """The script that trains the arms which are no external program."""
    resolved: dict[str, dict[str, Any]]
    """Each arm's full config and launch settings, from `arms.resolve_arm`.

    All have `config` and `data`. The other keys depend on the kind of arm:

    - `program`, `metric`, `direction`, `limits`, `outputs`: an external program;
    - `written`: a program that the agents wrote;
    - `code`: a config that defines classes outside jaxlab;
    - `snapshot`: an arm that runs in the study's copy of the project;
    - `change`: an arm with a patch;
    - `holdout`: an arm that is evaluated on the holdout;
    - `rescore`: if true, the original code computes the language model's loss.
    """
    environment: NotRequired[dict[str, str]]
    """The libraries and variables of its runs, from `runtime.read_environment`."""
    projects: NotRequired[dict[str, str]]
    """The user's code that its runs are given, from `project_code.hash_projects`."""


class StoredPlan(Resolution):
    """A registered plan; `types.Plan` describes the fields that have no comment."""

    question: str
    metric: str
    direction: Literal["lower", "higher"]
    arms: list[StoredArm]
    comparisons: list[StoredComparison]
    seeds: list[int]
    looks: list[int]
    alpha: float
    correction: Literal["holm"]
    test: Literal["t", "sign-flip"]
    min_effect: float
    power: float | None
    stage: Literal["pilot", "confirmatory", "follow-up"]
    factors: dict[str, Any]
    limits: dict[str, float]
    based_on: list[dict[str, Any]]
    amends: int | None
    void: NotRequired[bool]
    """Set where plans are loaded, by `history.mark_void`."""
    why: NotRequired[str]
    holdout: NotRequired[int]
    staged: NotRequired[bool]

    code_hash: str
    runs: dict[str, list[str]]
    """Each arm's run ids, in the order of `seeds`."""
    rows: NotRequired[bool]
    """Whether the test uses the score of each evaluated row."""
    rules: NotRequired[int]
    """The version of the statistical rules, `hypothesis_tests.RULES`."""
    before: NotRequired[PriorKnowledge]


class NumberedPlan(StoredPlan):
    """A plan with its number, as the operations of facts receive it."""

    n: int


Plans = dict[int, StoredPlan]
"""Plans by their number."""


def read_prior_knowledge(plan: StoredPlan) -> PriorKnowledge:
    """Returns a plan's `before`, which is empty for one of the first release."""
    return plan.get("before", {"runs": 0, "own": 0, "looks": 0, "studies": []})
