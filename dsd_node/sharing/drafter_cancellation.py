"""The file through which the page cancels the download of the gateway's draft model.

Each cancellation writes a new id. It ends only a download that began before it, so nobody has to delete the file.
"""

import secrets
from pathlib import Path

from dsd_core.network.private_json import read_json, write_json

CANCELLATION_FILE = "drafter-cancellation.json"


def cancel_drafter_download(data_dir: Path) -> None:
    """Ask the node to cancel its drafter's download. Raises UsageError or StorageFull."""
    write_json(data_dir / CANCELLATION_FILE, secrets.token_hex(8))


def last_cancellation(data_dir: Path | None) -> str | None:
    return read_json(data_dir / CANCELLATION_FILE, str) if data_dir else None
