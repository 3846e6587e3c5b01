"""Whether the founder has excluded this machine, by the revocations that its node has saved."""

from dsd_core.membership.ids import PeerId
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.seeds import Seeds
from dsd_launcher.home import Home


def expulsion(home: Home) -> str:
    """Return why the swarm no longer admits this machine, or "". Raises UsageError if its setup is damaged."""
    seeds = Seeds.parse(home.client_options()["join"])
    access = AccessControl(PeerId(""), seeds.secret, seeds.invitation, home.node_dir)
    access.is_list_confirmed = True  # The node brings it up to date whenever it joins.
    return access.own_objection(Right.USE)
