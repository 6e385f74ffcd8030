"""Hugging Face checkpoints: parity with transformers, round trips, invalid input."""

import copy
import dataclasses
import json
import shutil
import tracemalloc

import chex
import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest
from jax.sharding import NamedSharding
from safetensors.numpy import load_file, save_file

from jaxlab import config
from jaxlab.commands.eval import main as evaluate
from jaxlab.config import RopeScaling
from jaxlab.data.tokenizer import (
    byte_tokenizer,
    load_tokenizer,
    to_hf_tokenizer,
    train_bpe,
)
from jaxlab.errors import ConfigError, UserError
from jaxlab.models import generate, gpt, hf
from jaxlab.models.hf import tensor_files
from jaxlab.models.hf.base_model import fit_vocab
from jaxlab.parallel.mesh import make_mesh, partition_spec
from tests.models.support.gpt import SMALL, forward, make_model, tokens
from tests.support.runs import run_ranks, without_gloo_lines

requires_transformers = pytest.mark.requires("torch", "transformers")

LLAMA3 = {
    "rope_type": "llama3",
    "factor": 4.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 16,
}
TINY = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "initializer_range": 0.3,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
HF_MODELS = {
    "llama-gqa": ("Llama", {}),
    "llama-tied": ("Llama", {"tie_word_embeddings": True, "num_key_value_heads": 4}),
    "llama3-rope": ("Llama", {"rope_parameters": LLAMA3 | {"rope_theta": 500.0}}),
    "llama-head_dim": ("Llama", {"head_dim": 8, "rms_norm_eps": 1e-3}),
    "mistral": ("Mistral", {"sliding_window": None}),
    "qwen3": ("Qwen3", {"head_dim": 6, "tie_word_embeddings": True}),
}


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """Returns a cached factory of (transformers model, checkpoint folder)."""
    import torch
    import transformers

    torch.set_num_threads(1)  # the models are tiny, and the machine is shared
    cache = {}

    def get(name):
        if name not in cache:
            family, settings = HF_MODELS[name]
            torch.manual_seed(0)
            model = getattr(transformers, f"{family}ForCausalLM")(
                getattr(transformers, f"{family}Config")(**TINY | settings)
            ).eval()
            with torch.no_grad():  # norms that are not all ones
                for key, x in model.named_parameters():
                    if "norm" in key:
                        x.add_(0.2 * torch.randn_like(x))
            folder = tmp_path_factory.mktemp("reference") / name
            model.save_pretrained(folder)
            cache[name] = model, folder
        return cache[name]

    return get


def torch_logits(model, x):
    import torch

    with torch.no_grad():
        return model(torch.from_numpy(np.asarray(x)).long()).logits.float().numpy()


# ------------------------------------------------------ against transformers


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize("name", HF_MODELS)
def test_logits_match_transformers(reference, name):
    model, folder = reference(name)
    x = tokens(2, 24)
    ours, params = hf.load_params(folder)
    got = forward(ours)({"params": params}, x)
    np.testing.assert_allclose(got, torch_logits(model, x), atol=1e-4, rtol=1e-4)


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize("name", ["llama3-rope", "qwen3"])
def test_greedy_decoding_matches_transformers(reference, name):
    import torch

    model, folder = reference(name)
    ours, params = hf.load_params(folder)
    prompts = tokens(2, 5)
    theirs_bt = model.generate(
        torch.from_numpy(prompts).long(),
        attention_mask=torch.ones(2, 5, dtype=torch.long),
        max_new_tokens=20,
        do_sample=False,
        eos_token_id=None,
        pad_token_id=0,
    )
    stream = generate.generate_tokens(
        ours, params, [*prompts], tokens=20, key=jax.random.key(0), temperature=0.0
    )
    np.testing.assert_array_equal(np.stack([*stream], 1), theirs_bt.numpy()[:, 5:])


@pytest.mark.slow
@requires_transformers
def test_legacy_rope_fields_are_equivalent(reference, tmp_path):
    model, folder = reference("llama3-rope")
    shutil.copytree(folder, tmp_path / "old")
    path = tmp_path / "old/config.json"
    values = json.loads(path.read_text())
    rope = values.pop("rope_parameters")
    values |= {"rope_theta": rope.pop("rope_theta"), "rope_scaling": rope}
    path.write_text(json.dumps(values))
    assert hf.load_config(path.parent) == hf.load_config(folder)
    assert hf.load_config(folder).rope_theta == 500.0


@pytest.mark.slow
@requires_transformers
@pytest.mark.parametrize("kind", ["bfloat16", "float16"])
def test_half_precision_files_in_several_shards(reference, tmp_path, kind):
    import torch
    from transformers import AutoModelForCausalLM

    model, _ = reference("llama-gqa")
    half = copy.deepcopy(model).to(getattr(torch, kind))
    half.save_pretrained(tmp_path, max_shard_size=4000)
    assert len(list(tmp_path.glob("*.safetensors"))) > 2
    reloaded = AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    ours, params = hf.load_params(tmp_path)
    assert all(x.dtype == jnp.float32 for x in jax.tree.leaves(params))
    x = tokens(2, 24)
    got = forward(ours)({"params": params}, x)
    np.testing.assert_allclose(got, torch_logits(reloaded, x), atol=1e-4, rtol=1e-4)


JAXLAB_MODELS = {
    "tied": dataclasses.replace(SMALL, vocab=320),
    "untied-scan": dataclasses.replace(SMALL, vocab=320, tied=False, scan=True),
    "rope-head_dim": dataclasses.replace(
        SMALL,
        vocab=320,
        head_dim=6,
        norm_eps=1e-3,
        rope_scaling=RopeScaling(4.0, 1.0, 4.0, original_length=16),
    ),
    "qk_norm": dataclasses.replace(SMALL, vocab=320, qk_norm=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("spelling", ["~/link", "~/link/", "~/link/../target"])
def test_save_writes_through_a_link(tmp_path, monkeypatch, spelling):
    monkeypatch.setenv("HOME", str(tmp_path))
    target = tmp_path / "disk/target"
    target.mkdir(parents=True)
    (tmp_path / "link").symlink_to(target)
    hf.save(spelling, *make_model(SMALL))
    assert (tmp_path / "link").is_symlink()
    assert hf.is_checkpoint(target)


@requires_transformers
@pytest.mark.parametrize("name", JAXLAB_MODELS)
def test_transformers_loads_what_we_save(tmp_path, name):
    from transformers import AutoModelForCausalLM

    model, params = make_model(JAXLAB_MODELS[name])
    hf.save(tmp_path / "out", model, params, byte_tokenizer(), max_shard_size=10_000)
    assert (tmp_path / "out/model.safetensors.index.json").exists()
    reloaded, report = AutoModelForCausalLM.from_pretrained(
        tmp_path / "out", output_loading_info=True
    )
    assert not any(report.values())
    assert reloaded.config.eos_token_id == 256
    x = tokens(2, 24)
    got = forward(model)({"params": params}, x)
    np.testing.assert_allclose(got, torch_logits(reloaded, x), atol=1e-4, rtol=1e-4)


@pytest.mark.slow
@requires_transformers
def test_transformers_opens_our_tokenizer(tmp_path):
    from transformers import AutoTokenizer

    bpe = train_bpe(["def f(x): return x + 1\n" * 9], 300)
    model, params = make_model(dataclasses.replace(SMALL, vocab=320))
    hf.save(tmp_path / "out", model, params, bpe)
    reloaded = AutoTokenizer.from_pretrained(tmp_path / "out")
    text = "def g(ä): return 2"
    assert reloaded(text)["input_ids"] == bpe.encode(text).tolist()
    assert reloaded(text)["input_ids"] == hf.encode_prompt(tmp_path / "out", text)
    assert reloaded.eos_token_id == bpe.eos


# ------------------------------------------------------------- round trip


def assert_equal(a, b):
    chex.assert_trees_all_equal(a, b)


@pytest.mark.slow
@pytest.mark.parametrize("name", JAXLAB_MODELS)
def test_save_and_load_is_bit_exact(tmp_path, name):
    model, params = make_model(JAXLAB_MODELS[name])
    hf.save(tmp_path / "a", model, params)
    hf.save(tmp_path / "b", model, params, max_shard_size=5000)
    for folder in ("a", "b"):
        loaded_config, loaded = hf.load_params(tmp_path / folder)
        assert loaded_config == dataclasses.replace(model, scan=False)
        loaded_config, loaded = hf.load_params(tmp_path / folder, model)
        assert loaded_config == model
        assert_equal(loaded, params)
    sizes = [path.stat().st_size for path in (tmp_path / "b").glob("*.safetensors")]
    assert len(sizes) > 3
    table = 320 * 16 * 4  # exceeds the shard size, so it gets its own file
    assert sorted(sizes)[-1] < table + 1000
    index = json.loads((tmp_path / "b/model.safetensors.index.json").read_text())
    num_params = sum(x.size for x in jax.tree.leaves(params))
    assert index["metadata"]["total_size"] == 4 * num_params


@pytest.mark.slow
def test_scanned_and_unrolled_models_share_their_files(tmp_path):
    model, params = make_model(SMALL)
    hf.save(tmp_path / "out", model, params)
    _, stacked = hf.load_params(tmp_path / "out", dataclasses.replace(model, scan=True))
    for i in range(model.layers):
        assert_equal(
            jax.tree.map(lambda x, i=i: x[i], stacked["layers"]), params[f"layer_{i}"]
        )


@pytest.mark.slow
def test_bfloat16_files_are_half_as_large(tmp_path):
    model, params = make_model(SMALL)
    hf.save(tmp_path / "out", model, params, dtype="bfloat16")
    file = load_file(tmp_path / "out/model.safetensors")
    assert {x.dtype for x in file.values()} == {np.dtype(ml_dtypes.bfloat16)}
    _, loaded = hf.load_params(tmp_path / "out")
    assert_equal(
        loaded, jax.tree.map(lambda x: x.astype(jnp.bfloat16).astype("f4"), params)
    )


@pytest.mark.slow
@pytest.mark.parametrize("scan", [False, True])
def test_params_load_with_given_shardings(tmp_path, scan):
    model, params = make_model(dataclasses.replace(SMALL, tied=False, scan=scan))
    hf.save(tmp_path / "out", model, params)
    mesh = make_mesh(config.MeshShape(data=2, fsdp=2, tensor=2))
    shardings = jax.tree.map(
        lambda names: NamedSharding(mesh, partition_spec(names)),
        gpt.param_axis_names(model),
        is_leaf=lambda names: isinstance(names, tuple),
    )
    _, sharded = hf.load_params(tmp_path / "out", model, shardings)
    jax.tree.map(
        lambda x, s: x.sharding == s or pytest.fail(str(s)), sharded, shardings
    )
    assert_equal(sharded, params)
    hf.save(tmp_path / "again", model, sharded)
    assert_equal(hf.load_params(tmp_path / "again", model)[1], params)


@pytest.mark.parametrize("tied", [True, False])
def test_added_tokens_get_the_mean_embedding(tmp_path, monkeypatch, tied):
    monkeypatch.setattr(tensor_files, "_BLOCK_ELEMENTS", 5 * 16)  # blocks of 5 rows
    model, params = make_model(dataclasses.replace(SMALL, tied=tied))
    hf.save(tmp_path / "out", model, params)
    assert fit_vocab(model, 32, 64) == model and fit_vocab(model, 33, 64).vocab == 64
    _, grown = hf.load_params(tmp_path / "out", fit_vocab(model, 43))
    for name, axis in [("embedding", 0), ("output", 1)][: 2 - tied]:
        stored = np.asarray(params.pop(name))
        mean = np.repeat(stored.mean(axis, keepdims=True), 11, axis)
        expected = np.concatenate([stored, mean], axis)
        np.testing.assert_allclose(grown.pop(name), expected, atol=1e-6)
    assert_equal(grown, params)


@pytest.mark.slow
def test_each_process_reads_only_its_part(tmp_path):
    """FSDP shards most matrices by column, which is across the file's rows."""
    model, params = make_model(dataclasses.replace(SMALL, tied=False, scan=True))
    hf.save(tmp_path / "out", model, params)
    program = """
        import dataclasses, sys
        import jax, numpy as np

        port, rank, folder = sys.argv[1:]
        jax.distributed.initialize(f"127.0.0.1:{port}", 2, int(rank))
        from jaxlab.inference.generation import _load_sharded
        from jaxlab.models import hf
        from jaxlab.models.hf import tensor_files

        model = dataclasses.replace(hf.load_config(folder), scan=True)
        expected = hf.load_params(folder, model)[1]
        sizes, read = [], tensor_files.read_ranges
        tensor_files.read_ranges = lambda *x: sizes.extend(x[2]) or read(*x)
        loaded = _load_sharded(folder, model)[1]
        for x, y in zip(jax.tree.leaves(loaded), jax.tree.leaves(expected)):
            (shard,) = x.addressable_shards
            np.testing.assert_array_equal(shard.data, np.asarray(y)[shard.index])
        print(sum(sizes))
    """
    size = (tmp_path / "out/model.safetensors").stat().st_size
    for code, out, errors in run_ranks(program, 2, tmp_path / "out"):
        assert code == 0 and "Involuntary" not in errors, errors
        assert int(without_gloo_lines(out)[-1]) < 0.6 * size  # both read the header


@pytest.mark.slow
def test_loading_has_little_memory_overhead(tmp_path):
    wide = {"layers": 4, "width": 256, "mlp": 1024}
    model, params = make_model(dataclasses.replace(SMALL, **wide))
    hf.save(tmp_path / "out", model, params)
    tracemalloc.start()  # traces NumPy allocations
    try:
        _, loaded = hf.load_params(tmp_path / "out")
        final, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    weights = [x.nbytes for x in jax.tree.leaves(loaded)]
    # Allows for reading and transposing one kernel, and for tracing the model.
    bound = 3 * max(weights) + 3_000_000
    assert peak - final < bound < sum(weights) / 2


def test_tokenizer_is_saved_with_the_model(tmp_path):
    model, params = make_model(dataclasses.replace(SMALL, vocab=320))
    hf.save(tmp_path / "out", model, params, byte_tokenizer(), context=128)
    saved = load_tokenizer(tmp_path / "out")
    assert saved.fingerprint == to_hf_tokenizer(byte_tokenizer()).fingerprint
    assert hf.encode_prompt(tmp_path / "out", "aä") == [97, 195, 164]
    assert hf.load_eos_ids(tmp_path / "out") == [256]
    (tmp_path / "out/generation_config.json").write_text('{"eos_token_id": [3, 4]}')
    assert hf.load_eos_ids(tmp_path / "out") == [3, 4]
    assert hf.is_checkpoint(tmp_path / "out")
    assert not hf.is_checkpoint(tmp_path)


# --------------------------------------------------------------- bad input


@pytest.mark.slow
def test_a_checkpoint_is_evaluated_on_a_text(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    model, params = make_model(dataclasses.replace(SMALL, vocab=320))
    hf.save(tmp_path / "out", model, params, byte_tokenizer())
    text = tmp_path / "text.txt"
    text.write_text("to be or not to be\n" * 20)
    argv = [str(tmp_path / "out"), "--corpus", str(text), "--batches", "1"]
    evaluate(argv)
    result = json.loads(capsys.readouterr().out)
    ids = np.array([[*text.read_bytes(), byte_tokenizer().eos]])  # the whole text
    scores = jax.nn.log_softmax(forward(model)({"params": params}, ids[:, :-1]))
    nll = -np.take_along_axis(np.asarray(scores), ids[:, 1:, None], axis=-1)
    assert result["eval/loss"] == pytest.approx(nll.mean(), rel=1e-4)
    assert (result["targets"], result["step"], result["part"]) == (nll.size, 0, "all")
    with pytest.raises(ConfigError, match="--corpus"):
        evaluate(argv[:1])


@pytest.fixture
def folder(tmp_path):
    """Returns a valid two-shard checkpoint for tests to corrupt."""
    model, params = make_model(SMALL)
    hf.save(tmp_path / "model", model, params, max_shard_size=10_000)
    return tmp_path / "model"


def edit(path, **changes):
    values = json.loads(path.read_text())
    values |= {k: v for k, v in changes.items() if v != "gone"}
    for key in [k for k, v in changes.items() if v == "gone"]:
        del values[key]
    path.write_text(json.dumps(values))


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes,message",
    [
        ({"architectures": ["GPT2LMHeadModel"]}, "GPT2LMHeadModel is not supported; "),
        ({"architectures": ["Qwen2MoeForCausalLM"]}, "Qwen2MoeForCausalLM"),
        (
            {"architectures": ["Qwen3MoeForCausalLM"], "decoder_sparse_step": 2},
            "decoder_sparse_step 2 is not supported",
        ),
        ({"architectures": None, "model_type": "gemma3"}, "gemma3 is not supported"),
        (
            {"architectures": ["MistralForCausalLM"], "attention_bias": True},
            "attention_bias true is not supported",
        ),
        ({"architectures": ["Qwen3ForCausalLM"], "mlp_bias": True}, "mlp_bias true"),
        ({"hidden_act": "gelu"}, 'hidden_act "gelu"'),
        ({"sliding_window": 4096}, "sliding_window 4096"),
        (
            {"architectures": ["Qwen2ForCausalLM"], "layer_types": ["chunked"] * 2},
            'layer_types ."chunked"',
        ),
        ({"use_sliding_window": True}, "use_sliding_window true"),
        ({"layer_types": ["sliding_attention"] * 2}, "layer_types .*sliding_attention"),
        ({"quantization_config": {"bits": 4}}, "quantization_config"),
        ({"rope_scaling": {"type": "dynamic", "factor": 2.0}}, "rope type 'dynamic'"),
        ({"rope_parameters": {"rope_type": "longrope"}}, "rope type 'longrope'"),
        ({"rope_scaling": {"rope_type": "llama3"}}, "factor is null"),
        ({"rope_parameters": {"full_attention": {}}}, "by layer type"),
        ({"partial_rotary_factor": 0.5}, "partial_rotary_factor"),
        ({"hidden_size": "gone"}, "hidden_size is null, not a positive integer"),
        ({"num_hidden_layers": 2.5}, "num_hidden_layers is 2.5"),
        ({"rms_norm_eps": "small"}, 'rms_norm_eps is "small"'),
        ({"num_attention_heads": 3}, "heads 3 is not a multiple of model.kv_heads 2"),
        ({"tie_word_embeddings": "yes"}, "tie_word_embeddings"),
        ({"intermediate_size": 32}, r"down_proj.weight is \[16, 24\].*\[16, 32\]"),
        ({"vocab_size": 33}, r"embed_tokens.weight is \[32, 16\].*\[33, 16\]"),
        ({"num_hidden_layers": 3}, "lacks tensor model.layers.2.*and 8 more"),
        ({"num_hidden_layers": 1}, "unknown tensor model.layers.1.*and 8 more"),
        ({"tie_word_embeddings": False}, "lacks tensor lm_head.weight$"),
        ({"architectures": ["Qwen3ForCausalLM"]}, "lacks tensor .*_norm.weight"),
    ],
)
def test_unsupported_config_error_names_the_field(folder, changes, message):
    edit(folder / "config.json", **changes)
    with pytest.raises(UserError, match=message) as caught:
        hf.load_params(folder)
    assert str(folder) in str(caught.value) and "\n" not in str(caught.value)


def test_sliding_window_size_alone_does_not_enable_it(folder):
    edit(
        folder / "config.json",
        architectures=["Qwen3ForCausalLM"],
        sliding_window=4096,
        use_sliding_window=False,
        layer_types=["full_attention"] * 2,
    )
    assert hf.load_config(folder).qk_norm


def test_mismatched_model_raises(folder):
    model = config.resolve_model(dataclasses.replace(SMALL, mlp=32), 32)
    with pytest.raises(UserError, match="has mlp 24, but the model to load has 32"):
        hf.load_params(folder, model)


def truncate(folder):
    path = sorted(folder.glob("*.safetensors"))[0]
    path.write_bytes(path.read_bytes()[:-10])


def overwrite(content):
    def spoil(folder):
        sorted(folder.glob("*.safetensors"))[0].write_bytes(content)

    return spoil


def with_header(text):
    return overwrite(len(text).to_bytes(8, "little") + text + bytes(8))


def cast_to_int8(folder):
    path = sorted(folder.glob("*.safetensors"))[0]
    tensors = load_file(path)
    name = min(tensors)
    save_file(tensors | {name: tensors[name].astype(np.int8)}, path)


def replace_with_pickle(folder):
    for path in folder.glob("model*"):
        path.unlink()
    # Unpickling this (protocol 0) would exit the process.
    (folder / "pytorch_model.bin").write_bytes(b"cos\n_exit\n(I3\ntR.")


def name_in_index(name):
    def spoil(folder):
        path = folder / "model.safetensors.index.json"
        weights = json.loads(path.read_text())["weight_map"]
        edit(path, weight_map=weights | {min(weights): name})

    return spoil


@pytest.mark.slow
@pytest.mark.parametrize(
    "spoil,message",
    [
        (truncate, "model-00001-of-00002.safetensors is corrupt or truncated"),
        (overwrite(b""), "no complete header"),
        (overwrite(b"version https://git-lfs.github.com/spec/v1"), "Git LFS pointer"),
        (with_header(b"[]"), "is corrupt"),
        (with_header(b'{"x": {"dtype": "F32"}}'), "is corrupt"),
        (
            with_header(
                b'{"x": {"dtype": "F32", "shape": [3], "data_offsets": [0, 8]}}'
            ),
            "tensor x has wrong offsets",
        ),
        (cast_to_int8, "is I8, not floating point"),
        (replace_with_pickle, "pytorch_model.bin, a pickle"),
        (
            name_in_index("../model/x.safetensors"),
            "'../model/x.safetensors', a file out",
        ),
        (name_in_index("/etc/x.safetensors"), "outside its own folder"),
        (name_in_index("pytorch_model.bin"), "not a .safetensors file"),
        (name_in_index(7), "names 7"),
        (name_in_index("model-9.safetensors"), "lacks the file model-9.safetensors"),
        (lambda f: (f / "config.json").unlink(), "cannot read .*config.json"),
        (lambda f: (f / "config.json").write_text("{"), "config.json is not JSON"),
        (lambda f: (f / "config.json").write_text("[]"), "is not a JSON object"),
        (
            lambda f: (f / "model.safetensors.index.json").write_text("{}"),
            "has no weight_map",
        ),
        (
            lambda f: (f / "model.safetensors.index.json").unlink(),
            "has no model.safetensors",
        ),
        (
            lambda f: (f / "model.safetensors.index.json").rename(
                f / "flax_model.msgpack"
            ),
            "has no model.safetensors; convert .*save_pretrained.*from_flax=True",
        ),
        (lambda f: shutil.rmtree(f), "cannot read"),
    ],
)
def test_corrupt_checkpoint_raises(folder, spoil, message):
    spoil(folder)
    with pytest.raises(UserError, match=message) as caught:
        hf.load_params(folder)
    assert str(folder) in str(caught.value) and "\n" not in str(caught.value)


def test_duplicate_tied_head_must_match(tmp_path):
    model, params = make_model(SMALL)
    hf.save(tmp_path / "out", model, params)
    path = tmp_path / "out/model.safetensors"
    tensors = load_file(path)
    table = tensors["model.embed_tokens.weight"]
    old = {"model.layers.0.self_attn.rotary_emb.inv_freq": np.ones(2, np.float32)}
    save_file(tensors | old | {"lm_head.weight": table}, path)
    assert_equal(hf.load_params(tmp_path / "out")[1], params)
    save_file(tensors | {"lm_head.weight": table + 1}, path)
    with pytest.raises(UserError, match="tie_word_embeddings is true, but lm_head"):
        hf.load_params(tmp_path / "out")


def test_save_is_atomic(tmp_path, monkeypatch):
    model, params = make_model(SMALL)
    (tmp_path / "full").mkdir()
    (tmp_path / "full/thesis.txt").write_text("mine")
    with pytest.raises(UserError, match="full is not empty"):
        hf.save(tmp_path / "full", model, params)
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match="cannot write .*file/model"):
        hf.save(tmp_path / "file/model", model, params)
    (tmp_path / "empty").mkdir()
    hf.save(tmp_path / "empty", model, params)

    def interrupt(self, path):
        raise KeyboardInterrupt

    monkeypatch.setattr(type(to_hf_tokenizer(byte_tokenizer())), "save", interrupt)
    with pytest.raises(KeyboardInterrupt):
        hf.save(tmp_path / "half", model, params, byte_tokenizer())
    remaining = {path.name for path in tmp_path.iterdir()}
    assert remaining == {"full", "file", "empty"}
    assert {p.name for p in (tmp_path / "full").iterdir()} == {"thesis.txt"}


@pytest.mark.parametrize(
    "changes,message",
    [
        ({"activation": "gelu"}, "activation gelu has no Llama equivalent"),
        ({"heads": 3, "kv_heads": 3, "head_dim": 4}, "multiple of the number of heads"),
    ],
)
def test_models_without_an_hf_equivalent_raise(tmp_path, changes, message):
    model = config.resolve_model(dataclasses.replace(SMALL, **changes), 32)
    with pytest.raises(UserError, match=message):
        hf.save(tmp_path / "out", model, {})
    assert not list(tmp_path.iterdir())
