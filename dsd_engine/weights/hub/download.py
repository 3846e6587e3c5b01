"""Download configs and tokenizers into the Hugging Face cache, over Xet with a fallback to plain HTTP."""

import errno
import logging
import os
from contextlib import nullcontext
from pathlib import Path

from huggingface_hub import constants, errors

from dsd_core.errors import StorageFull
from dsd_core.system.proxies import proxy_for
from dsd_engine.weights.hub.errors import reason_of
from dsd_engine.weights.hub.http import NetworkError

log = logging.getLogger(__name__)

XET_LIMITS = {"HF_XET_CLIENT_READ_TIMEOUT": "30s", "HF_XET_CLIENT_RETRY_MAX_ATTEMPTS": "3"}
"""Default read timeout and retry limit for Xet. Without them, an unresponsive server stalls a download for 15 minutes."""
NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP)
"""The errors of a drive without locks, such as some network shares."""


def download(repository_id: str, file: str, revision: str | None) -> Path:
    """Download a small file and return its path in the cache. Errors of huggingface_hub propagate.

    After a possible Xet failure, this and all later downloads use plain HTTP. Xet errors have no class of their own, so any
    unrecognised error counts as one.
    """
    from huggingface_hub import file_download, hf_hub_download  # Slow to import, and a stored model does not need it.

    for name, limit in XET_LIMITS.items():
        os.environ.setdefault(name, limit)
    if (proxy := proxy_for(constants.ENDPOINT)) and proxy[1].startswith("socks"):  # Xet has its own HTTP client.
        constants.HF_HUB_DISABLE_XET = True
    while True:
        try:
            return Path(hf_hub_download(repository_id, file, revision=revision))
        except (RuntimeError, ValueError, OSError) as error:
            if getattr(error, "errno", None) in NO_LOCKS and vars(file_download).get("WeakFileLock") is not nullcontext:
                vars(file_download)["WeakFileLock"] = nullcontext  # huggingface_hub has no setting to go on unlocked.
            elif constants.HF_HUB_DISABLE_XET or _is_unrelated_to_xet(error):
                raise
            else:
                log.warning("%s of %s failed to download by Xet (%s); trying plain HTTP", file, repository_id, reason_of(error))
                constants.HF_HUB_DISABLE_XET = True


def _is_unrelated_to_xet(error: Exception) -> bool:
    """Return whether an error is unrelated to Xet: a hub or network error, or a full disk."""
    if isinstance(error, OSError) and error.errno in StorageFull.NUMBERS:
        return True
    return isinstance(error, (NetworkError, errors.HFValidationError, errors.EntryNotFoundError, errors.OfflineModeIsEnabled))
