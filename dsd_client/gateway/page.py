"""Serves the web UI's static files with a content security policy."""

from importlib.resources import files

from fastapi import APIRouter, Response

TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
POLICY = "; ".join(
    [
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
    ]
)
"""The web UI's content security policy. It forbids external and inline resources, so model output cannot run as code."""
HEADERS = {"Content-Security-Policy": POLICY, "Cache-Control": "no-cache"}


def routes() -> APIRouter:
    """Return the routes of the web UI's static files. They need no API key, but the UI's API calls do."""
    router = APIRouter(include_in_schema=False)
    directory = files("dsd_client.gateway") / "static"
    for file in directory.iterdir():
        _serve(router, file.name, file.read_bytes())
    return router


def _serve(router: APIRouter, name: str, content: bytes) -> None:
    path = "/" if name == "index.html" else f"/page/{name}"
    media_type = TYPES[name.rpartition(".")[2]]

    @router.get(path, response_class=Response)
    async def file() -> Response:
        return Response(content, media_type=media_type, headers=HEADERS)
