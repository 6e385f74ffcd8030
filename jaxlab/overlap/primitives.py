"""The primitives that `overlap` may evaluate on shards or blocks, and their parameters.

A rule that ignores a parameter gives wrong values without an error. So an equation
with any parameter that is not listed here, as a later JAX may add, stays with XLA.
"""

from jaxlab.overlap import _compat
from jaxlab.overlap._compat import JaxprEqn

ELEMENTWISE: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(
        """
        abs acos acosh add add_any and asin asinh atan atan2 atanh bessel_i1e ceil clamp
        copy cosh digamma div eq erf erf_inv floor ge gt imag is_finite le lgamma lt max
        min ne neg nextafter not or population_count pow real rem select_n shift_left
        shift_right_arithmetic shift_right_logical sign sinh square stop_gradient sub
        xor
        """.split(),
        (),
    ),
    **dict.fromkeys(
        """
        cbrt cos erfc exp exp2 expm1 log log1p logistic rsqrt sin sqrt tan tanh
        """.split(),
        ("accuracy",),
    ),
    "conj": ("input_dtype",),
    "convert_element_type": ("new_dtype", "weak_type", "sharding"),
    "integer_pow": ("y",),
    "mul": ("out_dtype",),
    "name": ("name",),
    "reduce_precision": ("exponent_bits", "mantissa_bits"),
    "round": ("rounding_method",),
}
_MATMUL = ("precision", "preferred_element_type", "out_sharding")
_COLLECTIVE = ("axis_name", "axis_size", "axis_index_groups", "tiled")
PARAMETERS: dict[str, tuple[str, ...]] = {
    **ELEMENTWISE,
    **dict.fromkeys(("argmax", "argmin"), ("axes", "index_dtype")),
    **dict.fromkeys(
        ("cumlogsumexp", "cummax", "cummin", "cumprod", "cumsum"), ("axis", "reverse")
    ),
    **dict.fromkeys(
        "reduce_and reduce_max reduce_min reduce_or reduce_prod reduce_sum".split(),
        ("axes", "out_sharding"),
    ),
    "broadcast_in_dim": ("shape", "broadcast_dimensions", "sharding"),
    "concatenate": ("dimension",),
    "dot_general": ("dimension_numbers", *_MATMUL),
    "dynamic_slice": ("slice_sizes",),
    "dynamic_update_slice": (),
    "gather": (
        *("dimension_numbers", "slice_sizes", "mode", "fill_value"),
        *("unique_indices", "indices_are_sorted", "out_sharding"),
    ),
    "iota": ("dtype", "shape", "dimension", "sharding"),
    "pad": ("padding_config",),
    "ragged_dot_general": ("ragged_dot_dimension_numbers", *_MATMUL),
    "reshape": ("new_sizes", "sharding"),
    "rev": ("dimensions",),
    "slice": ("start_indices", "limit_indices", "strides"),
    "sort": ("dimension", "is_stable", "num_keys"),
    "split": ("sizes", "axis"),
    "squeeze": ("dimensions",),
    "transpose": ("permutation",),
    # Annotations and collectives.
    "reshard": ("dst_sharding", "concrete_mesh"),
    "sharding_constraint": ("sharding", "context_mesh", "unconstrained_dims"),
    **dict.fromkeys(("pvary", *_compat.REDUCED_CASTS), ("axes",)),
    **dict.fromkeys(
        ("all_gather", "all_gather_invariant", "all_gather_reduced"),
        ("all_gather_dimension", *_COLLECTIVE),
    ),
    **dict.fromkeys(
        ("reduce_scatter", "unreduced_reduce_scatter"),
        ("scatter_dimension", *_COLLECTIVE),
    ),
    **dict.fromkeys(
        ("psum", "psum_invariant", "unreduced_psum"), ("axes", "axis_index_groups")
    ),
}
"""The parameters that are understood with any value."""
UNSET_PARAMETERS = {
    "ragged_dot_general": "group_offset",
    "reshape": "dimensions",
    "reshard": "reduction_order",
    "sharding_constraint": "layout",
}
"""The parameters that are understood only if they are None."""


def find_obstacle(eqn: JaxprEqn) -> str:
    """Returns why an equation must be left to XLA as it is, or "" if it need not."""
    name = eqn.primitive.name
    if name not in PARAMETERS:
        return f"{name} has no rule"
    for key, value in eqn.params.items():
        unset = value is None and UNSET_PARAMETERS.get(name) == key
        if key not in PARAMETERS[name] and not unset:
            return f"{name} has the parameter {key}={value}, which is not supported"
    if _compat.has_compiler_hints(eqn):
        return f"{name} is under compute_on or set_xla_metadata"
    if any(0 in a.aval.shape for a in (*eqn.invars, *eqn.outvars)):
        return f"{name} has an empty operand or result"
    return ""
