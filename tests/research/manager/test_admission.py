"""Nothing runs that the user denied or interrupted, and such a study replays."""

import pytest

from jaxlab import research
from jaxlab.commands.research import main
from jaxlab.errors import UserError
from jaxlab.research.review.checks import check_looks
from jaxlab.research.statistics import history
from jaxlab.research.storage.workspace import open_workspace
from tests.research.support.control import Simulation
from tests.research.support.runs import QUESTION, events_of, make_options


def list_events(folder, *kinds):
    return [e.data for e in events_of(folder) if e.kind in kinds]


def run_plan(number):
    return "run_plan", {"plan": number}


@pytest.fixture
def scripted(tmp_path, monkeypatch):
    simulation = Simulation(tmp_path, monkeypatch, script=[], rate=0.0)
    simulation.autonomy = "approve-plan"
    simulation.decide = lambda request: True
    return simulation


@pytest.mark.seeds(2, 4, 5, quick=1)
def test_no_run_starts_against_the_users_commands(tmp_path, monkeypatch, seed):
    simulation = Simulation(tmp_path, monkeypatch, seed)
    outcome = simulation.run()
    assert simulation.replay() == outcome
    kinds = "tool_end", "plan", "amendment", "try", "confirm"
    recorded = list_events(simulation.root, *kinds)
    assert list_events(tmp_path / "replay", *kinds) == recorded
    assert 'File "' not in str(recorded)  # the traceback of a tool's bug


@pytest.mark.slow
@pytest.mark.parametrize("seed", [88, 96])
def test_replay_after_a_crash_or_a_stop_within_a_call(tmp_path, monkeypatch, seed):
    test_no_run_starts_against_the_users_commands(tmp_path, monkeypatch, seed)


@pytest.mark.slow
@pytest.mark.parametrize("autonomy", ["approve-plan", "approve-each"])
def test_an_approval_names_one_plan_and_shows_it(scripted, autonomy):
    scripted.autonomy = autonomy
    scripted.decide = lambda request: request["target"] != "plan-2"
    scripted.script = [
        [scripted.propose(2), scripted.propose(64)],
        [run_plan(1), run_plan(2), run_plan(2)],
        [("open", {"config": str(scripted.config)})],
        [("try", {"idea": "Wider.", "settings": {"width": 5}})],
    ]
    assert scripted.run().code == 0
    assert scripted.started == [1, 1, 1, 3, 4]
    requests = list_events(scripted.root, "approval_request")
    shown = {request["target"]: request.get("shown") for request in requests}
    assert len(shown) == len(requests)
    assert "with width=64\nseeds: 1, 2, 3\ncost: 3 runs, about" in shown["plan-2"]
    assert "width=5" in shown["plan-4"] and "cost: 1 run," in shown["plan-4"]
    with pytest.raises(UserError, match="no approval of 'plan-9'; it waits for none"):
        main(["approve", str(scripted.root), "plan-9"])


@pytest.mark.parametrize("command", ["interrupt", "say"])
def test_only_resume_ends_a_pause(scripted, command):
    def pause_and_approve(request):
        scripted.send("pause")
        scripted.send(command, with_text=command == "say")
        return True

    scripted.decide = pause_and_approve
    scripted.script = [[scripted.propose(2), run_plan(1)], [run_plan(1)]]
    assert scripted.run().code == 0
    assert scripted.started == [1, 1, 1] and scripted.counts["resume"] == 1


def test_resume_ends_a_pause_that_an_ended_study_has_not_read(scripted):
    scripted.run()
    scripted.send("pause")
    scripted.send("say", with_text=True)
    scripted.script = [[scripted.propose(2), run_plan(1)]]
    assert scripted.run().code == 0 and scripted.started == [1, 1, 1]


def test_a_denial_outlasts_an_approval_an_amendment_and_full_autonomy(scripted):
    def approve_and_deny(request):
        scripted.send("approve", request["target"])
        return False

    scripted.decide = approve_and_deny
    scripted.script = [[scripted.propose(2), run_plan(1)]]
    scripted.run()
    amendment = {"plan": 1, "why": "Again.", "changes": {"limits": {"wall": 99.0}}}
    scripted.script = [[run_plan(1), ("amend_plan", amendment), run_plan(2)]]
    scripted.autonomy = "full"
    scripted.send("say", with_text=True)
    assert scripted.run().code == 0 and not scripted.started
    request = list_events(scripted.root, "approval_request")[-1]
    assert "runs of plan 1, which you denied" in request["shown"]


def test_a_question_is_open_until_the_next_message(scripted, capsys):
    scripted.autonomy = "approve-each"
    scripted.script = [[("ask_user", {"question": "Which data?"})] * 2]
    assert scripted.run().code == 0 and not scripted.guide.decisions
    status = research.status(scripted.root)
    assert status["questions"] == [{"agent": "manager", "text": "Which data?"}]
    assert "manager asks: Which data?" in status["last"]
    main(["status", str(scripted.root)])
    assert "(answer with `message`): Which data?" in capsys.readouterr().out
    scripted.send("say", with_text=True)
    scripted.run()
    assert not research.status(scripted.root)["questions"] and not scripted.guide.unread


@pytest.mark.slow
def test_a_denied_test_blocks_neither_a_smaller_one_nor_the_gates(scripted):
    scripted.decide = lambda request: "cost: 40 runs" not in request["shown"]
    scripted.script = [
        [("open", {"config": str(scripted.config)})],
        [("try", {"idea": "Wider.", "settings": {"width": 5}})],
        [("confirm", {"seeds": 20}), ("confirm", {"seeds": 3})],
    ]
    scripted.run()
    assert (
        scripted.guide.decisions["plan-4"] is False and scripted.started.count(5) == 6
    )
    ws = open_workspace(scripted.root)
    plan = ws.read_json("plans/4.json")
    assert not [*check_looks(ws, events_of(ws.root), plan, 4)]


def test_a_run_of_an_abandoned_plan_ends_in_the_journal(scripted, monkeypatch):
    start, respond = scripted.start, scripted.respond

    def start_and_send(folder):
        start(folder)
        scripted.send("say", with_text=True)

    async def respond_after_the_run(*request):
        scripted.now += 1
        assert not any(map(scripted.running, [*scripted.workers]))
        return await respond(*request)

    monkeypatch.setattr(scripted, "start", start_and_send)
    monkeypatch.setattr(scripted, "respond", respond_after_the_run)
    scripted.script = [[scripted.propose(2), run_plan(1), run_plan(1)]]
    assert scripted.run() == scripted.replay()
    for name in "ws", "replay":
        assert research.status(scripted.root.with_name(name))["runs"] == {"done": 1}


@pytest.mark.slow
@pytest.mark.usefixtures("inline_runs")
def test_rules_write_a_paper_without_the_denied_plan(tmp_path):
    folder = tmp_path / "ws"
    settings = research.Settings(autonomy="approve-plan", patience=0.0)
    options = make_options(tmp_path) | {"pilot": 2}
    outcome = research.run(QUESTION, folder, options=options, settings=settings)
    for command, target in ("approve", "plan-1"), ("deny", "plan-2"):
        assert outcome.code == 5 and research.status(folder)["waits_for"] == [target]
        research.say(folder, "", command=command, target=target)
        outcome = research.resume(folder)
    assert outcome.code == 0, outcome
    assert research.status(folder)["runs"] == {"done": 4}
    assert research.replay(folder, tmp_path / "replay").code == 0


def test_a_denied_amendment_does_not_replace_a_finished_plan(scripted):
    scripted.decide = lambda request: request["target"] != "plan-2"
    amendment = {"plan": 1, "why": "More.", "changes": {"seeds": [1, 2, 3, 4]}}
    scripted.script = [
        [scripted.propose(2), run_plan(1)],
        [("amend_plan", amendment), run_plan(2)],
    ]
    assert scripted.run().code == 0
    plans = history.load_plans(open_workspace(scripted.root))
    assert plans[2]["amends"] == 1 and history.amendment_of(plans, 1) is None
