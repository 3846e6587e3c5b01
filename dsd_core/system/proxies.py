"""The proxies that the environment or the operating system names, and their passwords."""

import os
import re
from contextlib import suppress
from fnmatch import fnmatch
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

_URL_CREDENTIALS = re.compile(r"(https?://)[^/@\s]+@")


def proxy_for(url: str) -> tuple[str, str] | None:
    """Return the variable and the URL of the proxy for `url`, or None if it is reached directly."""
    proxies, parts = getproxies(), urlsplit(url)
    kind = parts.scheme if parts.scheme in proxies else "all"
    exempt = proxies.get("no", "").lower().split(",")
    if kind not in proxies or proxy_bypass(parts.netloc) or any(_covers(each.strip(), parts.hostname or "") for each in exempt):
        return None
    proxy = _with_socks_version(proxies[kind].strip())
    return f"{kind.upper()}_PROXY", proxy if "://" in proxy else f"http://{proxy}"


def environment_for_tools() -> dict[str, str]:
    """Return the environment for git and uv, which would read `socks://` as SOCKS 4 or not at all."""
    return {name: _with_socks_version(text) if name.lower().endswith("_proxy") else text for name, text in os.environ.items()}


def without_credentials(text: str) -> str:
    """Remove user names and passwords from the URLs in a text, and those of proxies however they are spelled."""
    for proxy in getproxies().values():
        if credentials := proxy.rpartition("@")[0].split("://", 1)[-1]:
            text = text.replace(f"{credentials}@", "")
    return _URL_CREDENTIALS.sub(r"\1", text)


def _with_socks_version(proxy: str) -> str:
    """Read `socks://`, as Linux desktops write it, as SOCKS 5 with names resolved by the proxy."""
    return re.sub("(?i)^socks://", "socks5h://", proxy)


def _covers(entry: str, host: str) -> bool:
    """Return whether an entry of NO_PROXY covers a host as a network, a pattern or a URL. urllib knows none of these."""
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry, strict=False)
    return fnmatch(host, entry.rpartition("://")[2])
