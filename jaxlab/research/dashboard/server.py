"""Serves a study's dashboard: tries, tests, agents, curves, the paper and messages.

Like the command line, it only reads the workspace and writes to the inbox, so it runs
independently of the driver. Text from models and logs is never rendered as markup.
"""

import asyncio
import contextlib
import json
import math
import secrets
import shlex
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from jaxlab.errors import UserError
from jaxlab.research import study
from jaxlab.research.dashboard import answers, diffs, messages, timeline, tries
from jaxlab.research.manager import interventions
from jaxlab.research.review import stored_paper
from jaxlab.research.statistics.attempts import list_attempts
from jaxlab.research.storage.journal import Event, JournalError, read_journal
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import ToolError
from jaxlab.system import logs, web
from jaxlab.system.files import normalize_path

if TYPE_CHECKING:
    from starlette.applications import Starlette

CURVE_POINTS = 200
"""Curves with at least twice as many points are subsampled."""
POLL_INTERVAL_S = 0.5
PAGE = Path(__file__).with_name("page.html")


def serve(workspace: str, port: int = 0, log: logs.Sink = print) -> None:
    """Serves a study's dashboard until interrupted; the study may start later.

    Port 0 picks a free one. `log` receives the URL, which contains the access token.

    Raises:
        ConfigError: the extra is not installed, or the port is in use.
    """
    listener = web.listen(port)
    token = secrets.token_urlsafe(24)
    with (
        contextlib.suppress(KeyboardInterrupt),
        web.serve_in_thread(make_app(workspace, token), listener),
    ):
        log(web.format_url(listener.getsockname()[1], token))
        threading.Event().wait()


def make_app(workspace: str, token: str) -> "Starlette":
    """Creates the app that serves the page, its data, the paper and the message box."""
    from starlette.requests import Request
    from starlette.responses import JSONResponse, Response
    from starlette.routing import Route

    root = normalize_path(workspace)
    files = web.static_endpoint(PAGE.parent)

    async def state(request: Request) -> Response:
        return JSONResponse(await asyncio.to_thread(dashboard_state, root))

    async def stream(request: Request) -> Response:
        return web.stream_events(
            request, lambda _: dashboard_state(root), POLL_INTERVAL_S, ("age", "usage")
        )

    async def diff(request: Request) -> Response:
        ws = Workspace(root.resolve())
        try:
            attempts = await asyncio.to_thread(list_attempts, ws)
            attempt = attempts[request.path_params["n"]]
        except JournalError, IndexError:
            return Response("there is no such try", 404)
        parent = attempts[attempt.parent or 0]
        body = await asyncio.to_thread(diffs.describe_diff, ws, attempt, parent)
        return JSONResponse(body)

    async def entry(request: Request) -> Response:
        ws = Workspace(root.resolve())
        try:
            events = await asyncio.to_thread(read_journal, root / "journal.jsonl")
            text = timeline.read_entry(ws, events, request.path_params["i"])
        except JournalError, IndexError:
            return Response("there is no such entry", 404)
        return Response(text.encode(errors="replace"), media_type="text/plain")

    async def paper(request: Request) -> Response:
        try:
            body = Workspace(root.resolve()).read_bytes(f"paper{request.url.path}")
        except ToolError as error:
            return Response(str(error), 404)
        return Response(body, media_type="application/pdf")

    async def message(request: Request) -> Response:
        size = int(request.headers.get("content-length") or 0)
        if size > 4 * interventions.MAX_MESSAGE_CHARS:
            return Response("too long", 413)
        try:
            row = await request.json()
            command = row["command"]
            text = row.get("text", "")
            target = row.get("target", "")
            texts = (command, text, target)
            all_text = all(isinstance(t, str) for t in texts)
            if command not in get_args(interventions.Command) or not all_text:
                raise ValueError
        except ValueError, KeyError, TypeError, AttributeError, RecursionError:
            return Response("expected command, text and target", 400)
        try:
            if study.status(root)["led_by"] == "verbs":
                return Response("this study has no built-in agents", 409)
            id = study.say(root, text, command=command, target=target)
            return JSONResponse({"id": id})
        except UserError as error:
            return Response(str(error), 409)

    routes = [
        Route("/", files),
        Route("/page.js", files),
        Route("/page.css", files),
        Route("/state", state),
        Route("/events", stream),
        Route("/diff/{n:int}", diff),
        Route("/entry/{i:int}", entry),
        Route("/paper.pdf", paper),
        Route("/supplement.pdf", paper),
        Route("/message", message, methods=["POST"]),
    ]
    return web.create_app(routes, token)


def dashboard_state(root: Path) -> dict[str, Any]:
    """Returns the dashboard's state as JSON: status, tries, plan, curves, paper."""
    try:
        status = study.status(root, lines=60)
        events = read_journal(root / "journal.jsonl")
    except JournalError as error:
        return {"state": "edited", "question": str(error)}
    except UserError:
        return {"state": "not begun", "question": f"{root} has no study yet"}
    if not events:
        return {"state": "starting", "question": f"The study in {root} is starting"}
    ws = Workspace(root.resolve())
    current = fold_events(events)
    plan = None
    with contextlib.suppress(ToolError, KeyError, TypeError):
        plan = ws.read_json(f"plans/{(current.plan or {})['n']}.json")
    run_starts = {e.data["run"]: e.data for e in events if e.kind == "run_start"}
    is_running = status["state"] in ("running", "paused")
    recent_runs = list(study.read_run_states(ws, current, is_running).items())[-40:]
    if status["led_by"] == "verbs":  # finished runs appear as tries and tests
        recent_runs = [run for run in recent_runs if run[1] == "running"]
    has_agents = status["led_by"] == "agents"
    plans = answers.summarize_plans(ws, events) if has_agents else []
    axes = {run: p["axis"] for p in plans for arm in p["arms"] for run in arm["runs"]}
    main_metric = plan["metric"] if plan else "eval/loss"
    for metric in (main_metric, "train/loss"):
        curves = {
            run: read_curve(ws, run, metric, axes.get(run, "step"))
            for run, _ in recent_runs
        }
        if any(len(points) > 1 for points in curves.values()):
            break  # otherwise no run has two evaluations yet
    loop = tries.describe_loop(ws, events)
    if loop and status["led_by"] == "verbs":
        loop = loop | {"apply": shlex.join(["jaxlab", "research", "apply", str(root)])}
    leaders = current.options.get("agent_models", {}).get("manager")
    pdf = root / "paper/paper.pdf"
    return status | {
        "model": leaders[-1] if leaders else current.options.get("model"),
        "plans": plans,
        "approvals": _list_approvals(ws, events, status["waits_for"]),
        "resume": shlex.join(["jaxlab", "research", "resume", str(root)]),
        "timeline": timeline.list_entries(events) if has_agents else [],
        "loop": loop,
        "plan": plan,
        "metric": metric,
        "said": messages.list_messages(current, events),
        "sessions": [
            {"agent": s.agent, "task": s.task, "status": s.status, "turns": s.turns}
            for s in current.sessions.values()
        ],
        "looks": [e.data for e in events if e.kind == "look"],
        "experiments": {
            run: {
                "status": state,
                "arm": run_starts.get(run, {}).get("arm", ""),
                "seed": run_starts.get(run, {}).get("seed", ""),
                "points": curves[run],
            }
            for run, state in recent_runs
        },
        "paper": pdf.stat().st_mtime if pdf.is_file() else None,
        "has_supplement": ws.exists("paper/supplement.pdf"),
        "outdated": stored_paper.list_later_changes(events),
    }


def _list_approvals(
    ws: Workspace, events: Sequence[Event], targets: Sequence[str]
) -> list[dict[str, str]]:
    """Returns the open requests; "sent" is a decision that the driver has not read."""
    if not targets:
        return []
    requests = {
        e.data["target"]: e.data for e in events if e.kind == "approval_request"
    }
    sent = {m.target: m.command for m in interventions.unread_messages(ws)}
    return [requests[target] | {"sent": sent.get(target, "")} for target in targets]


def read_curve(
    ws: Workspace, run: str, metric: str, axis: str = "step"
) -> list[list[int | float]]:
    """Returns a run's subsampled (step, value) points, skipping malformed lines."""
    points = []
    with contextlib.suppress(ToolError):
        for line in ws.read_text(f"runs/{run}/metrics.jsonl").splitlines():
            with contextlib.suppress(ValueError, TypeError, KeyError, RecursionError):
                row = json.loads(line)
                if math.isfinite(value := row[metric]):  # JSON has no NaN or infinity
                    x = len(points) + 1 if axis == "evaluation" else row[axis]
                    points.append([x, value])
    stride = max(len(points) // CURVE_POINTS, 1)
    return points[::stride]
