"""The def-use graph of a jaxpr."""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator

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

    def walk_back(
        self, start: Iterable[Atom], passes: Callable[[int], bool]
    ) -> Iterator[int]:
        """Yields the producers of `start`, and theirs in turn where `passes` holds."""
        todo = variables(start)
        seen = set()
        while todo:
            i = self.producer.get(todo.pop())
            if i is None or i in seen:
                continue
            seen.add(i)
            yield i
            if passes(i):
                todo += variables(self.eqns[i].invars)

    def depends_on(self, start: Iterable[Atom], targets: set[int]) -> bool:
        """Returns whether any variable in `start` depends on a target equation."""
        return not targets.isdisjoint(self.walk_back(start, lambda i: i > min(targets)))

    def escapes(self, var: Atom, eqns: Container[int]) -> bool:
        """Returns whether `var` is an output, or is used outside these equations."""
        return var in self.outputs or any(j not in eqns for j in self.consumers[var])
