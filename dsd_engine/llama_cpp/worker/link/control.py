"""The worker's end of the control connection. One thread follows the node's commands, and another makes each link.

    from the node                                   to the node
    listen, connect    link, address, keys          listening    link, port
    drop, probe        link                         up           link
    release            wait                         down         link; with the error's fields if it never came up
"""

import json
import select
import socket
import ssl
import threading
from contextlib import suppress
from typing import Any

from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers
from dsd_engine.llama_cpp.ipc.messages import Message, error_fields
from dsd_engine.llama_cpp.ipc.replies import ControlOpened, reply_with
from dsd_engine.llama_cpp.worker.link import handshake
from dsd_engine.llama_cpp.worker.link.links import Links
from dsd_engine.model.worker_link import CONNECT_SECONDS, LinkKeys

CHECK_SECONDS = 1.0
"""The interval at which idle links are checked. Watching them would wake this thread for every message."""
PROBE_SECONDS = 0.05
"""How soon after a probe they are checked. A slower reply is seen by the next check."""


def open_control(links: Links, request: Message) -> Message:
    try:
        connection = socket.create_connection(("127.0.0.1", request.fields["port"]), CONNECT_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        links.open()
    except OSError as error:
        raise NoPeers(f"llama.cpp cannot reach its node on loopback ({error})", "allow that in the firewall") from None
    reply = reply_with(ControlOpened(connection.getsockname()[1]))
    threading.Thread(target=_Control(connection, links).run, name="link control", daemon=True).start()
    return reply


class _Control:
    def __init__(self, connection: socket.socket, links: Links) -> None:
        self._connection = connection
        self._links = links
        self._writing, self._adding = threading.Lock(), threading.Lock()
        self._attempts: dict[int, threading.Event] = {}
        """The links that are being made. The node's `drop` sets the event."""
        self._check_seconds = CHECK_SECONDS
        links.on_down = lambda link: self._tell("down", link)

    def run(self) -> None:
        """Follow commands until the node hangs up or dies. That closes all links, and so ends every wait."""
        unfinished = b""
        with self._connection, suppress(OSError):
            while True:
                if not select.select([self._connection], [], [], self._check_seconds)[0]:
                    self._check_seconds = CHECK_SECONDS
                    self._links.drop_closed()
                    continue
                if not (received := self._connection.recv(1 << 16)):
                    break
                *lines, unfinished = (unfinished + received).split(b"\n")
                for line in lines:
                    self._follow(json.loads(line))
        for link in list(self._attempts):
            self._drop(link)
        self._links.close()

    def _follow(self, command: dict[str, Any]) -> None:
        if command["kind"] == "release":
            self._links.release(command["wait"])
        elif command["kind"] == "drop":
            self._drop(command["link"])
        elif command["kind"] == "probe":
            self._links.probe(command["link"])
            self._check_seconds = PROBE_SECONDS
        else:
            self._attempts[command["link"]] = threading.Event()
            threading.Thread(target=self._make, args=[command], name="link handshake", daemon=True).start()

    def _drop(self, link: int) -> None:
        with self._adding:
            if given_up := self._attempts.get(link):
                given_up.set()
        self._links.drop(link)

    def _make(self, command: dict[str, Any]) -> None:
        link = command["link"]
        try:
            connection = self._shake_hands(command)
            with self._adding:
                if self._attempts[link].is_set():
                    connection.close()
                    return
                with self._writing:  # The node must hear of the link before its end.
                    self._links.add(link, connection)
                    self._write("up", link)
        except DsdError as error:
            self._tell("down", link, **error_fields(error))
        finally:
            del self._attempts[link]

    def _shake_hands(self, command: dict[str, Any]) -> ssl.SSLSocket:
        link, address, is_server = command["link"], Address.parse(command["address"]), command["kind"] == "listen"
        context = handshake.tls_context(LinkKeys(**command["keys"]), is_server=is_server)
        if not is_server:
            return handshake.connect(address, context)
        with handshake.listen(address) as listener:
            self._tell("listening", link, port=listener.getsockname()[1])
            return handshake.accept(listener, context, self._attempts[link])

    def _tell(self, kind: str, link: int, **fields: object) -> None:
        with self._writing:
            self._write(kind, link, **fields)

    def _write(self, kind: str, link: int, **fields: object) -> None:
        with suppress(OSError):  # The node has gone, which `run` notices.
            self._connection.sendall(json.dumps({"kind": kind, "link": link, **fields}).encode() + b"\n")
