"""Creates the key with which a worker proves itself on one link. The nodes exchange the certificates over gRPC."""

import secrets
from dataclasses import dataclass, field

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dsd_core.network.tls.trust_anchor import unsigned_certificate


@dataclass(frozen=True, slots=True)
class LinkKey:
    """A self-signed certificate and its private key, in PEM. The key is encrypted, since `ssl` reads keys only from files."""

    certificate: str
    encrypted_key: str = field(repr=False)
    password: str = field(repr=False)


def new_link_key() -> LinkKey:
    key = ec.generate_private_key(ec.SECP256R1())
    name = secrets.token_hex(8)  # With equal names, OpenSSL would take the peer's certificate for the issuer of this one.
    certificate = unsigned_certificate(name, key.public_key(), name).sign(key, hashes.SHA256())
    password, pem = secrets.token_hex(32), serialization.Encoding.PEM
    encryption = serialization.BestAvailableEncryption(password.encode())
    encrypted_key = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption)
    return LinkKey(certificate.public_bytes(pem).decode(), encrypted_key.decode(), password)
