"""Carries the shell's settings over to the service, which would otherwise download the weights again to another cache.

They may include a hub token or an API key, so they go into a private file and not into the service's definition.
"""

import json
import os
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import MAX_FILE_BYTES, write_json
from dsd_core.system.data_dirs import SERVICE_ENVIRONMENT_FILE

PREFIXES = ("DSD_", "HF_", "GGML_", "OMP_")
NAMES = (
    *("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "LD_LIBRARY_PATH"),
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"),
)


def save_environment(directory: Path) -> list[str]:
    """Save this process's variables, and return the names of those that the service had before and now lacks."""
    earlier: dict[str, str] = {}
    with suppress(UsageError):  # Saving is the remedy for a damaged file.
        earlier = _read(directory)
    kept = {name: value for name, value in os.environ.items() if name.startswith(PREFIXES) or name.upper() in NAMES}
    write_json(directory / SERVICE_ENVIRONMENT_FILE, kept)
    return sorted(name for name, value in earlier.items() if value and not kept.get(name))


def restore_environment(directory: Path) -> None:
    """Add the saved variables to this process's environment. Raises UsageError if the file is damaged."""
    os.environ.update(_read(directory))


def _read(directory: Path) -> dict[str, str]:
    with suppress(ValueError, RecursionError):
        saved = json.loads(private_file.read(directory / SERVICE_ENVIRONMENT_FILE, MAX_FILE_BYTES) or "{}")
        if isinstance(saved, dict) and all(isinstance(value, str) for value in saved.values()):
            return saved
    raise UsageError(f"{directory / SERVICE_ENVIRONMENT_FILE} is damaged", "run `dsd service install` again")
