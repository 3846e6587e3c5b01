"""Logging setup for both programs. Each record is one line on stderr; prompts and tokens appear only at DEBUG."""

import logging
import os
import sys
from typing import Any

import structlog


def configure(*, verbose: bool = False, quiet: bool = False, log_format: str = "pretty") -> None:
    """Send all log records to stderr, as human-readable lines or as JSON."""
    times, renderer = _for_programs() if log_format == "json" else _for_people()
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[
                structlog.contextvars.merge_contextvars,
                structlog.stdlib.add_log_level,
                structlog.stdlib.add_logger_name,
                times,
                structlog.processors.format_exc_info,
            ],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
        )
    )
    level = logging.DEBUG if verbose else logging.WARNING if quiet else logging.INFO
    logging.basicConfig(level=logging.WARNING, handlers=[handler], force=True)
    for ours in ("dsd_core", "dsd_node", "dsd_client"):  # Third-party libraries stay at WARNING.
        logging.getLogger(ours).setLevel(level)
    # This logger warns twice per retry. We already report each hub request and its outcome.
    logging.getLogger("huggingface_hub.utils._http").setLevel(logging.ERROR)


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
