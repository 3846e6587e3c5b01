"""Download files into the Hugging Face cache, over Xet with a fallback to plain HTTP."""

import logging
import os
from pathlib import Path

from huggingface_hub import constants, errors

from dsd_core.errors import StorageFull
from dsd_core.hub.repository import one_line

log = logging.getLogger(__name__)

NetworkError: type[Exception] = errors.HTTPError  # type: ignore[attr-defined]
"""The base exception of the HTTP library that the installed huggingface_hub uses."""

XET_LIMITS = {"HF_XET_CLIENT_READ_TIMEOUT": "30s", "HF_XET_CLIENT_RETRY_MAX_ATTEMPTS": "3"}
"""Default read timeout and retry limit for Xet. Without them, an unresponsive server stalls a download for 15 minutes."""


def download(repository_id: str, file: str, revision: str | None) -> Path:
    """Download a file and return its path in the cache. Errors of huggingface_hub propagate.

    After a possible Xet failure, this and all later downloads use plain HTTP, which serves every file too. Xet errors have no
    class of their own, so any unrecognised error counts as one.
    """
    from huggingface_hub import hf_hub_download  # Slow to import, and a stored model does not need it.

    for name, limit in XET_LIMITS.items():
        os.environ.setdefault(name, limit)
    try:
        return Path(hf_hub_download(repository_id, file, revision=revision))
    except (RuntimeError, ValueError, OSError) as error:
        if constants.HF_HUB_DISABLE_XET or _is_unrelated_to_xet(error):
            raise
        log.warning("%s of %s failed to download by Xet (%s); trying plain HTTP", file, repository_id, one_line(error)[:200])
        constants.HF_HUB_DISABLE_XET = True
    return Path(hf_hub_download(repository_id, file, revision=revision))


def _is_unrelated_to_xet(error: Exception) -> bool:
    """Return whether an error is unrelated to Xet: a hub or network error, or a full disk."""
    if isinstance(error, OSError) and error.errno in StorageFull.NUMBERS:
        return True
    return isinstance(error, (NetworkError, errors.HFValidationError, errors.EntryNotFoundError, errors.OfflineModeIsEnabled))
