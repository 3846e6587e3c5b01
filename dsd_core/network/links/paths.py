"""The network paths to a peer, direct or relayed, and a race for the fastest in the manner of Happy Eyeballs (RFC 8305).

A peer's own addresses are preferred, then a punched hole, and last a relay. A session keeps the path on which it starts, but
new sessions take the direct one as soon as it works. A pulled cable is noticed within 2 s, or after about 7 s if neither
machine sees its link go down. A relay's exit is noticed at once, and a frozen relay after about 7 s.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import cycle, islice

import grpc
import grpc.aio

from dsd_core.address import Address
from dsd_core.membership.record import PeerRecord
from dsd_core.network.channels import settled
from dsd_core.system.tasks import cancel_all

RACE_SECONDS = 4.0
"""The time that each path has to complete its handshake."""
HEAD_START_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class RelayAddress(Address):
    """The address of a peer's relay, where the ClientHello must name the peer. It never equals a plain Address."""


@dataclass(frozen=True, slots=True)
class PunchedAddress(Address):
    """A loopback port of this process. Each connection to it continues through a hole of its own in the peer's NAT."""


Paths = tuple[Address, ...]
"""A peer's own addresses, followed by a RelayAddress for each of its relays."""


def paths_of(addresses: Iterable[Address], relays: Iterable[Address] = ()) -> Paths:
    return tuple(dict.fromkeys([*addresses, *(RelayAddress(relay.host, relay.port) for relay in relays)]))


def advertised_paths(record: PeerRecord) -> Paths:
    return paths_of(record.addresses, record.relays)


def parallel_paths(chosen: Address, paths: Paths, count: int) -> Paths:
    """Return the addresses for `count` parallel connections, beginning with `chosen`. Relayed ones use all relays in turn."""
    if not isinstance(chosen, RelayAddress) or chosen not in paths:  # A relay's LAN address stands in for an unreachable one.
        return (chosen,) * count
    relays = dict.fromkeys([chosen, *(path for path in paths if isinstance(path, RelayAddress))])
    return tuple(islice(cycle(relays), count))


async def race(
    dial: Callable[[Address], grpc.aio.Channel], preferred: Sequence[Address], others: Sequence[Address]
) -> tuple[Address, grpc.aio.Channel] | None:
    """Return the first path on which the peer proves its identity, with its channel, or None. `preferred` get a head start."""
    attempts: dict[asyncio.Task[None], tuple[Address, grpc.aio.Channel]] = {}
    pending: set[asyncio.Task[None]] = set()
    try:
        for paths, timeout in ((preferred, HEAD_START_SECONDS), (others, None)):
            for path in paths:
                channel = dial(path)
                pending.add(task := asyncio.create_task(settled(channel, RACE_SECONDS)))
                attempts[task] = path, channel
            while pending:
                done, pending = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                for task, (_, channel) in attempts.items():
                    if task in done and channel.get_state() is grpc.ChannelConnectivity.READY:
                        return attempts.pop(task)
        return None
    finally:
        await cancel_all(attempts)
        for _, channel in attempts.values():
            await channel.close()
