"""Runs each script of examples/ in a new folder or in the tour, and checks it."""

import json
import os
import re
import subprocess
import sys

import pytest

from tests.support import ROOT, forked

pytestmark = pytest.mark.slow

EXAMPLES = sorted((ROOT / "examples").glob("*.py"))


def run_script(*arguments, cwd):
    """Runs Python in `cwd`, and returns its output."""
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    result = forked.run(
        [sys.executable, *arguments],
        cwd=cwd,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert result.returncode == 0, result.stdout
    return result.stdout


@pytest.fixture
def run_example(tmp_path):
    """Returns a function that runs an example in `tmp_path` and returns its output."""
    return lambda name: run_script(ROOT / "examples" / f"{name}.py", cwd=tmp_path)


@pytest.fixture(scope="module")
def tour(tmp_path_factory):
    """Returns the folder of a tour, which has the output of three examples as logs."""
    cwd = tmp_path_factory.mktemp("tour")
    output = run_script(ROOT / "scripts/tour.py", "--steps=10", "--layers=1", cwd=cwd)
    (folder,) = cwd.glob("runs/tour/*")
    (folder / "tour.log").write_text(output)
    return folder


def parse_numbers(template, output):
    """Returns the numbers that `output` has in place of each {} in `template`."""
    match = re.search(r"(\S+)".join(map(re.escape, template.split("{}"))), output)
    assert match, output
    return [float(number) for number in match.groups()]


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_example_is_short_documented_and_tested(path):
    assert len(path.read_text().splitlines()) < 80
    assert f"python examples/{path.name}" in (ROOT / "docs/examples.md").read_text()
    assert any(name.startswith(f"test_{path.stem}_") for name in globals())


def test_noloco_flax_learns(run_example):
    before, after = parse_numbers("held-out loss: {} -> {}", run_example("noloco_flax"))
    assert after < before / 5


def test_overlap_mlp_rewrites_both_collectives_and_keeps_the_values(tour):
    output = (tour / "overlap_mlp.log").read_text()
    assert "2 of 2 collectives are overlapped" in output
    (error,) = parse_numbers("difference from the baseline: {}", output)
    assert error < 1e-5


def test_sharded_nnx_gossips_overlaps_and_finds_the_stall(run_example, tmp_path):
    output = run_example("sharded_nnx")
    # Gossip: a replica has learned from the features that only its partner saw.
    before, after = parse_numbers("loss on the other replica's data: {} -> {}", output)
    assert after < before / 10
    # Overlap: rings have added permutes to those of gossip.
    template = "permutes without and with rings: {} -> {}"
    baseline, overlapped = parse_numbers(template, output)
    assert overlapped > baseline == 1
    assert "OverlapSkipped" not in output
    # The monitor: it names the cause, finds no recompilation, and writes its files.
    assert re.search(r"warning: .* per step for data since step", output), output
    assert "compil" not in output
    assert list((tmp_path / "runs/examples/sharded_nnx").rglob("events.out.*"))


def test_monitor_alone_finds_the_input_stall(run_example):
    output = run_example("monitor_alone")
    assert re.search(r"warning: .* per step for data since step", output), output
    assert "input_stall" in output.splitlines()[-1]


def test_monitor_loop_names_the_hanging_rank_and_resumes(run_example, tmp_path):
    output = run_example("monitor_loop")
    log = tmp_path / "runs/examples/monitor_loop/health/events.jsonl"
    events = [json.loads(line) for line in log.read_text().splitlines()]
    faults = [event for event in events if event["event"] == "diagnosis"]
    # A warning comes first, and then the diagnosis with the stacks.
    assert {(f["kind"], *f["ranks"]) for f in faults} == {("noncomm_hang", 1)}, output
    assert sum(bool(f["lines"]) for f in faults) == 1, output
    assert re.search(r"rank 1: load_batch \(.*monitor_loop.py:", output), output
    progress = re.findall(r"step (\d+) on (\d) rank", output)
    assert progress == [("25", "2"), ("50", "2"), ("75", "2"), ("100", "2")]
    (loss,) = parse_numbers("step 100 on 2 rank(s): loss {}", output)
    assert loss < 0.01


def test_custom_model_learns(run_example):
    output = run_example("custom_model")
    first, held_out = parse_numbers("loss: {} -> {} (held out)", output)
    assert first > 5 and held_out < 2.6  # uniform over bytes: 5.55


def test_custom_gui_env_beats_a_random_policy(tour):
    output = (tour / "custom_gui_env.log").read_text()
    (policy,) = parse_numbers("held-out success, policy: {}", output)
    (random,) = parse_numbers("held-out success, random: {}", output)
    assert policy > 0.8 and random < 0.2


def test_study_own_program_ends_in_a_verified_paper(tour):
    output = (tour / "study_own_program.log").read_text()
    assert "fit+momentum=0.9_vs_fit+momentum=0.0: lower" in output
    assert "all recomputed values match" in output
    paper = tour / "runs/examples/study_own_program/study/paper/paper.pdf"
    assert paper.read_bytes().startswith(b"%PDF")


def test_tour_shows_the_five_methods(tour):
    output = (tour / "tour.log").read_text()
    gossip = parse_numbers("gpt_gossip: held-out loss {}, {} MB", output)
    parallel = parse_numbers("gpt_dp: held-out loss {}, {} MB", output)
    assert max(gossip[0], parallel[0]) < 5 and 10 * gossip[1] < parallel[1]
    assert parse_numbers("difference from the baseline: {}", output)[0] < 1e-5
    assert re.search(r"(?s)\[diagnosis\] CRASH rank 1.*restored.*\[done\]", output), (
        output
    )
    assert parse_numbers("held-out success, policy: {}", output)[0] > 0.8
    assert "all recomputed values match" in output
    (events,) = tour.glob("summary/**/events.out.*")
    assert events.read_bytes().count(b"tour/") == 5
