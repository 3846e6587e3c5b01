"""Serves the web UI's static files with a content security policy."""

import base64
import hashlib
from importlib.resources import files

from fastapi import APIRouter, Request, Response

TYPES = {
    "css": "text/css",
    "js": "text/javascript",
    "mjs": "text/javascript",
    "svg": "image/svg+xml",
    "txt": "text/plain",
    "woff2": "font/woff2",
}
ADD_SLASH = b'if (!location.pathname.endsWith("/")) location.replace(location.href.replace(/[?#]|$/, "/$&"));'
"""The one inline script of index.html. It cannot be a file, since no relative URL resolves before it has run."""
POLICY = "; ".join(
    [
        "default-src 'none'",
        f"script-src 'self' 'sha256-{base64.b64encode(hashlib.sha256(ADD_SLASH).digest()).decode()}'",
        "style-src 'self'",
        "img-src 'self' blob:",
        "font-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types markdown",
    ]
)
"""The web UI's content security policy. It forbids external and other inline resources, so model output cannot run."""
HEADERS = {"Content-Security-Policy": POLICY, "Cache-Control": "no-cache", "X-DNS-Prefetch-Control": "off"}
"""DNS prefetching is off because it would report the host names in an answer's links without a click."""


def routes() -> APIRouter:
    """Return the routes of the web UI's static files. They need no API key, but the UI's API calls do."""
    router = APIRouter(include_in_schema=False)
    directory = files("dsd_client.gateway") / "static"
    vendor = directory / "vendor"
    for prefix, folder in (("/page", directory), ("/page/vendor", vendor), ("/page/vendor/fonts", vendor / "fonts")):
        for file in folder.iterdir():
            if media_type := TYPES.get(file.name.rpartition(".")[2]):
                _serve(router, f"{prefix}/{file.name}", file.read_bytes(), media_type)
    index = (directory / "index.html").read_bytes()

    @router.get("/", response_class=Response)
    async def root(request: Request) -> Response:
        """Return the page to a browser, and to other callers the sentence by which apps recognise Ollama's API."""
        is_browser = "text/html" in request.headers.get("accept", "").lower()
        content, media_type = (index, "text/html") if is_browser else (b"Ollama is running", "text/plain")
        return Response(content, media_type=media_type, headers=HEADERS | {"Vary": "Accept"})

    return router


def _serve(router: APIRouter, path: str, content: bytes, media_type: str) -> None:
    @router.get(path, response_class=Response)
    async def file() -> Response:
        return Response(content, media_type=media_type, headers=HEADERS)
