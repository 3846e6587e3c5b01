"""The founder's latest order that a node knows. It is saved, so that an earlier one cannot be replayed after a restart."""

import asyncio
import logging
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import StorageFull, UsageError
from dsd_core.membership.orders import Order
from dsd_core.network import private_file
from dsd_core.network.access.founder import verified_order
from dsd_node.membership.gossip import Gossiper

log = logging.getLogger(__name__)

FILE = "order"
"""The signed order, in hex. One of another swarm, or a damaged one, is ignored."""


def read_order(data_dir: Path | None) -> bytes:
    """Return the saved order with its signature, which is not verified, or b""."""
    with suppress(UsageError, ValueError):
        if data_dir and (saved := private_file.read_text(data_dir / FILE)):
            return bytes.fromhex(saved.decode())
    return b""


class OrderBook:
    """Learns orders from the peer records, and passes the latest on. Keep `run` going while the node is a member."""

    def __init__(self, gossiper: Gossiper, data_dir: Path | None) -> None:
        self._gossiper = gossiper
        self._path = data_dir / FILE if data_dir else None
        self._latest: Order | None = None
        self._signed = b""
        self._checked: set[bytes] = set()
        """The orders that the records had at the last look. Forged ones would otherwise be verified at each."""
        self.add(read_order(data_dir))
        self.at_start = self._latest
        """The order that was saved when the node started."""
        self._saved = self._signed

    def latest(self) -> Order | None:
        if self._gossiper.access.anchor is None:  # A public swarm's host may not be pinned yet.
            return None
        listed = {each.record.order for each in self._gossiper.records}
        for signed in listed - self._checked:
            self.add(signed)
        self._checked = listed
        return self._latest

    def add(self, signed: bytes) -> None:
        """Accept an order if the founder signed it, and it is later than the known one."""
        anchor = self._gossiper.access.anchor
        order = verified_order(signed, anchor) if signed and anchor else None
        if order is not None and (self._latest is None or order.sequence > self._latest.sequence):
            self._latest, self._signed = order, signed
            self._gossiper.pass_on(signed)

    async def run(self, round_seconds: float) -> None:
        while True:
            if self.latest() and self._path and self._signed != self._saved:
                self._saved = self._signed
                try:
                    await asyncio.to_thread(private_file.replace, self._path, f"{self._saved.hex()}\n".encode())
                except (StorageFull, UsageError) as error:  # Peers repeat the order after a restart.
                    log.warning("%s", error)
            await asyncio.sleep(round_seconds)
