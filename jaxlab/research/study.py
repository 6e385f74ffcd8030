"""The Python API for studies, which mirrors the `jaxlab research` subcommands."""

import collections
import dataclasses
import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.config_json import from_stored_dict, to_stored_dict
from jaxlab.errors import ConfigError, UserError
from jaxlab.redaction import redact_tree, restore_tree
from jaxlab.research import continuation, study_format
from jaxlab.research.experimentation import arms, dotenv_files, snapshots
from jaxlab.research.ideation.cost_estimate import MIN_SEEDS
from jaxlab.research.llm import agent_models
from jaxlab.research.llm.client import (
    ModelOptions,
    check_options,
    find_secrets,
)
from jaxlab.research.llm.context import reply_text
from jaxlab.research.manager import interventions
from jaxlab.research.manager.driver import Driver, Gates, Settings, StudyOutcome
from jaxlab.research.manager.registry import (
    Registry,
    configure_registry,
    describe_withheld_tools,
    load_registry,
)
from jaxlab.research.manager.rule_model import make_policy
from jaxlab.research.storage.journal import Event, is_locked, open_journal, read_journal
from jaxlab.research.storage.state import Study, fold_events
from jaxlab.research.storage.workspace import Workspace, open_workspace
from jaxlab.research.types import Budget, to_jsonable
from jaxlab.system import logs
from jaxlab.system.files import exists, normalize_path
from jaxlab.system.package import shipped_configs

logger = logs.get_logger(__name__)
_SUCCESSOR = "-continued"
"""The suffix of the folder in which an earlier release's study continues."""
_OWN_OPTIONS = study_format.OPTION, "shipped_configs", "recorded", "reviewed"
"""The options that describe a study itself, and not what the user asked of it."""


def run(
    question: str,
    workspace: str | Path,
    *,
    model: ModelOptions = ModelOptions(),  # noqa: B008
    settings: Settings = Settings(),  # noqa: B008
    options: Mapping[str, Any] | None = None,
    past: tuple[str, ...] = (),
    parts: Registry | None = None,
    gates: Gates | None = None,
    log_fn: logs.Sink | None = print,
    fsync: Callable[[int], None] = os.fsync,
) -> StudyOutcome:
    """Starts a study in a new workspace, and runs it until it finishes or is stopped.

    Args:
        question: a question that the rule-based model can parse, or any task for an
            LLM, such as feedback on a study in `past`.
        workspace: the study's directory, which is created.
        model: the model behind the agents.
        settings: the budget and the level of autonomy.
        options: options for the tools, such as compare, sweep, metric and parallel.
        past: workspaces of earlier studies that this one continues. Its agents get
            their programs, verdicts, papers, notes and runs.
        parts: the registry of agents, tools and rules; None: built-ins and plug-ins.
        gates: the checks that must pass before the study may finish; None: those of
            `jaxlab.research.review.checks`.
        log_fn: receives each log message; None: use the `logging` handlers.
        fsync: makes the journal durable; tests inject crashes here.

    Raises:
        UserError: the workspace already holds a study, or an option is invalid.

    Examples:
        A budget of zero turns stops the study before its first model request:

        >>> from jaxlab import research
        >>> settings = research.Settings(research.Budget(turns=0))
        >>> question = "Does gpt_noloco match gpt_diloco?"
        >>> research.run(question, "studies/a", settings=settings)
        StudyOutcome(code=3, status='budget', why='turns: 0 of 0')
    """
    journal = normalize_path(workspace) / "journal.jsonl"
    if exists(journal) and not _has_progress(journal):
        journal.rename(journal.with_name(f"unread-{time.time_ns()}.jsonl"))
    if exists(journal):
        raise UserError(
            f"{workspace} already holds a study; continue it with `jaxlab research "
            f"resume {workspace}`, or choose another --workspace"
        )
    if not question.strip():
        raise ConfigError("the question is empty")
    check_options(model)
    all_options = {
        study_format.OPTION: study_format.LATEST.version,
        "shipped_configs": list(shipped_configs()),
        **(options or {}),
        "model": _recorded_model_name(model),
        "ask": redact_tree(to_jsonable(to_stored_dict(model))),
        "names_key": bool(model.key_env),
        "settings": to_jsonable(settings),
        "past": continuation.summarize_studies(past),
    }
    seeds = all_options.get("seeds")
    if model.model == "rule" and seeds in range(MIN_SEEDS):
        raise ConfigError(
            f"the option seeds is {seeds}, but a test takes {MIN_SEEDS}; raise it"
        )
    named_configs = arms.mentioned_files(question)
    if named_configs and "recorded" not in all_options:  # a replay keeps their paths
        configs = [*all_options.get("configs", ()), *named_configs]
        all_options["configs"] = list(dict.fromkeys(configs))
    parts = configure_registry(parts or _load_installed(all_options), all_options)
    models = _assign_models(model, parts, settings)
    ws = open_workspace(workspace, create=True, secrets=_secrets(model, all_options))
    with logs.forward_to(log_fn):
        if "recorded" in all_options:
            all_options |= continuation.inherit_recorded(ws, all_options)
        else:
            all_options |= continuation.inherit(ws, all_options)
    return _drive(
        ws, question, all_options, models, settings, parts, gates, log_fn, fsync
    )


def _load_installed(options: Mapping[str, Any]) -> Registry:
    """Returns the registry of the built-in agents and the installed plug-ins.

    Raises `ConfigError` if the study's options name plug-in files. A file is never
    executed just because a journal names it, so the user must pass those files again.
    """
    if files := options.get("plugins"):
        raise ConfigError(
            f"the study needs its plug-ins; pass --plugin {' '.join(files)}"
        )
    return load_registry()


def _has_progress(journal: Path) -> bool:
    """Returns False if the study only failed to understand its question."""
    events = read_journal(journal)
    ended = bool(events) and events[-1].kind == "finish"
    if not ended or events[-1].data["code"] != 5:
        return True
    return any(e.kind in ("plan", "run_start", "note", "human") for e in events)


def resume(
    workspace: str | Path,
    *,
    model: ModelOptions | None = None,
    settings: Settings | None = None,
    parts: Registry | None = None,
    gates: Gates | None = None,
    log_fn: logs.Sink | None = print,
    fsync: Callable[[int], None] = os.fsync,
) -> StudyOutcome:
    """Resumes a study from its journal, without repeating finished runs.

    A finished study continues if a message is waiting. `model` and `settings` replace
    the stored ones, for example to raise the budget. The other arguments are `run`'s.
    A study of release 0.7 or earlier continues in a new one; see `locate_successor`.

    Raises:
        UserError: there is no study, its journal was edited, or another process is
            running it.

    Examples:
        >>> from jaxlab import research
        >>> settings = research.Settings(research.Budget(turns=0))
        >>> _ = research.run("Does gpt_dp match gpt_tiny?", "ws", settings=settings)
        >>> research.resume("ws").status  # the stored budget still applies
        'budget'
    """
    ws = open_workspace(locate_successor(workspace))
    study = fold_events(ws.read_events())
    options = study.options
    _require_agents(options, workspace)
    model = model or options_from_json(ModelOptions, read_model_options(options))
    settings = settings or options_from_json(Settings, options["settings"])
    if ws.format != study_format.LATEST:
        messages = interventions.unread_messages(ws)
        if study.finished and study.finished["code"] == 0 and not messages:
            return StudyOutcome(0, study.finished["status"], study.finished["why"])
        successor = open_workspace(f"{ws.root}{_SUCCESSOR}", create=True)
        for message in messages:
            successor.write_json(f"inbox/new/{message.id}.json", message)
        with logs.forward_to(log_fn):
            logger.info(f"an earlier release's study continues in {successor.root}")
        options = {k: v for k, v in options.items() if k not in _OWN_OPTIONS}
        return run(
            study.question,
            successor.root,
            model=model,
            settings=settings,
            options=options,
            past=(str(ws.root),),
            parts=parts,
            gates=gates,
            log_fn=log_fn,
        )
    check_options(model)
    parts = configure_registry(parts or _load_installed(options), options)
    models = _assign_models(model, parts, settings)
    ws = dataclasses.replace(ws, secrets=_secrets(model, options))
    return _drive(ws, "", options, models, settings, parts, gates, log_fn, fsync)


def locate_successor(workspace: str | Path) -> Path:
    """Returns the folder in which `resume` has continued a study, or else its own."""
    ws = open_workspace(workspace)
    successor = Path(f"{ws.root}{_SUCCESSOR}")
    if ws.format != study_format.LATEST and exists(successor / "journal.jsonl"):
        past = read_journal(successor / "journal.jsonl")[0].data["options"]["past"]
        if str(ws.root) in [study["study"] for study in past]:
            return successor
    return normalize_path(workspace)


def replay(
    recorded: str | Path,
    into: str | Path,
    *,
    order: bool = False,
    parts: Registry | None = None,
    gates: Gates | None = None,
    log_fn: logs.Sink | None = print,
) -> StudyOutcome:
    """Replays the study `recorded` in the new workspace `into`, without training.

    It reuses the recorded model responses and run results. User messages are
    delivered again at the same points.
    `order` returns the responses in sequence, even if the results differ. The other
    arguments and errors are those of `run`.

    Raises:
        ReplayMiss: a turn, a result or a fact differs from the recorded one.
    """
    study = fold_events(read_journal(normalize_path(recorded) / "journal.jsonl"))
    _require_agents(study.options, recorded)
    if not study_format.read_format(study.options).replays:
        raise UserError(
            f"{recorded} ran by an earlier release's rules; replay it with jaxlab "
            f"{study_format.REPLAYING_RELEASE}, or check it with `verify`"
        )
    model = options_from_json(ModelOptions, read_model_options(study.options))
    mode = "order" if order else "strict"
    model = dataclasses.replace(model, model=f"replay:{recorded}", replay=mode)
    derived = "ask", "settings", "past", "taken_over", "model", "reviewed"
    options = {k: v for k, v in study.options.items() if k not in derived}
    settings = options_from_json(Settings, study.options["settings"])
    options["recorded"] = str(normalize_path(recorded).resolve())
    return run(
        study.question,
        into,
        model=model,
        settings=settings,
        options=options,
        parts=parts,
        gates=gates,
        log_fn=log_fn,
    )


def say(
    workspace: str | Path,
    text: str,
    *,
    command: interventions.Command = "say",
    target: str = "",
) -> str:
    """Sends a message or command to a running or stopped study; returns its ID.

    Raises:
        UserError: `approve` or `deny` names a target that the study has not requested.
    """
    ws = open_workspace(workspace)
    if command in ("approve", "deny"):
        interventions.check_target(ws, target)
    return interventions.send_message(ws, command, text, target)


def status(workspace: str | Path, lines: int = 12) -> dict[str, Any]:
    """Returns a JSON summary of a study, which may be running in another process.

    Its "last" holds the most recent `lines` log lines. Its "state" is "running",
    "paused", "ended" or "dead" (killed); a study that is "led_by" the verbs is
    "running" during a verb, and otherwise "idle".

    Examples:
        >>> from jaxlab import research
        >>> settings = research.Settings(research.Budget(turns=0))
        >>> _ = research.run("Does gpt_dp match gpt_tiny?", "ws", settings=settings)
        >>> _ = research.say("ws", "also try lr=3e-4")
        >>> status = research.status("ws")
        >>> status["state"], status["messages"]["waiting"]
        ('ended', 1)
    """
    ws = open_workspace(workspace)
    events = ws.read_events()
    study = fold_events(events)
    is_running = is_locked(ws.root / "journal.jsonl")
    active = study.active()
    usage = study.usage
    has_agents = study.options.get("led_by") != "verbs"
    counts = collections.Counter(read_run_states(ws, study, is_running).values())
    if has_agents:
        wall = study.wall(time.time()) if is_running and events else usage.wall
        logged = events[-8 * lines :]
    else:
        # The time between two verbs is not the study's.
        wall = sum(e.data.get("seconds", 0.0) for e in events if e.kind == "run_end")
        logged = _select_verb_events(study, events)
    return {
        "question": study.question,
        "led_by": "agents" if has_agents else "verbs",
        "state": _name_state(study, is_running, has_agents),
        "ending": study.finished,
        "active": active and {"agent": active.agent, "task": active.task},
        "events": len(events),
        "age": time.time() - events[-1].t if events else None,
        "runs": dict(counts),
        "plan": study.plan,
        "findings": {g: f for g, f in study.findings.items() if f},
        "waits_for": [study.awaited] if study.awaited else [],
        "questions": to_jsonable(study.questions),
        "messages": {
            "taken": len(study.messages),
            "waiting": len(interventions.unread_messages(ws)) if has_agents else 0,
        },
        "usage": {
            "tokens_in": usage.tokens_in,
            "tokens_out": usage.tokens_out,
            "usd": usage.usd,
            "requests": usage.requests,
            "delegations": usage.delegations,
            "wall": wall,
            "disk": ws.size(),
        },
        "last": [line for e in logged if (line := format_event(e))][-lines:],
    }


def read_run_states(ws: Workspace, study: Study, is_running: bool) -> dict[str, str]:
    """Returns each run's status, also if a paused or dead driver has not noted it."""
    states = dict(study.runs)
    for run in (run for run, state in study.runs.items() if state == "running"):
        if ws.exists(path := f"runs/{run}/result.json"):
            states[run] = ws.read_json(path)["status"]
        elif not is_running:
            states[run] = "unfinished"  # it continues when the command is repeated
    return states


def _name_state(study: Study, is_running: bool, has_agents: bool) -> str:
    if is_running:
        return "paused" if study.paused else "running"
    if not has_agents:
        return "idle"
    return "ended" if study.finished else "dead"


def _select_verb_events(study: Study, events: Sequence[Event]) -> list[Event]:
    """Returns the verbs' results, and the starts of the runs that have not ended.

    Other runs are omitted, since those of one test would push the tries out of view.
    """
    kinds = "try", "confirm", "retract", "data_change"
    results = [e for e in events if e.kind in kinds]
    starts = {e.data["run"]: e for e in events if e.kind == "run_start"}
    return results + [e for run, e in starts.items() if study.runs[run] == "running"]


def format_event(event: Event) -> str | None:
    """Formats an event as a log line; returns None for internal events."""
    data = event.data
    match event.kind:
        case "agent_start":
            return f"{data['agent']} started: {data['task'][:100]}"
        case "agent_end":
            return f"{event.agent} {data['status']}: {data['summary'][:100]}"
        case "tool_end":
            return f"{event.agent}: {data['tool']} {data['status']}"
        case "human":
            text = " ".join((data["command"], data["target"], data["text"])).strip()
            return f"{data.get('sender') or 'user'}: {text}"
        case "reply":
            text = reply_text(data["message"])
            return f"{event.agent}: {text}" if text else None
        case "ack":
            return f"answer: {data['decision']}"
        case "run_start":
            return f"run {data['run']} started"
        case "run_end":
            return f"run {data['run']} {data['status']}"
        case "gate":
            return f"gate {data['gate']} {'passed' if data['ok'] else 'failed'}"
        case "model_error":
            return f"model request failed: {data['text'][:100]}"
        case "approval_request":
            line = f"waiting for approval of {data['target']}: {data['what']}"
            return f"{line}\n{data.get('shown', '')}".rstrip()
        case "finish":
            return f"ended ({data['status']}): {data['why'][:200]}"
    return _format_tool_event(event)


def _format_tool_event(event: Event) -> str | None:
    data = event.data
    match event.kind:
        case "question":
            return f"{event.agent} asks: {data['text']}"
        case "try":
            score = data["status"] if data["score"] is None else f"{data['score']:.6g}"
            verdict = "kept" if data["kept"] else "discarded"
            verdict += ", unusually large gain" if data.get("jump") else ""
            return f"try {data['n']} {verdict} ({score}): {data['idea'][:100]}"
        case "confirm":
            verdict = "confirmed" if data["confirmed"] else "not confirmed"
            return f"try {data['attempt']} against try {data['against']}: {verdict}"
        case "retract":
            reason = data["reason"][:100]
            return f"try {data['n']} and the tries built on it are retracted: {reason}"
        case "data_change":
            names = ", ".join(data["inputs"])[:100]
            return f"{names} changed; scores before try {data['n']} are not comparable"
    return None


def read_model_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a study's stored `ModelOptions` as JSON."""
    row = restore_tree(dict(options["ask"]))
    # Up to release 0.4.0 this name was the default, and not the user's choice.
    if row.get("key_env") == "OPENAI_API_KEY" and not options.get("names_key"):
        row["key_env"] = ""
    return row


def options_from_json[T: (ModelOptions, Settings, Budget)](
    cls: type[T], row: Mapping[str, Any]
) -> T:
    """Builds an options dataclass from JSON, ignoring unknown fields."""
    fields = {f.name: f for f in dataclasses.fields(cls)}
    row = from_stored_dict(cls, row)
    values = {k: v for k, v in row.items() if k in fields}
    if cls is Settings and "budget" in values:
        values["budget"] = options_from_json(Budget, values["budget"])
    if values.get("price") is not None:
        values["price"] = tuple(values["price"])
    return cls(**values)


def _assign_models(
    model: ModelOptions, registry: Registry, settings: Settings
) -> dict[str, ModelOptions]:
    """Returns each agent's model, or raises `ConfigError` if one is unusable."""
    models = agent_models.assign_models(model, registry.agents)
    agent_models.check_models(model, models, settings.budget.usd)
    return models


def _drive(
    ws: Workspace,
    question: str,
    options: dict[str, Any],
    models: Mapping[str, ModelOptions],
    settings: Settings,
    registry: Registry,
    gates: Gates | None,
    log_fn: logs.Sink | None,
    fsync: Callable[[int], None],
) -> StudyOutcome:
    from jaxlab.research.review import checks  # slow to import

    can_review = any("record_review" in a.tools for a in registry.agents.values())
    if "record_review" in registry.tools and not can_review:
        options = options | {"reviewed": False}
    gates = gates or checks.run_gates
    path = ws.root / "journal.jsonl"
    policy = make_policy(registry.rules)
    with (
        logs.forward_to(log_fn),
        open_journal(path, redact=ws.redact, fsync=fsync) as journal,
        agent_models.open_backends(models, policy, journal.events) as backends,
    ):
        for warning in describe_withheld_tools(registry):
            logger.warning(warning)
        if "recorded" not in options:
            snapshots.refresh(ws, journal.events)
        driver = Driver(
            ws, journal, registry.agents, registry.tools, backends, gates, settings
        )
        return driver.drive(question, options)


def _require_agents(options: Mapping[str, Any], workspace: str | Path) -> None:
    if "ask" not in options:
        raise UserError(
            f"{workspace} has no agents to resume or replay; continue it with "
            "`jaxlab research try`, `confirm` or `paper`"
        )


def _recorded_model_name(model: ModelOptions) -> str:
    """Returns the model's name; for a replay, that of the recorded model."""
    kind, _, recorded = model.model.partition(":")
    if kind != "replay":
        return model.model
    return fold_events(
        read_journal(normalize_path(recorded) / "journal.jsonl")
    ).options["model"]


def _secrets(model: ModelOptions, options: Mapping[str, Any]) -> tuple[str, ...]:
    names = [model.key_env, *(own.get("key_env", "") for own in model.agents.values())]
    keys = [os.environ.get(name, "") for name in names]
    configs = [*options.get("configs", ())]
    configs += [x for study in options["past"] for x in study.get("configs", ())]
    secrets = {*find_secrets(os.environ), *dotenv_files.list_secrets(configs)}
    return tuple(secrets | {key for key in keys if len(key) >= 8})
