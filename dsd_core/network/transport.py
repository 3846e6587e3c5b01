"""Transports that connect and authenticate peers: mutual TLS, or opt-in plaintext on loopback."""

import hashlib
import logging
from functools import cache
from pathlib import Path
from typing import Any, Protocol

import grpc
import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, peer_id_of
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.access.swarm_secret import ProofInEachCall, membership_proof
from dsd_core.network.channels import (
    CLIENT_OPTIONS,
    GOSSIP_OPTIONS,
    RELAYED_GOSSIP_OPTIONS,
    STAGE_OPTIONS,
    SUCCESSOR_OPTIONS,
    Options,
)
from dsd_core.network.identity import Identity
from dsd_core.network.links.link_table import LinkTable
from dsd_core.network.links.paths import RelayAddress
from dsd_core.network.tls.certificates import CHANNEL_OPTIONS, caller, channel_credentials, peer_id_at, server_credentials
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.tls.leaf import relayed_name

log = logging.getLogger(__name__)


class Transport(Protocol):
    """The interface through which a peer listens, dials and authenticates callers."""

    links: LinkTable
    """The fast local links to other peers, which all pools of channels on this transport prefer."""
    access: AccessControl

    @property
    def peer_id(self) -> PeerId:
        """This peer's own id."""
        ...

    def listen(self, server: grpc.aio.Server, address: Address) -> int:
        """Bind the server and return its port. Raises RuntimeError if binding fails, UsageError for a forbidden address."""
        ...

    async def meet(self, address: Address) -> PeerId:
        """Discover the peer id at an address. Raises DsdError if the peer is unreachable or untrusted."""
        ...

    def channel(self, address: Address, peer: PeerId) -> grpc.aio.Channel:
        """Return a channel on which only `peer` can respond. It connects on first use, and the caller must close it."""
        ...

    def caller(self, context: Any, right: Right = Right.USE) -> PeerId:
        """Return the peer id of an RPC's caller. Raises Refused if the caller is not authenticated, or lacks the right."""
        ...


class Secure:
    """Mutual TLS between peers that are known by their keys (certificates.py). Trust on first use is kept in `known`."""

    def __init__(
        self,
        identity: Identity,
        known: KnownPeers,
        secret: bytes | None = None,
        options: Options = CLIENT_OPTIONS,
        relayed_options: Options | None = None,
        links: LinkTable | None = None,
        access: AccessControl | None = None,
    ) -> None:
        """`secret` is that of a private swarm. `access` replaces it, and adds an invitation and saved revocations."""
        self.identity = identity
        self.links = links or LinkTable()
        self._known = known
        self.access = access or AccessControl(identity.peer_id, secret)
        self._options = options
        self._relayed_options = relayed_options or []
        """The options that override `options` on a channel through a relay."""

    @classmethod
    def from_data_dir(
        cls, data_dir: Path | None, secret: bytes | None = None, invitation: Invitation | None = None
    ) -> "Secure":
        """Create a transport from the identity and pinned peers in `data_dir`, or an ephemeral one if it is None."""
        identity = Identity.load_or_create(data_dir) if data_dir else Identity.ephemeral()
        return cls(identity, KnownPeers(data_dir), access=AccessControl(identity.peer_id, secret, invitation, data_dir))

    def for_gossip(self) -> "Secure":
        """Return a transport with the same identity that uses the gossip channel options."""
        return Secure(self.identity, self._known, None, GOSSIP_OPTIONS, RELAYED_GOSSIP_OPTIONS, self.links, self.access)

    def for_successor(self) -> "Secure":
        """Return a transport with the same identity for the one gossip connection that stays open and is pinged."""
        return Secure(self.identity, self._known, None, SUCCESSOR_OPTIONS, links=self.links, access=self.access)

    def for_stage(self) -> "Secure":
        """Return a transport with the same identity whose channels may carry hidden states over a slow link."""
        return Secure(self.identity, self._known, None, STAGE_OPTIONS, links=self.links, access=self.access)

    @property
    def peer_id(self) -> PeerId:
        return self.identity.peer_id

    @property
    def membership_proof(self) -> str:
        """This peer's proof that it belongs to its private swarm, or "" in the public one."""
        return membership_proof(self.access.secret, self.peer_id) if self.access.secret else ""

    def listen(self, server: grpc.aio.Server, address: Address) -> int:
        return server.add_secure_port(str(address), server_credentials(self.identity))

    async def meet(self, address: Address) -> PeerId:
        peer = await peer_id_at(address)
        if self._known.pin(address, peer):
            log.info("met %s at %s for the first time; its id is now pinned to that address", peer, address)
        self.access.introducers.add(peer)  # Only the user names bare addresses.
        return peer

    def channel(self, address: Address, peer: PeerId) -> grpc.aio.Channel:
        credentials = channel_credentials(self.identity, peer)
        if metadata := self.access.metadata_for(peer):
            _keep_event_engine()
            shown = grpc.metadata_call_credentials(ProofInEachCall(metadata))
            credentials = grpc.composite_channel_credentials(credentials, shown)
        options: dict[str, int | str] = dict([*self._options, *CHANNEL_OPTIONS])
        if isinstance(address, RelayAddress):
            options.update(self._relayed_options)
            options["grpc.ssl_target_name_override"] = relayed_name(peer)
        return grpc.aio.secure_channel(str(address), credentials, options=list(options.items()))

    def caller(self, context: Any, right: Right = Right.USE) -> PeerId:
        peer = caller(context)
        if self.access.is_private or self.access.revocations.sequence:
            self.access.require_caller(peer, dict(context.invocation_metadata() or ()), right)
        return peer


@cache
def _keep_event_engine() -> grpc.Channel:
    """Return a channel that never connects and is never closed, so that no other is the last user of gRPC's threads.

    Closing the last channel waits for those threads without releasing the GIL, which they need for a credentials plugin. The
    process would then hang for good (https://github.com/grpc/grpc/pull/42247).
    """
    return grpc.insecure_channel("127.0.0.1:0")


PLAINTEXT_PEER_ID = peer_id_of(hashlib.sha256(b"dsd: everybody in the clear").digest())
"""The peer id shared by all plaintext peers.

Nobody holds its private key, so it is useless with TLS. It is the same in every process, because stages refer to each other by
id.
"""


class Plaintext:
    """An unauthenticated, unencrypted transport for loopback only. All peers share one id."""

    def __init__(self) -> None:
        self.links = LinkTable()
        self.access = AccessControl(PLAINTEXT_PEER_ID)

    @property
    def peer_id(self) -> PeerId:
        return PLAINTEXT_PEER_ID

    def listen(self, server: grpc.aio.Server, address: Address) -> int:
        address.require_loopback()
        return server.add_insecure_port(str(address))

    async def meet(self, address: Address) -> PeerId:
        address.require_loopback()
        return PLAINTEXT_PEER_ID

    def channel(self, address: Address, peer: PeerId) -> grpc.aio.Channel:
        address.require_loopback()
        return grpc.aio.insecure_channel(str(address), options=CLIENT_OPTIONS)

    def caller(self, context: Any, right: Right = Right.USE) -> PeerId:
        return PLAINTEXT_PEER_ID


def transport(
    data_dir: Path | None, *, insecure_loopback: bool, secret: bytes | None = None, invitation: Invitation | None = None
) -> Transport:
    """Create the transport selected by CLI or SDK options. Raises UsageError for a private swarm without TLS."""
    if not insecure_loopback:
        return Secure.from_data_dir(data_dir, secret, invitation)
    if secret is not None or invitation is not None:
        raise UsageError("a private swarm needs TLS", "leave out --insecure-loopback")
    return Plaintext()
