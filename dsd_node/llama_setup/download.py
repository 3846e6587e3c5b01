"""HTTPS downloads that trust the operating system's certificates and follow its proxy settings."""

import hashlib
import ssl
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import truststore

from dsd_engine.weights.hub.http import NetworkError, Obstacle, client, httpx
from dsd_node.llama_setup.errors import DownloadFailed, NotPublished, WrongContent
from dsd_node.llama_setup.release import Asset, parse_assets

TIMEOUT_SECONDS = 30.0
"""The longest wait for a connection, or for more bytes."""
MAX_RELEASE_BYTES = 8 << 20
"""The limit on a release's description, which normally has 100 kB."""


def fetch_assets(url: str) -> dict[str, Asset]:
    """Return the files of the release that `url` describes, by name. Raises NotPublished or DownloadFailed."""
    return parse_assets(fetch(url, MAX_RELEASE_BYTES))


def fetch(url: str, max_bytes: int, token: str = "") -> bytes:
    """Return a response's body. A redirect to another host drops `token`. Raises NotPublished or DownloadFailed."""
    return b"".join(_chunks(url, max_bytes, token))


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
        raise WrongContent(f"{asset.name} ended after {size} of {asset.size} bytes", "try again")
    if digest.hexdigest() != asset.sha256:
        raise WrongContent(f"{asset.name} does not match its published SHA-256", "try again, or from another network")


def _chunks(url: str, max_bytes: int, token: str = "") -> Iterator[bytes]:
    """Yield a response's body. Every network error becomes DownloadFailed, so that the caller's OSError is the disk's."""
    headers = {"User-Agent": "dsd", "Accept-Encoding": "identity"}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    try:
        with (
            client(_require_https, truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)) as http,
            http.stream("GET", url, headers=headers, timeout=TIMEOUT_SECONDS) as response,
        ):
            if (status := response.status_code) == 404:
                raise NotPublished(f"{url} does not exist")
            if not response.is_success:
                # GitHub allows an address 60 API requests an hour, and the users of a VPN share theirs.
                advice = "try again in an hour, or without a VPN" if status in (403, 429) else "try again later"
                raise DownloadFailed(f"{url} answered with HTTP {status}", advice)
            with suppress(httpx.RemoteProtocolError):  # The callers notice a body that ends too soon.
                for chunk in response.iter_raw():
                    if (max_bytes := max_bytes - len(chunk)) < 0:
                        raise WrongContent(f"{url} is larger than expected", "try again, or from another network")
                    yield chunk
    except Obstacle as error:
        raise DownloadFailed(error.args[0].after(f"cannot download {url}")) from None
    except (OSError, ValueError, NetworkError, httpx.InvalidURL) as error:
        raise DownloadFailed(f"cannot download {url} ({error})", "check the network, and try again") from None


def _require_https(request: Any) -> None:
    """Refuse other schemes, also after a redirect."""
    if request.url.scheme != "https":
        raise DownloadFailed(f"{request.url} is not an HTTPS address", "check --releases")
