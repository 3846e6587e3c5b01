"""A small server that speaks the hub's protocol for one repository of GGUF files, sends parts of them, and can be torn."""

import hashlib
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
from huggingface_hub import close_session, constants, hf_api

COMMIT = "0123456789abcdef0123456789abcdef01234567"
REPOSITORY = "someone/small-GGUF"
CHECKPOINT = "someone/small"
"""The repository under a name that does not suggest GGUF."""


@dataclass
class Hub:
    """The repository's files, the requests that it got, and its faults."""

    directory: Path
    requests: list[str] = field(default_factory=list)
    """Files with the first byte that was asked for."""
    tears: list[int] = field(default_factory=list)
    """After so many bytes the next answers end."""
    sends_parts: bool = True
    status: int | None = None
    """Refuse everything with it."""
    refusals: list[tuple[int, dict[str, str]]] = field(default_factory=list)
    """Status and headers of the next responses, which have no body."""
    is_silent: bool = False
    """Accept requests and never respond."""
    lookups: list[str] = field(default_factory=list)
    """Paths of the API requests."""
    ranges: list[str] = field(default_factory=list)
    commits: dict[str, Path] = field(default_factory=dict)
    """The files of each commit after the first."""
    history: list[str] = field(default_factory=lambda: [COMMIT])
    """The commits of the main branch, newest first."""
    repositories: dict[str, Path] = field(default_factory=dict)
    """The files of further repositories, by id."""

    def upload(self, directory: Path, *, pull_request: bool = False) -> str:
        commit = f"{len(self.commits) + 1:040x}"
        self.commits[commit] = directory
        if not pull_request:
            self.history.insert(0, commit)
        return commit


class Handler(BaseHTTPRequestHandler):
    hub: Hub

    def do_HEAD(self) -> None:
        """Asked of a file that is fetched whole."""
        self.do_GET()

    def do_GET(self) -> None:
        path = unquote(self.path.split("?")[0])
        named = re.search(r"[0-9a-f]{40}", path)
        self.commit = named[0] if named else self.hub.history[0]
        further = next((files for name, files in self.hub.repositories.items() if f"/{name}/" in f"{path}/"), None)
        self.directory = further or self.hub.commits.get(self.commit, self.hub.directory)
        file = self.directory / path.rpartition(f"/resolve/{self.commit}/")[2]
        if path.startswith("/api/models/"):
            self.hub.lookups.append(path)
        if self.hub.is_silent:
            self.rfile.read()  # until the caller hangs up
        elif self.hub.refusals:
            status, headers = self.hub.refusals.pop(0)
            self.answer(status, b"", headers)
        elif self.hub.status is not None:
            self.answer(self.hub.status, b"", {})
        elif CHECKPOINT not in path and further is None:
            self.answer(404, b"", {"X-Error-Code": "RepoNotFound"})
        elif self.commit not in (COMMIT, *self.hub.commits):
            self.answer(404, b"", {"X-Error-Code": "RevisionNotFound"})
        elif "/commits/" in path:
            self.answer(200, json.dumps([{"id": commit} for commit in self.hub.history]).encode(), {})
        elif path.startswith("/api/"):
            self.answer(200, json.dumps(self.description()).encode(), {"Content-Type": "application/json"})
        elif not file.is_file():
            self.answer(404, b"", {"X-Error-Code": "EntryNotFound"})
        else:
            self.send_file(file)

    def description(self) -> dict[str, Any]:
        files = filter(Path.is_file, self.directory.rglob("*"))
        return {"id": REPOSITORY, "sha": self.commit, "siblings": [self.entry(path) for path in files]}

    def entry(self, path: Path) -> dict[str, Any]:
        content = path.read_bytes()
        large = {"sha256": hashlib.sha256(content).hexdigest(), "size": len(content), "pointerSize": 134}
        name = path.relative_to(self.directory).as_posix()
        return {"rfilename": name, "size": len(content), "blobId": "0", "lfs": large}

    def send_file(self, path: Path) -> None:
        content = path.read_bytes()
        requested = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        start = int(requested[1]) if requested and self.hub.sends_parts else 0
        if self.command == "GET":
            self.hub.requests.append(f"{path.name} {start}")
        if requested is None:
            self.answer(200, content, {"ETag": f'"{hashlib.sha256(content).hexdigest()}"'})
            return
        self.hub.ranges.append(requested[0])
        end = min(int(requested[2]) + 1, len(content)) if requested[2] and self.hub.sends_parts else len(content)
        part = {"Content-Range": f"bytes {start}-{end - 1}/{len(content)}"}
        self.answer(206 if self.hub.sends_parts else 200, content[start:end], part)

    def answer(self, status: int, content: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(content)), "X-Repo-Commit": self.commit}.items():
            self.send_header(name, value)
        self.end_headers()
        if "Content-Range" in headers:
            content = content[: self.hub.tears.pop(0)] if self.hub.tears else content
        if self.command == "GET":
            self.wfile.write(content)
        self.close_connection = True

    def log_message(self, format: str, *args: Any) -> None:
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 32  # samples are requested in parallel

    def handle_error(self, *_: Any) -> None:
        """The client may have heard enough."""


@contextmanager
def serving(directory: Path, home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """The hub at an address of this machine, and `home` for HF_HOME, as the environment would say it to a new process."""
    hub = Hub(directory)
    with _Server(("127.0.0.1", 0), type("HandlerOfOne", (Handler,), {"hub": hub})) as server:
        address = f"http://127.0.0.1:{server.server_address[1]}"
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}")
        monkeypatch.setattr(hf_api.api, "endpoint", address)
        monkeypatch.setattr(constants, "HF_HOME", str(home))
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(home / "hub"))
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield hub
        finally:
            close_session()
            server.shutdown()
            thread.join()
