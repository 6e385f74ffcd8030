"""Data types and exceptions shared by the research package. Fields are stored as JSON.

The driver writes these journal events:

| kind | data |
| --- | --- |
| study | schema, question, options; reviewed (false if no agent can review) |
| resume | since (number of events before it), settings; reviewed |
| | agent_models (lists of names, by agent), later_key_envs; also in a study's options |
| finish | code (the exit code), status, why |
| agent_start | session, agent, task, refs, call (the one that delegated) |
| agent_end | session, status, summary, refs |
| request | session, turn, characters; reserved_usd |
| | window, max_tokens, fallbacks |
| reply | session, turn, message, usage |
| model_error, interrupted | session, turn; of an error also attempt, text, billable |
| | rate_limited |
| tool_start | session, call, tool, args |
| tool_end | session, call, tool, status, result, refs |
| remark | session, text (from the driver to the agent) |
| compact | session, cut (`digest_end`), offload, history (see `state.Session`) |
| human | message (its ID), command, text, target, sender |
| ack | message, session, decision (the agent's next action, or its words) |
| approval_request | target, what; shown (a plan's arms and cost, or a call's code) |
| gate | gate, ok, findings |
| closing | steps, refs (of the partial report) |
| run_start | run, plan, arm, seed |

Tools write these with `Context.record`:

| kind | data |
| --- | --- |
| plan, amendment | n, sha256 (of plans/<n>.json); of an amendment also why, amends |
| run_end | run, status, reason, seconds, sha256, metrics_sha256 |
| look | plan, look, found (verdicts by comparison) |
| fact | plan, count, sha256 (of the ledger) |
| note | id, type, text, refs |
| question | text; open until the user's next `say` |
| goal | config, metric, direction, settings, seeds |
| try | n, plan, arm, parent, idea, settings, files, overrides, status, value, kept |
| confirm | plan, attempt, against, found, confirmed; data, holdout_uses |
| retract | n, reason |
| program | files (the hashes of a program that agents wrote) |
| rendered | refs (with hashes), or call and layout; see `writeup.rendered` |
"""

import dataclasses
from pathlib import Path
from typing import Any, Literal

from jaxlab.errors import UserError

Json = dict[str, Any]


class ToolError(UserError):
    """A failure whose message a tool returns to the model, and a verb to the user."""


class Stopped(Exception):
    """Base of the exceptions that abort the current work; tools must not catch it."""


class Interrupted(Stopped):
    """The user interrupted or stopped the study; a tool should end its processes."""


class StoppedByUser(Stopped):
    """The user or a signal stopped the driver."""


class Denied(Stopped):
    """The user denied a call or its plan; a tool should end its processes."""


class Held(Stopped):
    """No run may start until the model has read a message; started runs continue."""


class BudgetSpent(Stopped):
    """A limit of the study's budget is reached."""


class GatesFailed(Stopped):
    """The study cannot pass its gates."""


class NeedsHuman(UserError):
    """The study cannot continue without user input."""

    exit_code = 5


PLAN_TOOLS = ("run_plan", "open", "try", "confirm")
"""The built-in tools that run plans."""
RefKind = Literal["file", "run", "fact", "event"]


@dataclasses.dataclass(frozen=True)
class Ref:
    """A reference to a workspace item, which agents pass instead of its contents."""

    kind: RefKind
    id: str
    """A workspace-relative path, run ID, fact ID or event index."""
    sha256: str | None = None
    """Hash of the file; for a run, of its `result.json`."""
    summary: str = ""
    """A one-line description."""

    def json(self) -> dict[str, Any]:
        """Returns the fields as a JSON object."""
        return dataclasses.asdict(self)


@dataclasses.dataclass(frozen=True)
class Arm:
    """One experimental condition: a config with overrides."""

    name: str
    config: str
    """A bundled config (configs/NAME.py), or a file that the user named."""
    overrides: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Values by dotted field name, as on the command line."""


@dataclasses.dataclass(frozen=True)
class Comparison:
    """A contrast to test: a weighted sum of the arms' metrics, paired by seed."""

    name: str
    weights: dict[str, float]
    """Weight of each arm; {"a": 1, "b": -1} is a minus b."""
    scale: Literal["linear", "log"] = "linear"
    """`log` applies the weights to logarithms, as for the slope of a power law."""


@dataclasses.dataclass(frozen=True)
class Plan:
    """A preregistered experiment: its runs and their analysis."""

    question: str
    metric: str
    """A tag in metrics.jsonl; a run's last value is used."""
    direction: Literal["lower", "higher"]
    """The direction in which the metric improves."""
    arms: tuple[Arm, ...]
    comparisons: tuple[Comparison, ...]
    """Empty for a pilot, which tests nothing."""
    seeds: tuple[int, ...]
    looks: tuple[int, ...]
    """Numbers of seeds at which interim and final analyses take place."""
    alpha: float | None = 0.05
    """Family-wise error rate; None: registration chooses it."""
    correction: Literal["holm"] = "holm"
    test: Literal["t", "sign-flip"] = "t"
    min_effect: float = 0.0
    """Minimum effect size of interest, in units of the metric; 0: unspecified."""
    power: float | None = None
    """Power to detect `min_effect`, estimated from the pilot."""
    stage: Literal["pilot", "confirmatory", "follow-up"] = "confirmatory"
    factors: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Value of the varied field, by arm."""
    limits: dict[str, float] = dataclasses.field(default_factory=dict)
    """Limits per run: wall and cpu in seconds, memory and disk in bytes."""
    based_on: tuple[Ref, ...] = ()
    """Earlier plans and findings that this one builds on."""
    amends: int | None = None
    """Number of the plan that this one supersedes."""
    why: str | None = None
    """Reason for the amendment."""
    holdout: int | None = None
    """For a test on the holdout, the number of this use of it, counted from 1."""


@dataclasses.dataclass(frozen=True)
class Fact:
    """A value that a paper may state, with its derivation from files."""

    id: str
    value: float | int | str
    unit: str | None
    op: str
    """Name of the operation; see `jaxlab.research.writeup.facts`."""
    inputs: tuple[str, ...]
    """Run IDs or fact IDs."""
    selector: dict[str, Any]
    fmt: str


@dataclasses.dataclass(frozen=True)
class GateResult:
    """The result of a quality gate; `findings` lists the problems to fix."""

    gate: str
    ok: bool
    findings: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class AgentSpec:
    """The declarative definition of an agent.

    Examples:
        >>> from jaxlab.research import AgentSpec
        >>> spec = AgentSpec("auditor", "Checks data.", "Audit each run.", ("read",))
        >>> spec.tools
        ('read',)
    """

    name: str
    purpose: str
    """The description by which the manager chooses this agent."""
    instructions: str
    """The system prompt."""
    tools: tuple[str, ...]
    """Names of the tools that it may call, in addition to `finish`."""
    max_turns: int = 40
    model: str | None = None
    """Its own model, as PROVIDER:NAME, in a study that an LLM leads; None: the study's.
    `ModelOptions.agents` takes precedence."""


@dataclasses.dataclass(frozen=True)
class Budget:
    """Resource limits of a study, enforced by the driver; None: unlimited."""

    usd: float | None = None
    """A request is sent only if its highest possible cost fits; one that is abandoned
    counts at that cost."""
    tokens: int | None = None
    wall: float | None = None
    """Running time in seconds, summed over resumptions."""
    runs: int | None = None
    disk: int | None = None
    """Size of the workspace in bytes."""
    turns: int = 400
    """Model requests, summed over all agents, except those that met a rate limit."""
    delegations: int = 12
    """Tasks delegated to agents; each user message allows four more."""


DELEGATIONS_PER_MESSAGE = 4
"""Extra delegations that a user message may need: runs, facts, paper and review."""


def to_jsonable(value: object) -> Any:
    """Recursively converts dataclasses, tuples and paths to JSON types."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [field.name for field in dataclasses.fields(value)]
        return {name: to_jsonable(getattr(value, name)) for name in names}
    if isinstance(value, list | tuple):
        return [to_jsonable(v) for v in value]
    if isinstance(value, dict):
        return {str(k): to_jsonable(v) for k, v in value.items()}
    if isinstance(value, Path):
        return str(value)
    return value
