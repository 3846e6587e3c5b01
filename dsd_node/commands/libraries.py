"""A startup check for library versions that are unsafe to expose to untrusted peers."""

import re
from importlib.metadata import PackageNotFoundError, version

from google.protobuf.internal import api_implementation

from dsd_core.errors import UnsoundLibrary
from dsd_core.system.install_command import install_command

MIN_VERSIONS = {
    "grpcio": (1, 85),  # before 1.82.3 a small compressed message can use 0.5 GiB; 1.85 exposes the TLS version
    "torch": (2, 6),  # CVE-2025-32434
}


def require_sound_libraries() -> None:
    """Raise UnsoundLibrary if grpcio or torch is too old, or if protobuf does not use its upb implementation."""
    for name, oldest in MIN_VERSIONS.items():
        try:
            found = version(name)
        except PackageNotFoundError:  # A light install has no torch.
            continue
        if _numbers(found) < oldest:
            upgrade = install_command(f"{name}>={oldest[0]}.{oldest[1]}")
            raise UnsoundLibrary(f"{name} {found} is not safe for a node", f"run {upgrade}")
    # CVE-2025-4565: the pure Python implementation recurses without limit on nested messages.
    if (kind := api_implementation.Type()) != "upb":
        raise UnsoundLibrary(f"protobuf runs as {kind}", "unset PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION, or install its wheel")


def _numbers(found: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", found)[:2])
