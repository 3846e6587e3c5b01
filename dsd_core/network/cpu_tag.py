"""CPU and GPU tags, which tell a client which processes compete for the same device without identifying their machine.

A tag is an HMAC of the client's random salt, keyed by a secret that never leaves the machine. Tags for different salts cannot
be linked, and a client never sends its own.
"""

import hmac
import os
import secrets
from contextlib import suppress
from functools import cache
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_core.network import private_file
from dsd_core.system import data_dirs

TAG_BYTES = 16
"""The length of a CPU tag and of its salt, in bytes."""
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
"""The file with Linux's random boot id, which is the same for all users and containers of a machine."""


def cpu_tag(salt: bytes) -> bytes:
    """Return this process's tag, or no bytes for a malformed salt. Processes pinned to different cores get different tags."""
    if len(salt) != TAG_BYTES:
        return b""
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    return hmac.digest(_machine_secret(), b"dsd-cpu-v1:" + salt + str(cores).encode(), "sha256")[:TAG_BYTES]


def gpu_tags(salt: bytes, devices: str) -> list[bytes]:
    """Return a tag for each GPU in a list like `cuda,cuda:1`; none for a malformed salt."""
    names = _gpu_names(devices) if len(salt) == TAG_BYTES else []
    return [hmac.digest(_machine_secret(), b"dsd-gpu-v1:" + salt + name.encode(), "sha256")[:TAG_BYTES] for name in names]


def _gpu_names(devices: str) -> list[str]:
    """Return llama.cpp's names for these devices. PyTorch's differ."""
    return [name.removesuffix(":0").replace("mps", "metal") for name in devices.split(",") if name not in ("", "cpu")]


def machine_secret_file() -> Path:
    """Return the path of the machine's secret. Outside Linux it is a file of this user, created on first use if possible."""
    if BOOT_ID.exists():
        return BOOT_ID
    path = data_dirs.default("machine") / "secret"
    with suppress(DsdError):
        private_file.create(path, secrets.token_bytes(32))
    return path


@cache
def _machine_secret() -> bytes:
    try:
        return machine_secret_file().read_bytes()
    except OSError:  # This process then appears to have a machine to itself, which affects only speed.
        return secrets.token_bytes(32)
