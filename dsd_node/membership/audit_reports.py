"""Tells a node's owner that clients' audits contradict its results."""

import logging
import math
from collections.abc import Mapping

from dsd_core.membership.ids import PeerId
from dsd_core.network.access.control import CREDENTIAL_KEY, AccessControl
from dsd_core.wire.v1 import peer_pb2

log = logging.getLogger(__name__)

PAUSE_SECONDS = 60.0
"""The shortest interval between two warnings. Any caller can report, and must not be able to fill the log."""


class AuditReports:
    def __init__(self, access: AccessControl) -> None:
        self._access = access
        self._count = 0
        self._warned_at = -math.inf

    def note(self, report: peer_pb2.ReportAuditRequest, caller: PeerId, metadata: Mapping[str, object], now: float) -> None:
        self._count += 1
        if now < self._warned_at + PAUSE_SECONDS:
            return
        self._warned_at = now
        grant = self._access.grant_of(caller, metadata.get(CREDENTIAL_KEY))
        results = "this node's results" if report.suspects <= 1 else "the results of a pipeline through this node"
        judges = "two other pipelines" if report.is_outvoted else "another pipeline, which may itself be wrong"
        log.warning(
            "%s claims that %s differ from those of %s (claim %d since the start); "
            "the node serves on unless it finds its weights damaged, but if this repeats, check its model file and its GPU",
            f"a client of {grant.name}" if grant else f"the client {caller}",
            results,
            judges,
            self._count,
        )
