"""The `overlap` function transformation, and `explain`, its dry run.

The function is traced to a jaxpr. `interpreter` puts rings in place of its explicit
collectives, and `spmd.partitioner` first makes explicit those that XLA would insert.
Whatever cannot be rewritten runs as it was traced, and is reported.
"""

import dataclasses
import functools
import warnings
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Literal

import jax
from jax.core import Tracer
from jax.sharding import AbstractMesh, Mesh, NamedSharding

from jaxlab._compat import get_target_device
from jaxlab.overlap import (
    _compat,
    dispatch,
    exposed,
    inlining,
    interpreter,
    jitted_call,
    structure,
)
from jaxlab.overlap._compat import Atom, Jaxpr
from jaxlab.overlap.collective_matmul.matmul import OverlapSkipped
from jaxlab.overlap.interpreter import Context
from jaxlab.overlap.mutable_args import preserve_mutations
from jaxlab.overlap.policy import (
    FSDP_GATHER,
    OVERLAPPED_FORMS,
    Explanation,
    Policy,
    Site,
    explain_unchanged,
    make_site,
)
from jaxlab.overlap.rewriting.graph import ALREADY_OVERLAPS
from jaxlab.overlap.spmd import partitioner, propagation, vjp
from jaxlab.overlap.spmd.propagation import MeshInfo
from jaxlab.overlap.tuning import choice
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)


def overlap(
    fn: Callable[..., Any],
    *,
    policy: Policy | None = None,
    on_skip: Literal["warn", "error", "ignore"] = "warn",
) -> Callable[..., Any]:
    """Transforms `fn` so that its collectives overlap with its matmuls.

    It rewrites an all-gather that feeds matmuls, and matmuls that feed a reduce-scatter
    or psum, looking through reshapes, transposes, casts and biases. It composes with
    `jax.shard_map` and `jax.grad` in either order; forward-mode autodiff works only for
    collectives that XLA would insert. The summation order differs from XLA's.

    Pass a jitted `fn`, or call the result under `jax.jit`; otherwise every call
    recompiles. Outside any transformation, the result takes the place of `fn`'s jit,
    with its options and its results' shardings.

    Along the axes that no `jax.shard_map` has made manual, it derives the collectives
    from shardings. Outside `jax.jit`, it reads those of the arguments. Under `jax.jit`,
    they must be visible in the types (explicit axes), in Flax's annotations, in
    `jax.lax.with_sharding_constraint`, or in the `in_shardings` of a jitted `fn`.

    Args:
        fn: the function. Unless it is jitted, arguments that are not arrays are static.
        policy: selects the implementation of each collective; None: `Policy()`.
        on_skip: what to do if a collective next to a matmul cannot be overlapped, or
            if rewriting fails and `fn` runs unchanged: warn with `OverlapSkipped`,
            raise, or ignore it. In place of a jit, the same happens if the compiled
            program has a further such collective. Unless this is "ignore", it also
            warns if nothing at all is overlapped on several devices, in mode "auto"
            through `logging`, and logs every other collective that it leaves alone at
            level INFO.

    Raises:
        TypeError: if `policy` is not a `Policy`.
        ValueError: with `on_skip="error"`, giving the source line and the reason.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab.overlap import Policy, overlap
        >>> @jax.shard_map(in_specs=(jax.P("tp"), jax.P()), out_specs=jax.P(None, "tp"))
        ... def layer(x, w):
        ...     return jax.lax.all_gather(x, "tp", tiled=True) @ w
        >>> fast = jax.jit(overlap(layer, policy=Policy(mode="ring")))
        >>> with jax.set_mesh(jax.make_mesh((2,), ("tp",))):
        ...     x = jnp.ones((4, 8), out_sharding=jax.P("tp"))
        ...     fast(x, jnp.ones((8, 3))).shape
        (4, 6)
    """
    if on_skip not in ("warn", "error", "ignore"):
        raise ValueError(f'on_skip is {on_skip!r}: use "warn", "error" or "ignore"')
    policy = _resolve_policy(policy)
    if site := _check_internals():
        _report(f"overlap left {_get_name(fn)} unchanged: {site.reason}", on_skip)
        return fn

    # A replicated step knows its arguments' shardings, and keeps them as they are.
    if transform_program := getattr(type(fn), "transform_program", None):
        transform = functools.partial(overlap, policy=policy, on_skip=on_skip)
        return transform_program(fn, transform)

    log_once = functools.cache(logger.info)

    def report_skip(site: Site) -> None:
        if site.form in OVERLAPPED_FORMS or on_skip == "ignore":
            return
        text = f"not overlapped: {site.what} at {site.where}: {site.reason}"
        if site.reason == FSDP_GATHER:
            log_once(f"not overlapped: {FSDP_GATHER}")
        elif site.form != "skipped":
            log_once(text)
        elif on_skip == "error":
            raise ValueError(text)
        elif site.reason.startswith(ALREADY_OVERLAPS):  # there is nothing to fix
            log_once(text)
        else:
            warnings.warn(text, OverlapSkipped, stacklevel=2)

    def report_unchanged(reason: str) -> None:
        if on_skip == "ignore":
            return
        text = f"overlap left {_get_name(fn)} unchanged: {reason}"
        if policy.mode == "auto":  # to keep XLA's program is one of its choices
            logger.warning(text)
        else:
            warnings.warn(text, OverlapSkipped, stacklevel=2)

    def apply_choice(tuned: choice.Choice) -> Callable[..., Any]:
        logger.info(f"{_get_name(fn)} runs as tuned on {tuned.date}: {tuned.policy}")
        return _transform(
            fn, tuned.policy, report_skip, report_unchanged, tuned_options=tuned.options
        )

    overlapped = _transform(fn, policy, report_skip, report_unchanged)
    if policy.mode == "auto" and _compat.is_jitted(fn):
        return _follow_tuning(fn, overlapped, apply_choice)
    return overlapped


def _follow_tuning(
    step: Any,
    untuned: Callable[..., Any],
    apply_choice: Callable[[choice.Choice], Callable[..., Any]],
) -> Callable[..., Any]:
    """Returns a function that runs a direct call of a jitted step as `tune` chose."""
    chosen: dict[Hashable, Callable[..., Any]] = {}

    @functools.wraps(step)
    def call(*args: Any, **kwargs: Any) -> Any:
        split = _compat.is_eager() and dispatch.split_static(step, args, kwargs)
        if not split:
            return untuned(*args, **kwargs)
        static, *traced = split
        leaves, tree = jax.tree.flatten(traced)
        # Without the shardings, which may change once results return as arguments.
        key = static, tree, *(getattr(x, "shape", None) for x in leaves)
        implementation = chosen.get(key)
        if implementation is None:
            # A lookup waits for all processes, and the others may not make this call.
            is_global = any(
                not getattr(x, "is_fully_addressable", True) for x in leaves
            )
            tuned = None
            if is_global or jax.process_count() == 1:
                tuned = choice.load(choice.describe_step(step, *args, **kwargs))
            implementation = untuned if tuned is None else apply_choice(tuned)
            dispatch.store_program(chosen, key, implementation)
        return implementation(*args, **kwargs)

    return call


def _resolve_policy(policy: object) -> Policy:
    """Returns the policy or its default, and raises TypeError for anything else."""
    if not policy:
        return Policy()
    if isinstance(policy, Policy):
        return policy
    mode = policy if isinstance(policy, str) else "ring"
    raise TypeError(
        f"policy is {policy!r}, but must be a jaxlab.overlap.Policy: pass "
        f'policy=Policy(mode="{mode}")'
    )


def _report(text: str, on_skip: str) -> None:
    if on_skip == "error":
        raise ValueError(text)
    if on_skip == "warn":
        warnings.warn(text, OverlapSkipped, stacklevel=3)


def _check_internals() -> Site | None:
    """Returns a skipped site if this JAX lacks something that rewriting needs."""
    if not (missing := _compat.find_missing_internal()):
        return None
    reason = (
        f"jax {jax.__version__} lacks {missing}; upgrade jaxlab, or call the "
        "collective matmuls yourself"
    )
    return Site("the function", "the call", "skipped", reason=reason)


def _get_name(fn: Callable[..., Any]) -> str:
    return getattr(fn, "__name__", type(fn).__name__)


def explain(
    fn: Callable[..., Any],
    *args: object,
    policy: Policy | None = None,
    log: Callable[[str], object] = print,
    **kwargs: Any,
) -> Explanation:
    """Logs and returns what `jax.jit(overlap(fn))` does with each collective.

    It compiles that program, and lists its rings and all its other collectives. If it
    has rings, it also compiles XLA's own, and reports if they send over 2% more, or
    need more memory than their buffers explain. A jitted `fn` sees the shardings of
    `args`, as in a direct call of `overlap(fn)`.

    Args:
        fn: the untransformed function.
        args: its arguments. Nothing is computed, so `jax.ShapeDtypeStruct`s work.
        policy: see `overlap`.
        log: receives the report.
        kwargs: keyword arguments of `fn`.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab.overlap import Policy, explain
        >>> @jax.shard_map(in_specs=jax.P(), out_specs=jax.P(), check_vma=False)
        ... def layer(x):
        ...     return jax.lax.psum(x @ x, "tp")
        >>> x, ring = jnp.eye(4), Policy(mode="ring")
        >>> with jax.set_mesh(jax.make_mesh((2,), ("tp",))):
        ...     report = explain(layer, x, policy=ring, log=lambda text: None)
        >>> [(site.form, site.what.split()[0]) for site in report.sites]
        [('ring', 'all-reduce'), ('plain', 'all-gather')]
    """
    policy = _resolve_policy(policy)
    planned, traced, options = _trace_plan(fn, args, kwargs, policy)
    try:
        compiled = _compile(traced, (args, kwargs), options)
    except Exception as error:  # as with a mesh that has no devices
        cause = next(iter(str(error).splitlines()), type(error).__name__)
        explanation = Explanation(tuple(planned), compile_error=cause)
    else:
        text = compiled.as_text() or ""
        present, further = exposed.reconcile_sites(planned, text, policy)
        excess = ""
        if rings := list(inlining.find_rings(_compat.open_jaxpr(traced.jaxpr)[0])):
            _, original, _ = _trace_plan(fn, args, kwargs, Policy("plain"))
            reference = _compile(original, (args, kwargs), options)
            excess = exposed.describe_excess(compiled, reference, rings)
        explanation = Explanation((*present, *further), excess=excess)
    log(str(explanation))
    return explanation


def _compile(
    traced: jax.stages.Traced, args: object, options: dict[str, Any]
) -> jax.stages.Compiled:
    """Compiles a trace, also if its arguments or mesh are those of a `target_mesh`."""
    shardings = map(partitioner.concrete_sharding, jax.tree.leaves(args))
    meshes = [s.mesh for s in shardings if s and isinstance(s.mesh, Mesh)]
    device = meshes[0].devices.flat[0] if meshes else get_target_device()
    lowered = traced.lower()
    if device.platform == "cpu":
        return lowered.compile(jitted_call.UNOPTIMIZED | options)
    if device in jax.devices():
        return lowered.compile(options or None)
    if device.platform == "gpu":
        options = _compat.absent_gpu_options() | options
    with _compat.skip_cache_writes():
        return lowered.compile(options or None)


def plan_rewrite(fn: Callable[..., Any], *args: object, policy: Policy) -> Explanation:
    """Returns the sites of `explain` that tracing finds; it compiles nothing."""
    return Explanation(tuple(_trace_plan(fn, args, {}, policy)[0]))


def _trace_plan(
    fn: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    policy: Policy,
) -> tuple[list[Site], jax.stages.Traced, dict[str, Any]]:
    """Traces `overlap(fn)`; returns its sites, the trace, and the compiler options."""
    if isinstance(fn, functools.partial) and _compat.is_jitted(fn.func):
        args = (*fn.args, *args)
        kwargs = fn.keywords | kwargs
        fn = fn.func
    sites: list[Site] = []
    is_input = jitted_call.select_inputs(fn)
    fn, options = _compat.split_compiler_options(fn)
    known: dict[int, NamedSharding | None] = {}
    overlapped = _transform(fn, policy, sites.append, known=known)
    if site := _check_internals():
        sites.append(site)
        overlapped = fn
    leaves, tree = jax.tree.flatten((args, kwargs))
    inputs = {
        i: x
        for i, x in enumerate(leaves)
        if is_input(x) or isinstance(x, jax.ShapeDtypeStruct)
    }

    def call(arrays: dict[int, Any]) -> list[Any]:
        if _compat.is_jitted(fn):  # a direct call would see the arguments' shardings
            for i, tracer in arrays.items():
                known[id(tracer)] = partitioner.concrete_sharding(inputs[i])
        merged = [arrays.get(i, x) for i, x in enumerate(leaves)]
        args, kwargs = jax.tree.unflatten(tree, merged)
        outputs = jax.tree.leaves(overlapped(*args, **kwargs))
        # An NNX step updates its arguments, and XLA would remove unused gradients.
        given = set(map(id, merged))
        outputs += [x for x in jax.tree.leaves((args, kwargs)) if id(x) not in given]
        return list(filter(interpreter.is_array, outputs))

    traced = jax.jit(call).trace(inputs)
    return sites, traced, options


def _transform(
    fn: Callable[..., Any],
    policy: Policy,
    record: Callable[[Site], None],
    report_unchanged: Callable[[str], None] = lambda reason: None,
    *,
    tuned_options: dict[str, Any] | None = None,
    known: dict[int, NamedSharding | None] | None = None,
) -> Callable[..., Any]:
    """Returns `fn` rewritten, with `tuned_options` for XLA; see `_Runner`."""
    if isinstance(fn, functools.partial) and _compat.is_jitted(fn.func):
        # A bound `nnx.jit` method is one, and its module must be traced as an argument.
        unbound = _transform(fn.func, policy, record, report_unchanged)
        return functools.partial(unbound, *fn.args, **fn.keywords)
    nestable, options = _compat.split_compiler_options(fn)
    is_jitted = _compat.is_jitted(fn)
    is_jax_jit = is_jitted and not _compat.is_nnx_jit(fn)
    is_input = jitted_call.select_inputs(fn)
    all_options = options | (tuned_options or {})
    runner = _Runner(policy, all_options, record, report_unchanged, known)
    programs = dispatch.ProgramCache()

    def rewrite(
        pure: Callable[..., Any], traceable: Callable[..., Any] | None = None
    ) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            def fall_back(error: Exception) -> Any:
                result = pure(*args, **kwargs)  # raises again if the error is its own
                record(interpreter.describe_failure(None, error))
                return result

            try:
                jaxpr, inputs, rebuild = interpreter.trace_function(
                    traceable or pure, args, kwargs, is_input
                )
            except Exception as error:  # it may need concrete values
                return fall_back(error)
            try:
                return rebuild(runner.run(jaxpr, inputs))
            except _EvaluationError as error:
                return fall_back(error)

        return call

    def rewrite_once(
        static: dispatch.StaticArgs,
        pure: Callable[..., Any],
        traceable: Callable[..., Any] | None = None,
    ) -> Callable[..., Any]:
        """Is like `rewrite`, but traces only the first of equal calls."""

        def call(*args: Any, **kwargs: Any) -> Any:
            leaves, tree = jax.tree.flatten((args, kwargs))
            program = programs.find(
                dispatch.compute_signature(static, tree, leaves),
                functools.partial(runner.compile, traceable or pure, args, kwargs),
            )
            if program is None:
                return rewrite(pure, traceable)(*args, **kwargs)
            return program(leaves)

        return call

    @functools.wraps(fn)
    def overlapped(*args: Any, **kwargs: Any) -> Any:
        is_eager_jit = is_jitted and _compat.is_eager()
        if is_eager_jit and (split := dispatch.split_static(fn, args, kwargs)):
            static, traced_args, traced_kwargs = split
            bound = static.bind(fn)
            if is_jax_jit:
                call = rewrite_once(static, bound, static.bind(nestable))
            else:
                call = preserve_mutations(
                    functools.partial(rewrite_once, static), bound
                )
            return call(*traced_args, **traced_kwargs)
        # `jax.jit` mutates no argument. But the tracers of a module have no shardings,
        # so `preserve_mutations` must then apply its annotations.
        leaves = jax.tree.leaves((args, kwargs)) if is_jax_jit else []
        if options or (is_jax_jit and not any(isinstance(x, Tracer) for x in leaves)):
            return rewrite(fn, nestable)(*args, **kwargs)
        return preserve_mutations(rewrite, fn)(*args, **kwargs)

    return overlapped


@dataclasses.dataclass
class _Runner:
    """Evaluates the traces of one function with rings, and keeps their programs."""

    policy: Policy
    compiler_options: dict[str, Any]
    record: Callable[[Site], None]
    """Receives each collective."""
    report_unchanged: Callable[[str], None]
    """Receives the reason if no collective is overlapped or skipped."""
    known: dict[int, NamedSharding | None] | None
    """The shardings of the arrays that tracers stand for, by the tracers' `id`."""
    programs: dict[Hashable, Callable[..., list[Any]]] = dataclasses.field(
        default_factory=dict
    )
    has_reported_unjitted: bool = False

    def run(self, jaxpr: Jaxpr, inputs: list[Any]) -> list[Any]:
        if call := jitted_call.find_jitted_call(jaxpr, inputs):
            return self._find_program(call)(*call.inputs)
        if self.compiler_options:
            raise _EvaluationError("compiler_options need overlap to be outermost")
        known = self.known or {}
        shardings = [known.get(id(x), partitioner.concrete_sharding(x)) for x in inputs]
        is_traced = any(isinstance(x, Tracer) and id(x) not in known for x in inputs)
        unknown = [None] * len(jaxpr.outvars)
        outputs = self._evaluate(jaxpr, shardings, is_traced, unknown, *inputs)
        is_eager = not any(isinstance(x, Tracer) for x in (*inputs, *outputs))
        if is_eager and not self.has_reported_unjitted and _compat.has_matmul(jaxpr):
            self.has_reported_unjitted = True
            logger.warning(
                "the function is not one jitted call, so overlap compiles it again at "
                "every call: pass jax.jit(f), or call the result under jax.jit"
            )
        return outputs

    def compile(
        self, jitted: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> dispatch.FlatProgram | None:
        """Compiles a call that has no static arguments.

        Returns None if the call is more than a single `jit`, or cannot be rewritten.
        """
        try:
            jaxpr, inputs, rebuild = interpreter.trace_function(
                jitted, args, kwargs, is_input=lambda leaf: True
            )
        except Exception:  # the caller traces it again, and reports that
            return None
        call = jitted_call.find_jitted_call(jaxpr, inputs)
        if call is None:
            return None
        try:
            program = self._find_program(call)
        except _EvaluationError:
            return None
        # The program keeps the constants, but none of this call's arguments.
        consts = inputs[: len(inputs) - len(jax.tree.leaves((args, kwargs)))]
        literals = call.inputs[len(inputs) :]
        return lambda leaves: rebuild(program(*consts, *leaves, *literals))

    def _find_program(self, call: jitted_call.JittedCall) -> Callable[..., list[Any]]:
        shardings = [_read_normal_sharding(x) for x in call.inputs]
        key = call.key, *shardings
        if key in self.programs:
            return self.programs[key]
        planned: list[Site] = []

        def record(site: Site) -> None:
            planned.append(site)
            self.record(site)

        runner = dataclasses.replace(self, record=record)
        rewrite = functools.partial(runner._evaluate, call.jaxpr, shardings, False)
        # Since 0.12.2, a trace shows the options of a jit that it has found.
        options = dict(call.eqn.params.get("compiler_options_kvs", ()))
        options |= self.compiler_options
        program = jitted_call.compile_call(call, rewrite, options)
        # A program without rings has been reported as unchanged.
        if program.text:
            _, further = exposed.reconcile_sites(planned, program.text, self.policy)
            for site in further:
                self.record(site)
        dispatch.store_program(self.programs, key, program.run)
        return program.run

    def _evaluate(
        self,
        jaxpr: Jaxpr,
        shardings: Sequence[NamedSharding | None],
        is_traced: bool,
        out_shardings: Sequence[object],
        *inputs: Any,
    ) -> list[Any]:
        sites: list[Site] = []

        def collect(site: Site) -> None:
            # An array without a sharding, such as a batch on the host, hides none.
            if site.reason == partitioner.UNKNOWN_SHARDING and not is_traced:
                return
            sites.append(site)
            self.record(site)

        manual = bool(jax.sharding.get_abstract_mesh().manual_axes)
        context = Context(self.policy, collect, {}, manual)
        outputs = _run(jaxpr, list(inputs), shardings, out_shardings, context)
        reason = explain_unchanged(sites, self.policy)
        if reason and _compat.has_matmul(jaxpr) and _may_communicate(jaxpr, shardings):
            self.report_unchanged(reason)
        return outputs


def _read_normal_sharding(array: Any) -> NamedSharding | None:
    """Returns an array's `NamedSharding`, normalized: a step's results respell it."""
    sharding = partitioner.concrete_sharding(array)
    if sharding is None:
        return None
    return structure.normalize_sharding(sharding, array.ndim)


def _may_communicate(jaxpr: Jaxpr, shardings: Sequence[NamedSharding | None]) -> bool:
    """Returns False if a jaxpr is known to run on a single device."""
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.empty:
        return mesh.size > 1
    # With no mesh in sight, an enclosing jit may still shard the arguments.
    return jax.device_count() > 1 or bool(partitioner.find_meshes(jaxpr, shardings))


def _run(
    jaxpr: Jaxpr,
    args: list[Any],
    shardings: Sequence[NamedSharding | None],
    out_shardings: Sequence[object],
    context: Context,
) -> list[Any]:
    """Evaluates a jaxpr with rings for its explicit and its implicit collectives."""
    matmul = None
    # XLA inserts no collectives inside a `shard_map` over all axes.
    current_mesh = jax.sharding.get_abstract_mesh()
    if not context.manual or propagation.count_free_devices(current_mesh) > 1:
        matmul = partitioner.find_matmul(jaxpr)

    # The explicit collectives come first. `call` runs the result if nothing follows.
    call = _evaluate
    if interpreter.has_collective(jaxpr):

        def trace(context: Context) -> tuple[Jaxpr, list[Any]]:
            return _compat.trace(
                lambda *xs: interpreter.evaluate(jaxpr, (), xs, context), args
            )

        traced = _attempt(jaxpr, trace, context)
        if traced is not None:
            jaxpr, consts = traced
            args = consts + args
            shardings = [*map(partitioner.concrete_sharding, consts), *shardings]
            call = _compat.call_as_jit
    if matmul is None:
        return call(jaxpr, *args)

    meshes = partitioner.find_meshes(jaxpr, shardings)
    if not meshes:
        return call(jaxpr, *args)
    if reason := _find_obstacle(meshes, args):
        context.record(make_site(matmul, "skipped", reason=reason))
        return call(jaxpr, *args)
    mesh = partitioner.describe_mesh(meshes[0])

    ins = _convert_shardings(jaxpr.invars, shardings, mesh)
    outs = _convert_shardings(jaxpr.outvars, out_shardings, mesh)
    partition = functools.partial(_partition, mesh=mesh, context=context)
    forced = context.policy.mode in OVERLAPPED_FORMS
    if forced and any(_compat.is_differentiated(arg) for arg in args):
        # Only the two passes of the derivative run, and they are partitioned anyway.
        program = vjp.Partitioned(original=jaxpr, rewritten=jaxpr, ins=ins, outs=outs)
    else:
        program = partition(jaxpr, ins, outs, copies=())
    if program.rewritten is None:
        return call(jaxpr, *args)
    results = vjp.call_partitioned(program, args, partition)
    return results[: len(jaxpr.outvars)]  # without their gathered copies


def _convert_shardings(
    atoms: Sequence[Atom], shardings: Sequence[object], mesh: MeshInfo
) -> vjp.Layouts:
    """Converts the shardings of a jaxpr's arguments or results for propagation."""
    if mesh.explicit:  # the types have them
        return [None] * len(shardings)
    return [
        propagation.from_named_sharding(sharding, v.aval.shape, mesh.sizes)
        for sharding, v in zip(shardings, atoms, strict=True)
    ]


class _EvaluationError(Exception):
    """The jaxpr cannot replace its function, as for a few derivatives of a jit."""


def _evaluate(jaxpr: Jaxpr, *args: object) -> list[Any]:
    try:
        return _compat.evaluate(jaxpr, *args)
    except ValueError as error:
        raise _EvaluationError(error) from error


def _find_obstacle(
    meshes: Sequence[Mesh | AbstractMesh], args: Sequence[object]
) -> str:
    """Returns why XLA's collectives cannot be made explicit, or "" if they can."""
    if len(meshes) > 1:
        shapes = " and ".join(str(dict(mesh.shape)) for mesh in meshes)
        return f"the function uses the meshes {shapes}: apply overlap to each part"
    if any(isinstance(x, jax.Ref) for x in args):
        return "the function takes a mutable array: apply overlap to a pure part"
    return ""


def _attempt[T](
    jaxpr: Jaxpr, rewrite: Callable[[Context], T], context: Context
) -> T | None:
    """Runs `rewrite` and records its sites; returns None to keep the original jaxpr.

    The original is kept if the rewrite raises an error, or if it overlaps nothing.
    """
    # Sites are held back, since the rewrite may yet fail.
    sites: list[Site] = []
    record = sites.append
    try:
        # The rules of a custom_vjp are rewritten later, and then record directly.
        result = rewrite(context._replace(record=lambda site: record(site)))
    except Exception as error:
        context.record(interpreter.describe_failure(jaxpr, error))
        return None
    record = context.record
    for site in sites:
        record(site)
    return result if any(site.form in OVERLAPPED_FORMS for site in sites) else None


def _partition(
    jaxpr: Jaxpr,
    ins: vjp.Layouts,
    outs: vjp.Layouts,
    copies: Sequence[vjp.Copy],
    *,
    mesh: MeshInfo,
    context: Context,
) -> vjp.Partitioned:
    """Puts rings in place of the collectives that XLA would insert into a jaxpr.

    With `mesh` and `context` bound, this is a `vjp.Partition`.

    Args:
        jaxpr: the jaxpr.
        ins: the known shardings of its inputs.
        outs: the known shardings of its outputs.
        copies: describes its last inputs, which are gathered copies of other inputs.
        mesh: the mesh.
        context: the settings and the shared state of the rewrite.
    """
    kept = vjp.Partitioned(jaxpr, None, ins, outs)

    def rewrite(context: Context) -> vjp.Partitioned:
        nonlocal kept
        inlined = inlining.inline_all(jaxpr)
        shardings = partitioner.infer_shardings(inlined, ins, outs, mesh)
        kept = kept._replace(
            ins=[shardings.get(v) for v in inlined.invars],
            outs=[propagation.lookup(v, shardings) for v in inlined.outvars],
        )
        pairs = zip(copies, inlined.invars[len(ins) - len(copies) :], strict=True)
        gathers: Any = {(inlined.invars[c.index], c.sharding): v for c, v in pairs}
        context = partitioner.adapt_to_manual_code(context, inlined)
        partitioner.report_guessed_weights(inlined, ins, shardings, mesh, context)
        rewritten = partitioner.partition(inlined, shardings, mesh, context, gathers)
        if not mesh.explicit:
            rewritten = partitioner.constrain_pads(rewritten, mesh)
        # Several residuals may be the same variable, and each gets its gathered copy.
        sources = {v: key for key, v in gathers.items()}
        outvars = rewritten.outvars[: len(outs)]
        gathered = []
        for copy in rewritten.outvars[len(outs) :]:
            source, sharding = sources[copy]
            for i, output in enumerate(inlined.outvars):
                if output is source:
                    outvars.append(copy)
                    gathered.append(vjp.Copy(i, sharding))
        return kept._replace(
            rewritten=rewritten.replace(outvars=outvars), copies=gathered
        )

    return _attempt(jaxpr, rewrite, context) or kept
