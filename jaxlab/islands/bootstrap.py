"""Bootstraps a joining island: its data offset, its lineage, and a peer's state.

All islands read the same endless stream of training data, each from its own offset. The
offset follows from a ticket that is unique within the group: 0, 1/2, 1/4, 3/4, 1/8 of
an epoch, and so on. So n islands start at least 1/2n epochs apart.
"""

import hashlib
import json
import tempfile
from pathlib import Path
from typing import Any

import chex
import jax
import numpy as np

from jaxlab.checkpoint import shards
from jaxlab.checkpoint.manager import leaf_types
from jaxlab.islands import clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.membership.rendezvous import is_redis
from jaxlab.islands.peers import GroupPeers, Peers
from jaxlab.system.files import require_local, write_bytes, write_text
from jaxlab.system.logs import Sink

TICKET_FILE = "island.json"
LINEAGE_FILE = "lineage.json"


def assign_data_offset(
    out: Path, peers: Peers, name: str = "", log: Sink = print
) -> float:
    """Returns the data offset in epochs, which is stored in `out`.

    A folder gets a new one if it was another island's, or a live peer has the same.
    """
    stored = _read_json(out / TICKET_FILE)
    network = peers if isinstance(peers, GroupPeers) else None
    profiles = network.list_profiles() if network else {}
    owners = {x.offset: k for k, x in profiles.items() if x.offset is not None}
    before = _read_json(out / "config.json").get("island") or {}
    owner = stored.get("name") or before.get("name") or name
    if name and owner != name and "start" in stored:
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
    if network:
        network.announce_offset(start)
    return start


def is_strict(out: Path) -> bool:
    """Returns False for a run of version 0.2, whose peers could differ in anything."""
    stored = _read_json(out / TICKET_FILE)
    return stored.get("strict", not stored)


def save_lineage(out: Path, progress: Progress, **more: Any) -> None:
    """Stores the weights' ancestors and any JSON values, for the next start."""
    record = progress._asdict() | more
    write_bytes(out / LINEAGE_FILE, json.dumps(record).encode(), sync=False)


def load_lineage(out: Path) -> dict[str, Any]:
    """Returns what `save_lineage` has stored; {} if it is missing or corrupt."""
    return _read_json(out / LINEAGE_FILE)


def load_ancestors(out: Path, step: int) -> dict[str, int]:
    """Returns the ancestors of the checkpoint of `step`; {} if none are stored."""
    stored = clock.decode_progress(load_lineage(out))
    if stored is None:
        return {}
    ancestors = {k: min(n, step) for k, n in stored.ancestors.items()}
    return ancestors | {stored.island: step}


def identify_weights(params: chex.ArrayTree) -> str:
    """Returns the ID of the weights that a line of training starts from."""
    digest = hashlib.sha256()
    for x in jax.tree.leaves(params):
        digest.update(np.asarray(x).tobytes())
    return clock.ROOT + digest.hexdigest()[:16]


def read_progress(description: dict[str, Any], steps: int) -> Progress:
    """Returns the clock of a serialized state; version 0.2 recorded only the step."""
    progress = clock.decode_progress(description.get("progress"))
    return progress or Progress("", min(int(description["step"]), steps), steps, {})


def locate_final(where: str, fingerprint: str, profile: Profile) -> Path | None:
    """Returns the file for the group's final state; None if the store is Redis."""
    if is_redis(where):
        return None
    key = json.dumps([fingerprint, profile.steps, profile.settings], sort_keys=True)
    name = f"final-{hashlib.sha256(key.encode()).hexdigest()[:8]}.snapshot"
    return require_local(where, "--island.rendezvous, unless it is redis://,") / name


def _read_json(path: Path) -> dict[str, Any]:
    """Returns the object in a file; {} if it is missing or corrupt."""
    try:
        value = json.loads(path.read_text())
    except (FileNotFoundError, ValueError):
        return {}
    return value if isinstance(value, dict) else {}


def offset_for_ticket(ticket: int) -> float:
    """Returns the ticket's term of the base-2 van der Corput sequence."""
    digits = f"{ticket:b}"
    return int(digits[::-1], 2) / 2 ** len(digits)


def serialize_state(state: chex.ArrayTree, description: dict[str, Any]) -> bytes:
    """Serializes a train state in the file format of `checkpoint.snapshot`."""
    pieces = [
        (leaf, tuple((0, n) for n in x.shape), np.asarray(x))
        for leaf, x in enumerate(jax.tree.leaves(state))
    ]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "state"
        header = shards.Header(description, leaf_types(state), ())
        shards.write_file(path, header, pieces)
        return path.read_bytes()


def install_snapshot(data: bytes, folder: Path) -> tuple[Path, dict[str, Any]]:
    """Writes the output of `serialize_state` to `folder` as the newest snapshot.

    Returns the snapshot's path and its description, which must include `step`.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "of-another-island.part"
    path.write_bytes(data)
    description = shards.read_header(path)[0].description
    snapshot = folder / f"{int(description['step'])}-0of1.snapshot"
    return path.rename(snapshot), description
