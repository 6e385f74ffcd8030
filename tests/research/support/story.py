"""Random study scenarios, and an independent check of their papers.

A seed determines a scenario: a user who adds and drops arms, stops, resumes and asks
again, or a model that plans, runs and amends. Runs finish at once in this process, so
hundreds of scenarios are affordable.

`audit_paper` reads only the PDF, the journal and the plan and run files. It uses no
jaxlab code, so it cannot share a bug with it.
"""

import contextlib
import dataclasses
import io
import json
import os
import random
import re
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

from jaxlab.research import study
from jaxlab.research.experimentation import arms, preregistration, runner, worker
from jaxlab.research.literature import library
from jaxlab.research.manager.driver import Settings, StudyOutcome
from jaxlab.research.manager.registry import builtin_registry
from jaxlab.research.review import checks
from jaxlab.research.review.checks import GATES
from jaxlab.research.types import Budget, ToolError
from jaxlab.research.writeup import build_pdf, facts, templates
from tests.research.support import fake_trainer
from tests.research.support.study import TRAINER, write_config
from tests.research.support.study import study as small_study

LEVELS = {"a": 2.0, "b": 1.97, "c": 1.9, "d": 2.0}
"""Each config's mean loss; d equals a except for its noise."""
REAL_RUN = subprocess.run


class InlineExecutor:
    """An executor that runs the fake trainer in this process."""

    def start(self, folder):
        """Runs the trainer and records its result as the worker would."""
        spec, code = json.loads((folder / "spec.json").read_text()), 0
        output = io.StringIO()
        with contextlib.redirect_stdout(output):
            try:
                fake_trainer.main([str(folder / "run.json"), "--out", str(folder)])
            except SystemExit as error:
                code = 1
                print(error)
        (folder / "stdout.log").write_text(output.getvalue())
        status, reason = worker.classify_exit(folder, spec, code)
        worker.write_result(folder, spec, time.time() - 1, status, reason, code, 0, 1.0)

    def running(self, folder):
        """Returns False: runs finish in `start`."""
        return False

    def end(self, folder):
        """Does nothing."""


def inline_dry_run(command, *rest, **options):
    """Replaces `subprocess.run`, doing the trainer's dry runs in this process."""
    if "--dry-run" not in command:
        return REAL_RUN(command, *rest, **options)
    output, code, error = io.StringIO(), 0, ""
    with contextlib.redirect_stdout(output):
        try:
            fake_trainer.main([str(word) for word in command[3:]])
        except SystemExit as stop:
            code, error = 1, str(stop)
    return subprocess.CompletedProcess(command, code, output.getvalue(), error)


@contextlib.contextmanager
def inline_runs():
    """Makes runs and dry runs happen without subprocesses.

    A replay keeps its own executor: a repeated run would report another duration.
    """
    make_executor = runner.make_executor

    def select_executor(options):
        return make_executor(options) if "recorded" in options else InlineExecutor()

    with (
        mock.patch.object(runner, "make_executor", select_executor),
        mock.patch.object(arms.subprocess, "run", inline_dry_run),
        mock.patch.object(runner, "POLL_SECONDS", 0.0),
    ):
        yield


@contextlib.contextmanager
def in_process():
    """Adds a settable code hash to `inline_runs`, and keeps only `HISTORY_GATES`."""
    with (
        inline_runs(),
        mock.patch.object(arms, "code_fingerprint", lambda _: os.environ["XLA_TRUTH"]),
        mock.patch.dict(os.environ, {"XLA_TRUTH": "as it was"}),
        mock.patch.object(checks, "GATES", {g: GATES[g] for g in HISTORY_GATES}),
    ):
        yield


def write_configs(folder, rng):
    """Writes the configs; config c sometimes diverges or crashes."""
    faults = rng.choice([{}, {}, {}, {"diverge": 5}, {"crash": 1}])
    paths = {}
    for name, level in LEVELS.items():
        more = faults if name == "c" else {}
        fields = {"level": level, "salt": name, "batch": 8, "length": 4}
        paths[name] = write_config(folder, name, **fields | more)
    return paths


USER_REQUESTS = (
    "also try level=1.7",
    "also try level=1.99",
    "also compare c",
    "also compare d",
    "drop a",
    "drop b",
    "drop c",
    "drop level=1.7",
    "what do you think of it?",
)
QUESTIONS = (
    "does b beat a?",
    "compare d and b and a",
    "does d match a within 0.05?",
    "does b with batch=4 beat a at equal tokens?",
    "does b beat a at equal tokens?",
    "sweep level over 1.8, 1.9, 2.0 of a",
)


def user_scenario(folder, seed):
    """Runs a rule-based study with a user who intervenes at random times."""
    rng = random.Random(seed)
    paths = write_configs(folder, rng)
    question = rng.choice(QUESTIONS)
    moments = sorted(rng.sample(range(40, 400), rng.randint(1, 5)))
    acts = [rng.choice([*USER_REQUESTS, "pause", "stop", "code"]) for _ in moments]
    ws, written, performed = folder / "ws", [0], []

    def fsync(_):
        written[0] += 1
        while moments and written[0] >= moments[0]:
            moments.pop(0)
            act = acts.pop(0)
            performed.append(act)
            if act == "code":
                os.environ["XLA_TRUTH"] = str(written[0])  # changes the code hash
            elif act == "pause":
                study.say(ws, "", command="pause")
                study.say(ws, "", command="resume")
            else:
                study.say(ws, act, command="stop" if act == "stop" else "say")
            time.sleep(0.11)  # the driver polls ten times a second

    options = {"trainer": str(TRAINER), "parallel": 2, "configs": list(paths.values())}
    options |= {
        "seeds": rng.choice([4, 6, 8]),
        "min_effect": rng.choice([None, 0.02]),
    }
    options = {name: value for name, value in options.items() if value is not None}
    runs = rng.choice([200, 200, 200, 14])
    kwargs = {
        "log_fn": lambda line: None,
        "fsync": fsync,
        "parts": registry_without_figures(),
    }
    settings = Settings(Budget(runs=runs))
    ending = study.run(question, ws, options=options, settings=settings, **kwargs)
    for _ in range(4):
        if ending.code == 0 and not acts:
            break
        if rng.random() < 0.3:
            study.say(ws, rng.choice(USER_REQUESTS))
        ending = study.resume(ws, settings=Settings(Budget(runs=200)), **kwargs)
    if ending.code == 0 and rng.random() < 0.3:
        again = rng.choice([question, "is b any better than a?"])
        ws = folder / "again"
        past = (str(folder / "ws"),)
        kwargs.pop("fsync")
        ending = study.run(again, ws, options=options, past=past, **kwargs)
    return ws, ending, [question, *performed]


def model_scenario(folder, seed):
    """Runs a study by calling tools in a random order, as a model might."""
    rng = random.Random(seed)
    paths = write_configs(folder, rng)
    question = rng.choice(
        ["Which is best, and does it still win with more steps?", *QUESTIONS[:3]]
        + ["Which is best at equal tokens?"]
    )
    script, ws = [rng.choice(MOVES) for _ in range(rng.randint(3, 9))], folder / "ws"
    script.insert(0, "plan")
    with small_study(ws, question, configs=list(paths.values())) as context:
        for move in script:
            _call(context, *_tool_call(move, _active_plans(ws), paths, rng))
        while not any(plan["comparisons"] for plan in _active_plans(ws).values()):
            _call(context, *_tool_call("plan", _active_plans(ws), paths, rng))
        for n in _active_plans(ws):
            runner.run_plan(context, plan=n)
        findings = _write_paper(context)
    return (
        ws,
        StudyOutcome(4 if findings else 0, "gates", findings),
        [question, *script],
    )


MOVES = ("plan", "plan", "again", "pilot", "run", "run", "status", "arm", "drop")
MOVES += ("setting", "effect", "seeds", "look", "alpha")


def _active_plans(ws):
    known = {int(p.stem): json.loads(p.read_text()) for p in ws.glob("plans/*.json")}
    replaced = {plan["amends"] for plan in known.values()}
    return {n: plan for n, plan in sorted(known.items()) if n not in replaced}


def _call(context, tool, args):
    """Calls a tool and ignores its rejection."""
    with contextlib.suppress(ToolError):
        return tool.fn(context, **args)


def _write_paper(context):
    """Drafts and compiles the paper; returns the findings of `HISTORY_GATES`."""
    facts.compute_facts(context)
    for name in templates.CITATION_QUERIES:
        library.cite(context, query=name)
    for name in templates.SECTIONS:
        build_pdf.draft_section(context, section=name, place=True)
    build_pdf.compile_paper(context)
    ws, events = context.workspace, context.events()
    return "; ".join(
        f for g in HISTORY_GATES for f in checks.run_gate(g, ws, events).findings
    )


HISTORY_GATES = ("G1", "G2", "G6", "G8", "G9")
"""The gates that a study's history can fail; the others check numbers."""


def _tool_call(move, active, paths, rng):
    """Returns the tool and arguments for a move."""
    n = rng.choice([*active]) if active else 0
    old = active.get(n)
    if move in ("plan", "pilot") or (move == "again" and old is not None):
        return preregistration.propose_plan, _plan(move, old, paths, rng)
    if move == "status" or old is None:
        return runner.run_status, {}
    if move == "run":
        return runner.run_plan, {"plan": n}
    arms_, tests = old["arms"], old["comparisons"]
    if move == "arm":
        name = rng.choice([*paths])
        if name not in old["resolved"]:
            arms_ = [*arms_, {"name": name, "config": paths[name], "overrides": {}}]
            tests = [*tests, *([_versus(name, arms_[0]["name"])] if tests else [])]
        changes = {"arms": arms_, "comparisons": tests}
    elif move == "drop":
        dropped = arms_[-1]["name"]
        tests = [c for c in tests if dropped not in c["weights"]]
        changes = {"arms": arms_[:-1], "comparisons": tests}
    elif move == "setting":
        new = {"level": rng.choice([1.8, 2.0, 2.2])}
        arms_ = [*arms_[:-1], arms_[-1] | {"overrides": arms_[-1]["overrides"] | new}]
        changes = {"arms": arms_}
    elif move == "effect":
        changes = {"min_effect": rng.choice([0.001, 0.5])}
    elif move == "seeds":
        more = [*old["seeds"], max(old["seeds"]) + 1, max(old["seeds"]) + 2]
        changes = {"seeds": more, "looks": [*old["looks"], len(more)]}
    elif move == "look":
        fewer = max(2, len(old["seeds"]) - 1)
        changes = {"seeds": old["seeds"][:fewer], "looks": [fewer]}
    else:
        changes = {"alpha": 0.01}
    why = rng.choice(["the first runs looked odd", "somebody asked for it"])
    return preregistration.amend_plan, {
        "plan": n,
        "why": f"{why} ({move})",
        "changes": changes,
    }


def _versus(a, b):
    return {"name": f"{a}_vs_{b}", "weights": {a: 1.0, b: -1.0}, "scale": "linear"}


def _plan(move, old, paths, rng):
    names = rng.sample([*paths], rng.choice([2, 2, 3]))
    chosen = [{"name": n, "config": paths[n], "overrides": {}} for n in names]
    if move == "again" and old is not None:
        names, chosen = [a["name"] for a in old["arms"]], old["arms"]
    first = rng.choice([1, 1, 20, 40])
    seeds = list(range(first, first + rng.choice([3, 5, 6])))
    plan = {"metric": "eval/loss", "direction": "lower", "arms": chosen, "seeds": seeds}
    if move == "pilot":
        return plan | {"stage": "pilot"}
    plan["comparisons"] = [_versus(name, names[0]) for name in names[1:]]
    plan["looks"] = rng.choice([[len(seeds)], [3, len(seeds)]])
    if plan["looks"][0] == plan["looks"][-1]:
        plan["looks"] = [len(seeds)]
    return plan | {"min_effect": rng.choice([0.0, 0.05])}


def registry_without_figures():
    """Returns the built-in registry with figure drawing disabled."""
    registry = builtin_registry()
    original = registry.tools["make_figures"]

    def none(context, plan: int | None = None) -> dict:
        return {"figures": []}

    registry.tool(dataclasses.replace(original, fn=none))
    return registry


def audit_paper(ws):
    """Returns one line for each misleading statement or omission in the paper."""
    events = [json.loads(x) for x in (ws / "journal.jsonl").read_text().splitlines()]
    plans = _read_plans(ws)
    text = read_publication(ws)
    return [
        *_audit_runs(ws, events, plans, text),
        *_audit_plans(events, plans, text),
        *_audit_claims(ws, events, plans, text),
        *_audit_budgets(ws, events, plans, text),
    ]


def _read_plans(ws):
    plans = {int(p.stem): json.loads(p.read_text()) for p in ws.glob("plans/*.json")}
    return dict(sorted(plans.items()))


def read_publication(ws):
    """Returns the text of a study's paper, and then that of its supplement."""
    return " ".join(pdf_text(ws / f"paper/{x}.pdf") for x in ("paper", "supplement"))


def pdf_text(path):
    """Returns a PDF's text with normalized whitespace."""
    import pypdfium2

    pages = pypdfium2.PdfDocument(path)
    text = " ".join(page.get_textpage().get_text_bounded() for page in pages)
    return " ".join(text.replace("\ufffe", "").replace("−", "-").split())


def contains(text, phrase):
    """Returns whether `text` contains `phrase`, ignoring whitespace."""
    return "".join(str(phrase).split()) in "".join(text.split())


def _finished_runs(ws):
    return {p.parent.name for p in ws.glob("runs/*/result.json")}


def _audit_runs(ws, events, plans, text):
    """Checks that the paper counts every finished run."""
    planned = {r for p in plans.values() for row in p["runs"].values() for r in row}
    finished = _finished_runs(ws) & planned
    match = re.search(r"In all,? (\d+) runs", text)
    if not match or int(match[1]) != len(finished):
        yield f"{len(finished)} runs ended, and it says {match and match[0]!r}"
    replaced = {p["amends"] for p in plans.values()}
    active = [p["runs"].values() for n, p in plans.items() if n not in replaced]
    kept = {run for rows in active for row in rows for run in row}
    if finished - kept and "No run is left out" in text:
        yield f"it says that no run is left out, and {len(finished - kept)} are"
    started = {e["data"]["run"] for e in events if e["kind"] == "run_start"}
    if "of the arms tried" in text and finished - kept:
        yield "an arm is called the best of those tried, and some are not shown"
    if started - planned:
        yield f"{len(started - planned)} runs were begun that no plan has"


def _audit_plans(events, plans, text):
    """Checks that arms, amendments and prior knowledge are disclosed."""
    replaced = {p["amends"] for p in plans.values()}
    at = {e["data"]["n"]: e["i"] for e in events if e["kind"] in ("plan", "amendment")}
    ends = [(e["i"], e["data"]["run"]) for e in events if e["kind"] == "run_end"]
    ends += [(-1, r["id"]) for r in events[0]["data"]["options"].get("taken_over", ())]
    so_far = set()
    for n, plan in plans.items():
        for arm in plan["arms"]:
            if not contains(text, arm["name"]):
                yield f"the arm {arm['name']} of plan {n} is not named"
            for name, value in arm["overrides"].items():
                if not contains(
                    text, f"{value:.4g}" if isinstance(value, float) else value
                ):
                    yield f"{name}={value} of {arm['name']} in plan {n} is not told"
        if plan["amends"] is not None and not contains(text, plan["why"]):
            yield f"why plan {n} amends another is not told"
        plan_runs = {run for row in plan["runs"].values() for run in row}
        so_far |= plan_runs
        known = {run for i, run in ends if i < at[n]} & so_far
        earlier = any(m < n and p["comparisons"] for m, p in plans.items())
        if not plan["comparisons"] or n in replaced:
            continue
        own = len(known & plan_runs)
        pattern = (
            rf"\b(when {own} of them had|{own} of those runs are still|"
            rf"takes over {own} of those runs)\b"
        )
        if own and not re.search(pattern, text):
            yield f"plan {n} was made when {own} of its runs had ended: not told"
        if earlier and known and not re.search(rf"\bwhen {len(known)} runs\b", text):
            yield f"plan {n} was made when {len(known)} runs had ended: not told"
    for past in events[0]["data"]["options"].get("past", ()):
        if not contains(text, past["question"]) or "earlier study" not in text:
            yield "an earlier study asked this, which is not told"


NUMBER = r"([-+]?(?:\d+(?:\.\d+)?(?:e[-+]\d+)?|inf))"
CLAIM = re.compile(
    rf"mean difference {NUMBER} \( ?{NUMBER} ?% CI {NUMBER} to {NUMBER}; (\d+) "
    r"paired seeds; adjusted p (?:= )?(<?\d\.\d+)"
)


def _audit_claims(ws, events, plans, text):
    """Checks that verdicts, intervals and data agree, also those that are quoted."""
    past = [Path(x["study"]) for x in events[0]["data"]["options"].get("past", ())]
    n_claims = 0
    for match in CLAIM.finditer(text):
        before = text[: match.start()].rpartition(". ")[2]
        is_quoted = "That study found" in before
        n_claims += not is_quoted
        sources = [(x, _read_plans(x)) for x in past] if is_quoted else [(ws, plans)]
        mean, _, low, high = (float(match[i]) for i in range(1, 5))
        excludes_zero = low > 0 or high < 0
        p = float(match[6].strip("<"))
        if re.search(r"has a (higher|lower)", before):
            up = "has a higher" in before
            if not excludes_zero or (mean > 0) != up or p > 0.05:
                yield f"{before}{match[0]}: the numbers say otherwise"
            if ("worse" in before) != up:
                yield f"{before}: better and worse are mixed up"
        elif "equivalent" in before:
            margin = re.search(rf"within {NUMBER}", before)
            if not margin or max(abs(low), abs(high)) > float(margin[1]) * 1.01:
                yield f"{before}{match[0]}: not within the margin"
        elif excludes_zero:
            yield f"{before}{match[0]}: the interval says otherwise"
        if int(match[5]) < 2:
            yield f"{before}{match[0]}: a verdict without data"
        elif not any(_mean_occurs(*x, mean, int(match[5])) for x in sources):
            yield f"{before}{match[0]}: no runs give this mean"
    replaced = {p["amends"] for p in plans.values()}
    if not (n_claims or "cannot be compared" in text) and any(
        p["comparisons"] for n, p in plans.items() if n not in replaced
    ):
        yield "it says nothing of what was found"


def _mean_occurs(ws, plans, mean, pairs):
    """Returns whether some comparison's runs have this mean difference."""
    for plan in plans.values():
        for c in plan["comparisons"]:
            if c["scale"] == "log":
                return True
            rows = []
            for i in range(len(plan["seeds"])):
                losses = [_loss(ws, plan["runs"][arm][i]) for arm in c["weights"]]
                if None not in losses:
                    weights = c["weights"].values()
                    rows.append(
                        sum(w * x for w, x in zip(weights, losses, strict=True))
                    )
            if len(rows) >= pairs:
                actual = sum(rows[:pairs]) / pairs
                if abs(actual - mean) <= 0.006 * abs(actual) + 1e-9:
                    return True
    return False


def _loss(ws, run):
    path = ws / "runs" / run / "metrics.jsonl"
    if run not in _finished_runs(ws):
        return None
    if json.loads((path.parent / "result.json").read_text())["status"] != "done":
        return None
    value = json.loads(path.read_text().splitlines()[-1])["eval/loss"]
    return None if value == "NaN" else value


def _audit_budgets(ws, events, plans, text):
    """Checks that arms compared at equal tokens trained on equally many."""
    if "equal tokens" not in events[0]["data"]["question"]:
        return
    replaced = {p["amends"] for p in plans.values()}
    for n, plan in plans.items():
        if n in replaced or not plan["comparisons"]:
            continue
        token_counts = set()
        for arm, runs in plan["runs"].items():
            for run in runs:
                if _loss(ws, run) is not None:
                    rows = (
                        (ws / "runs" / run / "metrics.jsonl").read_text().splitlines()
                    )
                    config = plan["resolved"][arm]["config"]
                    size = config.get("batch", 1) * config.get("length", 1)
                    token_counts.add(json.loads(rows[-1])["step"] * size)
        if len(token_counts) > 1:
            yield f"plan {n} compares arms of {sorted(token_counts)} tokens as equal"
        if token_counts and not re.search(r"Measured tokens", text):
            yield "the tokens that were measured are not told"


def run_scenario(kind, seed, folder):
    """Runs a scenario; returns (exit code, reason, actions, audit findings)."""
    with in_process():
        scenario = user_scenario if kind == "person" else model_scenario
        ws, ending, actions = scenario(folder, seed)
    if ending.code != 0:
        return ending.code, ending.why, actions, []
    return 0, "", actions, audit_paper(ws)


if __name__ == "__main__":
    import tempfile

    kind, first, last = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    for seed in range(first, last):
        with tempfile.TemporaryDirectory() as name:
            start = time.monotonic()
            code, why, way, found = run_scenario(kind, seed, Path(name))
            took = round(time.monotonic() - start, 1)
        print(json.dumps([kind, seed, took, code, why[:300], way, found]), flush=True)
