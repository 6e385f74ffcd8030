"""Tests of saving, loading, overriding and validating an `RLRun`."""

import dataclasses
import json

import pytest

from jaxlab import config
from jaxlab.errors import ConfigError
from jaxlab.rl.config import (
    Cloning,
    Curation,
    Envs,
    Objective,
    PointerPolicy,
    RLRun,
    Rollout,
    resolve_defaults,
    validate,
)


def test_config_round_trips_and_accepts_overrides(tmp_path):
    run = RLRun(envs=Envs(tasks=("click", "color")), steps=7)
    config.save(run, tmp_path / "config.json")
    assert config.load(tmp_path / "config.json") == run
    edited = config.parse(
        [str(tmp_path / "config.json"), "--rollout.max-lag", "0"]
        + ["--envs.tasks", "open", "--curation.no-experience"]
    )
    assert edited.rollout.max_lag == 0 and edited.envs.tasks == ("open",)
    assert not edited.curation.experience and edited.steps == 7


@pytest.mark.parametrize("tasks", ["click", [1], {"a": 1}])
def test_wrong_type_error_names_the_field(tmp_path, tasks):
    tree = config.to_json(RLRun())
    tree["envs"]["tasks"] = tasks
    path = tmp_path / "config.json"
    path.write_text(json.dumps(tree))
    with pytest.raises(ConfigError, match=r"config.json.envs.tasks is"):
        config.load(path)


def run_with(**fields) -> RLRun:
    return dataclasses.replace(RLRun(), **fields)


@pytest.mark.parametrize(
    ("run", "match"),
    [
        (run_with(groups=0), "groups is 0"),
        (run_with(envs=Envs(tasks=())), "empty"),
        (run_with(envs=Envs(tasks=("a", "a"))), "duplicates"),
        (run_with(envs=Envs(step_timeout=0.0)), "step_timeout"),
        (run_with(steps=0), "steps is 0"),
        (
            run_with(cloning=Cloning(oversample_tasks=("a",))),
            "oversample_tasks names a,.* envs.tasks;",
        ),
        (run_with(cloning=Cloning(tasks=("a",))), "tasks names a,"),
        (run_with(cloning=Cloning(tasks=("click", "click"))), "has duplicates; use"),
        (
            run_with(
                envs=Envs(tasks=("a", "b")),
                cloning=Cloning(tasks=("a",), oversample_tasks=("b",)),
            ),
            "oversample_tasks names b, which is not in cloning.tasks",
        ),
        (run_with(rollout=Rollout(buckets=(4, 1))), "ascend"),
        (run_with(rollout=Rollout(max_lag=-1)), "max_lag is -1"),
        (run_with(curation=Curation(n_max=1)), "n_max 1 is less"),
        (run_with(curation=Curation(n_min=1)), "without a baseline"),
        (run_with(curation=Curation(entropy_quantile=2.0)), "between 0 and 1"),
        (run_with(curation=Curation(max_rejected=0)), "max_rejected is 0"),
        (run_with(objective=Objective(entropy=float("nan"))), "entropy is nan"),
        (run_with(cloning=Cloning(entropy=-1.0)), "cloning.entropy is -1"),
        (
            run_with(curation=Curation(keep_uninformative=True, dynamic_tasks=True)),
            "set only one of them",
        ),
        (run_with(store="mysql://x"), "postgresql://"),
        (run_with(ray_address="auto"), "requires --engine ray"),
        (run_with(ray_address="auto", engine="ray"), "may span machines"),
        (
            run_with(envs=Envs(tokenizer="a")),
            "envs.tokenizer a requires policy.text_encoder",
        ),
        (
            run_with(policy=PointerPolicy(text_encoder="a"), envs=Envs(tokenizer="a")),
            "requires policy.typed",
        ),
    ],
)
def test_invalid_config_is_rejected(run, match):
    with pytest.raises(ConfigError, match=match):
        validate(run)


def test_default_config_is_valid():
    validate(RLRun())


def test_tokenizer_defaults_to_tower_folder():
    with_tower = run_with(policy=PointerPolicy(text_encoder="a", typed=1))
    resolved = resolve_defaults(with_tower)
    validate(resolved)
    assert resolved.envs.tokenizer == "a" and resolve_defaults(resolved) == resolved
    other = run_with(policy=with_tower.policy, envs=Envs(tokenizer="b"))
    assert resolve_defaults(other) == other and resolve_defaults(RLRun()) == RLRun()
