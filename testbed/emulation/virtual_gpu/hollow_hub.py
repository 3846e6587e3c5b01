"""A stand-in hub, by default on loopback. It serves the files of `hollow_catalogue.py` from memory, and counts what it sends.

    python -m testbed.emulation.virtual_gpu.hollow_hub COMMAND...      runs a command with HF_ENDPOINT set to such a hub
"""

import hashlib
import json
import os
import re
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch
from urllib.parse import unquote, urlsplit

from huggingface_hub import close_session, constants

from testbed.emulation.virtual_gpu.hollow_catalogue import Files, files_of
from testbed.emulation.virtual_gpu.hollow_file import HollowFile

PIECE_BYTES = 1 << 20


class HollowHub(ThreadingHTTPServer):
    request_queue_size = 64  # Samples are requested in parallel.

    def __init__(self, files_in: Callable[[str], Files], listener: socket.socket | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler, bind_and_activate=listener is None)
        if listener is not None:
            self.socket.close()
            self.socket = listener
            self.server_activate()
        self.files_in = files_in
        self._ip, port = self.socket.getsockname()
        self.url = f"http://{self._ip}:{port}"
        self.sent = Counter[str]()
        """The bytes that it has sent of each file, by the file's name."""
        self.lock = threading.Lock()

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make a new process use this hub."""
        return {"HF_ENDPOINT": self.url, "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1", "no_proxy": f"127.0.0.1,{self._ip}"}

    def handle_error(self, *_: Any) -> None:
        """A reader may hang up at any time."""


@contextmanager
def hollow_hub(files_in: Callable[[str], Files] = files_of, listener: socket.socket | None = None) -> Iterator[HollowHub]:
    """Run a hub in a thread. `files_in` returns a repository's files, by default the catalogue's.

    `listener` is a bound socket to serve on and to close, such as one in a network namespace.
    """
    with HollowHub(files_in, listener) as hub:
        thread = threading.Thread(target=hub.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()


@contextmanager
def hub_of_this_process() -> Iterator[HollowHub]:
    """Run a hub for the catalogue, which this process uses meanwhile. Its cache is a temporary directory."""
    with hollow_hub() as hub, TemporaryDirectory() as home, ExitStack() as patches:
        settings = {
            "ENDPOINT": hub.url,
            "HUGGINGFACE_CO_URL_TEMPLATE": hub.url + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HOME": home,
            "HF_HUB_CACHE": f"{home}/hub",
            "HF_HUB_OFFLINE": False,
        }
        patches.enter_context(patch.multiple(constants, **settings))  # type: ignore[call-overload]
        patches.enter_context(patch.dict(os.environ, no_proxy="127.0.0.1"))
        patches.callback(close_session)
        close_session()
        yield hub


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: HollowHub

    def do_GET(self) -> None:
        path = unquote(urlsplit(self.path).path)
        owner, name, *rest = path.removeprefix("/api/models").strip("/").split("/")
        repository = f"{owner}/{name}"
        with self.server.lock:
            files = self.server.files_in(repository)
        commit = _checksum(repository)[:40]
        if not files:
            self._begin(HTTPStatus.NOT_FOUND, 0, {"X-Error-Code": "RepoNotFound"})
        elif "commits" in rest:
            self._send_json([{"id": commit}])
        elif path.startswith("/api/"):
            self._send_json({"id": repository, "sha": commit, "siblings": [_entry(*each) for each in files.items()]})
        elif rest[-1] not in files:
            self._begin(HTTPStatus.NOT_FOUND, 0, {"X-Error-Code": "EntryNotFound"})
        else:
            self._send_file(rest[-1], files[rest[-1]], commit)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def _send_json(self, value: object) -> None:
        body = json.dumps(value).encode()
        self._begin(HTTPStatus.OK, len(body), {"Content-Type": "application/json"})
        self.wfile.write(body)

    def _send_file(self, name: str, file: HollowFile, commit: str) -> None:
        start, stop, headers = 0, file.size, {"ETag": f'"{_checksum(name)}"', "X-Repo-Commit": commit}
        if part := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            start, stop = int(part[1]), min(stop, int(part[2] or stop) + 1)
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{file.size}"
        self._begin(HTTPStatus.PARTIAL_CONTENT if part else HTTPStatus.OK, stop - start, headers)
        if self.command == "GET":
            for position in range(start, stop, PIECE_BYTES):
                count = self.wfile.write(file.read(position, min(PIECE_BYTES, stop - position)))
                with self.server.lock:
                    self.server.sent[name] += count

    def _begin(self, status: HTTPStatus, length: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(length)}.items():
            self.send_header(name, value)
        self.end_headers()


def _entry(name: str, file: HollowFile) -> dict[str, object]:
    large = {"sha256": _checksum(name), "size": file.size, "pointerSize": 134}
    return {"rfilename": name, "size": file.size, "blobId": "0", "lfs": large}


def _checksum(name: str) -> str:
    """Return a stand-in for a hash of the contents. GGUF files are read in ranges, so nobody compares it with them."""
    return hashlib.sha256(name.encode()).hexdigest()


if __name__ == "__main__":
    with hollow_hub() as _hub, TemporaryDirectory() as _home:
        _cache = {"HF_HOME": _home, "HF_HUB_CACHE": f"{_home}/hub"}  # Hollow files must never get into the real cache.
        sys.exit(subprocess.run(sys.argv[1:], env=os.environ | _hub.environment | _cache, check=False).returncode)
