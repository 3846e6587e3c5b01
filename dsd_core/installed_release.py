"""The release of DSD that this process runs."""

from functools import cache
from importlib.metadata import PackageNotFoundError, version


@cache
def installed_release() -> str:
    """Return the release, or "" in a source tree that was never installed. An upgrade after the first call changes nothing."""
    try:
        return version("dsd")
    except PackageNotFoundError:
        return ""
