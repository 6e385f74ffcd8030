"""Tests of recording without a browser: the session, the files, and training."""

import contextlib
import dataclasses
import json
import zipfile

import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.commands import record
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl import launch
from jaxlab.rl.config import Cloning, ElementPolicy, Envs, RLRun, resolve_defaults
from jaxlab.rl.data_manager import demonstrations, pool
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs.api import expert_action, parse_action
from jaxlab.rl.envs.elements import Element, Page, encode_page, hash_problem
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.recording import transfer
from jaxlab.rl.recording.archive import Archive, Recording, find_folder
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.manual import serialize_manual_action
from jaxlab.rl.recording.session import Session
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from jaxlab.rl.training import behavior_cloning
from jaxlab.system import logs

RUN = RLRun(
    out="run",
    envs=Envs(tasks=("color", "click"), slots=1, max_steps=3),
    cloning=Cloning(2, 4, episodes=6),
)


@pytest.fixture(autouse=True)
def archive(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Archive(find_folder(RUN))


@contextlib.contextmanager
def open_session(archive, episodes=1, tasks=RUN.envs.tasks):
    with contextlib.closing(make_env(RUN.envs)) as env:
        session = Session(RUN, Encoder(RUN, env), archive, tasks, episodes, print)
        session.start_next()
        yield session


def solve(session):
    """Plays the current problem as the expert would, and returns the attempt."""
    attempt = session.attempt
    words = session.encoder.vocabulary
    while not attempt.outcome:
        action, _ = parse_action(expert_action(session.encoder.raw_env), len(words))
        session.act(serialize_manual_action(action, "", words))
    assert attempt.outcome == "solved"
    session.start_next()
    return attempt


def import_recordings(run=RUN):
    """Returns the run's copies of recordings, and the lines that were logged."""
    lines = []
    with Store(run.out) as store, logs.forward_to(lines.append):
        transfer.import_recordings(run, store)
        return [store.load(x) for x in pool.list_entries(store)], lines


def test_session_goes_through_the_tasks_and_resumes(archive):
    with open_session(archive, episodes=2) as session:
        failed = session.attempt
        with pytest.raises(ValueError, match="the policy has no action for: press TAB"):
            session.act({"kind": "key", "key": "TAB"})
        for invalid in {}, {"kind": 3}, {"kind": "click", "xy": "a"}, {"kind": "fly"}:
            with pytest.raises(ValueError):
                session.act(invalid)
        session.act({"kind": "done"})
        assert "success check failed" in failed.message and len(failed.actions) == 1
        assert session.count_successes() == {"color": 0, "click": 0}
        session.restart()
        attempts = [solve(session)]
        assert attempts[0].seed == failed.seed and len(archive.list_names()) == 1
    with open_session(archive, episodes=2) as session:
        attempts += [solve(session) for _ in range(3)]
        assert session.attempt is None
    assert [x.task for x in attempts] == ["color", "click", "color", "click"]
    assert len({x.seed for x in attempts if x.seed < FIRST_EVAL_SEED}) == 4


def test_store_follows_the_folder_and_gets_what_an_expert_would_give(archive):
    with open_session(archive) as session:
        first = solve(session)
        session.act({"kind": "done"})
        [demo], lines = import_recordings()
        assert lines[-1].endswith("color 1, click 0; not used: 1 failed")
        spec = EpisodeSpec(0, first.task, first.seed)
        [expected] = run_expert(session.encoder.policy, PixEnv("color"), [spec])
        for name in "images", "instruction", "tokens", "final":
            np.testing.assert_array_equal(getattr(demo, name), getattr(expected, name))
        session.restart()
        solve(session)
    archive.delete(f"color-{first.seed}")
    assert [x.task for x in import_recordings()[0]] == ["click"]
    archive.folder.rename("elsewhere")
    copies, [line] = import_recordings()
    assert len(copies) == 1 and "keeps its copies of 1 recordings" in line
    with Store(RUN.out) as store:
        assert [len(store.experience(task)) for task in RUN.envs.tasks] == [0, 1]
        seen = store.database.query("SELECT hash FROM problem")
    assert (hash_problem(expected.text, expected.images[0]),) in seen


def test_missing_folder_that_was_named_is_refused_before_cloning(monkeypatch):
    assert import_recordings() == ([], [])
    run = dataclasses.replace(RUN, cloning=Cloning(2, recordings="typo"))
    with pytest.raises(UserError, match="cloning.recordings typo does not exist"):
        import_recordings(run)
    monkeypatch.setattr(transfer.queries, "latest_version", lambda database: 0)
    assert import_recordings(run) == ([], [])


def test_unusable_recordings_are_reported(archive):
    with open_session(archive) as session:
        name = f"color-{solve(session).seed}"
    good = archive.read(name)
    images = [archive.read_image(name, t) for t in range(len(good.texts))]
    wait = [{"kind": "wait"}] * len(good.actions)
    archive.write(good._replace(seed=1, actions=wait), images)
    archive.write(good._replace(seed=2), [image[:8] for image in images])
    archive.write(good._replace(seed=3, task="a/b"), images)
    (archive.folder / "color-4.zip").write_bytes(b"PK")
    with zipfile.ZipFile(archive.folder / "color-5.zip", "w") as file:
        file.writestr("episode.json", json.dumps({"format": 2}))
    demos, lines = import_recordings()
    assert [demo.seed for demo in demos] == [good.seed]
    reasons = "has no action for: wait", "size (8, 64)", "not a zip", "a newer jaxlab"
    for seed, reason in zip((1, 2, 4, 5), reasons, strict=True):
        assert any(f"color-{seed} is not used" in x and reason in x for x in lines)
    assert lines[-1].endswith("not used: 1 of other tasks, 4 unusable")


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 2])
def test_pages_are_encoded_for_the_policy_without_a_browser(archive, version):
    envs = Envs("jaxlab/MiniWoB-v0", ("enter-text",), screenshots="none", max_actions=8)
    policy = ElementPolicy(None, version=version)
    run = resolve_defaults(RLRun("run", policy=policy, envs=envs))
    buttons = (Element(i, "button", f"Row {i}") for i in range(1, 20))
    elements = Element(0, "textbox", "Name", ("editable",)), *buttons
    text = encode_page(Page('Enter "Ada".', elements, ("Ada",)))
    image = np.zeros((9, 9, 3), np.uint8)
    actions = [
        {"kind": "type", "element": 0, "text": "Ada"},
        {"kind": "type", "element": 0, "text": "Bob"},
        {"kind": "click", "element": 19},
        {"kind": "type", "element": 0, "text": "Ad"},
    ]
    for seed, action in enumerate(actions):
        fields = envs.id, "enter-text", seed, 1.0, True, "plain"
        recording = Recording(*fields, [text] * 2, [[]] * 2, [action])
        Archive(find_folder(run)).write(recording, [image] * 2)
    [demo], lines = import_recordings(run)
    unsaid, cut_off, in_word = (line for line in lines if "is not used" in line)
    assert "not a part of the instruction" in unsaid
    assert "envs.max_actions 8; increase it" in cut_off
    assert ("no action for" if version == 1 else "whole words only") in in_word
    policy = run.policy.build(None)
    inputs = demo.images, demo.instruction[None], np.maximum(demo.tokens, 0), demo.mask
    logp = jax.jit(policy.score)(policy.init(jax.random.key(0)), *inputs).logp
    assert -20 < logp[demo.mask].sum() < 0


@pytest.mark.slow
def test_cloning_mixes_recordings_with_an_expert_of_some_tasks(archive, monkeypatch):
    with open_session(archive, 2, ("click",)) as session:
        solve(session)
        solve(session)
    policy = session.encoder.policy
    has_expert = property(lambda env: env.episode.task == "color")
    monkeypatch.setattr(PixEnv, "has_expert", has_expert, raising=False)
    cloned = []
    updates = behavior_cloning.cloning_updates

    def spy(config, policy, params, demos, *rest):
        cloned.append([(demo.task, demo.source) for demo in demos])
        return updates(config, policy, params, demos, *rest)

    monkeypatch.setattr(behavior_cloning, "cloning_updates", spy)
    for _ in range(2):
        import_recordings()
        with Store(RUN.out) as store:
            params = policy.init(jax.random.key(0))
            behavior_cloning.run_behavior_cloning(
                RUN, policy, params, store, lambda *_: None, lambda: False
            )
        archive.delete(archive.list_names()[0])
    assert cloned == [[("color", "oracle")] * 6 + [("click", "human")] * 6] * 2
    caches = sorted(
        x.name[:5] for x in (archive.folder / "../../run/imitation").iterdir()
    )
    assert caches == ["exper", "state", "state"]


@pytest.mark.slow
def test_training_without_any_demonstration_names_the_command(archive, monkeypatch):
    with open_session(archive) as session:
        solve(session)
    monkeypatch.setattr(PixEnv, "has_expert", False, raising=False)
    other_folder = dataclasses.replace(RUN.cloning, recordings="none")
    other_screen = Envs("tests.rl.support.envs:Easy", ("color",))
    monkeypatch.delattr("tests.rl.support.envs.Coin.expert_action")
    same_folder = dataclasses.replace(RUN.cloning, recordings=str(archive.folder))
    for changes in (
        {"cloning": other_folder},
        {"cloning": same_folder, "envs": other_screen},
    ):
        with pytest.raises(ConfigError, match="no usable recording.*`jaxlab record"):
            launch.train(dataclasses.replace(RUN, **changes))


def test_command_exports_lists_shows_and_deletes(archive, capsys):
    env = PixEnv("color")
    policy = RUN.policy.build(env.observation_space)
    [episode] = run_expert(policy, env, [EpisodeSpec(0, "color", 7)])
    with Store(RUN.out) as store:
        store.add_experience(episode._replace(source="human"))
    config.save(RUN, "run/config.json")
    for flags in "--from-dashboard", "--list", "--show color-7":
        record.main(["run/config.json", *flags.split()])
    saved, listed, count, _, *steps = capsys.readouterr().out.splitlines()
    assert saved == "saved 1 new recordings in recordings/jaxlab_Pix-v0"
    assert listed.startswith("color-7  solved") and listed.endswith(episode.text)
    assert count.startswith("1 recordings") and steps[0] == "   1. click"
    [demo], _ = import_recordings(dataclasses.replace(RUN, out="other"))
    np.testing.assert_array_equal(demo.tokens, episode.tokens)
    import_recordings()
    with Store(RUN.out) as store:  # its own episode is not replaced by the copy
        assert not all(map(demonstrations.is_recording, pool.list_entries(store)))

    for flags, message in (
        ("--delete color-7 ../run/config", "has no recording '../run/config'"),
        ("--delete", "needs a recording's name"),
        ("--tasks colour", "not in envs.tasks"),
        ("--list --episodes 2", "cannot be combined"),
        ("--delete color-7 --cloning.recordings empty", "empty has no recording"),
    ):
        with pytest.raises(UserError, match=message):
            record.main(["run/config.json", *flags.split()])
    record.main(["run/config.json", "--delete", "color-7"])
    assert archive.list_names() == []
