"""Mutual TLS between peers, authenticated by peer id alone, without a trusted authority or certificate distribution.

    client                                                    server
    root: made from the server's id          <---- leaf ----  issued by the server's identity
    leaf: under the open CA, with an                          root: the open CA, which certifies anybody
          extension signed by the identity   ---- leaf ---->  the extension says who calls
"""

import asyncio
import ssl
from typing import TYPE_CHECKING, Any

import grpc
from cryptography.hazmat.primitives.serialization import Encoding

from dsd_core.address import Address
from dsd_core.errors import NoPeers, ProtocolError, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.network.dialing import dial
from dsd_core.network.identity import Identity
from dsd_core.network.tls.leaf import SERVER_NAME, client_leaf, peer_behind_client, peer_behind_server, server_leaf
from dsd_core.network.tls.trust_anchor import anchor_of, open_ca

if TYPE_CHECKING:
    import grpc.aio

CHANNEL_OPTIONS: list[tuple[str, str]] = [("grpc.ssl_target_name_override", SERVER_NAME)]
"""Options required with `channel_credentials`, because peers are authenticated by key and not by host name."""


def server_credentials(identity: Identity) -> grpc.ServerCredentials:
    """Return server credentials that require a client certificate. Anyone can issue one, so check `caller` in each RPC."""
    leaf = server_leaf(identity)
    roots = open_ca().public_bytes(Encoding.PEM)
    return grpc.ssl_server_credentials([(leaf.key, leaf.certificate)], roots, require_client_auth=True)


def channel_credentials(identity: Identity, peer: PeerId) -> grpc.ChannelCredentials:
    """Return credentials that accept only `peer` and present our identity. Raises Refused for the open CA's id."""
    leaf = client_leaf(identity)
    return grpc.ssl_channel_credentials(anchor_of(peer).public_bytes(Encoding.PEM), leaf.key, leaf.certificate)


def caller(context: "grpc.aio.ServicerContext[Any, Any]") -> PeerId:
    """Return the authenticated peer id of an RPC's caller. Raises Refused if the connection does not prove one."""
    proof = {name: list(values) for name, values in context.auth_context().items()}
    # The server's TLS would accept 1.2, where the client's certificate travels in the clear.
    if proof.get("ssl_tls_version") != [b"TLSv1.3"]:
        raise Refused("a call over TLS 1.3 is needed here", "run the same release of DSD on both ends")
    try:
        (certificate,) = proof.get("x509_pem_cert", [])
        return peer_behind_client(certificate)
    except (ValueError, ProtocolError):
        raise Refused("the caller does not prove who it is", "run the same release of DSD on both ends") from None


async def peer_id_at(address: Address, timeout_seconds: float = 5.0, name: str = SERVER_NAME) -> PeerId:
    """Return the id of the peer at an address, proven by a TLS handshake, for trust on first use.

    Raises NoPeers if nothing listens there, ProtocolError if the server is not a DSD peer, or TimedOut.
    """
    try:
        async with asyncio.timeout(timeout_seconds):
            return peer_behind_server(await _certificate_at(address, name))
    except TimeoutError:
        raise TimedOut(f"the peer at {address} did not answer in time", "it may be overloaded or frozen") from None
    except (ssl.SSLError, ConnectionResetError, ConnectionAbortedError, BrokenPipeError, EOFError):
        raise ProtocolError(f"what listens on {address} does not speak TLS 1.3", "check that it is a DSD node") from None
    except (OSError, UnicodeError):  # UnicodeError: an invalid host name, such as "a..b".
        raise NoPeers(f"nothing answers at {address}", "check the address, and that DSD is running there") from None
    except (ProtocolError, Refused):
        raise ProtocolError(f"what listens on {address} is not a DSD peer", "check that it is a DSD node") from None


async def _certificate_at(address: Address, name: str) -> bytes:
    """Shake hands over a plain connection. uvloop's TLS transport logs a traceback if its handshake is cancelled."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = _unverified().wrap_bio(incoming, outgoing, server_hostname=name)
    reader, writer = await dial(address, asyncio.open_connection)
    try:
        while not _shake_hands(tls):
            if writer.is_closing():
                raise ConnectionResetError
            writer.write(outgoing.read())
            if not (received := await reader.read(1 << 16)):
                raise EOFError
            incoming.write(received)
        if not writer.is_closing():
            writer.write(outgoing.read())  # The server logs a handshake that it does not see the end of.
    finally:
        writer.transport.abort()
    certificate = tls.getpeercert(binary_form=True)
    assert isinstance(certificate, bytes), "a TLS server always shows one"
    return certificate


def _shake_hands(tls: ssl.SSLObject) -> bool:
    """Advance a handshake, and return whether it is complete."""
    try:
        tls.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


def _unverified() -> ssl.SSLContext:
    """Return a TLS context that accepts any issuer. The server must still hold its key; the issuer is checked afterwards."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["h2"])
    return context
