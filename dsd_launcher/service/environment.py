"""Carries the shell's settings over to the service, which would otherwise download the weights again to another cache.

They may include a hub token or an API key, so they go into a private file and not into the service's definition.
"""

import json
import os
from contextlib import suppress

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import MAX_FILE_BYTES, write_json
from dsd_launcher.home import Home

PREFIXES = ("DSD_", "HF_", "GGML_", "OMP_")
NAMES = (
    *("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "LD_LIBRARY_PATH"),
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"),
)


def save_environment(home: Home) -> list[str]:
    """Save this process's variables, and return the names of those that the service had before and now lacks."""
    earlier: dict[str, str] = {}
    with suppress(UsageError):  # Saving is the remedy for a damaged file.
        earlier = _read(home)
    kept = {name: value for name, value in os.environ.items() if name.startswith(PREFIXES) or name.upper() in NAMES}
    write_json(home.environment_file, kept)
    return sorted(name for name, value in earlier.items() if value and not kept.get(name))


def restore_environment(home: Home) -> None:
    """Add the saved variables to this process's environment. Raises UsageError if the file is damaged."""
    os.environ.update(_read(home))


def _read(home: Home) -> dict[str, str]:
    with suppress(ValueError, RecursionError):
        saved = json.loads(private_file.read(home.environment_file, MAX_FILE_BYTES) or "{}")
        if isinstance(saved, dict) and all(isinstance(value, str) for value in saved.values()):
            return saved
    raise UsageError(f"{home.environment_file} is damaged", "run `dsd service install` again")
