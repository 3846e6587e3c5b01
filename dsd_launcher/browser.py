"""Opens the page in the user's browser, and keeps the owner's key off its command line, which every local user can read."""

import os
import sys
import threading
import webbrowser
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import StorageFull, UsageError
from dsd_core.network.access.owner_key import owners_link, write_redirect
from dsd_launcher.home import Home

SNAP_BROWSERS = ("firefox", "chromium")


def open_page(home: Home, url: str, wait_seconds: float = 0.0) -> None:
    """Open the page if there is a desktop. Some browsers block their caller, hence the thread."""
    has_desktop = any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))
    if has_desktop or sys.platform != "linux":  # Otherwise a text browser would take over the terminal.
        opening = threading.Thread(target=webbrowser.open, args=(_address_to_open(home, url),), name="browser", daemon=True)
        opening.start()
        opening.join(wait_seconds)


def _address_to_open(home: Home, url: str) -> str:
    """Return a private file that redirects to the owner's link, or else `url`, whose page can do all but manage members."""
    with suppress(StorageFull, UsageError):
        if not _is_browser_confined():
            return write_redirect(home.directory, owners_link(url, home.owner_key())).as_uri()
    return url


def _is_browser_confined() -> bool:
    """Return whether the browser may be unable to read the file: a snap sees no hidden folder, and Windows no path of WSL."""
    snaps = Path(os.path.expanduser("~/snap"))
    return "WSL_DISTRO_NAME" in os.environ or any(os.path.isdir(snaps / name) for name in SNAP_BROWSERS)
