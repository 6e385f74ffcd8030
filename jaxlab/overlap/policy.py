"""Chooses the implementation of each collective matmul, and records why."""

import collections
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from jaxlab._compat import get_target_device
from jaxlab.overlap import _compat
from jaxlab.overlap._compat import Jaxpr, JaxprEqn
from jaxlab.overlap.rewriting import matching, matrix_form
from jaxlab.overlap.rewriting.matching import Match
from jaxlab.overlap.rewriting.matrix_form import RingOptions

OVERLAPPED_FORMS = ("ring", "bidirectional", "pallas")
"""The values of `Site.form` that overlap communication with compute."""
FSDP_GATHER = "FSDP-sharded weights: XLA schedules their all-gather"
"""The `Site.reason` of an all-gather of weights."""
NOT_TUNED = (
    'mode "auto" keeps XLA\'s program unless jaxlab.overlap.tune has measured a faster '
    'one for this jitted step: call tune, or pass Policy(mode="ring")'
)
"""The `Site.reason` in mode "auto"."""


@dataclass(frozen=True)
class Policy:
    """Options of `overlap` that select how collective matmuls are implemented."""

    mode: Literal["auto", "ring", "bidirectional", "pallas", "plain"] = "auto"
    """With "plain": no overlap. "ring": multiply one shard while the next is permuted.
    "bidirectional": send half of each shard in each direction. "auto": what `tune` has
    stored for a jitted step that is called directly, and otherwise XLA's own program.
    "pallas": one fused TPU kernel, which needs a `shard_map` over all mesh axes and is
    interpreted, slowly, on other devices."""
    chunks: int = 1
    """Chunks per shard and direction; use 2 on TPU (see `matmul_reduce_scatter`)."""
    save_gathered: bool | None = None
    """Save the gathered array for the backward pass, as XLA's own program does, instead
    of gathering it again (see `all_gather_matmul`). None: yes, except on TPU, where the
    second gather is the cheaper."""
    min_bytes: int = 0
    """Collectives smaller than this are not overlapped."""
    axes: tuple[str, ...] | None = None
    """Mesh axes whose collectives are overlapped; None: all."""

    def __post_init__(self) -> None:
        if fault := _find_fault(self):
            raise ValueError(f"Policy.{fault}")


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
    times: int = 1
    """Executions per call: the product of the lengths of the enclosing scans."""

    def __str__(self) -> str:
        text = f"{self.form:13} {self.what}  {self.where}"
        return text + (f"\n{'':20}{self.reason}" if self.reason else "")


class Explanation(NamedTuple):
    """The result of `explain`: all collectives of a function. `str` formats it."""

    sites: tuple[Site, ...]
    compile_error: str = ""
    """The reason that the function could not be compiled, or empty. If there is one,
    the sites lack the collectives that XLA inserts unexpectedly."""
    excess: str = ""
    """A description of a device's traffic or memory beyond XLA's program, or empty."""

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
        others = [site for site in self.sites if site.reason != FSDP_GATHER]
        counts = collections.Counter(map(str, others))
        lines = [f"{n:3} x {text}" for text, n in counts.items()]
        if num_fsdp := len(self.sites) - len(others):
            lines.append(f"{num_fsdp:3} x {'plain':13} {FSDP_GATHER}")
        if self.excess:
            lines.append(
                f"With rings, each device {self.excess}: constrain the results of the "
                "matmuls with jax.lax.with_sharding_constraint, or let "
                "jaxlab.overlap.tune measure both programs"
            )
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
    jaxpr: Jaxpr, match: Match, size: int, policy: Policy
) -> tuple[Site, RingOptions | None]:
    """Chooses the implementation of a match on a ring of `size` devices.

    Returns:
        Its site, and the options for `rewrite.emit`, or None to leave it unchanged.
    """
    eqn = jaxpr.eqns[match.index]
    if reason := _find_reason_to_keep(eqn, policy):
        return make_site(eqn, "plain", reason=reason), None
    if policy.mode == "pallas":
        chunks = 1
        reason = _pallas_unsupported(jaxpr, match)
    else:
        chunks = policy.chunks
        rows = match.max_blocks // size
        n = chunks * (2 if policy.mode == "bidirectional" else 1)
        reason = f"{rows} rows do not divide into {n} chunks" if rows % n else ""
    if reason:
        return make_site(eqn, "skipped", reason=reason), None
    options = RingOptions(
        mode=policy.mode,
        axis_name=matching.collective_axis(eqn) or (),
        size=size,
        groups=eqn.params.get("axis_index_groups"),
        chunks=chunks,
        save_gathered=_saves_gathered(policy),
    )
    return make_site(eqn, policy.mode, chunks=chunks), options


def _find_reason_to_keep(collective: JaxprEqn, policy: Policy) -> str:
    """Returns why a collective is left to XLA by choice, or "" if it is not."""
    name = collective.primitive.name
    is_gather = name in matching.GATHERS
    full = (collective.outvars if is_gather else collective.invars)[0].aval
    if full.size * full.dtype.itemsize < policy.min_bytes:
        return "smaller than min_bytes"
    if not is_gather and name not in matching.SCATTERS and full.size in full.shape:
        return "it reduces a vector, whose matmul is a memory-bound pass"
    return {"auto": NOT_TUNED, "plain": "set by policy"}.get(policy.mode, "")


def _saves_gathered(policy: Policy) -> bool:
    if policy.save_gathered is not None:
        return policy.save_gathered
    return policy.mode != "pallas" and get_target_device().platform != "tpu"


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


def _pallas_unsupported(jaxpr: Jaxpr, match: Match) -> str:
    """Returns the reason that a match cannot use a Pallas kernel, or "" if it can."""
    if not matrix_form.fits(jaxpr, match):
        return "the Pallas kernel supports only 2-D matmuls"
    eqn = jaxpr.eqns[match.index]
    matmul = jaxpr.eqns[match.matmuls[0].index]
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
