"""Tells the nodes of a swarm to remove the cached prefixes of deleted chats.

A client does not record which nodes have served a chat, so it tells all that it can list: those of other models, paused ones
and drafters too. Of a large swarm that is its usual sample, with its recent stages. A node that is missed keeps only files
that nobody can decrypt any more (`dsd_client/chat_store/chat_keys.py`).
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.peer_list import MAX_PROBED_PEERS
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import DsdError
from dsd_core.membership.record import PeerRecord
from dsd_core.network.rpc.stubs import prefix_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.chats import MAX_FORGOTTEN_CHATS, chat_label
from dsd_core.wire.v1 import prefixes_pb2

log = logging.getLogger(__name__)

PATIENCE_SECONDS = 3.0
"""How long the peer list is waited for, and then each node. That is several handshakes through a relay, and a terminal waits
this long for a node that is off."""


async def forget_chats(swarm: Swarm, names: Sequence[str]) -> None:
    """Tell each node that answers in time about the chats with these `ChatKey.name`s. Nothing is raised."""
    listed = await _list_all(swarm) if swarm.roster.gossips else []
    directory = swarm.roster.directory
    contacts = swarm.dialler.known([*map(Contact.of, listed), *directory.candidates, *directory.late_candidates])
    await asyncio.gather(*(_tell(swarm, contact, names) for contact in contacts))


async def _list_all(swarm: Swarm) -> list[PeerRecord]:
    records: list[PeerRecord] = []

    async def add_stages() -> None:
        with suppress(DsdError):
            found = await swarm.roster.list_nodes(MAX_PROBED_PEERS)
            records.extend([*found.alive, *found.suspected, *found.relays])
        if paused := swarm.roster.discovery.all_paused:
            records.extend(paused.relays)

    async def add_drafters() -> None:
        records.extend(await swarm.roster.discovery.drafters())

    with suppress(TimeoutError):
        async with asyncio.timeout(PATIENCE_SECONDS):
            await asyncio.gather(add_stages(), add_drafters())
    return records


async def _tell(swarm: Swarm, contact: Contact, names: Sequence[str]) -> None:
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            peer, channel = await swarm.dialler.dial(contact)
            labels = [chat_label(name, peer) for name in names]
            with channel as used, errors_of(f"the peer at {contact.address}"):
                for start in range(0, len(labels), MAX_FORGOTTEN_CHATS):
                    request = prefixes_pb2.ForgetChatsRequest(chats=labels[start : start + MAX_FORGOTTEN_CHATS])
                    await prefix_stub(used).ForgetChats(request)
    except (DsdError, TimeoutError) as error:
        log.debug("%s was not told of a deleted chat: %r", contact.address, error)
