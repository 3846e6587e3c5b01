"""HTTPS downloads that trust the operating system's certificates and follow its proxy settings."""

import hashlib
import http.client
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import truststore

from dsd_node.gpu_setup.errors import DownloadFailed, NotPublished
from dsd_node.gpu_setup.release import Asset, parse_assets

TIMEOUT_SECONDS = 30.0
"""The longest wait for a connection, or for more bytes."""
CHUNK_BYTES = 1 << 18
MAX_RELEASE_BYTES = 8 << 20
"""The limit on a release's description, which normally has 100 kB."""


def fetch_assets(url: str) -> dict[str, Asset]:
    """Return the files of the release that `url` describes, by name. Raises NotPublished or DownloadFailed."""
    return parse_assets(b"".join(_chunks(url, MAX_RELEASE_BYTES)))


def download(asset: Asset, path: Path, advance: Callable[[int], None]) -> None:
    """Write an asset to `path`, calling `advance` with each chunk's size.

    Raises NotPublished, DownloadFailed, or OSError for the disk.
    """
    digest, size = hashlib.sha256(), 0
    with path.open("wb") as file:
        for chunk in _chunks(asset.url, asset.size):
            digest.update(chunk)
            size += file.write(chunk)
            advance(len(chunk))
    if size < asset.size:
        raise DownloadFailed(f"{asset.name} ended after {size} of {asset.size} bytes", "try again")
    if digest.hexdigest() != asset.sha256:
        raise DownloadFailed(f"{asset.name} does not match its published SHA-256", "try again, or from another network")


def _chunks(url: str, max_bytes: int) -> Iterator[bytes]:
    """Yield a response's body. Every network error becomes DownloadFailed, so that the caller's OSError is the disk's."""
    try:
        request = urllib.request.Request(url, headers={"User-Agent": "dsd"})
        with closing(_opener().open(request, timeout=TIMEOUT_SECONDS)) as response:
            while chunk := response.read(CHUNK_BYTES):
                if (max_bytes := max_bytes - len(chunk)) < 0:
                    raise DownloadFailed(f"{url} is larger than expected", "try again, or from another network")
                yield chunk
    except urllib.error.HTTPError as error:
        error.close()
        if error.code == 404:
            raise NotPublished(f"{url} does not exist") from None
        # GitHub allows an address 60 API requests an hour, and the users of a VPN share theirs.
        advice = "try again in an hour, or without a VPN" if error.code in (403, 429) else "try again later"
        raise DownloadFailed(f"{url} answered with HTTP {error.code}", advice) from None
    except (OSError, ValueError, http.client.HTTPException) as error:
        reason = error.reason if isinstance(error, urllib.error.URLError) else error
        raise DownloadFailed(f"cannot download {url} ({reason})", "check the network, and try again") from None


class _HttpsOnly(urllib.request.BaseHandler):
    """Refuses other schemes, also after a redirect."""

    def default_open(self, request: urllib.request.Request) -> None:
        if request.type != "https":
            raise DownloadFailed(f"{request.full_url} is not an HTTPS address", "check --releases")


def _opener() -> urllib.request.OpenerDirector:
    context = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    return urllib.request.build_opener(_HttpsOnly, urllib.request.HTTPSHandler(context=context))
