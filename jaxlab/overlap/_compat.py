"""Jaxpr utilities, and all uses of JAX's private modules (jax 0.10.2 to 0.12.2).

These are the private names, and what happens if a release lacks them:

- `NamedAxisEffect`, `LinearizeTracer` and the jaxpr in the result of `jax.vjp` are
  needed to rewrite a function. Without them, `overlap` warns and changes nothing.
- A jitted step's `_jit_info` has its options. Without it, every call is traced, a step
  with options runs unchanged, and `tune` rejects static arguments.
- A tracer's `_trace` shows that only a derivative will run. Without it, tracing takes
  longer.
- jaxlib's bindings of Shardy tell how XLA would shard a program's results. Without
  them, that program is compiled too.
- `check_cudnn_version`, `check_compute_capability` and `_custom_name_maps` are replaced
  while cuDNN's attention compiles for an absent GPU. Without them, XLA's attention is
  compiled, with a warning.
- `persistent_cache_min_compile_time_secs` keeps the programs of `aot_compile` out of
  the cache. Without it, JAX warns that it cannot read them.
- `get_tpu_library_path`, `pjrt_plugin_loaded` and `load_pjrt_plugin_dynamically` load
  libtpu without its profiler. Otherwise JAX loads it with the profiler.

`overlap` also reads the parameters of the equations that JAX's upgrade flags produce.
"""

import contextlib
import copy
import dataclasses
import functools
import math
import os
import re
import sys
import warnings
from collections.abc import Callable, Container, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import jax
from jax.core import ShapedArray, eval_jaxpr
from jax.custom_derivatives import CustomVJPPrimal
from jax.experimental.layout import Format
from jax.extend import core, linear_util, source_info_util
from jax.interpreters import ad, partial_eval
from jax.sharding import AxisType

from jaxlab._compat import count_local_tpus
from jaxlab.system.private_names import find_private

if TYPE_CHECKING:  # JAX's classes, narrowed to the array types that are rewritten here

    class Var(core.Var):
        aval: ShapedArray

    class Literal:
        val: Any
        aval: ShapedArray

    class JaxprEqn(core.JaxprEqn):
        invars: list[Var | Literal]
        outvars: list[Var]

        def replace(self, *args: Any, **changes: Any) -> "JaxprEqn": ...

    class Jaxpr(core.Jaxpr):
        constvars: list[Var]
        invars: list[Var]
        outvars: list[Var | Literal]
        eqns: list[JaxprEqn]

        def replace(self, **changes: Any) -> "Jaxpr": ...
else:
    from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

_ClosedJaxpr = core.ClosedJaxpr  # pyright: ignore[reportPrivateImportUsage]
Atom = Var | Literal
AnyJaxpr = core.Jaxpr | _ClosedJaxpr
JAXPR_TYPES = (core.Jaxpr, _ClosedJaxpr)
"""These are one class in jax 0.12."""
REDUCED_CASTS = ("reduced_vary_cast", "vary_unreduced_cast")
REDUCED_CASTS += tuple(f"{name}_p" for name in REDUCED_CASTS)  # as in jax 0.10
_AXIS_EFFECT = "jax._src.core:NamedAxisEffect"
_LINEARIZE_TRACER = "jax._src.interpreters.ad:LinearizeTracer"
_JIT_INFO = "_jit_info"
_HIJAX_CALL = "call_hi_primitive"
"""The primitive that JAX's upgrade flags, such as `jax_custom_vjp3`, trace to. Its one
parameter is an object, which holds the operation's own parameters."""
_HIJAX_NAMES = {
    "CheckpointName": "name",
    "CustomJVPTraced": "custom_jvp_call",
    "CustomVJPTraced": "custom_vjp_call",
    "RematTraced": "remat2",
}
"""The classes of those objects, and the primitives that they replace."""


def find_missing_internal() -> str:
    """Returns a private name that rewriting needs and this JAX lacks, or ""."""
    for name in (_AXIS_EFFECT, _LINEARIZE_TRACER):
        if find_private(name) is None:
            return name
    return "" if _can_open_vjp() else "the jaxpr in the result of jax.vjp"


@functools.cache
def _can_open_vjp() -> bool:
    """Returns whether `jax.vjp` returns what `apply_vjp` expects; needs no backend."""
    scalar = jax.ShapeDtypeStruct((), "float32")
    vjp_fn = jax.eval_shape(lambda x: jax.vjp(jax.lax.neg, x)[1], scalar)
    try:
        _, _, jaxpr, _ = vjp_fn.fun.args
    except AttributeError, ValueError:
        return False
    return isinstance(jaxpr, core.Jaxpr) and dataclasses.is_dataclass(vjp_fn)


def variables(atoms: Iterable[Atom]) -> list[Var]:
    """Returns the atoms that are not literals."""
    return [a for a in atoms if not isinstance(a, Literal)]


def substitute(atoms: Iterable[Atom], replacements: dict[Any, Atom]) -> list[Atom]:
    """Returns the atoms with some variables replaced; literals are not hashable."""
    return [a if isinstance(a, Literal) else replacements.get(a, a) for a in atoms]


def open_jaxpr(jaxpr: AnyJaxpr) -> tuple[Jaxpr, list[Any]]:
    """Splits a possibly closed jaxpr into an open jaxpr and its constants."""
    body: Any = getattr(jaxpr, "jaxpr", jaxpr)
    return body, list(getattr(jaxpr, "consts", ()))


def trace_like(fn: Callable[..., Any], args: Sequence, like: AnyJaxpr) -> AnyJaxpr:
    """Traces `fn` to a jaxpr, which is closed if `like` is."""
    closed = jax.make_jaxpr(fn)(*args)
    if isinstance(closed, type(like)):
        return closed
    body, consts = open_jaxpr(closed)
    assert not consts, "rewriting added constants to an open jaxpr"
    return body


def abstract_arg(aval: Any) -> object:
    """Converts an aval to an argument for tracing, keeping any explicit sharding."""
    sharding = getattr(aval, "sharding", None)
    if sharding is None or AxisType.Explicit not in sharding.mesh.axis_types:
        return aval
    shape = aval.shape
    dtype = aval.dtype
    weak = aval.weak_type
    return jax.ShapeDtypeStruct(shape, dtype, sharding=sharding, weak_type=weak)


@contextlib.contextmanager
def eqn_context(eqn: JaxprEqn):
    """Restores an equation's name stack, traceback and configuration context."""
    with source_context(eqn), eqn.ctx.manager:
        yield


def source_context(eqn: JaxprEqn) -> contextlib.AbstractContextManager:
    """Restores only the name stack and traceback; keeps the current mesh and config."""
    info = source_info_util
    names = info.current_name_stack() + eqn.source_info.name_stack
    return info.user_context(eqn.source_info.traceback, name_stack=names)


def is_hijax(eqn: JaxprEqn) -> bool:
    """Returns whether an equation is one that JAX expands before lowering."""
    return eqn.primitive.name == _HIJAX_CALL


def get_name(eqn: JaxprEqn) -> str:
    """Returns the name of an equation's primitive, or of the one that it replaces."""
    if not is_hijax(eqn):
        return eqn.primitive.name
    name = type(eqn.params["_prim"]).__name__
    return _HIJAX_NAMES.get(name, name)


def get_params(eqn: JaxprEqn) -> dict[str, Any]:
    """Returns an equation's parameters; those of the operation, for hijax."""
    if not is_hijax(eqn):
        return eqn.params
    params = eqn.params["_prim"].params
    if "traced" in params:  # a function with a custom derivative
        return params | {"call_jaxpr": params["traced"].jaxpr}
    return params


def replace_params(eqn: JaxprEqn, changes: dict[str, Any]) -> dict[str, Any]:
    """Returns the parameters that `bind` takes, with changes to `get_params`."""
    if not is_hijax(eqn):
        return eqn.params | changes
    operation = copy.copy(eqn.params["_prim"])
    vars(operation).update(changes, params=operation.params | changes)
    return {"_prim": operation}


def expand_hijax(eqn: JaxprEqn) -> JaxprEqn:
    """Returns a jit in place of a hijax equation that only affects derivatives.

    Any other equation is returned as it is.
    """
    name = get_name(eqn)
    if not is_hijax(eqn) or name not in _HIJAX_NAMES.values() or has_effects(eqn):
        return eqn
    with eqn.ctx.manager:
        if name == "name":
            body = jax.make_jaxpr(lambda x: x)(eqn.invars[0].aval)
        else:
            (body,) = jaxpr_params(eqn).values()
        call = make_jit_eqn(*open_jaxpr(body), name)
    operands = jax.tree.leaves(_select_primals(eqn, eqn.invars))
    expanded: Any = call.replace(operands, eqn.outvars, source_info=eqn.source_info)
    return expanded


def _select_primals(eqn: JaxprEqn, operands: Sequence[Any]) -> Any:
    """Returns a hijax equation's operands without those that only its rules read."""
    operation = eqn.params["_prim"]
    args = operation.in_tree.unflatten(operands)
    if hasattr(operation, "drop_fwd_consts"):  # jax 0.12
        return operation.drop_fwd_consts(*args)
    return args


def jaxpr_params(eqn: JaxprEqn) -> dict[str, Any]:
    """Returns the equation's parameters that are jaxprs or tuples of jaxprs."""

    def holds_jaxprs(value):
        values = value if isinstance(value, tuple) else (value,)
        return bool(values) and all(isinstance(v, JAXPR_TYPES) for v in values)

    params = get_params(eqn)
    return {name: value for name, value in params.items() if holds_jaxprs(value)}


def subjaxprs(eqn: JaxprEqn) -> list[Jaxpr]:
    """Returns the open jaxprs nested directly in an equation."""
    jaxprs = jax.tree.leaves(
        tuple(jaxpr_params(eqn).values()), is_leaf=lambda v: isinstance(v, JAXPR_TYPES)
    )
    return [open_jaxpr(v)[0] for v in jaxprs]


def has_primitive(eqns: Iterable[JaxprEqn], names: Container[str]) -> bool:
    """Returns whether equations have one of these primitives, at any depth."""
    return any(
        e.primitive.name in names
        or any(has_primitive(body.eqns, names) for body in subjaxprs(e))
        for e in eqns
    )


def has_matmul(jaxpr: Jaxpr) -> bool:
    """Returns whether a jaxpr contains a `dot_general` at any depth."""
    return has_primitive(jaxpr.eqns, ["dot_general"])


JITS = ("jit", "pjit", "closed_call", "eval_jaxpr")
REWRITABLE_PRIMITIVES = (*JITS, "scan", "while", "cond", "remat2", "checkpoint")
"""Higher-order primitives that can be rebound with rewritten jaxprs."""


def trace(fn: Callable[..., Any], args: Sequence) -> tuple[Jaxpr, list[Any]]:
    """Traces `fn` to a jaxpr whose first inputs are the returned constants."""
    jaxpr, consts = open_jaxpr(jax.make_jaxpr(fn)(*args))
    if consts:
        jaxpr = jaxpr.replace(constvars=[], invars=[*jaxpr.constvars, *jaxpr.invars])
    return jaxpr, consts


def evaluate(jaxpr: Jaxpr, *args: object) -> list[Any]:
    """Evaluates a jaxpr without constants, equation by equation."""
    return list(eval_jaxpr(jaxpr, (), *args))


def is_differentiated(x: object) -> bool:
    """Returns whether `jax.grad` or `jax.vjp` is tracing `x`, with no jit between."""
    if not isinstance(x, find_private(_LINEARIZE_TRACER)):
        return False
    return getattr(x, "_trace", None) is core.find_top_trace(())


def with_eqns(jaxpr: Jaxpr, eqns: list[JaxprEqn], **changes: Any) -> Any:
    """Returns a copy of a jaxpr with these equations and their effects."""
    added = {x for e in eqns for x in e.effects if not hasattr(x, "input")}
    # JAX expands hijax equations only in the jaxprs that are marked to have some.
    if any(getattr(j, "is_high", False) for e in eqns for j in subjaxprs(e)):
        changes["is_high"] = True
    return jaxpr.replace(
        eqns=eqns, effects=frozenset({*jaxpr.effects, *added}), **changes
    )


def with_body(like: AnyJaxpr, jaxpr: Jaxpr) -> AnyJaxpr:
    """Closes `jaxpr` over the constants of `like`, if that is closed."""
    return jaxpr if isinstance(like, core.Jaxpr) else _ClosedJaxpr(jaxpr, like.consts)


def make_jit_eqn(jaxpr: Jaxpr, consts: Sequence[object], name: str) -> JaxprEqn:
    """Returns an equation that calls a jaxpr as `jax.jit` would, without retracing."""
    with jax.disable_jit(False):
        (template,) = jax.make_jaxpr(jax.jit(lambda: jax.numpy.zeros(1)))().eqns
    closed: Any = _ClosedJaxpr(jaxpr, list(consts))
    n_in = len(closed.in_avals)
    n_out = len(closed.out_avals)
    (unspecified,) = template.params["out_shardings"]
    params = template.params | dict(
        jaxpr=closed,
        name=name,
        in_shardings=(unspecified,) * n_in,
        in_layouts=(None,) * n_in,
        donated_invars=(False,) * n_in,
        out_shardings=(unspecified,) * n_out,
        out_layouts=(None,) * n_out,
    )
    invars, outvars = (
        [Var(aval) for aval in avals] for avals in (closed.in_avals, closed.out_avals)
    )
    effects = {x for x in jaxpr.effects if not hasattr(x, "input")}
    replace: Any = template.replace
    return replace(invars, outvars, params=params, effects=effects)


def is_jitted(fn: object) -> bool:
    """Returns whether `fn` is the result of `jax.jit` or `nnx.jit`."""
    return isinstance(fn, jax.stages.Wrapped)


def is_nnx_jit(fn: object) -> bool:
    """Returns whether `fn` is the result of `nnx.jit`, which wraps a `jax.jit`."""
    return is_jitted(fn) and hasattr(fn, "jitted_fn")


def read_argnums(jitted: Any, count: int) -> tuple[list[int], list[int]]:
    """Returns which of a jit's `count` positional arguments are static, and donated."""
    info = _find_jit_info(jitted)
    if info is None:
        return [], []

    def resolve(argnums: Sequence[int]) -> list[int]:
        return [i for i in range(count) if i in argnums or i - count in argnums]

    return resolve(info.static_argnums), resolve(info.donate_argnums)


def read_static_argnames(jitted: Any) -> tuple[str, ...] | None:
    """Returns the names of a jit's static arguments; None if JAX hides them."""
    info = _find_jit_info(jitted)
    return None if info is None else tuple(info.static_argnames)


def _find_jit_info(jitted: Any) -> Any:
    return getattr(jitted.jitted_fn if is_nnx_jit(jitted) else jitted, _JIT_INFO, None)


def is_eager() -> bool:
    """Returns whether no transformation is tracing, and jits are enabled."""
    is_traced = type(core.find_top_trace(())).__name__ != "EvalTrace"
    return not is_traced and not jax.config.jax_disable_jit  # pyright: ignore


def split_compiler_options(fn: Any) -> tuple[Callable[..., Any], dict[str, Any]]:
    """Splits a jitted function into one without `compiler_options`, and the options.

    JAX rejects the options under any trace. Other functions are returned as they are.
    """
    if isinstance(fn, functools.partial):
        inner, options = split_compiler_options(fn.func)
        bound = functools.partial(inner, *fn.args, **fn.keywords)
        return (bound if options else fn), options
    info = getattr(fn, _JIT_INFO, None)
    # `functools.wraps` copies the attribute to functions that are not jitted.
    if not is_jitted(fn) or info is None or not info.compiler_options_kvs:
        return fn, {}

    def rebuild(side: str) -> Any:
        layouts = getattr(info, f"{side}_layouts_leaves")
        shardings = getattr(info, f"{side}_shardings_leaves")
        leaves = map(with_layout, shardings, layouts, strict=False)
        return getattr(info, f"{side}_shardings_treedef").unflatten(leaves)

    shardings = {"out_shardings": rebuild("out")}
    if info.user_specified_in_shardings:
        shardings["in_shardings"] = rebuild("in")
    nestable = jax.jit(
        fn.__wrapped__,
        static_argnums=info.static_argnums,
        static_argnames=info.static_argnames,
        donate_argnums=info.donate_argnums,
        donate_argnames=info.donate_argnames,
        **shardings,
    )
    return nestable, dict(info.compiler_options_kvs)


def with_layout(sharding: Any, layout: Any) -> Any:
    """Returns an entry of `in_shardings` or `out_shardings`; `layout` may be None."""
    return sharding if layout is None else Format(layout, sharding)


def propagate_to_results(
    lowered: jax.stages.Lowered,
) -> dict[str, list[tuple[str, ...]]] | None:
    """Runs only XLA's sharding propagation, which takes a fraction of a compilation.

    Returns:
        For each result by its name, such as "result[0]", the mesh axes of each
        dimension. None if Shardy is not available.
    """
    ir = find_private("jaxlib.mlir.ir")
    passes = find_private("jaxlib.mlir.passmanager")
    sdy = find_private("jaxlib.mlir.dialects.sdy")
    uses_shardy = getattr(jax.config, "jax_use_shardy_partitioner", True)
    if ir is None or passes is None or sdy is None or not uses_shardy:
        return None
    module: Any = lowered.compiler_ir()
    with module.context:
        propagated = module.operation.clone()
        try:
            pipeline = "builtin.module(sdy-propagation-pipeline)"
            passes.PassManager.parse(pipeline).run(propagated)
        except ValueError, ir.MLIRError:
            return None
        results = {}
        for attributes in ir.SymbolTable(propagated)["main"].result_attrs:
            dims = []
            if "sdy.sharding" in attributes:
                sharding = sdy.TensorShardingAttr(attributes["sdy.sharding"])
                for dim in map(sdy.DimensionShardingAttr, sharding.dimension_shardings):
                    dims.append(tuple(sdy.AxisRefAttr(x).name for x in dim.axes))
            if "jax.result_info" in attributes:  # a token has no name
                results[attributes["jax.result_info"].value] = dims
        return results


def call_as_jit(jaxpr: Jaxpr, *args: object) -> list[Any]:
    """Evaluates a jaxpr without constants as one jitted call."""
    eqn = make_jit_eqn(jaxpr, (), "overlap")
    return bind(eqn, list(args), eqn.params)


def find_constant_outputs(vjp_fn: Any) -> list[bool]:
    """Returns whether each output of a `jax.vjp` is independent of its inputs."""
    return list(vjp_fn.fun.args[1])


def apply_vjp(vjp_fn: Any, cotangents: Sequence[Any]) -> list[Any]:
    """Applies the result of `jax.vjp` for flat arrays, with None as a symbolic zero.

    An output whose cotangent is None is removed from the backward pass, along with the
    equations that only this output needs, as with `has_aux`. Passing an array of zeros
    instead would give NaN where the output's derivative is infinite, and an error where
    it has no derivative. The gradient of an input that the backward pass does not reach
    is None.
    """
    residual_spec, is_constant, jaxpr, out_avals = vjp_fn.fun.args
    is_zero = []
    is_used = []  # for the jaxpr's outputs, which omit the constant ones
    for constant, cotangent in zip(is_constant, cotangents, strict=True):
        is_zero.append(constant or cotangent is None)
        if not constant:
            is_used.append(cotangent is not None)
    if not all(is_used):
        pruned: Any = partial_eval.dce_jaxpr(jaxpr, is_used, instantiate=True)
        jaxpr, _ = pruned
    backward = functools.partial(
        vjp_fn.fun.func, residual_spec, is_zero, jaxpr, out_avals
    )

    filled = []
    for cotangent, aval in zip(cotangents, out_avals, strict=True):
        if cotangent is None:
            cotangent = ad.Zero(aval.to_ct_aval())
        filled.append(cotangent)
    gradients = dataclasses.replace(vjp_fn, fun=backward)(filled)

    # JAX returns an array of zeros for a tangent that the linear jaxpr never reads.
    read = set(variables(jaxpr.outvars))
    for eqn in jaxpr.eqns:
        read.update(variables(eqn.invars))
    inputs = [*jaxpr.constvars, *jaxpr.invars]
    tangents = inputs[len(residual_spec) :]
    return [
        gradient if tangent in read else None
        for gradient, tangent in zip(gradients, tangents, strict=False)
    ]


def bind(eqn: JaxprEqn, args: list[Any], params: dict[str, Any]) -> list[Any]:
    """Evaluates an equation's primitive with these parameters; returns a list."""
    params = eqn.primitive.get_bind_params(params)
    outputs = eqn.primitive.bind(*args, **params)
    return list(outputs) if eqn.primitive.multiple_results else [outputs]


def bind_custom_vjp(eqn: JaxprEqn, args: list[Any], transform: Callable) -> list[Any]:
    """Evaluates a `custom_vjp_call` with `transform` applied to each of its rules."""
    if is_hijax(eqn):
        params = get_params(eqn)
        leaves = jax.tree.leaves(_select_primals(eqn, args))
        primals, _ = params["traced"].in_tree.unflatten(leaves)
        rules = {name: transform(params[name]) for name in ("fwd", "bwd")}
        rules["traced"] = jax.jit(transform(params["traced"])).trace(*primals)
        return bind(eqn, args, replace_params(eqn, rules))

    @linear_util.transformation2
    def transformed(f, *args):
        return transform(f)(*args)

    params = eqn.primitive.get_bind_params(eqn.params)
    params["subfuns"] = tuple(transformed(f) for f in params["subfuns"])
    return list(eqn.primitive.bind(*args, **params))


def define_symbolic_vjp(
    fn: Any, forward: Callable[..., Any], backward: Callable[..., Any], num_static: int
) -> None:
    """Calls `fn.defvjp` with symbolic zeros; its first arguments are `nondiff_argnums`.

    With `jax_custom_vjp3`, jax 0.10 wraps those in `CustomVJPPrimal` like the others.
    """

    def unwrap(leaf: object) -> object:
        return leaf.value if isinstance(leaf, CustomVJPPrimal) else leaf

    @functools.wraps(forward)
    def call_forward(*args: Any) -> Any:
        static = jax.tree.map(unwrap, args[:num_static])
        return forward(*static, *args[num_static:])

    fn.defvjp(call_forward, backward, symbolic_zeros=True)


def has_effects(eqn: JaxprEqn) -> bool:
    """Returns whether an equation has an effect, such as accessing a mutable array."""
    return any(not isinstance(e, find_private(_AXIS_EFFECT)) for e in eqn.effects)


def has_compiler_hints(eqn: JaxprEqn) -> bool:
    """Returns whether an equation is under `compute_on` or `set_xla_metadata`."""
    # From jax 0.12.1 on, `compute_on` is only a primitive, which is never entered.
    return bool(getattr(eqn.ctx, "compute_type", None) or eqn.ctx.xla_metadata)


def drop_name_stack(eqn: JaxprEqn) -> JaxprEqn:
    """Returns an equation without its named scopes."""
    info = eqn.source_info.replace(name_stack=source_info_util.NameStack())
    unnamed: Any = eqn.replace(source_info=info)
    return unnamed


def nest_source_info(eqn: JaxprEqn, call: JaxprEqn) -> Any:
    """Returns the source info for an equation that is inlined from the body of `call`.

    JAX 0.12 ends a traceback at the enclosing `jit`, so an equation of `jax.nn.softmax`
    has no frame of the user's code until the traceback of its call is appended.
    """
    inner: Any = eqn.source_info
    outer: Any = call.source_info
    traceback = inner.traceback or outer.traceback
    if inner.traceback and outer.traceback:
        traceback = inner.traceback + outer.traceback
    return source_info_util.SourceInfo(traceback, outer.name_stack + inner.name_stack)


def source_location(eqn: JaxprEqn) -> str:
    """Returns an equation's file (relative to the working directory) and line."""
    text = _summarize(eqn.source_info.traceback)
    return text.removeprefix(os.path.join(os.getcwd(), ""))


LIBRARY_PATH = re.compile(r"-packages/(flax|equinox|haiku|optax)/")


@functools.lru_cache(4096)  # reading a traceback is slow, and copies of `eqn` share it
def _summarize(traceback: Any) -> str:
    """Returns the innermost frame outside the model libraries, if there is one."""
    info = source_info_util.SourceInfo(traceback, source_info_util.NameStack())
    frames = source_info_util.summarize(info, num_frames=sys.maxsize).splitlines()
    own = [frame for frame in frames if not LIBRARY_PATH.search(frame)]
    return "".join((own or frames)[-1:])


_CUDNN_NEEDS_DEVICE = jax.__version_info__ >= (0, 11)
"""Whether XLA fails on a call to cuDNN if the GPU is absent, as jax 0.12.1 does."""


def assume_cudnn(capability: tuple[int, int]) -> contextlib.AbstractContextManager:
    """Makes JAX trace attention for cuDNN 9.10 on such a GPU, instead of the host's.

    Compile the result with `absent_gpu_options`. The block replaces names of JAX for
    all threads, so only commands enter it.
    """
    from unittest import mock

    attention = find_private("jax._src.cudnn.fused_attention_stablehlo")
    names = "check_cudnn_version", "check_compute_capability", "_custom_name_maps"
    if not all(hasattr(attention, name) for name in names):
        warnings.warn(
            f"jax {jax.__version__} cannot trace cuDNN's attention without the GPU, so "
            "the result is for XLA's attention, which needs more memory",
            stacklevel=2,
        )
        return contextlib.nullcontext()

    def is_at_least(version: str) -> bool:
        return capability >= tuple(map(int, version.split(".")))

    call_names = attention._custom_name_maps
    if _CUDNN_NEEDS_DEVICE:
        # XLA treats a name that it does not know as an opaque kernel, which has the
        # same operands and results.
        call_names = {kind: f"{name}$absent" for kind, name in call_names.items()}
    return mock.patch.multiple(
        attention,
        check_cudnn_version=lambda: 91000,
        check_compute_capability=is_at_least,
        _custom_name_maps=call_names,
    )


def absent_gpu_options() -> dict[str, Any]:
    """Returns the XLA options that compiling for a GPU needs without the device."""
    options: dict[str, Any] = {"xla_gpu_autotune_level": 0}
    if _CUDNN_NEEDS_DEVICE:
        options["xla_gpu_mock_custom_calls"] = True  # see `assume_cudnn`
    return options


def skip_cache_writes() -> contextlib.AbstractContextManager:
    """Keeps this thread's programs out of the persistent compilation cache, in a block.

    JAX stores a program for compile-only devices, but cannot read it back: it warns,
    and compiles again.
    """
    setting = find_private("jax._src.config:persistent_cache_min_compile_time_secs")
    return contextlib.nullcontext() if setting is None else setting(math.inf)


def load_libtpu() -> None:
    """Loads libtpu for compilation only. On a host with a TPU, leaves that to JAX.

    JAX would also register libtpu's profiler, which is useless without a device and,
    with some jaxlib versions, crashes the process at the next CPU profile.
    """
    get_path = find_private("jax._src.xla_bridge:get_tpu_library_path")
    is_loaded = find_private("jax._src.lib:xla_client.pjrt_plugin_loaded")
    load = find_private("jax._src.lib:xla_client.load_pjrt_plugin_dynamically")
    if get_path is None or is_loaded is None or load is None:
        return  # JAX loads it
    if (path := get_path()) and not count_local_tpus() and not is_loaded("tpu"):
        load("tpu", path)
