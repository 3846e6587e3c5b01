"""Closes a stage's connections through relays that the next stage has given up, and over cables that have been unplugged.

Between stages a ping may take 40 s, so a connection through a frozen relay would look alive for that long, and would even get
the session that is to replace a lost one. The relayed node notices within seconds, and removes the relay from its record.
"""

import asyncio
from collections.abc import Callable, Iterable

from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import NOT_DIALLABLE, PeerRecord
from dsd_core.network.links.paths import paths_of
from dsd_core.network.rpc.shared_channels import SharedChannels


async def watch_dropped_relays(channels: SharedChannels, records: Callable[[], Iterable[PeerRecord]], every: float) -> None:
    """Compare the members' records every `every` seconds, until cancelled."""
    listed: dict[PeerId, set[Address]] = {}
    while True:
        # A node that has become diallable lists no relays either, but keeps them while its relayed requests finish.
        before, listed = listed, {each.peer: set(each.relays) for each in records() if each.reachability in NOT_DIALLABLE}
        for peer, relays in listed.items():
            if dropped := before.get(peer, relays) - relays:
                await channels.hang_up(peer, paths_of((), dropped))
        await channels.drop_lost_links()
        await asyncio.sleep(every)
