from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig


def swarm_client(*arguments, **options) -> SwarmClient:
    """Return a client whose `ClientConfig` has these arguments."""
    return SwarmClient(ClientConfig(*arguments, **options))
