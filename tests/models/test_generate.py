"""Generation: exact sampling, KV cache equivalence and independent sequences."""

import dataclasses
import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from jax.sharding import NamedSharding

from jaxlab import config
from jaxlab.cli import run_main
from jaxlab.commands.generate import main as generate_command
from jaxlab.core import sampling
from jaxlab.data.tokenizer import byte_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.models import generate, gpt, hf, kv_cache
from jaxlab.models.kv_cache import empty_cache, empty_sampling_cache
from jaxlab.parallel.mesh import make_mesh, partition_spec
from tests.models.support.gpt import MODELS, SMALL, forward, make_model, tokens
from tests.support.cases import slow_after

ONE_LAYER = dataclasses.replace(SMALL, layers=1)
KEY = jax.random.key(7)
SAMPLING = {"temperature": 1.0, "top_k": 12, "top_p": 0.9}
PROMPTS = [[3, 1, 4], [15], [9, 2, 6, 5, 3, 5, 8, 9, 7]]


def generate_array(model, params, prompts=PROMPTS, **options):
    options = {"tokens": 6, "key": KEY, "temperature": 0.0} | options
    return np.stack(
        list(generate.generate_tokens(model, params, prompts, **options)), axis=1
    )


# ----------------------------------------------------------------- sampling


def reference_distribution(logits, temperature, top_k, top_p):
    """Returns the reference sampling distribution, {token: probability}, in float64."""
    logits = np.asarray(logits, np.float64)
    order = sorted(range(len(logits)), key=lambda i: (-logits[i], i))
    order = order[: top_k or None]
    weights = np.exp((logits[order] - logits.max()) / temperature)
    weights /= weights.sum()
    total, chosen = 0.0, []
    for token, weight in zip(order, weights, strict=True):
        if chosen and total >= top_p:
            break
        chosen.append((token, weight))
        total += weight
        if top_p < 1 and abs(total - top_p) < 1e-5:
            return None  # too close to the threshold for float32
    return {token: weight / total for token, weight in chosen}


@settings(max_examples=8)
@given(
    logits=st.lists(st.sampled_from([-1.0, 0.0, 0.5, 1.0]), min_size=6, max_size=6),
    temperature=st.sampled_from([0.5, 1.0, 3.0]),
    top_k=st.integers(0, 8),
    top_p=st.floats(0, 1),
)
def test_sampling_support_matches_reference(logits, temperature, top_k, top_p):
    expected = reference_distribution(logits, temperature, top_k, top_p)
    assume(expected is not None)
    # Each kept token has probability 1/300 or more, so all of them are sampled.
    sample = jax.jit(sampling.sample_token, static_argnums=(2, 3, 4))
    logits_bv = np.tile(np.float32([logits]), (4096, 1))
    sampled = sample(logits_bv, make_keys(4096), temperature, top_k, top_p)
    assert sampled.dtype == jnp.int32
    assert set(sampled.tolist()) == set(expected)


@functools.cache
def make_keys(count):
    return jax.random.split(jax.random.key(0), count)


@pytest.mark.slow
@pytest.mark.parametrize("top_k,top_p", [(4, 0.9), (0, 1.0), (3, 1.0), (0, 0.8)])
def test_sampling_frequencies(top_k, top_p):
    logits = [0.3, 2.0, -1.0, 1.0, 1.0, 0.0]
    expected = reference_distribution(logits, 1.5, top_k, top_p)
    count = 4096
    sampled = sampling.sample_token(
        jnp.tile(jnp.array([logits]), (count, 1)), make_keys(count), 1.5, top_k, top_p
    )
    for token in range(6):
        probability = expected.get(token, 0.0)
        deviation = np.sqrt(probability * (1 - probability) / count)
        assert np.mean(np.asarray(sampled) == token) == pytest.approx(
            probability, abs=4.5 * deviation
        )


@pytest.mark.slow
def test_greedy_picks_the_first_argmax():
    logits = jnp.array([[0.0, 3.0, 3.0], [5.0, 5.0, 4.0]])
    assert sampling.sample_token(logits, make_keys(2), 0.0).tolist() == [1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("temperature", [1e-30, 1e30])
def test_extreme_temperatures(temperature):
    logits = np.tile(np.float32([[1e4, -1e4, 0.0]]), (64, 1))
    sample = jax.jit(sampling.sample_token, static_argnums=(2, 3, 4))
    sampled = sample(logits, make_keys(64), temperature, 0, 0.999)
    assert set(sampled.tolist()) == ({0} if temperature < 1 else {0, 1, 2})


@pytest.mark.slow
def test_only_top_k_and_top_p_sort():
    def program(*options):
        lowered = jax.jit(
            lambda x: sampling.sample_token(x, make_keys(2), *options)
        ).lower(jnp.zeros((2, 8)))
        return lowered.as_text()

    for options in ((0.0, 3, 0.5), (0.7,), (0.7, 8, 1.0)):
        assert "sort" not in program(*options) and "top_k" not in program(*options)
    assert "top_k" in program(0.7, 3)


@pytest.mark.slow
def test_top_p_shortlist_matches_full_vocabulary(monkeypatch):
    vocab = sampling.TOP_P_CANDIDATES + 100
    logits, keys = 4 * jax.random.normal(jax.random.key(1), (64, vocab)), make_keys(64)

    def sample(top_p):
        options = {"temperature": 1.0, "top_k": 0, "top_p": top_p}
        return jax.jit(functools.partial(sampling.sample_token, **options))(
            logits, keys
        )

    few, flat = sample(0.9), sample(0.9999999)  # the second sorts the full vocabulary
    monkeypatch.setattr(sampling, "TOP_P_CANDIDATES", vocab)
    np.testing.assert_array_equal(few, sample(0.9))
    np.testing.assert_array_equal(flat, sample(0.9999999))


# -------------------------------------------------------------------- cache


@pytest.mark.parametrize(
    "name,dtype",
    slow_after(
        1,
        [
            ("gqa", "float32"),
            ("qk_norm-scan", "float32"),
            ("gqa", "bfloat16"),
            ("gelu-untied", "float32"),
            ("rope_scaling", "float32"),
        ],
    ),
)
def test_cached_logits_match_full_forward_pass(name, dtype):
    model, params = make_model(dataclasses.replace(MODELS[name], dtype=dtype))
    x = tokens(2, 9)
    expected = forward(model)({"params": params}, x)

    @jax.jit
    def step(cache, token_bt, positions_bt):
        return gpt.GPT(model).apply(
            {"params": params}, token_bt, positions_bt=positions_bt, cache=cache
        )

    cache = empty_sampling_cache(model, 2, 12)
    assert jax.tree.leaves(cache)[0].dtype == dtype
    for t in range(9):
        position = np.full((2, 1), t, np.int32)
        logits, cache = step(cache, x[:, t : t + 1], position)
        np.testing.assert_allclose(
            logits[:, 0],
            expected[:, t],
            rtol=1e-4,
            atol=2e-5 if dtype == "float32" else 0.1,
        )


@pytest.mark.parametrize("rows", slow_after(0, [3, 1]))
def test_both_cache_layouts_agree(rows):
    model, params = make_model(SMALL)
    x, zero = tokens(rows, 5), np.int32(0)
    caches = (
        kv_cache.empty_cache(model, rows, 128),
        empty_sampling_cache(model, rows, 128),
    )
    sampled = []
    for cache in caches:
        cache = generate.prefill(model, params, cache, x, zero)
        position = np.full(rows, 5, np.int32)
        sampled.append(generate.decode(model, params, cache, x[:, 0], position, KEY))
    np.testing.assert_array_equal(sampled[0][0], sampled[1][0])
    layers = [cache for *_, cache in sampled]
    for layer, own in enumerate(layers[1]):
        for got, expected in zip(own, layers[0], strict=True):
            np.testing.assert_allclose(got, expected[layer], atol=1e-5)


@pytest.mark.slow
def test_greedy_decoding_matches_argmax_of_forward_pass():
    model, params = make_model(ONE_LAYER)
    generated = generate_array(model, params)
    texts = np.zeros((3, 15), np.int32)
    for text, prompt, row in zip(texts, PROMPTS, generated, strict=True):
        text[: len(prompt) + 6] = [*prompt, *row]
    argmax = forward(model)({"params": params}, texts).argmax(-1)
    for prompt, row, expected in zip(PROMPTS, generated, argmax, strict=True):
        position = len(prompt) - 1
        assert row.tolist() == expected[position : position + 6].tolist()


@pytest.mark.slow
def test_sequences_in_a_batch_are_independent():
    model, params = make_model(ONE_LAYER)
    greedy = generate_array(model, params)
    for row, prompt in enumerate(PROMPTS):
        np.testing.assert_array_equal(
            generate_array(model, params, [prompt])[0], greedy[row]
        )
    sampled = generate_array(model, params, [PROMPTS[2]] * 3, **SAMPLING)
    assert len({tuple(row) for row in sampled}) == 3
    alone = generate_array(model, params, [PROMPTS[2]], **SAMPLING)
    np.testing.assert_array_equal(alone[0], sampled[0])


@pytest.mark.slow
def test_generation_resumes_from_a_prefix():
    model, params = make_model(ONE_LAYER)

    def text(prompt, **options):
        return generate_array(model, params, [prompt], **SAMPLING, **options)[
            0
        ].tolist()

    full = text(PROMPTS[0])
    assert full == text(PROMPTS[0])
    assert full[2:] == text([*PROMPTS[0], *full[:2]], tokens=4)
    assert full != text(PROMPTS[0], key=jax.random.key(8))


@pytest.mark.slow
def test_chunked_prefill_matches_unchunked(monkeypatch):
    model, params = make_model(ONE_LAYER)
    prompts = [tokens(70).tolist(), tokens(33).tolist(), [1]]
    expected = generate_array(model, params, prompts)
    monkeypatch.setattr(generate, "PREFILL_CHUNK", 32)
    np.testing.assert_array_equal(generate_array(model, params, prompts), expected)


def test_few_shapes_are_compiled():
    model, params = make_model(ONE_LAYER)
    generate_array(model, params)
    before = generate.decode._cache_size(), generate.prefill._cache_size()
    for length in (1, 5, 20):
        generate_array(model, params, [[1] * length, [2], [3]], tokens=7)
    generate_array(dataclasses.replace(model, remat="block"), params)
    assert before == (generate.decode._cache_size(), generate.prefill._cache_size())


def test_aot_compiled_programs_match_and_do_not_recompile():
    model, params = make_model(ONE_LAYER)
    expected = generate_array(model, params, **SAMPLING)
    options = {"tokens": 6, **SAMPLING}
    programs = generate.compile_generation(model, PROMPTS, **options)
    before = generate.decode._cache_size(), generate.prefill._cache_size()
    generated = generate_array(model, params, **SAMPLING, programs=programs)
    np.testing.assert_array_equal(generated, expected)
    assert before == (generate.decode._cache_size(), generate.prefill._cache_size())


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_param_shapes_match_init(name):
    for scan in (False, True):
        model, params = make_model(dataclasses.replace(MODELS[name], scan=scan))
        chex.assert_trees_all_equal_shapes_and_dtypes(gpt.param_shapes(model), params)


@given(size=st.integers(0, 10**6))
def test_buckets_are_few_and_waste_little(size):
    slots = generate.bucket_length(size)
    assert size <= slots <= max(32, 1.25 * size + 32)
    assert generate.bucket_length(slots) == slots
    assert (
        len({generate.bucket_length(n) for n in range(size, 2 * size, size // 99 + 1)})
        <= 9
    )


# ---------------------------------------------------------------- the loop


@pytest.mark.slow
def test_sequences_stop_at_eos():
    model, params = make_model(ONE_LAYER)
    unstopped = generate_array(model, params, tokens=12)
    stop_ids = [int(unstopped[0, 3]), int(unstopped[1, 5])]

    def stop(row, stop_ids):
        """Returns the index of the first stop token, or of the last token."""
        return next((i for i, token in enumerate(row) if token in stop_ids), 11)

    generated = generate_array(model, params, tokens=12, eos=stop_ids)
    stops = [stop(row, stop_ids) for row in unstopped]
    assert generated.shape == (3, max(stops) + 1)
    for got, row, last in zip(generated, unstopped, stops, strict=True):
        np.testing.assert_array_equal(got[: last + 1], row[: last + 1])
        assert (got[last:] == row[last]).all()

    alone = generate_array(model, params, [PROMPTS[0]], tokens=12, eos=stop_ids[0])
    assert alone.shape == (1, stop(unstopped[0], stop_ids[:1]) + 1)


def test_tokens_are_streamed_one_step_at_a_time(monkeypatch):
    model, params = make_model(ONE_LAYER)
    calls, decode = [], generate.decode

    def counted(*args, **options):
        calls.append(1)
        return decode(*args, **options)

    monkeypatch.setattr(generate, "decode", counted)
    stream = generate.generate_tokens(
        model, params, PROMPTS, tokens=20, key=KEY, temperature=0.0
    )
    for number in range(1, 20):
        token_b = next(stream)
        assert token_b.shape == (3,) and token_b.dtype == np.int32
        assert len(calls) == number + 1  # one step is dispatched ahead
    assert len(list(stream)) == 1 and len(calls) == 20
    assert not list(generate.generate_tokens(model, params, PROMPTS, tokens=0, key=KEY))


@pytest.mark.slow
def test_vocab_limits_sampled_ids():
    model, params = make_model(ONE_LAYER)
    assert generate_array(model, params, [[1]], **SAMPLING, tokens=20).max() > 7
    assert (
        generate_array(model, params, [[1]], **SAMPLING, tokens=20, vocab=8).max() <= 7
    )


@pytest.mark.parametrize(
    "prompts,options,message",
    [
        ([], {}, "no prompt"),
        ([[1], []], {}, "prompt 1 is empty"),
        ([[1, 32]], {}, "token 32, but the model's vocabulary ends at 31"),
        ([[-1]], {}, "token -1"),
        ([[1]], {"temperature": -0.1}, "temperature is -0.1, and must be at least 0"),
        ([[1]], {"top_p": 1.5}, "top_p is 1.5, and must be from 0 to 1"),
        ([[1]], {"top_k": -1}, "top_k is -1"),
        ([[1]], {"tokens": -2}, "tokens is -2"),
    ],
)
def test_invalid_arguments_raise_eagerly(prompts, options, message):
    model = config.resolve_model(SMALL, 32)
    with pytest.raises(ConfigError, match=message):
        generate.generate_tokens(
            model, None, prompts, **{"tokens": 1, "key": KEY} | options
        )


@pytest.mark.slow
def test_sharded_params_generate_the_same_tokens(capfd):
    model, params = make_model(dataclasses.replace(ONE_LAYER, tied=False))
    expected = generate_array(model, params, **SAMPLING)
    mesh = make_mesh(config.MeshShape(data=2, fsdp=2, tensor=2))
    shardings = jax.tree.map(
        lambda names: NamedSharding(mesh, partition_spec(names)),
        gpt.param_axis_names(model),
        is_leaf=lambda names: isinstance(names, tuple),
    )
    params = jax.device_put(params, shardings)
    with jax.set_mesh(mesh):
        np.testing.assert_array_equal(
            generate_array(model, params, **SAMPLING), expected
        )
        cache = jax.jit(lambda: generate._shard_cache(empty_cache(model, 4, 32)))()
        zeros_b = np.zeros(4, np.int32)
        token_b, _, cache = generate.decode(
            model, params, cache, zeros_b, zeros_b, KEY, **SAMPLING, vocab=None
        )
    assert token_b.is_fully_replicated
    assert cache.k_lbske.sharding.shard_shape(cache.k_lbske.shape) == (1, 1, 32, 1, 4)
    # The partitioner warns about involuntary full rematerialization.
    assert "Involuntary" not in capfd.readouterr().err


# ------------------------------------------------------------- the command


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    """Returns a Hugging Face checkpoint with a byte tokenizer and padded vocabulary."""
    folder = tmp_path_factory.mktemp("model") / "hf"
    model, params = make_model(dataclasses.replace(ONE_LAYER, vocab=320))
    hf.save(folder, model, params, byte_tokenizer())
    return folder


def run(capsys, *arguments):
    with pytest.raises(SystemExit) as stop:
        run_main(generate_command, [str(x) for x in arguments])
    return stop.value.code, *capsys.readouterr()


@pytest.mark.slow
def test_command_streams_text(checkpoint, capsys):
    argv = (checkpoint, "--prompt", "déf ", "--tokens", 20, "--top-k", 200)
    code, first, errors = run(capsys, *argv, "--seed", 1)
    assert code == 0 and not errors
    assert first.startswith("déf ") and first.endswith("\n") and len(first) > 10
    assert run(capsys, *argv, "--seed", 1)[1] == first
    assert run(capsys, *argv, "--seed", 2)[1] != first
    code, empty, _ = run(capsys, checkpoint, *argv[3:], "--tokens", 4)
    assert code == 0 and len(empty) <= 4 + 1


@pytest.mark.parametrize(
    "arguments,code,message",
    [
        (["nowhere"], 1, "nowhere"),
        (["nowhere", "--temprature", "1"], 2, "--temperature"),
        ([], 2, "FOLDER"),
        (["CHECKPOINT", "--prompt", "x", "--top-p", "2"], 2, "top_p is 2"),
    ],
)
def test_command_errors_are_one_line(checkpoint, capsys, arguments, code, message):
    argv = [str(checkpoint) if x == "CHECKPOINT" else x for x in arguments]
    got, _, errors = run(capsys, *argv)
    assert got == code
    assert errors.count("\n") == 1 and message in errors and "Traceback" not in errors
