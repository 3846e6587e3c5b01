"""The HTTP client of all downloads. It follows the proxy settings, and names a proxy or certificate that is in the way."""

import importlib
import ssl
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from huggingface_hub import errors, set_client_factory

from dsd_core.errors import ErrorText
from dsd_core.system.proxies import proxy_for, without_credentials
from dsd_engine.weights.hub.repository import one_line

NetworkError: type[Exception] = errors.HTTPError  # type: ignore[attr-defined]
"""The base exception of the HTTP library that the installed huggingface_hub uses."""
httpx: Any = importlib.import_module(NetworkError.__module__.partition(".")[0])
"""The HTTP library of huggingface_hub: httpx, or httpx2."""


class Obstacle(httpx.ConnectError):  # type: ignore[misc]
    """A proxy or a certificate has stopped a request. Its only argument is an ErrorText without passwords."""


def client(hook: Any, verify: ssl.SSLContext | bool = True) -> Any:
    """Return an httpx client that follows redirects, and calls `hook` with each request before it is sent."""
    return httpx.Client(transport=_Transport(verify), event_hooks={"request": [hook]}, follow_redirects=True, timeout=None)


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that led to it."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


class _Transport(httpx.BaseTransport):  # type: ignore[misc]
    """Chooses a proxy for each request. httpx sets up all of them at once, and so fails on one that is never used."""

    def __init__(self, verify: ssl.SSLContext | bool) -> None:
        self._verify = verify
        self._by_proxy: dict[str | None, Any] = {}

    def handle_request(self, request: Any) -> Any:
        variable, proxy = proxy_for(str(request.url)) or ("", None)
        transport = self._by_proxy.get(proxy) or self._by_proxy.setdefault(proxy, self._open(variable, proxy))
        try:
            return transport.handle_request(request)
        except Exception as error:  # httpx passes on the errors of socksio as they are.
            if refused := next((each for each in causes(error) if isinstance(each, ssl.SSLCertVerificationError)), None):
                cause = f"the certificate of {request.url.host} is not trusted ({one_line(refused)})"
                raise Obstacle(ErrorText(cause, "if your network has its own, set SSL_CERT_FILE to its PEM file")) from None
            if proxy is None or isinstance(error, httpx.LocalProtocolError):
                raise
            cause = f"{request.url.host} cannot be reached through the proxy {proxy} ({one_line(error)})"
            raise Obstacle(ErrorText(without_credentials(cause), f"check the proxy and {variable}")) from None

    def close(self) -> None:
        for transport in list(self._by_proxy.values()):
            transport.close()

    def _open(self, variable: str, proxy: str | None) -> Any:
        try:
            return httpx.HTTPTransport(verify=self._verify, proxy=proxy)
        except OSError as error:
            text = ErrorText(f"the certificates cannot be read ({one_line(error)})", "correct SSL_CERT_FILE")
        except (ValueError, httpx.InvalidURL):  # Their text may quote a part of the password.
            form = "http://HOST:PORT or socks5://HOST:PORT, with the signs of a password percent-encoded"
            text = ErrorText(f"the proxy in {variable} is malformed or of an unsupported kind", f"write it as {form}")
        raise Obstacle(text)


with suppress(AttributeError):  # These names are private. A release without them keeps its own client.
    _http = importlib.import_module(set_client_factory.__module__)
    if _http._GLOBAL_CLIENT_FACTORY is _http.default_client_factory:  # A program that uses the SDK may have set its own.
        set_client_factory(partial(client, _http.hf_request_event_hook))
