"""Released functions that no command calls still give their results."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxlab import checkpoint, config, data
from jaxlab._legacy.exits import find_non_retryable
from jaxlab.checkpoint import manifest
from jaxlab.core.param_types import LowRank
from jaxlab.data import corpora, encode, splits
from jaxlab.errors import UserError
from jaxlab.health.detectors import straggler
from jaxlab.health.planning import topology
from jaxlab.health.types import Kind, Phase, Window
from jaxlab.models.hf import peft_export
from jaxlab.models.hf.tensor_files import fingerprint_files, read_header
from jaxlab.models.vlm import model as vlm_model
from jaxlab.overlap import policy
from jaxlab.system import files
from tests.models.support.vlm import IMAGE, SIZES, batch, compute_logits


@pytest.fixture
def corpus(tmp_path):
    folder = tmp_path / "corpus"
    folder.mkdir()
    for i in range(10):
        (folder / f"{i}.txt").write_text(f"document {i}")
    (folder / "package.json").write_text('{"name": "x"}')
    return str(folder)


def test_read_documents(corpus):
    messages = []
    documents = list(corpora.read_documents(corpus, log=messages.append))
    assert documents == [(f"{i}.txt", f"document {i}") for i in range(10)]
    assert len(messages) == 1 and "package.json" in messages[0]
    assert list(corpora.documents(corpus, write=None)) == documents
    with pytest.raises(UserError, match="it is not a file, a folder"):
        corpora.read_documents(f"{corpus}/missing*")  # before any iteration


def test_plan_split_and_write_tokens_agree_with_prepare(corpus, tmp_path):
    prepared = data.prepare(corpus, "bytes", eval_fraction=0.3, cache=tmp_path / "a")
    written = tmp_path / "b"
    written.mkdir()
    meta = encode.write_tokens(
        written, lambda: corpora.read_documents(corpus), data.byte_tokenizer(), 0.3
    )
    for name in ("train.bin", "eval.bin"):
        assert (written / name).read_bytes() == (prepared / name).read_bytes()

    split = splits.plan_split(corpora.read_documents(corpus), 0.3)
    assert isinstance(split, splits.Split)
    assert (split.documents, split.characters) == (10, 100)
    sides = [split.side(f"{i}.txt") for i in range(10)]
    assert sides == [split.assign(f"{i}.txt") for i in range(10)]
    assert sides.count("eval") == meta["documents"]["eval"] > 0


@pytest.mark.slow
def test_vlm_apply_and_multimodal_inputs():
    text = config.GPT(layers=1, width=8, heads=1).resolved(40)
    model = vlm_model.VisionGPT(text, SIZES, image_token=IMAGE, sections=(2, 1, 1))
    shapes = jax.eval_shape(lambda: vlm_model.init_params(model, jax.random.key(0)))
    rng = np.random.default_rng(0)
    params = jax.tree.map(lambda x: rng.normal(size=x.shape).astype(x.dtype), shapes)
    tokens_bt, images = batch(model)
    arguments = (model, params, tokens_bt, images.patches_nc, images.grids)
    logits = jax.jit(vlm_model.apply, static_argnums=(0, 4))(*arguments)
    expected = jax.jit(compute_logits, static_argnums=(0, 4))(*arguments)
    assert np.isfinite(logits).all()
    np.testing.assert_array_equal(logits, expected)

    no_images = (jnp.asarray(tokens_bt), jnp.zeros((0, 1)), ())
    assert vlm_model.multimodal_inputs(model, params, *no_images) == {}
    assert vlm_model.inputs is vlm_model.multimodal_inputs


def test_save_adapter(tmp_path):
    model = config.GPT(layers=1, width=8, heads=1).resolved(40)
    adapter = LowRank(np.ones((8, 2), "f4"), np.ones((2, 8), "f4"), 1.0)
    tuned = {"layer_0/attention/q/kernel": adapter}
    folder = tmp_path / "adapter"
    peft_export.save_adapter(folder, model, tuned, "")
    assert (folder / "adapter_config.json").is_file()
    tensors = read_header(folder / "adapter_model.safetensors")
    prefix = "base_model.model.model.layers.0.self_attn.q_proj"
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    assert shapes == {
        f"{prefix}.lora_A.weight": (2, 8),
        f"{prefix}.lora_B.weight": (8, 2),
    }


def make_baseline(local_n):
    """Returns the baseline of 600 equal steps with these seconds of local work."""
    local_tn = np.tile(local_n, (600, 1))
    end_t = local_tn.max(1) + 0.1
    wait_tn = end_t[:, None] - local_tn
    window = Window(local_tn, wait_tn, wait_tn.min(1), end_t, np.arange(600))
    return straggler.update_baseline(straggler.init_baseline(), window)


def test_detect_slow_from_start():
    slow = straggler.detect_slow_from_start(make_baseline([0.15, 0.15, 0.25, 0.15]))
    assert (slow.kind, slow.ranks) == (Kind.NONCOMM_SLOW, (2,))
    even = straggler.detect_slow_from_start(make_baseline([0.15] * 4))
    assert even.kind == Kind.HEALTHY
    assert straggler.slow_from_start(straggler.init_baseline()).kind == Kind.UNKNOWN


def test_grid_cost():
    delay = np.ones((4, 4))
    delay[0, 1] = 5.0
    # Each of the four rings has two links, and the slow one is on the second axis.
    cost = topology.grid_cost(delay, [[0, 1], [2, 3]], weights=(1, 2))
    assert cost == (10.0, 28.0)
    with pytest.raises(ValueError, match="is not a permutation of 4"):
        topology.grid_cost(delay, np.zeros((2, 2)))


@pytest.mark.slow
def test_hardware_can_be_measured_during_tracing():
    measured = []

    def body(x):
        measured.append(policy.measure_outside_trace())
        return x

    mesh = jax.sharding.Mesh(jax.devices()[:4], ("t",))
    mapped = jax.shard_map(body, mesh=mesh, in_specs=jax.P("t"), out_specs=jax.P("t"))
    jax.jit(mapped)(np.zeros(4))
    assert "measured" in measured[0].name and measured[0].peak > 0
    assert measured[0].link_rate > 0 and not measured[0].overlaps
    assert policy.measured_apart is policy.measure_outside_trace


@pytest.mark.parametrize("size", [0, 100, 3 * 2**20])
def test_fingerprint_equals_that_of_weights(tmp_path, size):
    path = tmp_path / "weights"
    path.write_bytes(np.random.default_rng(0).bytes(size))
    assert files.fingerprint([path]) == fingerprint_files([path])


@pytest.mark.slow
def test_find_corruption_reads_large_files_too(tmp_path):
    state = {"large": jnp.zeros(manifest.HASHED_BYTES // 2)}
    with checkpoint.open_checkpoints(tmp_path) as manager:
        checkpoint.save(manager, 1, state, {})
    folder = tmp_path / "1"
    assert manifest.find_corruption(folder) is None

    paths = [path for path in folder.rglob("*") if path.is_file()]
    largest = max(paths, key=lambda path: path.stat().st_size)
    content = bytearray(largest.read_bytes())
    content[len(content) // 2] ^= 1
    largest.write_bytes(content)
    assert "checksum mismatch (crc32c)" in manifest.fault(folder)


@pytest.mark.parametrize(
    ("rows", "ran", "first", "rank"),
    [
        ([{"code": 1}], 2.0, True, 0),  # an error in the program
        ([{"code": 1}], 20.0, True, None),  # for example, a broken connection
        ([{"code": 1}], 2.0, False, None),  # it has run before
        ([{"code": 2}], 2.0, False, 0),  # the flags for fewer processes are rejected
        ([{"code": 2}], 9000.0, True, None),
        ([{"code": None}, {"code": 1, "phase": Phase.STARTING}], 99.0, True, 1),
        ([{"code": 1, "phase": Phase.STEP}], 2.0, True, None),
        ([{"code": 1, "phase": Phase.STARTING}, {"code": -9}], 2.0, True, None),
        ([{"code": 139}, {"code": 0}], 2.0, True, None),
    ],
)
def test_find_non_retryable(rows, ran, first, rank):
    assert find_non_retryable(dict(enumerate(rows)), ran, first) == rank
