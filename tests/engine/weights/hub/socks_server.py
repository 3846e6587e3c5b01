"""A SOCKS 5 server on loopback that connects only to loopback, and optionally asks for a password."""

import select
import socket
import threading
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer


class _Handler(BaseRequestHandler):
    def take(self, count=None):
        """Read `count` bytes, or as many as the next byte says."""
        return self.request.recv(self.take(1)[0] if count is None else count, socket.MSG_WAITALL)

    def handle(self):
        if self.take(1) != b"\5":
            return
        self.take()
        self.request.sendall(b"\5\2" if self.server.password else b"\5\0")
        if self.server.password:
            _, _, password = self.take(1), self.take(), self.take()
            self.request.sendall(b"\1\0" if password.decode() == self.server.password else b"\1\1")
            if password.decode() != self.server.password:
                return
        host = self.take().decode() if self.take(4)[3] == 3 else socket.inet_ntoa(self.take(4))
        self.server.hosts.append(host)
        with socket.create_connection(("127.0.0.1", int.from_bytes(self.take(2)))) as far, suppress(OSError):
            self.request.sendall(b"\5\0\0\1" + bytes(6))
            other = {far: self.request, self.request: far}
            while (ready := select.select(other, [], [], 5)[0]) and (data := ready[0].recv(1 << 16)):
                other[ready[0]].sendall(data)


@contextmanager
def socks_server():
    """Yield the server. `hosts` lists the host of each connection that it has made, and `password` may be set."""
    with ThreadingTCPServer(("127.0.0.1", 0), _Handler) as server:
        server.hosts, server.password, server.address = [], "", f"127.0.0.1:{server.server_address[1]}"
        thread = threading.Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
