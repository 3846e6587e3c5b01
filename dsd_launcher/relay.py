"""`dsd relay`: a club's way in on a small server. Its invitation holds its key and its public address."""

from collections.abc import Sequence

from dsd_core.address import Address
from dsd_core.cli import command
from dsd_core.errors import UsageError
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_launcher.home import Home
from dsd_node.commands.relay import invited_address, serve_relay
from dsd_node.node_config import NodeConfig
from dsd_node.relay.limits import RelayConfig

MAX_NODES = 256


def run_relay(home: Home, join: Sequence[str], listen: str | None, megabits: float) -> None:
    """Relay under the invitation in `join`, or else the saved one, until stopped. Raises DsdError."""
    directory = home.relay_dir
    address = invited_address(Seeds.parse(join) if join else LastSwarm(directory).seeds(()))
    if address is None:
        raise UsageError(
            "a relay needs an invitation of its own",
            "run `dsd invite NAME --relay HOST` on the founder, with this machine's address, and here what that prints",
        )
    bound = Address.parse(listen) if listen else Address("0.0.0.0", address.port)
    limits = RelayConfig(MAX_NODES, megabits)
    command.run(serve_relay(NodeConfig(None, None, bound, address, join=join, data_dir=directory, relay=limits, wait=True)))
