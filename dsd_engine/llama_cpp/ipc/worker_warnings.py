"""Logs the warnings of llama.cpp, which a worker writes to its stderr."""

import logging
import re

log = logging.getLogger(__name__)

WARNING_MARK = "llama.cpp warns: "
MAX_KINDS = 32
"""The most kinds of warning that a process logs above DEBUG. A file from a peer could cause any number."""
ROUTINE = re.compile(
    r"n_ctx_(per_)?seq|full-size SWA cache|unused tensor|embeddings required|find a memory slot"
    r"|control-looking token|special_eo[gstm]_id|EOG|not using mmap|mmap enabled|dummy tokens"
    r"|Flash Attention over K/V rows|running DENSE attention|not compatible with Grok|Phi SWA"
    r"|correctly on grounding tasks|llama\.cpp/issues/16842|MoE cache budget"
)
"""The warnings that DSD causes on purpose, that nearly every published file causes, or that a backend or architecture has."""
ADVISES_FLAG = re.compile(r"\s--[a-z]")
"""The flags that llama.cpp advises are those of its own programs."""

_logged: set[str] = set()


def log_warning(line: str) -> None:
    """Log a marked line. Every new context repeats its warnings, so each kind is logged once, whatever its numbers."""
    printable = "".join(character if character.isprintable() else " " for character in line)
    kind = re.sub(r"\d+", "", printable)
    if ROUTINE.search(line) or ADVISES_FLAG.search(line) or kind in _logged or len(_logged) >= MAX_KINDS:
        log.debug("%s", printable)
    else:
        _logged.add(kind)
        log.warning("%s", printable)
