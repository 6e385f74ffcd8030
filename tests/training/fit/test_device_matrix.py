"""The shipped configs and their variants, lowered and compiled for absent GPUs."""

import itertools
import json
import re
import subprocess
import sys

import jax
import pytest

from benchmarks.training import gpu_memory
from jaxlab import config, data
from jaxlab.cli import run_command
from jaxlab.commands import _dry_run
from jaxlab.commands.overlap import open_mesh
from jaxlab.errors import UserError
from jaxlab.overlap.analysis import aot
from jaxlab.system.package import shipped_configs
from jaxlab.training.fit import footprint, search
from jaxlab.training.program import build_valid_program
from tests.data.support.chat import write_rows
from tests.support import ROOT
from tests.support.cases import campaign, campaign_except

pytestmark = [
    pytest.mark.slow,
    pytest.mark.requires("jax_cuda13_plugin"),
]

CARDS = ("t4", "rtx4090", "a100", "h100")
BASE = "gpt_1b --batch-size 16"
VARIANTS = {
    "adamw": BASE,
    "noloco": f"{BASE} --optimizer noloco --mesh.replica 2",
    "lora": f"{BASE} --lora.rank 16 --data.isolate-documents",
    "pipeline": f"{BASE} --mesh.stage 2 --data.isolate-documents",
    "overlap": f"{BASE} --mesh.tensor 2 --parallel.overlap ring",
}
CONFIGS = [name for name in shipped_configs() if not name.startswith("gui_")]
FLASH = "cuDNN flash attention"


def build(flags, target):
    run = config.parse(flags.split())
    mesh = open_mesh(target, run.mesh)
    return build_valid_program(next(search.list_candidates(run, mesh)), 2048, mesh)


def lower_step(program):
    with aot.trace_for(program.mesh):
        return program.step.lower(program.abstract, footprint.abstract_batch(program))


def check_kernels(text, is_mixed):
    """Checks for flash attention in bfloat16, or else XLA's attention in float32."""
    assert (footprint.find_attention_kernel(text) == FLASH) == is_mixed
    assert bool(re.search(r"dot_general.*xbf16>", text)) == is_mixed
    # Its callback's address would give each start another compilation cache key.
    assert "CustomSPMDPartitioning" not in text


@pytest.mark.parametrize(
    ("variant", "card"),
    campaign_except(
        itertools.product(VARIANTS, CARDS),
        ("adamw", "t4"),
        ("noloco", "a100"),
        ("lora", "rtx4090"),
        ("pipeline", "h100"),
        ("overlap", "h100"),
    ),
)
def test_variant_gets_the_cards_kernel_and_dtype(variant, card):
    text = lower_step(build(VARIANTS[variant], f"cuda:{card}:4")).as_text()
    check_kernels(text, card != "t4")
    assert ("collective_permute" in text) == (variant in ("noloco", "overlap"))


@pytest.mark.parametrize(
    ("name", "card"),
    # The others differ from these, or from a variant, in their sizes.
    campaign_except(
        itertools.product(CONFIGS, CARDS),
        ("finetune_hf", "h100"),
        ("gpt_composed", "h100"),
        ("gpt_diloco", "a100"),
        ("gpt_gossip", "t4"),
        ("gpt_islands", "h100"),
        ("gpt_tiny", "rtx4090"),
    ),
)
def test_shipped_config_gets_the_cards_kernel_and_dtype(name, card):
    program = build(f"{name} --model.layers 1", f"cuda:{card}:8")
    is_mixed = card != "t4" and program.run.island is None
    check_kernels(lower_step(program).as_text(), is_mixed)


def test_bfloat16_on_a_t4_gets_neither_cudnn_nor_the_hosts_kernels():
    flags = "gpt_tiny --model.layers 1 --model.dtype bfloat16 --deterministic"
    lowered = lower_step(build(flags, "cuda:t4:1"))
    assert "xbf16>" in lowered.as_text()
    assert "cudnn" not in lowered.as_text()
    assert lowered.as_text().count("optimization_barrier") == 1  # of the RoPE tables
    assert dict(lowered._lowering._compiler_options_kvs)["xla_gpu_deterministic_ops"]


@pytest.mark.parametrize(
    ("flags", "passes"),
    [
        ("", "rematerialization"),
        ("--mesh.tensor 2 --parallel.overlap ring", "dot-merger,rematerialization"),
        ("--model.remat none", None),
    ],
)
def test_xla_adds_no_remat_while_the_fit_can(flags, passes):
    lowered = lower_step(build(f"gpt_tiny --model.layers 1 {flags}", "cuda:h100:2"))
    options = dict(lowered._lowering._compiler_options_kvs)
    assert options.get("xla_disable_hlo_passes") == passes


def test_evaluation_of_each_replica_has_flash_attention():
    program = build(f"{VARIANTS['noloco']} --grad-accum-steps 1", "cuda:a100:4")
    arguments = program.abstract.params, footprint.abstract_batch(program), None
    with aot.trace_for(program.mesh):
        check_kernels(program.evaluate_each.lower(*arguments).as_text(), True)


@pytest.mark.campaign
def test_gossip_overlaps_with_matmuls_on_h100s():
    """CI checks the delay that permits this, in optim/test_compressed_gossip.py."""
    command = (
        sys.executable,
        "-m",
        "benchmarks.noloco.gossip_step",
        "--part",
        "schedule",
    )
    report = json.loads(subprocess.check_output(command, cwd=ROOT))
    assert report["synchronous"] == 0
    assert min(report["matmuls_during_each_permute"]) == report["matmuls"] > 0


@pytest.mark.parametrize(
    "name, flags, gpus, kernel",
    [
        campaign("SmolLM2-1.7B", gpu_memory.LORA, "cuda:t4:1", "XLA's attention"),
        (
            "Llama-3-8B",
            f"{gpu_memory.LORA} --grad-accum-steps 4 --model.remat block",
            "cuda:rtx4090:1",
            FLASH,
        ),
        campaign("Llama-3-8B", gpu_memory.LORA, "cuda:rtx4090:1", FLASH),
        campaign("noloco_7b", "", "cuda:h100:2x8", FLASH),
    ],
)
def test_dry_run_fits_the_card(
    name, flags, gpus, kernel, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("jaxlab.commands.overlap.COMPILE_ONLY_ENV", {})
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", "0.75")  # all that jax 0.11 takes
    arguments = [*gpu_memory.make_arguments(name, tmp_path), *flags.split()]
    target = ["--dry-run", "--target", gpus]
    run_command(["train", *arguments, *target, "--out", str(tmp_path / "run")])
    report = capsys.readouterr().out
    assert f"kernels   {kernel}" in report
    assert "result    fits" in report
    peaks = [float(x) for x in re.findall(r"([\d.]+) GiB  peak", report)]
    assert len(peaks) == 2
    assert 6 < max(peaks) < 0.75 * aot.find_gpu(target[-1]).memory_gib
    assert not (tmp_path / "run").exists()


def test_dry_run_that_does_not_fit_fails(capsys, monkeypatch):
    monkeypatch.setattr("jaxlab.commands.overlap.COMPILE_ONLY_ENV", {})
    monkeypatch.setenv("XLA_CLIENT_MEM_FRACTION", "0.000001")
    flags = "gpt_tiny --model.layers 1 --batch-size 1 --seq-len 16 --model.remat none"
    with pytest.raises(UserError, match="does not fit cuda:h200:1; try") as caught:
        run_command(["train", *flags.split(), "--dry-run", "--target", "cuda:h200:1"])
    assert caught.value.exit_code == 1
    report = capsys.readouterr().out
    assert "1 x NVIDIA H200" in report and "result    does not fit" in report


@pytest.mark.seeds(0, stop=len(CARDS))
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.campaign
def test_variant_compiles_within_the_cards_memory(variant, seed):
    """Each seed covers all variants and all cards, and four cover all their pairs.

    CI lowers each variant, and compiles a run in `test_dry_run_fits_the_card`.
    """
    card = CARDS[(list(VARIANTS).index(variant) + seed) % len(CARDS)]
    run = config.parse(VARIANTS[variant].split())
    prediction = _dry_run.predict(run, f"cuda:{card}:16")
    assert prediction.fits
    assert (prediction.fit.footprint.attention == FLASH) == (card != "t4")
    jax.clear_caches()


@pytest.mark.parametrize("variant", campaign_except(VARIANTS, "lora", "pipeline"))
def test_pairs_that_share_prefixes_keep_flash_attention(variant, tmp_path):
    rows = [{"prompt": f"Hi {i}", "chosen": "Ahoy", "rejected": "No"} for i in range(9)]
    tokens = data.load(write_rows(tmp_path / "a.jsonl", rows), cache=tmp_path / "cache")
    program = build(VARIANTS[variant], "cuda:h100:4")
    batch = footprint.abstract_batch(program, tokens)
    assert isinstance(batch.segments_abt, data.PrefixTree)
    with aot.trace_for(program.mesh):
        check_kernels(program.step.lower(program.abstract, batch).as_text(), True)
