"""Executes the actions of `decisions.decide`."""

from pathlib import Path
from typing import Any

from jaxlab.health.supervisor import actions, dumps
from jaxlab.health.supervisor.membership import STACK_DUMP_TIMEOUT_S, Roster
from jaxlab.health.supervisor.profile_requests import PROBE_TIMEOUT_S
from jaxlab.health.supervisor.reporting.event_log import EventLog


def fetch_reply(request: actions.Request, roster: Roster) -> Any:
    """Sends the agents a request, and waits for those that are alive."""
    match request:
        case actions.ReadStats(delay):
            if delay:
                roster.receive_until(lambda: False, delay)
            return roster.collect_diagnostics(0.0)
        case actions.ReadStacks():
            return roster.collect_diagnostics(STACK_DUMP_TIMEOUT_S, native=False)
        case actions.ProbeLinks(slots):
            return roster.probe_links(PROBE_TIMEOUT_S, slots)


def command_agents(action: actions.Effect, roster: Roster) -> None:
    """Executes an action that goes to the agents, if it is one."""
    match action:
        case actions.Signal(name):
            roster.terminate_workers(name)
        case actions.Kill():
            roster.kill_workers()
        case actions.Profile():
            roster.request_profile(*action)
        case actions.CheckSlot(slot):
            roster.start_slot_test(slot)
        case actions.AnnounceWarning():
            roster.announce_warning()
        case actions.DrainOutput(seconds):
            roster.drain_output(seconds)


def write_files(
    action: actions.Effect, event_log: EventLog, folder: Path, step: int
) -> None:
    """Executes an action that writes into the health folder, if it is one."""
    match action:
        case actions.Record(event, text, fields):
            event_log.record(event, step, text, **fields)
        case actions.RecordDelays(delay):
            event_log.write_delays(step, delay)
        case actions.WriteStacks(name, text):
            dumps.write_report(folder, name, text)
