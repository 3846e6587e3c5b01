"""A loopback HTTPS server that stands in for GitHub's release API, and archives in the layout of llama.cpp's releases."""

import datetime
import hashlib
import io
import ipaddress
import json
import ssl
import stat
import tarfile
import threading
import zipfile
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dsd_engine.llama_cpp.native.installed_build import RELEASE_TAGS

TAG = RELEASE_TAGS[0]
CPU = f"llama-{TAG}-bin-ubuntu-x64.tar.gz"
VULKAN = f"llama-{TAG}-bin-ubuntu-vulkan-x64.tar.gz"
METAL = f"llama-{TAG}-bin-macos-arm64.tar.gz"
CUDA = f"llama-{TAG}-bin-ubuntu-cuda-12.8-x64.tar.gz"
CUDART = f"cudart-{CUDA}"


def tar_of(members, folder=f"llama-{TAG}/", compression=1):
    """Pack `members`, which maps a path to a file's bytes or to a symbolic link's target."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=compression) as archive:
        for path, content in members.items():
            entry = tarfile.TarInfo(folder + path)
            if isinstance(content, str):
                entry.type, entry.linkname, content = tarfile.SYMTYPE, content, b""
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def zip_of(members):
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for path, content in members.items():
            entry = zipfile.ZipInfo(path)
            entry.external_attr = (stat.S_IFLNK if isinstance(content, str) else stat.S_IFREG) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return packed.getvalue()


class ReleaseServer(ThreadingHTTPServer):
    """Lists `archives` with their true sizes and digests. Like GitHub, it redirects each download."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), _Handler)
        certificate = _certificate(folder)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = self.storage_url = f"https://127.0.0.1:{self.server_port}"
        self.environment = {"DSD_RELEASES": f"{self.url}/tags", "SSL_CERT_FILE": str(certificate), "no_proxy": "*"}
        self.archives = {}
        self.source = b""
        self.listed = []
        """The tags for which the API has been asked."""
        self.in_transit = lambda body: body
        """Changes an archive after its Content-Length was sent."""
        self.status = 200
        self.missing = set()
        """The tags and the listed archives that answer with HTTP 404."""
        self.downloads = []

    def listing(self, tag):
        assets = [
            {
                "name": name,
                "size": len(body),
                "digest": f"sha256:{hashlib.sha256(body).hexdigest()}",
                "browser_download_url": f"{self.url}/download/{name}",
            }
            for name, body in self.archives.items()
            if tag in name or name.startswith("cudart-llama-bin-win")
        ]
        return json.dumps({"tag_name": tag, "assets": assets, "tarball_url": f"{self.url}/source/{tag}"}).encode()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server, (_, route, *_, name) = self.server, self.path.split("/")
        if route == "tags":
            server.listed.append(name)
            body = server.listing(name)
        elif route == "storage":
            body = server.archives[name]
        else:
            body = server.source if route == "source" else b""
        self.send_response(404 if name in server.missing else 302 if route == "download" else server.status)
        self.send_header("Location", f"{server.storage_url}/storage/{name}")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if route == "storage":
            server.downloads.append(name)
            body = server.in_transit(body)
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass


@contextmanager
def release_server(folder):
    with ReleaseServer(folder) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def _certificate(folder):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name, day = x509.Name.from_rfc4514_string("CN=releases"), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path = folder / "server.pem"
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem) + private)
    return path
