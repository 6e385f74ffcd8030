"""Runs real islands in one thread, in turns, so that a test sets their speeds."""

import contextlib

from jaxlab import islands
from tests.support.waiting import wait_until


class Turns:
    """A group of loops that never finish; `states` has their arguments of `sync`."""

    def __init__(self, loops, states, train):
        self.loops = loops
        self.states = dict(states)
        self._train = train
        self._steps = {name: iter(loop) for name, loop in loops.items()}

    def count(self, name, tag):
        """Returns one of an island's metrics."""
        return self.loops[name].metrics().get(f"island/{tag}", 0)

    def run_until(self, condition, order="ab"):
        """Lets the named islands take a step each, until `condition` holds."""

        def take_steps():
            for name in order:
                next(self._steps[name])
                state = self._train(name, self.states[name])
                result = self.loops[name].sync(*state)
                self.states[name] = result if len(state) > 1 else (result,)
            return condition()

        wait_until(take_steps)


@contextlib.contextmanager
def take_turns(folder, states, train=lambda name, state: state, starts=None):
    """Joins an island for each of the `states`, and yields their `Turns`."""
    with contextlib.ExitStack() as stack:
        loops = {}
        for name, (params, *_) in states.items():
            loops[name] = islands.join(
                params,
                steps=10**6,
                start=starts[name] if starts else 0,
                inner_momentum=0,
                name=name,
                rendezvous=str(folder),
            )
            stack.callback(loops[name].close)
        yield Turns(loops, states, train)
