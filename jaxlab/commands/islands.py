"""Shows the status of a group of islands, or runs a relay for it.

jaxlab islands status FOLDER             # liveness, progress and traffic
jaxlab islands status redis://HOST:PORT
jaxlab islands relay --address HOST --key FILE
"""

from dataclasses import dataclass

from jaxlab.errors import ConfigError, UserError
from jaxlab.system.files import is_url, normalize_path
from jaxlab.system.flags import parse_options, program_name


@dataclass(frozen=True)
class Relay:
    """Forwards messages to islands that peers cannot reach directly, until Ctrl-C."""

    address: str = "127.0.0.1"
    """address to listen on, as HOST or HOST:PORT, or for a forwarded port as
    HOST:PORT:LOCAL_PORT; the default port is 7377"""
    key: str = "runs/islands/islands.key"
    """path of the group's key file; created if missing"""


def main(arguments: list[str]) -> None:
    """Runs `jaxlab islands status` or `jaxlab islands relay`."""
    prog = program_name("islands")
    if arguments[:1] == ["relay"]:
        serve_relay(parse_options(Relay, arguments[1:], f"{prog} relay"))
    elif not arguments or {"-h", "--help"} & {*arguments}:
        print(__doc__)
    elif len(arguments) == 2 and arguments[0] == "status":
        print_status(arguments[1])
    else:
        raise ConfigError(
            f"usage: {prog} status WHERE (the rendezvous directory or "
            f"redis://HOST:PORT), or {prog} relay"
        )


def print_status(where: str) -> None:
    """Prints a table of the islands registered in a rendezvous store."""
    from jaxlab.islands.membership.leases import decode_report, discover_members
    from jaxlab.islands.membership.rendezvous import MEMBERS_FOLDER, open_store
    from jaxlab.islands.membership.status import format_status

    store = open_store(where, create=False)
    folder = normalize_path(where)
    is_unused = not is_url(where) and not (folder / MEMBERS_FOLDER).exists()
    if is_unused or not (observed := discover_members(store)):
        if any(folder.glob("final-*.snapshot")):
            hint = "a group has finished there, and left its model"
        else:
            hint = "wait until one has started, or check its --island.rendezvous"
        raise UserError(f"no island is registered at {where}: {hint}")
    reports = {name: decode_report(entry) for name, entry in store.read().items()}
    print(format_status(observed, reports))


def serve_relay(options: Relay) -> None:
    """Runs a relay until the process is terminated."""
    from jaxlab.islands.transport import addresses, connect, relay

    if not options.key:
        raise ConfigError("--key is empty: pass the path of the group's key file")
    endpoints = addresses.resolve_listener(options.address, connect.RELAY_PORT)
    keys = connect.load_group_keys("", options.key)

    def on_ready(bound: str) -> None:
        address = (endpoints.forwarded or bound).removeprefix("tcp://")
        print(f"relay at {address} with the key {options.key}", flush=True)

    relay.run_relay(keys._replace(address=endpoints.bound), on_ready, lambda: False)
