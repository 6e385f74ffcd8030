"""Tests of evaluation: intervals, baselines, crashes and Farama's environments."""

import contextlib
import hashlib
import json
import math
import subprocess
import sys
from random import Random

import jax
import numpy as np
import pytest
from gymnasium.utils.env_checker import check_env
from hypothesis import given
from hypothesis import strategies as st

from jaxlab import config
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.algorithm.intervals import wilson_interval
from jaxlab.rl.config import Envs, RLRun
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.envs.api import KEYS, Action, Crash, Kind
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.envs.web.adapters import BrowserGymEnv, FaramaEnv, browsergym_action
from jaxlab.rl.envs.web.miniwob import MiniWoBEnv
from jaxlab.rl.evaluation import evaluate
from jaxlab.rl.evaluation import report as reports
from jaxlab.rl.evaluation.evaluate import format_table
from jaxlab.rl.evaluation.report import Episode, summarize
from jaxlab.rl.rollout_service.weight_store import save_weights
from tests.rl.support.requirements import selenium_skip_reason
from tests.support import ROOT

TIMEOUT_S = 60.0


needs_selenium = pytest.mark.skipif(
    bool(selenium_skip_reason()), reason=selenium_skip_reason()
)


# ---------------------------------------------------------------- intervals


@given(st.integers(1, 500).flatmap(lambda n: st.tuples(st.integers(0, n), st.just(n))))
def test_wilson_bounds_satisfy_defining_equation(case):
    """The bounds are the p with |rate - p| = z sqrt(p (1 - p) / n)."""
    solved, trials = case
    rate = solved / trials
    low, high = wilson_interval(solved, trials)
    assert 0 <= low <= rate + 1e-9 and rate - 1e-9 <= high <= 1
    for bound in (low, high):
        if 1e-6 < bound < 1 - 1e-6:
            distance = 1.96 * math.sqrt(bound * (1 - bound) / trials)
            assert abs(rate - bound) == pytest.approx(distance, rel=1e-6, abs=1e-9)


def test_wilson_known_values():
    assert wilson_interval(0, 0) == (0.0, 1.0)
    assert np.allclose(wilson_interval(190, 200), (0.9104, 0.9726), atol=1e-4)
    assert wilson_interval(200, 200)[1] == 1.0


def test_training_seeds_are_rejected():
    assert evaluate.parse_seeds("1000000:1000200") == range(1000000, 1000200)
    for bad in ("0:10", "999999:1000001"):
        with pytest.raises(ConfigError, match="includes training seeds"):
            evaluate.parse_seeds(bad)
    for bad in ("", "1000000", "2000000:1000000", "a:b"):
        with pytest.raises(ConfigError, match="give first:end"):
            evaluate.parse_seeds(bad)


# -------------------------------------------------------------------- actors


class Expert:
    """Follows the instruction: presses the button that it names."""

    def __init__(self, env: PixEnv) -> None:
        self.env = env

    def act(self, observation: dict) -> Action:
        from jaxlab.rl.envs.pix.env import next_action

        assert observation["text"] == self.env.episode.instructed_goal.text
        action = next_action(self.env.episode)
        assert action is not None
        return action


def test_policy_and_baseline_actors():
    env = PixEnv("click")
    seeds = range(1_000_000, 1_000_040)
    reported: list[Episode] = []
    episodes = evaluate.evaluate(
        lambda task: env, Expert(env), ["click"], seeds, on_episode=reported.append
    )
    assert sorted(reported) == sorted(episodes) and len(episodes) == 4 * len(seeds)
    result = summarize(episodes)
    rates = {name: entry["tasks"]["click"]["success"] for name, entry in result.items()}
    assert rates["policy"] == rates["oracle"] == 1.0
    assert rates["shuffled"] < 0.6 and rates["random"] < 0.6  # several buttons
    again = evaluate.evaluate(lambda task: env, None, ["click"], seeds, ["random"])
    first = [e for e in episodes if e.actor == "random"]
    assert [e[:7] for e in again] == [e[:7] for e in first]
    markdown = format_table(result)
    assert markdown.splitlines()[0] == "| task | policy | shuffled | oracle | random |"
    with pytest.raises(ConfigError, match="no actor 'expert'"):
        evaluate.evaluate(lambda task: env, None, ["click"], seeds, ["expert"])


@pytest.mark.parametrize("error", [Crash, ConnectionError])
def test_crashed_episode_is_retried_and_then_a_failure(error):
    class Fragile(PixEnv):
        crashes = {1_000_001: 1, 1_000_002: 2}

        def reset(self, *, seed=None, options=None):
            if self.crashes.get(seed, 0):
                self.crashes[seed] -= 1
                raise error("gone")
            return super().reset(seed=seed, options=options)

    created: list[str] = []

    def make(task: str) -> Fragile:
        created.append(task)
        return Fragile(task)

    episodes = evaluate.evaluate(
        make, None, ["click"], range(1_000_000, 1_000_004), ["oracle"]
    )
    assert [e.outcome for e in episodes] == ["solved", "solved", "crash", "solved"]
    rate = summarize(episodes)["oracle"]["tasks"]["click"]
    assert (rate["success"], rate["episodes"], rate["crashes"]) == (0.75, 4, 1)
    assert ", 1 crashed |" in format_table(summarize(episodes))
    assert len(created) == 4  # one after each crash


class Unreliable(PixEnv):
    """Raises in `reset`, `step` or `close`, depending on the seed."""

    def reset(self, *, seed=None, options=None):
        if seed == 1_000_000:
            raise TimeoutError("no answer")
        return super().reset(seed=seed, options=options)

    def step(self, action):
        if self.episode.seed == 1_000_001:
            raise ConnectionError("gone: http://ada:hunter2@app.example/")
        return super().step(action)

    def close(self):
        if getattr(self, "episode", None) and self.episode.seed == 1_000_001:
            raise ConnectionError("still gone")


@pytest.mark.slow
def test_evaluation_survives_exceptions_and_reports_them(tmp_path):
    run, lines = RLRun(envs=Envs(f"{__name__}:Unreliable")), []
    config.save(run, tmp_path / "config.json")
    seeds = range(1_000_000, 1_000_004)
    report = evaluate.evaluate_run(
        tmp_path, (), seeds, ["policy"], log_fn=lines.append, initial=True
    )
    counts = report["success"]["policy"]["all"]
    assert (counts["episodes"], counts["crashes"], report["step"]) == (4, 2, 0)
    assert report["seen"]["unseen"]["policy"]["all"]["crashes"] == 2
    stored = (tmp_path / "eval/initial/episodes.jsonl").read_text()
    assert "app.example" in stored and "hunter2" not in stored
    assert any("click/1000000 with TimeoutError: no answer" in line for line in lines)
    assert (tmp_path / "eval" / "initial" / "report.json").exists()
    with pytest.raises(UserError, match="every episode crashed.*ConnectionError: gone"):
        evaluate.evaluate_run(tmp_path, (), seeds[1:2], ["random"])


def test_swapped_actor_sees_another_screen_and_its_errors_are_raised():
    seen = []

    class Broken:
        def act(self, observation):
            seen.append(observation)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        evaluate.evaluate(PixEnv, Broken(), ["click"], [1_000_000], ["swapped"])
    own, other = (PixEnv().reset(seed=1_000_000 + i)[0] for i in (0, 1))
    assert seen[0]["text"] == own["text"]
    assert np.array_equal(seen[0]["image"], other["image"])


def test_random_actions_cover_every_kind_but_done():
    rng = Random(0)
    kinds = {evaluate.random_action(rng, 5).kind for _ in range(300)}
    assert kinds == set(Kind) - {Kind.DONE}


# ---------------------------------------------------------------------- a run


@pytest.mark.slow
def test_latest_weights_are_evaluated(tmp_path):
    run = RLRun(out=str(tmp_path), envs=Envs(tasks=("click", "check")))
    config.save(run, tmp_path / "config.json")
    with pytest.raises(UserError, match="no weights yet"):
        evaluate.evaluate_run(tmp_path, (), range(1_000_000, 1_000_002))
    policy = run.policy.build(PixEnv().observation_space)
    store = Store(tmp_path)
    for version in (0, 1):
        path = f"weights/{version}.safetensors"
        sha256 = save_weights(tmp_path / path, policy.init(jax.random.key(version)))
        store.publish(version, 10 * version, path, sha256)
    store.close()
    output = subprocess.check_output(
        [
            *(
                sys.executable,
                "-m",
                "jaxlab",
                "eval",
                str(tmp_path),
                "--tasks",
                "click",
            ),
            *("--seeds", "1000000:1000003", "--actors", "policy", "oracle"),
        ],
        cwd=ROOT,
        stderr=subprocess.DEVNULL,
    )
    result = json.loads(output)
    assert (result["step"], result["env"]) == (10, "jaxlab/Pix-v0")
    assert result["success"]["oracle"]["tasks"]["click"]["success"] == 1.0
    lines = (tmp_path / "eval" / "episodes.jsonl").read_text().splitlines()
    assert [json.loads(line)["seed"] % 1000 for line in lines] == [0, 1, 2] * 2
    again = reports.verify_report(tmp_path)
    assert again == {**result, "store_unchanged": True}
    (tmp_path / path).write_bytes(b"garbage")
    with pytest.raises(UserError, match="corrupt"):
        evaluate.evaluate_run(tmp_path, (), range(1_000_000, 1_000_001), ("policy",))


def test_inconsistent_report_is_rejected(tmp_path):
    with pytest.raises(UserError, match="no evaluation yet"):
        reports.verify_report(tmp_path)
    episodes = evaluate.evaluate(
        PixEnv, None, ["click"], range(1_000_000, 1_000_004), ["oracle"]
    )
    with Store(tmp_path) as store:
        store.publish(0, 0, "weights/0.safetensors", "f" * 64)
    report = {"weights": "f" * 64, "success": summarize(episodes)}
    reports.write_report(tmp_path, report, episodes)
    assert reports.verify_report(tmp_path)["store_unchanged"]

    reports.write_report(
        tmp_path, report, [episodes[0]._replace(success=False)] + episodes[1:]
    )
    with pytest.raises(UserError, match="does not match episodes.jsonl"):
        reports.verify_report(tmp_path)
    reports.write_report(tmp_path, {**report, "weights": "e" * 64}, episodes)
    with pytest.raises(UserError, match="never published the weights eeee"):
        reports.verify_report(tmp_path)
    reports.write_report(tmp_path, report, episodes)
    with Store(tmp_path) as store:
        store.add_group("check", 1_000_001, [(3, False)], version=0)
    assert not reports.verify_report(tmp_path)[
        "store_unchanged"
    ]  # another task's problem
    with Store(tmp_path) as store:
        store.add_group("click", 1_000_001, [(3, False)], version=0)
    with pytest.raises(UserError, match="trained on click/1000001"):
        reports.verify_report(tmp_path)


def test_stored_report_that_left_out_crashes_is_still_verified(tmp_path):
    episodes = [
        Episode("oracle", "click", 1_000_000, True, 1.0, 2, "solved", 0.1),
        Episode("oracle", "click", 1_000_001, False, 0.0, 0, "crash", 0.0, "gone"),
    ]
    rate = {"success": 1.0, "low": 0.2065, "high": 1.0, "episodes": 1, "crashes": 1}
    rate["steps"] = 2.0
    success = {"oracle": {"mean": 1.0, "all": rate, "tasks": {"click": rate}}}
    report = {"weights": None, "success": success}  # as 0.9.0 computed it
    report = reports.write_report(tmp_path, report, episodes)
    with pytest.raises(UserError, match="does not match"):
        reports.verify_report(tmp_path)
    del report["format"]
    (tmp_path / "eval/report.json").write_text(json.dumps(report))
    assert reports.verify_report(tmp_path)["success"] == success


@pytest.mark.slow
def test_missing_run_is_reported_before_bad_options(tmp_path):
    command = (
        sys.executable,
        "-m",
        "jaxlab",
        "eval",
        f"{tmp_path}/no",
        "--seeds",
        "1:3",
    )
    root = ROOT
    result = subprocess.run(command, cwd=root, capture_output=True, text=True)
    assert result.returncode == 2
    assert result.stderr == f"error: no config file {tmp_path}/no/config.json\n"


# ------------------------------------------------------------------ adapters


def test_browsergym_action_strings():
    def convert(kind, **rest):
        return browsergym_action(
            Action(kind, (0.5, 0.25), (1.0, 0.0), **rest), (210, 160), "a\"'"
        )

    assert convert(Kind.CLICK) == "mouse_click(80.0, 52.5)"
    assert convert(Kind.DOUBLE_CLICK) == "mouse_dblclick(80.0, 52.5)"
    assert convert(Kind.DRAG) == "mouse_drag_and_drop(80.0, 52.5, 160.0, 0.0)"
    assert convert(Kind.KEY, key=KEYS.index("TAB")) == "keyboard_press('Tab')"
    assert eval(convert(Kind.TYPE), {"keyboard_type": lambda text: text}) == "a\"'"
    assert convert(Kind.SCROLL_UP).endswith("scroll(0, -60)")
    assert convert(Kind.WAIT) == "noop(200)"


def test_missing_browsergym_error_names_the_package():
    with pytest.raises(UserError, match="no-deps browsergym-core browsergym-nothing"):
        BrowserGymEnv("browsergym/nothing.task")


@pytest.mark.slow
@needs_selenium
def test_farama_env_matches_our_miniwob_env():
    """Makes all checks in one browser, because browsers start slowly."""
    ours = MiniWoBEnv("click-button", timeout=TIMEOUT_S)
    with contextlib.closing(FaramaEnv("click-button")) as env, contextlib.closing(ours):
        theirs, info = env.reset(seed=3)
        mine, _ = ours.reset(seed=3)
        assert theirs["text"] == mine["text"] == 'Click on the "no" button.'
        assert np.array_equal(theirs["instruction"], mine["instruction"])
        assert env.observation_space == ours.observation_space
        assert env.action_space == ours.action_space
        assert set(info) == set(ours._info(False))
        # The same fonts and layout; a pixel may differ between the two builds.
        different = (theirs["image"].astype(int) - mine["image"].astype(int)) != 0
        assert different.mean() < 0.01

        _, reward, result, _, info = env.step(ours.oracle_action())
        assert (reward, result, info["success"], info["raw_reward"]) == (
            1.0,
            True,
            True,
            1.0,
        )

        env.reset(seed=3)
        wrong = env.step(Action(Kind.CLICK, (0.99, 0.99)).to_dict())
        assert wrong[1:4] == (0.0, False, False)

        texts = {env.reset(seed=s)[0]["text"] for s in range(6)}
        shuffled = env.reset(seed=3, options={"shuffled": True})[0]
        assert shuffled["text"] != theirs["text"] or len(texts) == 1
        same = digest(shuffled["image"][50:]) == digest(theirs["image"][50:])
        assert same and digest(shuffled["image"][:50]) != digest(theirs["image"][:50])
        check_env(env, skip_render_check=True)
        other = env.reset(seed=3, options={"task": "click-dialog", "shuffled": False})
        assert "dialog" in other[0]["text"]


@pytest.mark.slow
@needs_selenium
def test_experts_solve_tasks_in_faramas_browser():
    episodes = evaluate.evaluate(
        FaramaEnv,
        None,
        ["enter-text", "drag-box"],
        range(1_000_000, 1_000_002),
        ["oracle"],
    )
    assert [e.success for e in episodes] == [True] * 4


def digest(image: np.ndarray) -> str:
    return hashlib.sha256(np.ascontiguousarray(image).tobytes()).hexdigest()
