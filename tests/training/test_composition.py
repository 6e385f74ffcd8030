"""The table of docs/composition.md: each pair of features works, or is rejected early.

A combination that works is trained, crashed, resumed, evaluated and exported, and must
end with the weights of `support.reference`. A few combinations of many features cover
all pairs. CI traces the step of each, and trains enough of them to meet each feature.
Campaigns train the others, and each pair alone.
"""

import itertools
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import chex
import jax
import numpy as np
import pytest
from safetensors.numpy import load_file
from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

from jaxlab import checkpoint, config
from jaxlab.checkpoint.manager import latest_leaves
from jaxlab.cli import run_command
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import hf
from jaxlab.rl import config as rl
from jaxlab.train import train
from jaxlab.training import build_program, load_trained, run_info
from jaxlab.training.fit.footprint import abstract_batch
from tests.core.support.pair import Pair
from tests.support import ROOT, runs
from tests.support.cases import campaign
from tests.training.support import cells, reference

FLAGS = {
    "NoLoCo": "--optimizer noloco --mesh.replica 2",
    # With fewer bits, a rounding error that flips one would exceed the tolerance.
    "gossip": "--optimizer gossip --optimizer.bits 8 --mesh.replica 2",
    "islands": "--island.rendezvous meet",
    "overlap": "--mesh.tensor 2 --parallel.overlap ring",
    "FSDP": "--mesh.fsdp 2",
    "pipeline": "--mesh.stage 2",
    "LoRA": "--lora.rank 2",
    "scan": "--model.scan",
    "Muon": "--optimizer muon",
    "custom": "",
    "supervisor": "",
    "RL": "",
}
REJECTIONS = {
    ("NoLoCo", "gossip"): "NoLoCo and optimizer.inner Gossip both average",
    ("gossip", "islands"): "island and optimizer Gossip both average",
    ("gossip", "RL"): "Gossip .*RL run has one trainer",
    ("NoLoCo", "islands"): "island and optimizer NoLoCo both average",
    ("overlap", "pipeline"): "parallel.overlap ring .*mesh.stage",
    ("scan", "custom"): "--model.scan",
    ("NoLoCo", "RL"): "NoLoCo .*RL run has one trainer",
    ("islands", "RL"): "RL run cannot be an island",
    ("overlap", "RL"): "--parallel.overlap",
    ("pipeline", "RL"): "--mesh.stage",
    ("scan", "RL"): "--model.scan",
    ("supervisor", "RL"): "without `jaxlab supervise`",
}
PAIRS = list(itertools.combinations(FLAGS, 2))
SUPPORTED = [pair for pair in PAIRS if pair not in REJECTIONS]
WITHOUT_RL = [pair for pair in SUPPORTED if "RL" not in pair]
COMPOSED = ("NoLoCo", "overlap", "scan", "supervisor")
"""The features of `jaxlab supervise -- jaxlab train gpt_composed`."""
COMBINATIONS = [
    ("gossip", "FSDP", "pipeline", "LoRA", "scan"),
    ("islands", "FSDP", "pipeline", "LoRA", "Muon", "custom", "supervisor"),
    ("NoLoCo", "FSDP", "pipeline", "LoRA", "scan", "Muon"),
    ("islands", "overlap", "FSDP", "scan", "Muon"),
    ("NoLoCo", "overlap", "LoRA", "custom"),
    ("gossip", "overlap", "Muon", "custom", "supervisor"),
]
TRAINED_IN_CI = [
    ("gossip", "FSDP", "custom"),
    ("islands", "FSDP", "pipeline", "LoRA", "Muon", "custom"),
]
"""With `COMPOSED`, these have each feature."""
EVIDENCE = {
    "NoLoCo": "noloco/partner_of_1",
    "gossip": "opt_state/unsent",
    "islands": "island/rounds",
    "overlap": r'"overlap/collective_matmuls": [1-9]',
    "FSDP": "mesh .*fsdp 2",
    "pipeline": "mesh .*stage 2",
    "LoRA": "LoRA of rank 2",
    "scan": "params/layers/",
    "Muon": "muon/.*/mu/layer.*/up",
    "custom": "params/table|frozen/table",
    "supervisor": r"\[restart\]",
}
"""A sign of each feature in a run's output, metrics or checkpoint."""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    runs.write_corpus(tmp_path / "corpus")


def write_command(features, name="gpt_tiny"):
    """Writes a config file, and returns the arguments of `jaxlab train`."""
    custom, flags = "custom" in features, {x: FLAGS[x] for x in features}
    call = f"make_run({name!r}, {custom}, {'supervisor' in features})"
    if "RL" in features:
        call = f"make_rl_run({custom}, {'LoRA' in features})"
        flags |= {"LoRA": "--policy.lora.rank 2"} if "LoRA" in features else {}
    Path("cell.py").write_text(
        f"from {cells.__name__} import *\n\ndef config():\n    return {call}\n"
    )
    if name != "gpt_tiny":  # it has its features already
        return ["cell.py", "--optimizer.inner-steps", str(cells.INNER_STEPS)]
    if "NoLoCo" in features:
        flags["NoLoCo"] += f" --optimizer.inner-steps {cells.INNER_STEPS}"
        flags |= {"gossip": "--optimizer.inner gossip"} if "gossip" in features else {}
    if "Muon" in features and {"NoLoCo", "gossip"} & {*features}:
        flags["Muon"] = "--optimizer.inner muon"
    if "gossip" in features and "LoRA" in features:
        flags["LoRA"] += " --lora.alpha 2"  # more would amplify the state's rounding
    if "pipeline" in features and not custom and "RL" not in features:
        flags["scan"] = FLAGS["scan"]
    if "supervisor" in features and "RL" not in features:
        flags["supervisor"] = "--mesh.data 2"
    return ["cell.py", *" ".join(flags.values()).split()]


def run_jaxlab(*arguments):
    """Runs a command in a new process, whose devices jaxlab creates."""
    return subprocess.run(
        [sys.executable, "-m", "jaxlab", *arguments],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=1200,
    )


def crash(step, state, metrics):
    if step == cells.CRASH_STEP:
        raise InterruptedError


def train_with_a_crash(arguments, processes, capsys):
    """Trains to the end, supervised if it has `processes`; returns the output."""
    if processes:
        supervise = ["supervise", "--local", str(processes), "--"]
        done = run_jaxlab(*supervise, "jaxlab", "train", *arguments)
        assert done.returncode == 0, done.stdout
        return done.stdout
    with pytest.raises(InterruptedError):
        train(config.parse(arguments), callback=crash)
    run_command(["train", *arguments])
    return "".join(capsys.readouterr())


def check_cell(features, arguments, processes, capsys):
    output = train_with_a_crash(arguments, processes, capsys)
    assert re.search("restored from step [45]", output), output
    assert "no effect" not in output and "shards no weight" not in output
    with checkpoint.open_checkpoints("run/checkpoints", read_only=True) as stored:
        leaves = "\n".join(latest_leaves(stored))
    traces = output + leaves + Path("run/metrics.jsonl").read_text()
    assert not [x for x in features if not re.search(EVIDENCE[x], traces)], output

    expected = reference.train(config.parse(arguments))
    run_command(["eval", "run", "--code", "cell.py", "--batches", "1"])
    rows = json.loads(capsys.readouterr().out), runs.metrics("run")[cells.STEPS]
    for row in rows:
        assert row["eval/loss"] == pytest.approx(expected.eval_loss, abs=2e-4)

    export = ["export", "run", "exported", "--code", "cell.py"]
    if "custom" in features:
        with pytest.raises(UserError, match="^run has a custom model.*exported$"):
            run_command(export)
        weights = load_trained("run", "cell.py").params
    else:
        run_command(export)
        weights = hf.load_params("exported")[1]
    # A step moves a weight by 1e-2, and Muon's iteration amplifies rounding 500 times.
    chex.assert_trees_all_close(reference.unstack(weights), expected.weights, atol=2e-4)


def test_table_in_the_docs_lists_these_results():
    text = (ROOT / "docs/composition.md").read_text()
    table = text[text.index("| | NoLoCo") :].partition("\n\n")[0].splitlines()
    header, _, *rows = [[x.strip() for x in line.split("|")[1:-1]] for line in table]
    documented = {
        (column, row[0]): cell
        for row in rows
        for column, cell in zip(header[1:], row[1:], strict=True)
        if cell
    }
    assert documented == {x: "no" if x in REJECTIONS else "yes" for x in PAIRS}


def test_combinations_cover_the_supported_pairs():
    covered = {
        pair
        for features in (*COMBINATIONS, COMPOSED)
        for pair in itertools.combinations(features, 2)
    }
    assert covered == set(WITHOUT_RL)
    assert set(COMPOSED).union(*COMBINATIONS) == set(FLAGS) - {"RL"}
    assert set(COMPOSED).union(*TRAINED_IN_CI) == set(FLAGS) - {"RL"}


@pytest.mark.slow
@pytest.mark.parametrize("pair", REJECTIONS, ids="+".join)
def test_pair_is_rejected_in_one_line_before_compilation(pair, caplog):
    command = ["train", *write_command(pair)]
    if "supervisor" in pair:
        command = ["supervise", "--local", "2", "--", "jaxlab", *command]
    with (
        jax.log_compiles(),
        pytest.raises(ConfigError, match=REJECTIONS[pair]) as caught,
    ):
        run_command(command)
    assert "\n" not in str(caught.value) and not Path("run/config.json").exists()
    assert not re.search("Compiling.*float32", caplog.text)  # a PRNG key may be made


def check_features(features, capsys):
    processes = 2 if "supervisor" in features else 0
    command = write_command(features)
    if {"gossip", "Muon"} <= {*features}:
        command += ["--optimizer.direct", "2.5"]  # the reference measures no momentum
    if "gossip" in features and "--model.scan" in command:
        command += ["--optimizer.no-steer"]  # the reference steers each layer by itself
    check_cell(features, command, processes, capsys)


@pytest.mark.slow
@pytest.mark.parametrize("features", [COMBINATIONS[0], *COMBINATIONS[2:]], ids="+".join)
def test_step_of_a_combination_is_traced(features):
    command = write_command(features)
    program = build_program(config.parse(command), 257)
    with jax.set_mesh(program.mesh):
        state, _ = program.step.eval_shape(program.abstract, abstract_batch(program))
    chex.assert_trees_all_equal_shapes_and_dtypes(state, program.abstract)
    assert not list(run_info.find_ineffective_settings(program))


@pytest.mark.slow
@pytest.mark.parametrize(
    "features",
    [*TRAINED_IN_CI, *map(campaign, COMBINATIONS)],
    ids="+".join,
)
def test_features_give_the_weights_of_a_plain_loop(features, capsys):
    check_features(features, capsys)


@pytest.mark.slow
@pytest.mark.seeds(0, stop=len(WITHOUT_RL))
@pytest.mark.campaign
def test_pair_alone_gives_the_weights_of_a_plain_loop(seed, capsys):
    """CI runs `test_features_give_the_weights_of_a_plain_loop`."""
    check_features(WITHOUT_RL[seed], capsys)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, campaign(2), campaign(4)])
def test_gpt_composed_survives_a_kill_and_tensorboard_has_each_component(
    processes, capsys
):
    check_cell(COMPOSED, write_command(COMPOSED, "gpt_composed"), processes, capsys)
    tags = {
        value.tag
        for path in Path("run").rglob("events.out.*")
        for event in EventFileLoader(str(path)).Load()
        for value in event.summary.value
    }
    assert {"noloco/replica_std", "overlap/collective_matmuls", "overlap/report"} < tags
    assert {"monitor/step_time", "health/restart"} < tags
    assert {"0_overview/1_step_time", "0_overview/4_loss"} < tags
    assert ("0_overview/2_ranks" in tags) == (processes > 1)
    assert "all-gather" in Path("run/overlap.txt").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "features",
    [("FSDP", "Muon", "custom"), *(campaign((x,)) for x, y in SUPPORTED if y == "RL")],
    ids="+".join,
)
def test_rl_trains_resumes_and_evaluates(features):
    """Rollouts depend on the scheduling of processes, so there is no reference run."""
    arguments = write_command((*features, "RL"))
    # With a constant rate, runs of any length share their compiled update.
    arguments += ["--optimizer.schedule", "constant", "--optimizer.warmup", "0"]
    for steps in "12":
        done = run_jaxlab("train", *arguments, "--steps", steps)
        assert done.returncode == 0, done.stdout
    assert [np.isfinite(x["rl/loss"]) for x in runs.metrics("run").values()] == [
        True
    ] * 2
    files = sorted(Path("run/weights").glob("[0-9]*.safetensors"))
    first, last = load_file(files[0]), load_file(files[-1])
    changed = [name for name in first if (first[name] != last[name]).any()]
    assert {".adapter." in name for name in changed} == {"LoRA" in features}
    with checkpoint.open_checkpoints("run/checkpoints", read_only=True) as stored:
        assert ("/muon/" in str(latest_leaves(stored))) == ("Muon" in features)
    flags = ["--seeds", "1000000:1000002", "--actors", "policy", "--code", "cell.py"]
    run_command(["eval", "run", *flags])
    assert json.loads(Path("run/eval/report.json").read_text())["step"] == 2
    with pytest.raises(
        UserError, match="^run is the run of an agent that transformers"
    ):
        run_command(["export", "run", "exported"])


def test_rl_config_with_replicas_is_rejected():
    run = rl.RLRun()
    object.__setattr__(run.cloning, "optimizer", config.NoLoCo())  # past the type check
    with pytest.raises(ConfigError, match="cloning.optimizer NoLoCo trains replicas"):
        rl.validate(run)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"optimizer": config.NoLoCo()}, "mesh.replica is 1"),
        ({"mesh": config.MeshShape(fsdp=2)}, "mesh.fsdp 2 shards no weight"),
        ({"mesh": config.MeshShape(tensor=2)}, "mesh.tensor 2 shards no weight"),
        ({"parallel": config.Parallel(microbatches=2)}, "without --mesh.stage"),
        ({"lora": config.LoRA(target_modules="up")}, "without --lora.rank"),
        ({"frozen_dtype": "int8"}, "frozen_dtype has no effect"),
    ],
)
def test_setting_without_effect_is_reported(fields, message):
    program = build_program(config.Run(model=Pair(), **fields), 8)
    (line,) = run_info.find_ineffective_settings(program)
    assert message in line
