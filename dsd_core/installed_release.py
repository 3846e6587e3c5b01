"""The release, for `dsd up`."""

from dsd_core.release import RELEASE


def installed_release() -> str:
    return RELEASE
