"""The def-use graph of a jaxpr."""

from collections import defaultdict
from collections.abc import Container, Iterable

from jaxlab.overlap._compat import Atom, Jaxpr, variables

ALREADY_OVERLAPS = "its matmul already overlaps"
"""Begins the reason for a collective whose matmul is part of another ring."""


class Graph:
    """Maps each variable to the indices of its producer and consumer equations."""

    def __init__(self, jaxpr: Jaxpr):
        self.eqns = jaxpr.eqns
        self.producer: dict[Atom, int] = {
            v: i for i, e in enumerate(self.eqns) for v in e.outvars
        }
        self.consumers: dict[Atom, list[int]] = defaultdict(list)
        for i, eqn in enumerate(self.eqns):
            for v in dict.fromkeys(variables(eqn.invars)):
                self.consumers[v].append(i)
        self.outputs = set(variables(jaxpr.outvars))

    def depends_on(self, start: Iterable[Atom], targets: set[int]) -> bool:
        """Returns whether any variable in `start` depends on a target equation."""
        todo = list(start)
        seen = set()
        while todo:
            i = self.producer.get(todo.pop())
            if i is None or i in seen or i < min(targets):
                continue
            if i in targets:
                return True
            seen.add(i)
            todo += variables(self.eqns[i].invars)
        return False

    def escapes(self, var: Atom, eqns: Container[int]) -> bool:
        """Returns whether `var` is an output, or is used outside these equations."""
        return var in self.outputs or any(j not in eqns for j in self.consumers[var])
