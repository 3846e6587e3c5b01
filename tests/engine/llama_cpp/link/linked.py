"""Links between workers without their nodes."""

import socket
from contextlib import asynccontextmanager, suppress

from dsd_core.address import Address
from dsd_core.network.tls.link_keys import new_link_key
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.link.handle import LinkHandle
from dsd_engine.llama_cpp.worker.link.control import open_control
from dsd_engine.llama_cpp.worker.link.links import Links
from dsd_engine.model.worker_link import LinkKeys

LOOPBACK = Address("127.0.0.1", 0)


class Worker:
    """A worker's links in this process, with the node's handle to them."""

    def __init__(self):
        self.links, self.handle = Links(), LinkHandle()
        self.handle.worker = self

    def ask(self, kind, **fields):
        return open_control(self.links, Message(kind, fields))

    def hang_up(self):
        """End the control connection, as the death of either process does."""
        if connection := self.handle._control and self.handle._control._connection:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


def key_pair():
    one, other = new_link_key(), new_link_key()
    ends = (one, other), (other, one)
    return [LinkKeys(own.certificate + own.encrypted_key, own.password, peer.certificate) for own, peer in ends]


async def link(listening, calling, number=1):
    """Link two `LinkingWorker`s on loopback."""
    listeners, callers = key_pair()
    await listening.prepare()
    await calling.prepare()
    port = await listening.listen(number, LOOPBACK, listeners)
    await calling.connect(number, Address(LOOPBACK.host, port), callers)
    await listening.accept(number)


@asynccontextmanager
async def two_workers(*, linked=True):
    one, other = Worker(), Worker()
    try:
        await one.handle.prepare()
        await other.handle.prepare()
        if linked:
            await link(one.handle, other.handle)
        yield one, other
    finally:
        one.hang_up()
        other.hang_up()
