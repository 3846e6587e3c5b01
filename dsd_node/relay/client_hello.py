"""Reads the server name (SNI) from a TLS ClientHello: RFC 8446, section 4.1.2, and RFC 6066, section 3."""

from dsd_core.errors import ProtocolError

MAX_HELLO_BYTES = 8192
"""The maximum size of a ClientHello. With a post-quantum key share, one takes about 1,500 bytes."""
MAX_RECORDS = 8
"""The maximum number of TLS records that a ClientHello may be split into."""

_HANDSHAKE_RECORD = b"\x16\x03"
_CLIENT_HELLO = b"\x01"
_SERVER_NAME_EXTENSION = b"\x00\x00"
_HOST_NAME = b"\x00"
_RECORD_HEADER_BYTES, _MESSAGE_HEADER_BYTES, _VERSION_AND_RANDOM_BYTES = 5, 4, 34


def server_name(received: bytes) -> str | None:
    """Return the lower-case server name in a connection's first bytes: "" if it has none, None if more bytes are needed.

    Raises ProtocolError as soon as the bytes cannot begin an acceptable ClientHello.
    """
    hello = _reassemble(received)
    if hello is None:
        return None
    rest = hello[_VERSION_AND_RANDOM_BYTES:]
    for length_bytes in (1, 2, 1):  # session id, cipher suites, compression methods
        _, rest = _split_vector(rest, length_bytes)
    extensions, _ = _split_vector(rest, 2)
    while extensions:
        kind = extensions[:2]
        content, extensions = _split_vector(extensions[2:], 2)
        if kind == _SERVER_NAME_EXTENSION:
            names, _ = _split_vector(content, 2)
            name, _ = _split_vector(names[1:], 2)
            if not names.startswith(_HOST_NAME) or not name.isascii():
                raise ProtocolError("the ClientHello has an invalid server name")
            return name.decode().lower()
    return ""


def _reassemble(received: bytes) -> bytes | None:
    """Return the body of the ClientHello, or None if it is incomplete."""
    message = b""
    for _ in range(MAX_RECORDS):
        if not _HANDSHAKE_RECORD.startswith(received[:2]):
            raise ProtocolError("the connection does not begin with a TLS handshake")
        if len(received) < _RECORD_HEADER_BYTES:
            return None
        length = int.from_bytes(received[3:_RECORD_HEADER_BYTES])
        if len(message) + length > MAX_HELLO_BYTES:
            break
        end = _RECORD_HEADER_BYTES + length
        if len(received) < end:
            return None
        message, received = message + received[_RECORD_HEADER_BYTES:end], received[end:]
        if not message.startswith(_CLIENT_HELLO):
            raise ProtocolError("the TLS handshake does not begin with a ClientHello")
        size = _MESSAGE_HEADER_BYTES + int.from_bytes(message[1:_MESSAGE_HEADER_BYTES])
        if len(message) >= size:
            return message[_MESSAGE_HEADER_BYTES:size]
    raise ProtocolError(f"a ClientHello has at most {MAX_HELLO_BYTES} bytes in {MAX_RECORDS} records")


def _split_vector(data: bytes, length_bytes: int) -> tuple[bytes, bytes]:
    """Return the content of the length-prefixed vector that `data` begins with, and the bytes after it."""
    end = length_bytes + int.from_bytes(data[:length_bytes])
    if end > len(data):
        raise ProtocolError("a field of the ClientHello is truncated")
    return data[length_bytes:end], data[end:]
