"""Assigns each island its offset in the training data.

All islands read the same endless stream of training data, each from its own offset. The
offset follows from a ticket that is unique within the group: 0, 1/2, 1/4, 3/4, 1/8 of
an epoch, and so on. So n islands start at least 1/2n epochs apart.
"""

import json
from pathlib import Path

from jaxlab.islands.lineage import read_record
from jaxlab.islands.transport.connect import NetworkPeers
from jaxlab.system.files import write_text
from jaxlab.system.logs import Sink

TICKET_FILE = "island.json"


def assign_data_offset(out: Path, peers: NetworkPeers, name: str, log: Sink) -> float:
    """Returns this island's data offset in epochs, and stores it in the folder `out`.

    An island that resumes keeps the stored offset. It gets a new offset if the folder
    was written by an island with another `name`, or if a live peer already has the same
    offset.
    """
    stored = read_record(out / TICKET_FILE)
    profiles = peers.list_profiles()
    owners = {x.offset: k for k, x in profiles.items() if x.offset is not None}
    before = read_record(out / "config.json").get("island") or {}
    owner = stored.get("name") or before.get("name") or name
    if owner != name and "start" in stored:
        owners[stored["start"]] = owner
    ticket = peers.ticket(stored.get("ticket"))
    start = float(stored.get("start", offset_for_ticket(ticket)))
    if start in owners and stored:
        log(f"island    {name} gets a new data offset: {start:g} is {owners[start]}'s")
    while start in owners:
        ticket = peers.ticket()
        start = offset_for_ticket(ticket)
    record = {"start": start, "ticket": ticket, "name": name}
    write_text(
        out / TICKET_FILE, json.dumps(record | {"strict": is_strict(out)}) + "\n"
    )
    peers.announce_offset(start)
    return start


def is_strict(out: Path) -> bool:
    """Returns False for a run of version 0.2, whose peers could differ in anything."""
    stored = read_record(out / TICKET_FILE)
    return stored.get("strict", not stored)


def offset_for_ticket(ticket: int) -> float:
    """Returns the ticket's term of the base-2 van der Corput sequence."""
    digits = f"{ticket:b}"
    return int(digits[::-1], 2) / 2 ** len(digits)
