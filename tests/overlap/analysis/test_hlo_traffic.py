"""Tests that every form of collective is found, and none wrongly counts as hidden."""

import collections
import inspect

import pytest

from jaxlab.overlap import schedule_report
from tests.overlap.support.traffic import HEAD, MATMUL, analyze
from tests.support.cases import with_compilers


def test_a_reduce_scatter_in_a_custom_fusion_is_synchronous():
    call = "  %f = bf16[128,1024] fusion(%x), kind=kCustom, calls=%all-reduce-scatter\n"
    report = analyze(call, MATMUL)
    assert report.synchronous == (("f", "reduce-scatter"),)
    assert not report.all_overlapped and "synchronous: f (reduce-scatter)" in str(
        report
    )
    assert report.sent_bytes == 2**21 * 7 // 8


@pytest.mark.parametrize(
    ("groups", "devices"),
    [
        ("{{0,4},{1,5},{2,6},{3,7}}", 2),
        ("[2,4]<=[8]", 4),
        ("mesh['axis_0'=2,'axis_1'=4] {'axis_0'}", 2),
        ("mesh['a'=2,'b'=4], device_ids=([4,2]T(1,0)) {'a','b':(1)2}", 4),
    ],
)
def test_bytes_follow_the_group_size_in_any_notation(groups, devices):
    report = analyze(
        f"  %g = bf16[8] all-gather(%x), replica_groups={groups}, a={{0}}\n"
    )
    assert report.sent_bytes == 2**21 * (devices - 1)


def test_a_collective_in_an_async_wrapper_is_a_window():
    start = (
        "  %s = ((bf16[1024,1024]), bf16[128,1024]) async-start(%x), calls=%wrapped\n"
    )
    done = "  %d = bf16[128,1024] async-done(%s)\n"
    report = analyze(start, MATMUL, done)
    assert [(w.kind, w.dots) for w in report.windows] == [
        ("reduce-scatter", ("dot.1",))
    ]
    assert report.all_overlapped
    assert not analyze(start, done, MATMUL).all_overlapped


def test_collective_spread_over_fusions_is_one_window():
    lines = """
  %s = (bf16[1024,1024], bf16[8192,1024], u32[]) fusion(%x), kind=kCustom, calls=%begin
  %p = bf16[1024,1024] get-tuple-element(%s), index=0
  %f = (bf16[1024,1024], bf16[1024,1024]) fusion(%p, %x), kind=kOutput, calls=%beside
  %q = bf16[1024,1024] get-tuple-element(%f), index=0
  %d = bf16[8192,1024] fusion(%q), kind=kCustom, calls=%finish
"""
    report = analyze(lines)
    assert [(w.name, w.kind, w.dots) for w in report.windows] == [
        ("s", "all-gather", ("f",))
    ]
    assert report.all_overlapped and report.n_dots == 1
    exposed = analyze(
        lines.replace("calls=%beside", "calls=%none").replace("%f,", "%s,")
    )
    assert not exposed.all_overlapped


@pytest.mark.parametrize(
    ("line", "what"),
    [
        ('%c = bf16[8] custom-call(%x), custom_call_target="Sends"', "Sends"),
        (
            '%c = bf16[8] custom-call(%x), custom_call_target="tpu_custom_call", '
            'backend_config={"custom_call_config":{"has_communication":true}}',
            "tpu_custom_call",
        ),
        ("%c = bf16[8] all-shuffle(%x), channel_id=7", "all-shuffle"),
        ("%c = bf16[8192,1024] fusion(%x), calls=%in_one", "fusion"),
        ("%c = bf16[8192,1024] all-gather-done(%x)", "started in another"),
        ("%c = (bf16[8], bf16[8]) collective-permute-start(%x)", "ends in another"),
    ],
)
def test_unknown_instruction_is_reported_and_not_overlapped(line, what):
    report = analyze(f"  {line}\n", MATMUL)
    assert [name for name, _ in report.unknown] == ["c"]
    assert what in report.unknown[0][1] and "unknown: c (" in str(report)
    assert not report.all_overlapped


def test_local_instructions_are_not_communication():
    report = analyze(
        '  %c = bf16[8] custom-call(%x), custom_call_target="tpu_custom_call"\n',
        "  %s = (bf16[8], bf16[8], u32[]) copy-start(%x)\n",
        "  %d = bf16[8] copy-done(%s)\n",
    )
    assert report.all_overlapped and not report.transfers


LOOP = """
  %t = (s32[], bf16[1024,1024], s32[]) tuple(%one, %x, %three)
  %w = (s32[], bf16[1024,1024], s32[]) while(%t), condition=%below, body=%round
"""


def test_collectives_in_loops_are_scaled_by_trip_count():
    report = analyze(LOOP)  # 1, 4
    assert [(t.kind, t.times) for t in report.transfers] == [("all-reduce", 2)]
    assert report.sent_bytes == 2 * 2 * 2**21 * 7 // 8
    once = analyze(LOOP.replace("tuple(%one", "tuple(%three"))
    assert once.transfers[0].times == 2
    unknown = analyze(LOOP.replace("tuple(%one", "tuple(%n"))
    assert [name for name, _ in unknown.unknown] == ["w"]


def test_trip_count_looks_into_fusions():
    """The GPU compiler fuses the counter's operations of a loop that it pipelines."""
    fused = """%less (p: s32[]) -> pred[] {
  %p = s32[] parameter(0)
  %ten = s32[] constant(10)
  ROOT %lt = pred[] compare(%p, %ten), direction=LT
}

%below ("""
    head = HEAD.replace("%below (", fused).replace(
        "compare(%i, %limit), direction=LT", "fusion(%i), kind=kLoop, calls=%less"
    )
    assert schedule_report(head + LOOP + "}\n").transfers[0].times == 3  # 1, 4, 7


TIMES = 3


def compile_serial_collectives(target: str, rows: int):
    """Compiles a loop of matmuls and collectives, each depending on the last."""
    import jax
    import jax.numpy as jnp
    from jax import lax
    from jax.sharding import NamedSharding
    from jax.sharding import PartitionSpec as P

    from jaxlab.overlap import aot_compile, target_mesh

    mesh = target_mesh(target, {"t": 8})

    def ragged(x):
        each = jnp.full(8, len(x) // 8, jnp.int32)
        start = jnp.arange(8, dtype=jnp.int32) * each
        remote_offsets = lax.axis_index("t") * each
        return lax.ragged_all_to_all(
            x, jnp.zeros_like(x), start, each, remote_offsets, each, axis_name="t"
        )

    kinds = {
        "all-reduce": lambda x: lax.psum(x, "t"),
        "all-gather": lambda x: lax.all_gather(x, "t", tiled=True),
        "reduce-scatter": lambda x: lax.psum_scatter(x, "t", tiled=True),
        "all-to-all": lambda x: lax.all_to_all(x, "t", 0, 0, tiled=True),
        "collective-permute": lambda x: lax.ppermute(
            x, "t", [(i, (i + 1) % 8) for i in range(8)]
        ),
        "ragged-all-to-all": ragged,
    }
    if target.startswith("cuda"):
        kinds["collective-broadcast"] = lambda x: lax.pbroadcast(x, "t", 0)

    def body(x, w):
        def step(x, _):
            for collective in kinds.values():
                result = collective(jnp.tanh(x @ w)).astype(jnp.float32)
                x = x * jnp.sin(result).sum(0, keepdims=True).astype(x.dtype)
            return x, None

        return lax.scan(step, x, None, length=TIMES)[0]

    specs = P("t"), P()
    f = jax.shard_map(
        body, mesh=mesh, in_specs=specs, out_specs=P("t"), check_vma=False
    )
    avals = tuple(
        jax.ShapeDtypeStruct(s, jnp.bfloat16, sharding=NamedSharding(mesh, p))
        for s, p in zip(((8 * rows, 256), (256, 256)), specs, strict=True)
    )
    return set(kinds), aot_compile(f, avals, target)


TARGETS = ["cuda:h100:8", "tpu:v5e:2x4", "tpu:v5p:2x2x2", "tpu:v6e:2x4"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "rows"),
    with_compilers([(t, n) for n in (256, 8192) for t in TARGETS]),
)
def test_every_collective_is_found_exposed_on_every_target(target, rows):
    kinds, compiled = compile_serial_collectives(target, rows)
    report = schedule_report(compiled)
    assert not report.unknown and report.n_overlapped == 0
    counts = collections.Counter(t.kind for t in report.transfers)
    # With few rows, v5p and v6e all-reduce and then slice.
    assert counts["reduce-scatter"] or counts["all-reduce"] == 2
    assert set(counts) >= kinds - {"reduce-scatter"}
    assert len(report.transfers) >= len(kinds)
    assert {t.times for t in report.transfers} == {TIMES}


@pytest.mark.slow
@pytest.mark.parametrize(("target", "rows"), with_compilers([("cuda:h100:8", 256)]))
def test_a_target_compiles_again_with_the_compilation_cache_enabled(
    target, rows, monkeypatch
):
    """The tests raise on an entry that cannot be read, as this one would be."""
    from jax._src import compilation_cache

    put = inspect.unwrap(compilation_cache.put_executable_and_time)  # JAX's own
    monkeypatch.setattr(compilation_cache, "put_executable_and_time", put)
    _, first = compile_serial_collectives(target, rows)
    _, second = compile_serial_collectives(target, rows)
    assert schedule_report(second).transfers == schedule_report(first).transfers
