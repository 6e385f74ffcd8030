"""Phase 3: moves an island's clock forward to that of its neighbors."""

from jaxlab.islands.streaming import actions, joining
from jaxlab.islands.streaming.phases import neighborhood
from jaxlab.islands.streaming.phases.state import State

STALL_STEPS = 8
"""The most steps that the clock may skip at once without causing debt. An island at a
quarter of the group's speed sees four steps pass in each of its own; this is twice
that."""


def follow_clock(state: State) -> None:
    """Skips to the latest step of a neighbor, and records a stall as debt."""
    edges = neighborhood.list_level(state)
    lags = [joining.measure_lag(state.progress, edge) for edge in edges]
    # Messages are built between steps, so equal clocks may differ by one.
    steps = max(lags, default=0) - 1
    if steps > state.far_steps:  # the neighbor has adopted these weights
        state.progress = joining.shift_lineage(state.progress, steps)
    stall = min(float(steps), state.far_steps) - STALL_STEPS
    state.fragments.add_debt(max(stall, 0.0))
    skip(state, steps)


def skip(state: State, steps: int) -> None:
    """Moves the clock forward by up to `steps`, without training."""
    # Only a step of its own, or the final model, takes an island to the end.
    steps = min(steps, state.progress.steps - 1 - state.step)
    if steps > 0:
        state.plan.actions.append(actions.Skip(steps))
        state.progress = state.progress._replace(step=state.step + steps)
        state.counts["skipped"] += steps
