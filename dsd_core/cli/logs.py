"""Logging setup for both programs. Each record is one line on stderr; prompts and tokens appear only at DEBUG.

A message may quote a request or a peer. So none can have a terminal code, or begin a line that looks like another record.
"""

import logging
import os
import re
import sys
from typing import Any

import structlog
from structlog.typing import EventDict

from dsd_core.cli.log_file import printable, printable_traceback

ROUTINE = (
    "dsd_node.stage.session_table", "dsd_node.rpc.drafter", "dsd_node.stage.kv_allocator", "dsd_node.serving_history",
)  # fmt: skip
"""Loggers whose INFO records need no attention, such as two for each session. Only -v and JSON logs show them."""
SHORT_ID_CHARACTERS = 8
_PEER_ID = re.compile(r"(?<![\w/\\.-])[a-z2-7]{52}(?![\w/\\-])")


def configure(*, verbose: bool = False, quiet: bool = False, log_format: str = "pretty") -> None:
    """Send all log records to stderr, as human-readable lines or as JSON.

    Unless `verbose`, lines for people leave out routine records and module names, and abbreviate peer ids below WARNING.
    """
    times, renderer = _for_programs() if log_format == "json" else _for_people()
    is_brief = log_format != "json" and not verbose
    handler = logging.StreamHandler(sys.stderr)
    if is_brief:
        handler.addFilter(lambda record: record.levelno > logging.INFO or record.name not in ROUTINE)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[
                structlog.contextvars.merge_contextvars,
                structlog.stdlib.add_log_level,
                _abbreviate if is_brief else structlog.stdlib.add_logger_name,
                times,
                structlog.processors.format_exc_info,
                _as_plain_text,
            ],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
        )
    )
    level = logging.DEBUG if verbose else logging.WARNING if quiet else logging.INFO
    logging.basicConfig(level=logging.WARNING, handlers=[handler], force=True)
    for ours in ("dsd_core", "dsd_engine", "dsd_node", "dsd_client"):  # Third-party libraries stay at WARNING.
        logging.getLogger(ours).setLevel(level)
    # This logger warns twice per retry. We already report each hub request and its outcome.
    logging.getLogger("huggingface_hub.utils._http").setLevel(logging.ERROR)


def _abbreviate(_logger: object, level: str, record: EventDict) -> EventDict:
    """Shorten the peer ids of an INFO record. A warning keeps them whole, since its remedy may need one."""
    if level == "info":
        record["event"] = _PEER_ID.sub(lambda found: found[0][:SHORT_ID_CHARACTERS], str(record["event"]))
    return record


def _as_plain_text(_logger: object, _level: str, record: EventDict) -> EventDict:
    for name, value in record.items():
        if isinstance(value, str):
            record[name] = printable_traceback(value) if name in ("exception", "stack_info") else printable(value)
    return record


def _for_programs() -> tuple[Any, Any]:
    return structlog.processors.TimeStamper(fmt="iso", utc=True), structlog.processors.JSONRenderer()


def _for_people() -> tuple[Any, Any]:
    renderer = structlog.dev.ConsoleRenderer(
        colors=sys.stderr.isatty() and not os.environ.get("NO_COLOR"),
        exception_formatter=structlog.dev.plain_traceback,  # Others show local variables, prompts among them.
        pad_event_to=0,
        pad_level=False,
    )
    return structlog.processors.TimeStamper(fmt="%H:%M:%S", utc=False), renderer
