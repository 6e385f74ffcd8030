"""Chooses the implementation of each collective matmul, and records why."""

import collections
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from jaxlab._compat import get_target_device
from jaxlab.overlap import _compat
from jaxlab.overlap._compat import Jaxpr, JaxprEqn
from jaxlab.overlap.analysis import cost_model
from jaxlab.overlap.analysis.cost_model import Hardware
from jaxlab.overlap.analysis.matmul_flops import count_flops, independent_flops
from jaxlab.overlap.rewriting import match_cost, matching
from jaxlab.overlap.rewriting.blockwise_matching import BlockwiseMatch
from jaxlab.overlap.rewriting.match_cost import Match

OVERLAPPED_FORMS = ("ring", "bidirectional", "pallas")
"""The values of `Site.form` that overlap communication with compute."""
FSDP_GATHER = "FSDP-sharded weights: XLA schedules their all-gather"
"""The `Site.reason` of an all-gather of weights."""
MIN_SITE_GAIN = 0.01
"""The fraction of its own time that a ring must save in mode "auto"."""
MIN_PROGRAM_GAIN = 0.03
"""The fraction of a program's matmul time that its rings must save in mode "auto". They
constrain the schedule of everything else, at a cost that no site's prediction shows."""


@dataclass(frozen=True)
class Policy:
    """Options of `overlap` that select how collective matmuls are implemented."""

    mode: Literal["auto", "ring", "bidirectional", "pallas", "plain"] = "auto"
    """With "plain": no overlap. "ring": multiply one shard while the next is permuted.
    "bidirectional": send half of each shard in each direction. "auto": the fastest of
    these by the cost model, or XLA's own program unless the whole is predicted to gain.
    "pallas": one fused TPU kernel, which needs a `shard_map` over all mesh axes and is
    interpreted, slowly, on other devices."""
    chunks: int = 1
    """Chunks per shard and direction; use 2 on TPU (see `matmul_reduce_scatter`)."""
    save_gathered: bool | None = None
    """Save the gathered array for the backward pass, as XLA's own program does, instead
    of gathering it again (see `all_gather_matmul`). None: yes, except on TPU, where the
    second gather is the cheaper. Mode "auto" always saves it."""
    min_bytes: int = 0
    """Collectives smaller than this are not overlapped."""
    axes: tuple[str, ...] | None = None
    """Mesh axes whose collectives are overlapped; None: all."""
    hardware: Hardware | None = None
    """Accelerator for the cost model; None: the local one, if the model knows it."""

    def __post_init__(self) -> None:
        if fault := _find_fault(self):
            warnings.warn(f"Policy.{fault}", stacklevel=3)


def _find_fault(policy: Policy) -> str:
    """Describes an invalid option, starting with its name; empty if there is none."""
    modes = ("auto", *OVERLAPPED_FORMS, "plain")
    if policy.mode not in modes:
        return f"mode is {policy.mode!r}, but must be one of {', '.join(modes)}"
    if policy.chunks < 1:
        return f"chunks is {policy.chunks}, but must be at least 1"
    if isinstance(policy.axes, str):
        return f"axes is {policy.axes!r}, but must be a tuple such as {(policy.axes,)}"
    return ""


class Site(NamedTuple):
    """One collective in a function, and how `overlap` handled it."""

    what: str
    """The collective (such as all-gather or all-reduce) and its shapes."""
    where: str
    """Source file, line and function."""
    form: str
    """If overlapped: "ring", "bidirectional" or "pallas". Else "plain" (by choice),
    "skipped" (it cannot be overlapped) or "alone" (there is no adjacent matmul)."""
    chunks: int = 1
    reason: str = ""
    """The reason that it is not overlapped, or empty."""
    seconds: float | None = None
    """Predicted time; None if the cost model was not used."""
    plain_seconds: float | None = None
    times: int = 1
    """Executions per call: the product of the lengths of the enclosing scans."""
    error: float | None = None
    """The cost model's mean relative error on published timings; None if unknown."""

    def __str__(self) -> str:
        text = f"{self.form:13} {self.what}  {self.where}"
        if self.seconds is not None and self.plain_seconds is not None:
            times_ms = self.seconds * 1e3, self.plain_seconds * 1e3
            text += "  predicted {:.3f} ms, plain {:.3f} ms".format(*times_ms)
            text += f" (model error {self.error:.0%})" if self.error else ""
        return text + (f"\n{'':20}{self.reason}" if self.reason else "")


class Explanation(NamedTuple):
    """The result of `explain`: all collectives of a function. `str` formats it."""

    sites: tuple[Site, ...]
    compile_error: str = ""
    """The reason that the function could not be compiled, or empty. If there is one,
    the sites lack the collectives that XLA inserts unexpectedly."""

    @property
    def rewritten(self) -> tuple[Site, ...]:
        """The sites that are overlapped."""
        return tuple(s for s in self.sites if s.form in OVERLAPPED_FORMS)

    @property
    def skipped(self) -> tuple[Site, ...]:
        """The sites that are next to a matmul but could not be overlapped."""
        return tuple(s for s in self.sites if s.form == "skipped")

    def __str__(self) -> str:
        head = f"{len(self.rewritten)} of {len(self.sites)} collectives are overlapped"
        if not self.sites:
            head = (
                "no collective found; those that XLA inserts are visible only if "
                "shardings are specified, with explicit axes or "
                "jax.lax.with_sharding_constraint, or under jax.shard_map"
            )
        counts = collections.Counter(map(str, self.sites))
        lines = [f"{n:3} x {text}" for text, n in counts.items()]
        if self.compile_error:
            lines.append(f"XLA may insert more; not compiled: {self.compile_error}")
        return "\n".join([head, *lines])


def make_site(eqn: JaxprEqn, form: str, **rest: Any) -> Site:
    """Describes a collective's equation."""
    name = eqn.primitive.name.removesuffix("_invariant").removesuffix("_reduced")
    name = name.removeprefix("unreduced_")
    what = name.replace("psum", "all-reduce").replace("_", "-")
    ends = (*eqn.invars[:1], *eqn.outvars[:1])
    shapes = [a.aval.str_short(short_dtypes=True).split("{")[0] for a in ends]
    where = _compat.source_location(eqn)
    return Site(f"{what} {' to '.join(shapes)}", where, form, **rest)


def choose_form(
    jaxpr: Jaxpr,
    match: Match,
    size: int,
    policy: Policy,
    hidden_by: float | None = None,
    differentiated: bool = True,
) -> tuple[Site, dict[str, Any] | None]:
    """Chooses the implementation of a match on a ring of `size` devices.

    Args:
        jaxpr: the jaxpr of the match, inside a `shard_map`.
        match: a collective and its matmuls.
        size: number of devices.
        policy: the user's options.
        hidden_by: FLOPs per device that XLA can run during the collective; None: those
            in `jaxpr`.
        differentiated: whether the ring's own backward pass may be used.

    Returns:
        Its site, and the options for `rewrite.emit`, or None to leave it unchanged.
    """
    eqn = jaxpr.eqns[match.index]
    matmuls = match.matmuls
    first_matmul = jaxpr.eqns[matmuls[0].index]
    full_aval = match_cost.unsharded_aval(eqn)
    if full_aval.size * full_aval.dtype.itemsize < policy.min_bytes:
        return make_site(eqn, "plain", reason="smaller than min_bytes"), None
    is_all_reduce = match_cost.collective_kind(eqn) == "reduce"
    if is_all_reduce and full_aval.size in full_aval.shape:
        reason = "it reduces a vector, whose matmul is a memory-bound pass"
        return make_site(eqn, "plain", reason=reason), None
    predicted: dict[str, Any] = {}
    mode = policy.mode
    chunks = policy.chunks
    if mode == "auto":
        hardware = policy.hardware or local_hardware()
        if hardware is None:
            return make_site(eqn, "plain", reason=_missing_hardware_reason()), None
        if hidden_by is None:
            indices = [match.index, *(p.index for p in matmuls)]
            hidden_by = independent_flops(jaxpr, indices)
        mode, chunks, *seconds = cost_model.choose_fastest(
            **match_cost.cost_shape(jaxpr, match, size),
            hardware=hardware,
            # This margin can be small, since `reject_rewrite` also checks the sum.
            margin=MIN_SITE_GAIN,
            backward=differentiated and not is_all_reduce,
            save_gathered=True,
            surroundings=match_cost.describe_surroundings(
                jaxpr, match, size, hidden_by
            ),
        )
        predicted = dict(zip(("seconds", "plain_seconds"), seconds, strict=True))
        predicted["error"] = hardware.error
    if mode == "plain":
        reason = "plain is predicted to be as fast" if predicted else "set by policy"
        return make_site(eqn, "plain", reason=reason, **predicted), None
    if mode == "pallas":
        reason = _pallas_unsupported(match, eqn, first_matmul)
        chunks = 1
    else:
        rows = match.factor.size // size
        n = chunks * (1 + (mode == "bidirectional"))
        # The cost model counts all rows, but the ring splits only one factor of them,
        # which may not divide into the chosen chunks.
        if rows % n and policy.mode == "auto":
            mode = "ring"
            chunks = 1
            n = 1
        reason = f"{rows} rows do not divide into {n} chunks" if rows % n else ""
    if reason:
        return make_site(eqn, "skipped", reason=reason), None
    settings = {name: first_matmul.params.get(name) for name in matching.MATMUL_PARAMS}
    settings |= dict(axis_name=matching.collective_axis(eqn), mode=mode, chunks=chunks)
    if eqn.params.get("axis_index_groups") is not None:
        settings["axis_index_groups"] = eqn.params["axis_index_groups"]
    if match_cost.collective_kind(eqn) == "gather":
        settings["save_gathered"] = _saves_gathered(policy)
    return make_site(eqn, mode, chunks=chunks, **predicted), settings


def _saves_gathered(policy: Policy) -> bool:
    if policy.mode == "auto":
        return True
    if policy.save_gathered is not None:
        return policy.save_gathered
    return policy.mode != "pallas" and get_target_device().platform != "tpu"


def reject_rewrite(
    sites: Sequence[Site], jaxpr: Jaxpr, policy: Policy, devices: int = 1
) -> str:
    """Returns the reason that mode "auto" keeps XLA's whole program, or "".

    Args:
        sites: all sites of the rewritten program.
        jaxpr: the original program.
        policy: the policy that chose the sites.
        devices: number of devices that share the matmuls outside `shard_map`.
    """
    rings = [s for s in sites if s.form in OVERLAPPED_FORMS]
    if policy.mode != "auto" or not rings:
        return ""
    hardware = policy.hardware or local_hardware()
    assert hardware is not None, "mode auto chooses no ring without a cost model"
    saved = sum(s.times * ((s.plain_seconds or 0) - (s.seconds or 0)) for s in rings)
    matmuls = count_flops(jaxpr, devices) / hardware.peak
    kept = f"XLA's program is kept: all rings together would save {saved * 1e3:.3f} ms"
    if saved < MIN_PROGRAM_GAIN * matmuls:
        share = f"{MIN_PROGRAM_GAIN:.0%} of its {matmuls * 1e3:.3f} ms of matmuls"
        return f"{kept}, under {share}"
    # Everything else takes equally long in both programs, so its error cancels.
    replaced = sum(s.times * (s.plain_seconds or 0) for s in rings)
    if hardware.error and saved <= hardware.error * replaced:
        error = f"the model's error of {hardware.error:.0%}"
        return f"{kept} of {replaced * 1e3:.3f} ms, which is within {error}"
    return ""


def reject_manual_collectives(sites: Sequence[Site], jaxpr: Jaxpr) -> str:
    """Returns why a model is predicted to be faster with XLA's collectives, or "".

    This is for models that can run either way. `sites` and `jaxpr` are those of the
    forward pass with manual all-gathers and reduce-scatters, in mode "auto". Unless
    they are overlapped, those cost more than XLA's all-reduces, by their copies.
    """
    rings = sum(s.times for s in sites if s.form in OVERLAPPED_FORMS)
    others = sum(s.times for s in sites if s.form in ("plain", "skipped"))
    if rings <= others:
        return "XLA's program is kept: most collectives would not be overlapped"
    if _has_checkpoint_policy(jaxpr):
        return (
            "XLA's program is kept: with a checkpoint policy, the backward pass would "
            "repeat the collectives without the matmuls that hide them"
        )
    return ""


def _has_checkpoint_policy(jaxpr: Jaxpr) -> bool:
    defaults = None, jax.checkpoint_policies.nothing_saveable
    return any(
        _compat.get_params(eqn).get("policy") not in defaults
        or any(map(_has_checkpoint_policy, _compat.subjaxprs(eqn)))
        for eqn in jaxpr.eqns
    )


def revert_sites(sites: Sequence[Site], reason: str) -> list[Site]:
    """Marks the overlapped sites as left to XLA, for this reason."""
    return [
        s._replace(form="plain", chunks=1, reason=reason)
        if s.form in OVERLAPPED_FORMS
        else s
        for s in sites
    ]


def explain_unchanged(sites: Sequence[Site], policy: Policy) -> str:
    """Returns why no site is overlapped; "" if one is, or is reported as skipped."""
    reported = (*OVERLAPPED_FORMS, "skipped")
    if policy.mode == "plain" or any(site.form in reported for site in sites):
        return ""
    if reasons := dict.fromkeys(site.reason for site in sites):
        return "; ".join(reasons)
    axes = "" if policy.axes is None else f" over the axes {policy.axes}"
    return (
        f"it sees no collective{axes} next to a matmul. If the function is "
        "tensor-parallel, call overlap(jax.jit(f)) outside any jit on sharded "
        "arguments, or annotate the weights with jax.lax.with_sharding_constraint"
    )


def _missing_hardware_reason() -> str:
    device = get_target_device()
    if device.platform == "cpu":
        return (
            "on CPU the gain depends on the links: measure with jaxlab.overlap.tune, "
            'or pass Policy(mode="ring")'
        )
    return (
        f"there is no cost model for {device.device_kind}: measure with "
        "jaxlab.overlap.tune, or set Policy.hardware"
    )


def _pallas_unsupported(match: Match, eqn: JaxprEqn, matmul: JaxprEqn) -> str:
    """Returns the reason that a match cannot use a Pallas kernel, or "" if it can."""
    if isinstance(match, BlockwiseMatch):
        return "the Pallas kernel supports only 2-D matmuls"
    axis = matching.collective_axis(eqn)
    if isinstance(axis, tuple) or eqn.params.get("axis_index_groups") is not None:
        return "the Pallas kernel needs a single, complete mesh axis"
    mesh = jax.sharding.get_abstract_mesh()
    others = [a for a in mesh.axis_names if a not in mesh.manual_axes]
    if others:
        return f"mesh axes {others} are not manual, which the Pallas kernel requires"
    dtypes = {a.aval.dtype for a in matmul.invars}
    if not dtypes <= {jnp.dtype(jnp.float32), jnp.dtype(jnp.bfloat16)}:
        return "the Pallas kernel supports only float32 and bfloat16"
    return ""


def local_hardware() -> Hardware | None:
    """Returns the mesh's accelerator; None on CPU, or if the cost model lacks it."""
    return cost_model.find_hardware(get_target_device().device_kind)
