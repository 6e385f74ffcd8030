"""Lists the collectives of a compiled program, with their sizes and devices."""

import re
from typing import NamedTuple

import numpy as np

from jaxlab.overlap.analysis import hlo

KINDS = (
    "all-gather",
    "all-reduce",
    "all-to-all",
    "collective-broadcast",
    "collective-permute",
    "ragged-all-to-all",
    "reduce-scatter",
)


class Collective(NamedTuple):
    """One collective instruction of a program."""

    kind: str
    """One of `KINDS`."""
    computation: str
    """Name of the enclosing computation."""
    conditional: bool
    """Whether it runs only in a branch of a conditional."""
    bytes: int
    """Size of its result on one device."""
    pairs: tuple[tuple[int, int], ...]
    """(source, target) devices of a collective-permute."""
    groups: tuple[tuple[int, ...], ...]
    """Replica groups; () for a permute, or if all devices take part."""


def collectives(text: str) -> list[Collective]:
    """Returns the reachable collectives in `compiled.as_text()`, in textual order.

    Examples:
        >>> import jax, jax.numpy as jnp
        >>> from jaxlab.overlap import collectives
        >>> with jax.set_mesh(jax.make_mesh((2,), ("data",))):
        ...     x = jnp.ones(8, out_sharding=jax.P("data"))
        ...     text = jax.jit(jnp.sum).lower(x).compile().as_text()
        >>> [(c.kind, c.bytes) for c in collectives(text)]
        [('all-reduce', 4)]
    """
    module = hlo.parse(text)
    unconditional = _reachable(module, through_conditionals=False)
    live = _reachable(module, through_conditionals=True)
    return [
        Collective(
            kind,
            name,
            name not in unconditional,
            _result_bytes(i),
            tuple((a, b) for a, b in device_lists(i.attributes, "source_target_pairs")),
            device_lists(i.attributes, "replica_groups"),
        )
        for name, body in module.computations.items()
        for i in body.values()
        if name in live and (kind := i.op.removesuffix("-start")) in KINDS
    ]


def branches(text: str) -> list[tuple[str, ...]]:
    """Returns the names of the branch computations of each conditional."""
    bodies = hlo.parse(text).computations.values()
    return [
        tuple(i.called) for b in bodies for i in b.values() if i.op == "conditional"
    ]


def _reachable(module: hlo.Module, through_conditionals: bool) -> set[str]:
    seen = set()
    todo = [module.entry]
    while todo:
        name = todo.pop()
        if name in seen or name not in module.computations:
            continue
        seen.add(name)
        for i in module.computations[name].values():
            if through_conditionals or i.op != "conditional":
                todo += [*i.called, i.condition or ""]
    return seen


def _result_bytes(instruction: hlo.Instruction) -> int:
    """Returns the result's size, without the operands that an async start returns."""
    op = instruction.op
    nbytes = hlo.array_bytes(instruction.shape)
    if op == "collective-permute-start":  # (operand, result, contexts)
        return nbytes[1]
    if op in ("all-gather-start", "reduce-scatter-start", "all-to-all-start"):
        return sum(nbytes[len(nbytes) // 2 :])
    return sum(nbytes)


def device_lists(attributes: str, name: str) -> tuple[tuple[int, ...], ...]:
    """Parses a device-list attribute in its explicit, iota or mesh form."""
    match = re.search(rf"{name}=\{{(\{{.*?\}})\}}", attributes)
    if match:
        groups = re.findall(r"\{([\d,\s]*)\}", match[1])
        return tuple(tuple(int(d) for d in g.split(",") if d.strip()) for g in groups)
    match = re.search(
        rf"{name}=\[([\d,]+)\]<=\[([\d,]+)\](?:T\(([\d,]+)\))?", attributes
    )
    if not match:
        return _mesh_device_lists(attributes, name)
    target, source, order = (
        [int(d) for d in part.split(",")] if part else None for part in match.groups()
    )
    assert target is not None and source is not None
    devices = np.arange(np.prod(source)).reshape(source).transpose(order)
    return tuple(tuple(g) for g in devices.reshape(target).tolist())


def _mesh_device_lists(attributes: str, name: str) -> tuple[tuple[int, ...], ...]:
    """Parses the form `mesh['a'=2,'b'=4], device_ids=([4,2]T(1,0)) {'b'}`."""
    match = re.search(
        rf"{name}=mesh\[([^\]]*)\]"
        r"(?:, device_ids=\(\[([\d,]+)\]T\(([\d,]+)\)\))? \{((?:'\w+',?)+)\}",
        attributes,
    )
    if not match:
        return ()
    axes = {a: int(n) for a, n in re.findall(r"'(\w+)'=(\d+)", match[1])}
    devices = np.arange(np.prod(list(axes.values())))
    if match[2]:
        source, order = ([int(d) for d in match[i].split(",")] for i in (2, 3))
        devices = devices.reshape(source).transpose(order)
    along = re.findall(r"'(\w+)'", match[4])
    across = [axis for axis in axes if axis not in along]
    order = [list(axes).index(axis) for axis in across + along]
    devices = devices.reshape(list(axes.values())).transpose(order)
    groups = devices.reshape(-1, int(np.prod([axes[axis] for axis in along])))
    return tuple(tuple(g) for g in groups.tolist())
