"""Sockets of the test's own process inside a network namespace. They cost far less than a process for each request."""

import ctypes
import os
import socket
from concurrent.futures import ThreadPoolExecutor

from tests.faults.nat.enter import CLONE_NEWNET


def socket_in(host):
    """Return a new TCP socket of `host`. A socket stays in the namespace of the thread that has created it."""

    def create():
        with open(f"/run/netns/{host.namespace}") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
                raise OSError(f"cannot enter {host.namespace}: {os.strerror(ctypes.get_errno())}")
        return socket.socket()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()
