"""A seeded simulation of a study whose user intervenes at any moment.

The driver, inbox, journal, tools and runner are real. The model, the user, the workers
and the passing of time are simulated. Each start of a worker is checked against the
`Guide`, which knows only what the user has typed and what the model has received.
"""

import collections
import json
import random
import re
import time
from types import SimpleNamespace

from pydantic_ai.messages import ModelResponse, ToolCallPart

from jaxlab import research
from jaxlab.research import study
from jaxlab.research.experimentation import runner, worker
from jaxlab.research.manager import interventions
from jaxlab.research.manager.registry import builtin_registry
from jaxlab.research.manager.rule_model import parse_transcript
from jaxlab.research.types import PLAN_TOOLS

TURNS = 14
TOOLS = (*PLAN_TOOLS, "propose_plan", "amend_plan", "ask_user")
PROGRAM = """
command = "true {width} {seed}"
metric = "loss"
metrics = "output"
[fields]
width = 1
"""


class Crash(BaseException):
    """Ends the driver without any clean-up."""


class Violation(BaseException):
    """A broken guarantee; the driver would catch an `AssertionError` in a tool."""


class Guide:
    """The user's commands as docs/research_agents.md describes them, in quotations."""

    def __init__(self):
        self.decisions = {}
        self.unread = set()
        self.interrupted = self.paused = self.stopped = False

    def receive(self, command, text="", target=""):
        # "No run starts until the agent has read your message or interrupt"
        self.unread |= {text} - {""}
        match command:
            case "interrupt":
                self.interrupted = True
            case "pause":  # "until resume or stop"
                self.paused = True
            case "resume":
                self.paused = False
            case "stop":
                self.paused = False
                self.stopped = True
            case "approve" | "deny":  # "Your last decision on a plan holds"
                self.decisions[target] = command == "approve"

    def restart(self):
        """Receives `resume` for a study "once it has ended"."""
        self.receive("resume")
        self.stopped = False

    def list_objections(self, plan, autonomy):
        """Returns the reasons why no run of a plan may start now."""
        # "each plan waits before its first run"
        is_approved = self.decisions.get(f"plan-{plan}", autonomy == "full")
        rules = {
            "without approval": not is_approved,
            "before a message was read": self.unread,
            "after an interrupt": self.interrupted,
            "during a pause": self.paused,  # "none starts during a pause"
            "after stop": self.stopped,
        }
        return [reason for reason, applies in rules.items() if applies]


class Simulation:
    """One study; `script` replaces the random model, and `rate` scales the chaos."""

    def __init__(self, folder, monkeypatch, seed=0, script=None, rate=1.0):
        self.random = random.Random(seed)
        self.root = folder / "ws"
        self.config = folder / "fit.toml"
        self.config.write_text(PROGRAM)
        self.script = script
        self.rate = rate
        self.autonomy = self.random.choice(["full", "approve-plan", "approve-each"])
        self.decide = lambda request: self.random.random() < 0.7
        self.guide = Guide()
        self.is_checked = True
        self.is_over = False
        self.workers = {}
        self.started = []
        self.counts = collections.Counter()
        self.now = 0.0
        self.request = None
        self.parts = builtin_registry()
        self.parts.agents = {
            "manager": research.AgentSpec("manager", "", "", ("delegate", *TOOLS)),
            "helper": research.AgentSpec("helper", "", "", TOOLS),
        }
        self.parts.tools = {name: self.parts.tools[name] for name in TOOLS}
        self.common = {"parts": self.parts, "gates": lambda *_: [], "log_fn": str}
        self._install(monkeypatch)

    def _install(self, monkeypatch):
        make_executor, prepare_run = runner.make_executor, runner.prepare_run

        def select_executor(options):
            return make_executor(options) if "recorded" in options else self

        def prepare_slowly(*args):
            self.intervene(0.1)
            return prepare_run(*args)

        def start_in_replay(executor, folder):
            raise Violation("the replay started a run")

        clock = {"sleep": self.sleep, "monotonic": lambda: self.now}
        for module in runner, interventions:
            monkeypatch.setattr(module, "time", SimpleNamespace(**vars(time) | clock))
        monkeypatch.setattr(runner, "make_executor", select_executor)
        monkeypatch.setattr(runner, "prepare_run", prepare_slowly)
        monkeypatch.setattr(runner.LocalExecutor, "start", start_in_replay)
        monkeypatch.setattr(study, "make_policy", lambda rules: self.respond)

    def run(self):
        """Runs and resumes the study until it ends, and returns its outcome."""
        settings = research.Settings(autonomy=self.autonomy, patience=1e9)
        arguments = self.common | {"settings": settings, "fsync": self.observe}
        options = {"configs": [str(self.config)], "parallel": self.random.randint(1, 2)}
        self.is_over = False
        while True:
            try:
                if self.root.exists():
                    self.guide.restart()
                    outcome = research.resume(self.root, **arguments)
                else:
                    outcome = research.run("?", self.root, options=options, **arguments)
            except Crash:
                self.counts["crash"] += 1
            else:
                if outcome.status != "stopped" or self.random.random() < 0.1:
                    self.is_over = True
                    return outcome
            self.intervene(0.5)

    def replay(self):
        return research.replay(self.root, self.root.with_name("replay"), **self.common)

    # The user.

    def send(self, command, target="", with_text=False):
        self.counts[command] += 1
        text = f"remark {self.counts.total()}." if with_text else ""
        research.say(self.root, text, command=command, target=target)
        self.guide.receive(command, text, target)
        self.is_checked = False

    def intervene(self, probability):
        if self.is_over or self.random.random() >= probability * self.rate:
            return
        command = self.random.choice(["say", "interrupt", "pause", "stop", "deny"])
        with_text = command == "say" or self.random.random() < 0.3
        if command != "deny":
            self.send(command, with_text=with_text)
        elif self.guide.decisions:
            self.send("deny", [*self.guide.decisions][-1], with_text)

    def sleep(self, seconds):
        self.now += seconds
        self.check_status()
        self.intervene(0.04)
        if self.guide.paused and self.random.random() < 0.2:
            self.send("resume")
        if request := self.request:
            self.request = None
            self.send("approve" if self.decide(request) else "deny", request["target"])
            self.intervene(0.2)

    def check_status(self):
        """Compares `status` with the guide, once the study has read all commands."""
        if self.is_over or self.is_checked or any(self.root.glob("inbox/new/*")):
            return
        self.is_checked = True
        state = research.status(self.root)["state"]
        if (state == "paused") != self.guide.paused:
            raise Violation(f"the study is {state}, against the user's last command")

    def observe(self, handle):
        """Lets the user act, or the driver crash, after a journaled event."""
        lines = (self.root / "journal.jsonl").read_bytes().splitlines()
        self.event = json.loads(lines[-1])
        kind = self.event["kind"]
        if kind == "approval_request":
            self.request = self.event["data"]
        if kind == "request":
            self.guide.interrupted = False
        if kind != "run_start":  # with this event, the run counts as started
            self.intervene(0.03)
        if self.random.random() < 0.02 * self.rate:
            raise Crash

    # The model.

    async def respond(self, messages, info):
        view = parse_transcript(messages, [])
        self.guide.unread -= set(re.findall(r"remark \d+\.", repr(view.said)))
        self.counts["turn"] += 1
        calls = [("finish", {"summary": "Done."})]
        if self.script:
            calls = self.script.pop(0)
        elif self.script is None and self.counts["turn"] <= TURNS:
            calls = [self.draw_call(view) for _ in range(self.random.randint(1, 3))]
        self.intervene(0.1)
        return ModelResponse([ToolCallPart(*call) for call in calls])

    def propose(self, width):
        arm = {"name": "a", "config": str(self.config), "overrides": {"width": width}}
        plan = {"metric": "loss", "direction": "lower", "stage": "pilot"}
        return "propose_plan", plan | {"arms": [arm], "seeds": [1, 2, 3]}

    def draw_call(self, view):
        width = self.random.randint(2, 9)
        plans = len([*self.root.glob("plans/*.json")])
        calls = [self.propose(width), ("open", {"config": str(self.config)})]
        if plans:
            plan = {"plan": self.random.randint(max(plans - 2, 1), plans)}
            cosmetic = {"why": "Again.", "changes": {"limits": {"wall": 100.0 + width}}}
            calls += [("run_plan", plan)] * 3
            calls += [("try", {"idea": "Wider.", "settings": {"width": width}})] * 2
            calls += [("amend_plan", plan | cosmetic), ("confirm", {"seeds": 2})]
            calls.append(("ask_user", {"question": "Wider?"}))
            if view.agent == "manager":
                calls.append(("delegate", {"agent": "helper", "task": "Help."}))
            else:
                calls.append(("finish", {"summary": "Helped."}))
        return self.random.choice(calls)

    # The workers, as a `runner.Executor`.

    def start(self, folder):
        number = self.event["data"]["plan"]
        plan = (self.root / f"plans/{number}.json").read_text()
        if folder.name not in plan:
            raise Violation(f"a run started that plan {number} does not have")
        for fault in self.guide.list_objections(number, self.autonomy):
            raise Violation(f"a run of plan {number} started {fault}")
        self.started.append(number)
        self.workers[folder] = self.now + self.random.uniform(0, 0.2)

    def running(self, folder):
        if folder in self.workers and self.workers[folder] <= self.now:
            del self.workers[folder]
            spec = json.loads((folder / "spec.json").read_text())
            loss = 1 / spec["config"]["width"] + self.random.random() / 100
            row = json.dumps({"step": 1, "loss": loss})
            (folder / "metrics.jsonl").write_text(row + "\n")
            worker.write_result(folder, spec, time.time(), "done", "", 0, 0, 0.0)
        return folder in self.workers

    def end(self, folder):
        self.workers.pop(folder, None)
