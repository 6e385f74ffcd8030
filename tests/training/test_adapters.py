"""Tests runs that continue a peft adapter or a LoRA run, against peft itself."""

import dataclasses
import json
import shutil

import chex
import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.cli import run_command
from jaxlab.core.param_types import materialize
from jaxlab.data.tokenizer import to_hf_tokenizer
from jaxlab.errors import UserError
from jaxlab.models import hf
from jaxlab.training import load_trained, restore
from jaxlab.training.inputs import resolve_init
from jaxlab.training.program import build_program
from tests.models.support.gpt import make_model
from tests.models.support.hf import mock_hub as mock_hub
from tests.models.support.hf import torch_logits
from tests.training.support.programs import TOKENIZER

pytestmark = pytest.mark.slow
IDS = np.arange(32)[None]
TOLERANCE = {"atol": 1e-4, "rtol": 1e-4}  # torch sums in another order


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [{"prompt": f"hi {i}", "completion": "ok"} for i in range(40)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(x) + "\n" for x in rows))


def write_base(**sizes):
    sizes = config.GPT(layers=2, width=16, heads=2, vocab=264, **sizes)
    hf.save("base", *make_model(sizes), to_hf_tokenizer(TOKENIZER))


def write_peft_adapter(folder, **options):
    """Saves a random adapter with peft, and returns its logits."""
    import peft
    import torch
    import transformers

    base = transformers.AutoModelForCausalLM.from_pretrained("base")
    options = {"r": 2, "lora_alpha": 3, "target_modules": ["q_proj"]} | options
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", **options))
    torch.manual_seed(0)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data + 0.2 * torch.randn_like(parameter)
    has_head = "lm_head" in options["target_modules"]
    model.save_pretrained(folder, save_embedding_layers=has_head)
    return torch_logits(model.eval(), IDS)


def load_in_peft(folder):
    import peft
    import transformers

    base = transformers.AutoModelForCausalLM.from_pretrained("base")
    return torch_logits(peft.PeftModel.from_pretrained(base, folder), IDS)


def compute_logits(model, weights):
    return np.asarray(jax.jit(model.build(model.vocab).apply)(weights, IDS))


def make_run(path, rank, scan=True, **fields):
    return config.Run(
        "new",
        init=config.Init(path),
        lora=config.LoRA(rank),
        model=config.GPT(scan=scan, dtype="float32"),
        data=config.Data(tokenizer="init"),
        **fields,
    )


def start(run):
    """Returns the resolved model of a run, and its first weights, merged."""
    program = build_program(resolve_init(run), TOKENIZER.vocab_size)
    with jax.set_mesh(program.mesh):
        weights = jax.jit(materialize)(program.weights(restore.initial_state(program)))
    return program.run.model, jax.device_get(weights)


def train(flags):
    common = "--data.corpus rows.jsonl --batch-size 1 --seq-len 32 --sample.tokens 0"
    # With a constant rate, runs of any length share their compiled step.
    common += " --optimizer.lr 0.02 --optimizer.schedule constant --optimizer.warmup 0"
    run_command(f"train finetune_hf {common} {flags}".split())


@pytest.mark.requires("peft")
@pytest.mark.parametrize(
    ("tied", "options", "fields"),
    [
        (True, {"trainable_token_indices": [3, 5]}, {"rank": 4, "ema": 0.9}),
        (
            False,
            {
                "target_modules": ["q_proj", "up_proj", "lm_head"],
                "use_rslora": True,
                "rank_pattern": {"up_proj": 3},
                "alpha_pattern": {"layers.1.self_attn.q_proj": 7},
                "modules_to_save": ["embed_tokens", "input_layernorm"],
            },
            {
                "rank": 3,
                "optimizer": config.NoLoCo(),
                "mesh": config.MeshShape(replica=2, fsdp=2),
            },
        ),
        (
            True,
            {"layers_to_transform": [1], "trainable_token_indices": [4]},
            {"rank": 0},
        ),
    ],
)
def test_run_starts_with_the_logits_of_a_peft_adapter(tied, options, fields):
    write_base(tied=tied)
    expected = write_peft_adapter("adapter", **options)
    logits = compute_logits(*start(make_run("adapter", **fields)))
    np.testing.assert_allclose(logits, expected, **TOLERANCE)


@pytest.mark.requires("peft")
def test_chain_of_runs_exports_one_adapter_for_the_original_base(tmp_path, capsys):
    write_base(tied=False)
    before = write_peft_adapter("adapter", trainable_token_indices=[3])
    train("--init.path adapter --out first --lora.rank 2 --steps 2")
    first = load_trained("first")
    run = make_run("first", 4, scan=False)
    logits = compute_logits(*start(run))
    np.testing.assert_allclose(
        logits, compute_logits(first.model, first.params), **TOLERANCE
    )

    train("--init.path first --out second --lora.rank 4 --steps 1")
    for source in ("adapter", "first"):
        shutil.rmtree(source)
    train("--init.path first --out second --lora.rank 4 --steps 2")  # resumes
    capsys.readouterr()
    run_command("export second exported --adapter".split())
    assert (
        "token rows (trainable_token_indices), which peft loads but vLLM rejects"
        in (capsys.readouterr().err)
    )
    settings = json.loads((tmp_path / "exported/adapter_config.json").read_text())
    assert settings["base_model_name_or_path"] == str(tmp_path / "base")
    assert settings["r"] == 4
    second = load_trained("second")
    assert second.step == 2
    logits = compute_logits(second.model, second.params)
    np.testing.assert_allclose(load_in_peft("exported"), logits, **TOLERANCE)
    assert np.abs(logits - before).max() > 0.01

    with pytest.raises(UserError, match="the adapter is now .*exported; pass another"):
        train("--init.path exported --out second --lora.rank 4 --steps 3")


def test_lower_rank_merges_a_run_and_its_export_needs_a_loadable_base(tmp_path, capsys):
    write_base()
    train("--init.path base --out first --lora.rank 2 --steps 1 --trainable-tokens")
    run_command("export first plain --adapter".split())
    assert "vLLM" not in capsys.readouterr().err
    _, weights = start(make_run("plain", 2))
    chex.assert_trees_all_close(weights, load_trained("first").params, atol=1e-6)

    train("--init.path first --out second --lora.rank 1 --steps 1")
    assert "merged into the frozen weights instead" in "".join(capsys.readouterr())
    with pytest.raises(UserError, match="base is a jaxlab run.* with --step 1"):
        run_command("export second adapter --adapter".split())
    with pytest.raises(UserError, match="--base base has other weights"):
        run_command("export second adapter --adapter --base base".split())
    run_command("export first merged".split())
    run_command("export second adapter --adapter --base merged".split())
    settings = json.loads((tmp_path / "adapter/adapter_config.json").read_text())
    assert settings["base_model_name_or_path"] == str(tmp_path / "merged")
    _, weights = start(make_run("adapter", 1))
    chex.assert_trees_all_close(weights, load_trained("second").params, atol=1e-6)

    # A run that began on merged weights resumes on them, whatever its rank.
    resumed = dataclasses.replace(make_run("first", 2), out="second")
    assert resolve_init(resumed).init == config.Init(str(tmp_path / "first"), "1")


@pytest.mark.requires("peft")
@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")  # peft, on the last case
@pytest.mark.parametrize(
    ("options", "fields", "complaint"),
    [
        ({"r": 4}, {}, "has rank 4, so --lora.rank must be at least"),
        ({"use_dora": True}, {}, "has use_dora True, but only plain LoRA"),
        ({"init_lora_weights": "pissa"}, {}, "has init_lora_weights pissa"),
        ({"trainable_token_indices": [3]}, {"trainable_tokens": (4,)}, "token 3"),
        ({"modules_to_save": ["layers.1.input_layernorm"]}, {}, "--model.scan false"),
        ({"modules_to_save": ["lm_head"]}, {}, "but its base ties them"),
    ],
)
def test_adapter_that_cannot_be_continued_is_rejected(options, fields, complaint):
    write_base()
    write_peft_adapter("adapter", **options)
    with pytest.raises(UserError, match=complaint):
        resolve_init(make_run("adapter", 2, **fields))


@pytest.mark.requires("peft")
def test_moved_base_is_passed_beside_the_adapter(tmp_path):
    write_base()
    write_peft_adapter("adapter")
    shutil.move("base", "moved")
    run = make_run("adapter", 2)
    with pytest.raises(UserError, match="pass --init.path BASE --init.adapter"):
        resolve_init(run)
    init = config.Init("moved", adapter="adapter")
    resolved = resolve_init(dataclasses.replace(run, init=init))
    assert resolved.init.adapter == str(tmp_path / "adapter")


@pytest.mark.requires("peft")
def test_adapter_and_base_on_the_hub_are_pinned(tmp_path, mock_hub):
    write_base()
    expected = write_peft_adapter("adapter")
    path = tmp_path / "adapter/adapter_config.json"
    named = json.loads(path.read_text()) | {"base_model_name_or_path": "someone/base"}
    path.write_text(json.dumps(named))
    commits = [
        mock_hub.publish(f"someone/{x}", tmp_path / x) for x in ("base", "adapter")
    ]
    run = make_run("someone/adapter", 2)
    pinned = config.Init("someone/base", commits[0], f"someone/adapter@{commits[1]}")
    assert resolve_init(run).init == pinned
    np.testing.assert_allclose(compute_logits(*start(run)), expected, **TOLERANCE)


def test_lora_runs_outlive_the_checkpoint_and_the_folder_of_their_base(tmp_path):
    def assert_unchanged():
        for name, params in before.items():
            chex.assert_trees_all_equal(load_trained(name).params, params)

    write_base()
    full = (
        "--init.path base --out full --checkpoint.keep-last 1 --checkpoint.keep-best 0"
    )
    first = "--init.path full --out first --lora.rank 2"
    train(f"{full} --steps 1")
    train(f"{first} --steps 1")
    train("--init.path first --out merged --lora.rank 1 --steps 1")
    before = {name: load_trained(name).params for name in ("first", "merged")}
    assert (tmp_path / "first/checkpoints/base/checkpoints/1/manifest.json").samefile(
        "full/checkpoints/1/manifest.json"
    )

    train(f"{full} --steps 2")
    assert not (tmp_path / "full/checkpoints/1").exists()
    assert_unchanged()
    run_command("export full later".split())
    with pytest.raises(
        UserError, match="other weights; export .*first/checkpoints/base"
    ):
        run_command("export first adapter --adapter --base later".split())
    run_command("export first/checkpoints/base earlier".split())
    run_command("export first adapter --adapter --base earlier".split())

    shutil.rmtree("full")
    assert_unchanged()
    _, weights = start(make_run("first", 2))
    chex.assert_trees_all_close(weights, before["first"], atol=1e-6)
    train(f"{first} --steps 2")
    assert load_trained("first").step == 2
    shutil.rmtree("first")
    shutil.move("merged", "moved")
    before = {"moved": before["merged"]}
    assert_unchanged()
