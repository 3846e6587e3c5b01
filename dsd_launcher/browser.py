"""Opens the page in the user's browser, and keeps the owner's key off its command line, which every local user can read."""

import os
import sys
import threading
import webbrowser
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import StorageFull, UsageError
from dsd_core.network.access.owner_key import write_redirect
from dsd_launcher.home import Home

SNAP_BROWSERS = ("firefox", "chromium")


def open_page(home: Home, url: str, owners_link: str | None, wait_seconds: float = 0.0) -> None:
    """Open the page if there is a desktop. Some browsers block their caller, hence the thread."""
    has_desktop = any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))
    if has_desktop or sys.platform != "linux":  # Otherwise a text browser would take over the terminal.
        address = (owners_link and _redirect_to(home, owners_link)) or url
        opening = threading.Thread(target=webbrowser.open, args=(address,), name="browser", daemon=True)
        opening.start()
        opening.join(wait_seconds)


def _redirect_to(home: Home, link: str) -> str | None:
    """Return the URL of a private file that redirects to `link`, or None if the browser could read no such file."""
    with suppress(StorageFull, UsageError):
        if directory := _directory_for_browser(home):
            return write_redirect(directory, link).as_uri()
    return None


def _directory_for_browser(home: Home) -> Path | None:
    """A snap reads no hidden folder but its own, which other snaps cannot read. Windows' browsers open no path of WSL."""
    folders = (Path(os.path.expanduser("~/snap"), name, "common") for name in SNAP_BROWSERS)
    snaps = [folder for folder in folders if os.path.isdir(folder)]
    if "WSL_DISTRO_NAME" in os.environ or len(snaps) > 1:
        return None
    return snaps[0] / "dsd" if snaps else home.directory
