"""The only place where DSD deletes what it has stored. Every deletion is logged.

Any of DSD's folders may be a link to one that also holds the user's files, so only DSD's own names are deleted.
"""

import logging
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from pathlib import Path

from dsd_core.sizes import format_bytes
from dsd_core.system.atomic_file import DRAFT_PREFIX

log = logging.getLogger(__name__)

PART_SUFFIX = ".dsd.incomplete"
"""The ending of DSD's unfinished downloads in the Hugging Face cache."""
_HASH = "[0-9a-f]{64}"
_DRAFT = rf"{re.escape(DRAFT_PREFIX)}[^/]+|\.[0-9a-f]{{32}}"  # a file that was being written, by this or an earlier release
_SPAN_FOLDER = rf"{_HASH}|[^/]+-[0-9a-f]{{32}}"
_SPAN_FILE = r"\d+-\d+(-[0-9a-f]{12})?\.(gguf|gguf\.incomplete|sums|link|lock|served)"


class Kind(Enum):
    """A kind of stored file or folder. Its value matches the end of the paths that DSD gives to them."""

    SPAN = rf"({_SPAN_FOLDER})/({_SPAN_FILE}|name|base|origin|{_DRAFT})"
    SPAN_FOLDER = _SPAN_FOLDER
    PEER_FOLDER = rf"folders/{_HASH}"
    LAST_SERVED = r"last-served/[0-9a-f]{32}\.json"
    SMALL_CACHE = (
        rf"(checks|hashes|shared|verified|vocabularies)/({_HASH}|{_DRAFT})|vocabularies/{_HASH}\.gguf"
        rf"|commits/([0-9a-f]{{40}}|[^/]+@[^/]+)/(.+/)?([^/]+\.(json|beginning)|{_DRAFT})"
    )
    EARLIER_PROJECTOR = rf"shared/({_HASH}\.gguf|{_DRAFT})|projectors/edge\d+-[0-9a-f]{{32}}/{_SPAN_FILE}"
    HUB_PART = r"models--[^/]+/blobs/[^/]+\.incomplete"  # Releases up to 0.13.0 left some under the hub's own names.
    PREFIX = rf"[0-9a-f]{{32}}\.(prefix|block)|{_DRAFT}"
    SAVED_CHAT = rf"\d{{4}}-\d\d-\d\d-\d{{6}}-[0-9a-f]{{4}}\.json|{_DRAFT}"
    CHAT_KEY = rf"[0-9a-f]{{32}}-[0-9a-f]{{32}}|{_DRAFT}"
    LLAMA_BUILD = r"[^/]+-[^/]+-[0-9a-f]{8}(\.old)*"

    def owns(self, path: Path) -> bool:
        """Return whether DSD has given `path` its name."""
        return re.search(rf"(^|/)({self.value})\Z", path.as_posix()) is not None


def delete(paths: Iterable[Path], kind: Kind, reason: str, *, level: int = logging.INFO) -> None:
    """Delete those of the files that exist and are DSD's own, and log that in one line. Raises OSError.

    Span files may be in use, so they are deleted through `in_use.delete_spans`.
    """
    deleted: dict[Path, int] = {}
    try:
        for path in filter(kind.owns, paths):
            with suppress(FileNotFoundError):
                nbytes = path.lstat().st_size
                path.unlink()
                deleted[path] = nbytes
    finally:
        if deleted:
            largest, count = max(deleted, key=deleted.__getitem__), len(deleted) - 1
            others = f" and {count} more file{'' if count == 1 else 's'}" if count else ""
            log.log(level, "deleted %s%s (%s): %s", largest, others, format_bytes(sum(deleted.values())), reason)


def delete_folder(folder: Path, kind: Kind, reason: str, *, level: int = logging.INFO) -> None:
    """Delete a folder with all that is in it, if it is DSD's own and no link. Raises OSError."""
    if kind.owns(folder) and not folder.is_symlink():
        shutil.rmtree(folder)
        log.log(level, "deleted %s: %s", folder, reason)


def delete_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
