"""`tune`, which chooses the fastest correct implementation of any step."""

import functools
import logging
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jaxlab.overlap._compat import is_jitted, is_nnx_jit
from jaxlab.overlap.analysis.aot import compiler_options
from jaxlab.overlap.policy import Policy
from jaxlab.overlap.transform import overlap, plan_rewrite
from jaxlab.overlap.tuning import choice, store
from jaxlab.overlap.tuning._compat import get_compiler_options
from jaxlab.overlap.tuning.consensus import RejectedError, run_on_hosts
from jaxlab.overlap.tuning.pure_step import PureStep
from jaxlab.overlap.tuning.result import Tuning
from jaxlab.overlap.tuning.search import search
from jaxlab.overlap.tuning.trial import Workload
from jaxlab.overlap.tuning.xla_options import (
    COPY_ENGINES,
    WINDOWED_EINSUM,
    list_symmetric_modes,
    maxtext_options,
    merge_options,
)
from jaxlab.system import logs

logger = logs.get_logger(__name__)

BASELINE = "baseline"

Candidate = Policy | dict[str, Any] | tuple[Policy, dict[str, Any]] | Callable[..., Any]
"""A policy for `overlap`, XLA options, both, or another implementation of the step."""


def tune(
    step: Callable[..., Any],
    *args: object,
    candidates: Mapping[str, Candidate] | None = None,
    seconds: int | float = 300,
    select: Callable[[Any], Any] | None = None,
    force: bool = False,
    log: Callable[[str], object] | None = print,
) -> Tuning:
    """Measures implementations of a step, and returns the fastest correct one.

    Each candidate is compiled and must give the outputs of `step`, up to rounding. If
    `step` computes no gradient itself, their VJPs must agree too. They are then timed
    interleaved, and `step` is kept unless one is faster by more than the noise.

    The result is stored in `$JAXLAB_CACHE/overlap` by program, devices and versions, so
    a later call measures nothing, and `overlap(step)` in mode "auto" takes the winner,
    unless that is a function of your own. All processes of a job must call it together,
    and all get the same choice.

    Args:
        step: a pure function, or one under `jax.jit` or `nnx.jit`, such as a train
            step. Its shardings, donation and compiler options are kept.
        args: typical arguments, sharded as in training. Donated ones are copied, so
            they stay valid. Zero weights or a zero learning rate hide wrong gradients.
        candidates: by name, each a `Policy` for `overlap`, a dict of XLA options, a
            pair of both, or a function of your own. None: rings, MaxText's options on
            GPU and TPU, and on GPU also the copy engines, XLA's windowed einsum and
            its symmetric-memory modes.
        seconds: the time budget. Compilation and seven rounds of timing always finish.
        select: returns the outputs to compare, to omit those that rounding may change
            abruptly, such as an argmax; None: all.
        force: measure even if a result is stored.
        log: receives progress and the table on process 0; None: they go to `logging`.

    Returns:
        The measurements, with the winner as the jitted function `step`. For other
        static arguments or another structure of NNX modules, that calls the original.

    Raises:
        UserError: `step` fails on the devices; or a candidate fails on one process and
            blocks the others in a collective, in which case the next call skips it.
        ValueError: for a candidate named "baseline", or a bound `nnx.jit` method.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab.overlap import tune
        >>> wrong = {"identity": lambda x: x}
        >>> tuning = tune(jnp.negative, jnp.ones(4), candidates=wrong, log=None)
        >>> tuning.winner, tuning.rows[1].rejected
        ('baseline', 'wrong result: output is off by 2.0e+00; ...')
        >>> tuning.step(jnp.ones(4))
        Array([-1., -1., -1., -1.], dtype=float32)
    """
    if BASELINE in (candidates or ()):
        raise ValueError(f"the name {BASELINE!r} is that of `step`; choose another")
    if isinstance(step, functools.partial) and is_nnx_jit(step.func):
        raise ValueError(
            "`step` is bound to a module, which tuning cannot update; pass the step "
            "itself and the module, as in tune(Model.method, model, batch)"
        )
    baseline: Any = step if is_jitted(step) else jax.jit(step)
    pure = PureStep(baseline, args)
    key = choice.describe_step(baseline, *args)
    if not pure.is_needed:
        return _tune(baseline, args, key, candidates, seconds, select, force, log)

    def select_result(outputs: Any) -> Any:
        result, states = outputs
        return (select(result) if select else result), states

    if candidates is not None:
        candidates = {
            name: pure.convert(candidate) if callable(candidate) else candidate
            for name, candidate in candidates.items()
        }
    converted = pure.convert(baseline)
    tuning = _tune(
        converted, pure.args, key, candidates, seconds, select_result, force, log
    )
    if tuning.winner == BASELINE:
        return tuning._replace(step=baseline)
    assert tuning.step is not None
    return tuning._replace(step=pure.restore(tuning.step))


def _tune(
    baseline: Any,
    args: tuple[Any, ...],
    key: dict[str, str],
    candidates: Mapping[str, Candidate] | None,
    seconds: int | float,
    select: Callable[[Any], Any] | None,
    force: bool,
    log: Callable[[str], object] | None,
) -> Tuning:
    """Implements `tune` for a `jax.jit` without static arguments.

    `key` is `choice.describe_step` of the user's step.
    """
    lowered = baseline.lower(*args)
    if jax.tree.structure(lowered.args_info[0]) != jax.tree.structure(args):
        raise ValueError(
            f"jax {jax.__version__} does not reveal the static arguments of `step`; "
            "bind them before jax.jit"
        )
    own_options = get_compiler_options(lowered)
    if candidates is None:
        candidates = list_candidates(jax.local_devices()[0], own_options)

    # Candidates are built on demand, since a stored result needs only its winner.
    compile_baseline = functools.cache(lowered.compile)
    builders: dict[str, Callable[[], Any]] = {BASELINE: lambda: baseline}
    for name, candidate in candidates.items():
        build = functools.partial(
            _build, candidate, baseline, compile_baseline, args, own_options
        )
        builders[name] = functools.cache(build)
    fingerprint = _fingerprint(lowered, candidates, args, own_options)
    setup = store.describe_setup(f"fingerprint {fingerprint}", jax.devices())

    if log is not None and jax.process_index() != 0:
        log = _discard
    with logs.forward_to(log, stderr_level=logging.WARNING):
        tuning = None if force else store.load(setup, builders)
        if tuning is None:
            # JAX names the operations of a backward pass in this way.
            has_gradient = "transpose(jvp(" in lowered.as_text(debug_info=True)
            tuning = search(
                builders,
                _make_workload(args, select),
                setup,
                seconds=float(seconds),
                check_vjp=not has_gradient,
            )
            store.save(tuning)
            logger.info(str(tuning))
        else:
            logger.info(f"using the result of {tuning.date}, {tuning.summarize()}")
        winner = candidates.get(tuning.winner, {})
        policy, options = _split_candidate(
            {} if callable(winner) else winner, own_options
        )
        choice.save(key, choice.Choice(policy, options, tuning.date))
    return tuning._replace(step=run_on_hosts(builders[tuning.winner]))


def _split_candidate(
    candidate: Policy | dict[str, Any] | tuple[Policy, dict[str, Any]],
    own: dict[str, Any],
) -> tuple[Policy, dict[str, Any]]:
    """Returns a candidate's policy, and its XLA options with the step's `own`."""
    if isinstance(candidate, dict):
        return Policy("plain"), own | candidate
    policy, extra = (candidate, {}) if isinstance(candidate, Policy) else candidate
    needed = compiler_options("cuda") if jax.default_backend() == "gpu" else {}
    return policy, merge_options(needed, own | extra)


def _fingerprint(
    lowered: Any,
    candidates: Mapping[str, Candidate],
    args: tuple[Any, ...],
    own_options: dict[str, Any],
) -> str:
    """Hashes the step, its candidates and its compiler options."""
    texts = [lowered.as_text()]
    for name, candidate in candidates.items():
        texts.append(_identify(name, candidate, args))
    for option in sorted(own_options.items()):
        texts.append(repr(option))
    return store.hash_text("\n".join(texts))


def _make_workload(
    args: tuple[Any, ...], select: Callable[[Any], Any] | None
) -> Workload:
    def copy_if_donated(x: Any, is_donated: Any) -> Any:
        return jnp.copy(x) if is_donated and isinstance(x, jax.Array) else x

    def make_args(donated: Any) -> tuple[Any, ...]:
        return jax.tree.map(copy_if_donated, args, donated)

    return Workload(args, make_args, select) if select else Workload(args, make_args)


def _discard(text: str) -> None:
    """Ignores a line of the log."""


def list_candidates(
    device: Any, own: dict[str, Any] | None = None
) -> Mapping[str, Candidate]:
    """Returns the default candidates for a kind of device and the user's options."""
    candidates: dict[str, Candidate] = {}
    if options := maxtext_options(device.platform, device.device_kind):
        candidates["maxtext"] = merge_options(options, own or {})
    if device.platform == "gpu":
        candidates["windowed-einsum"] = merge_options(WINDOWED_EINSUM, own or {})
        for name, options in list_symmetric_modes().items():
            candidates[name] = merge_options(options, own or {})
    chunks = 2 if device.platform == "tpu" else 1  # see matmul_reduce_scatter
    saved = Policy("ring", chunks, save_gathered=True)
    candidates["ring"] = Policy("ring", chunks)
    if device.platform == "tpu":
        candidates["ring-saved"] = saved
    else:
        candidates["ring-regather"] = Policy("ring", chunks, save_gathered=False)
    candidates["bidirectional"] = Policy("bidirectional", chunks)
    if device.platform == "gpu" and jax.local_device_count() > 1:
        candidates["ring-memcpy"] = saved, merge_options(COPY_ENGINES, own or {})
    return candidates


def _identify(name: str, candidate: Candidate, args: tuple[Any, ...]) -> str:
    """Returns text that changes with a candidate, so that it is checked again."""
    if not callable(candidate):
        return f"{name} {candidate!r}"
    fn: Any = candidate if is_jitted(candidate) else jax.jit(candidate)
    try:
        return f"{name} {run_on_hosts(lambda: fn.lower(*args).as_text())}"
    except RejectedError:  # the search will report why
        return name


def _build(
    candidate: Candidate,
    baseline: Any,
    compile_baseline: Callable[[], Any],
    args: tuple[Any, ...],
    own: dict[str, Any],
) -> Any:
    """Jits a candidate with the baseline's shardings, donation and options (`own`)."""
    if isinstance(candidate, jax.stages.Wrapped):
        jitted: Any = candidate
        lowered = jitted.lower(*args)
        options = get_compiler_options(lowered)
        if own.keys() <= options.keys():
            return jitted
        # It keeps its own shardings and donation.
        return _build(options, jitted, lowered.compile, args, own)
    compiled = compile_baseline()
    donated = [
        i
        for i, infos in enumerate(compiled.args_info[0])
        if any(info.donated for info in jax.tree.leaves(infos))
    ]
    shardings = compiled.input_shardings[0]

    def place(x: Any, sharding: Any) -> Any:
        # A step's results may return as arguments, with other shardings than at first.
        return None if isinstance(x, jax.Array) and x.committed else sharding

    jit = functools.partial(
        jax.jit,
        in_shardings=jax.tree.map(place, args, shardings),
        out_shardings=compiled.output_shardings,
    )
    if callable(candidate):
        return jit(candidate, donate_argnums=donated, compiler_options=own)
    fn = baseline.__wrapped__
    policy, options = _split_candidate(candidate, own)
    if isinstance(candidate, dict):
        return jit(fn, donate_argnums=donated, compiler_options=options)
    annotated = jit(fn, in_shardings=shardings)
    if not plan_rewrite(annotated, *args, policy=policy).rewritten:
        raise RejectedError("it overlaps nothing; `explain` gives the reasons")
    overlapped = overlap(annotated, policy=policy, on_skip="ignore")
    return jit(overlapped, donate_argnums=donated, compiler_options=options)
