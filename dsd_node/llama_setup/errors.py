"""The failures of `dsd-node setup`. None changes the installed build."""

from dsd_core.errors import DsdError, UsageError


class DownloadFailed(DsdError):
    """A release's list of archives, or an archive, is unreachable, damaged or unsafe."""


class WrongContent(DownloadFailed):
    """A download has another size or checksum than expected."""


class BuildUnusable(DsdError):
    """A backend has no build that works on this machine, though another backend may. The message is only the cause."""


class BuildFaulty(BuildUnusable):
    """A build has crashed or computed wrong results in its self-test. That of another release may work."""


class GlibcTooOld(BuildUnusable):
    """A backend's archives cannot be loaded on this distribution. The error has its own remedy, since no driver helps."""


class NoArchiveLoads(GlibcTooOld):
    """The distribution is too old for the archives of every backend, so trying another is in vain."""


class Unattended(UsageError):
    """A large download needs consent, and there is no terminal to ask for it."""

    code = UsageError.code


class Declined(DsdError):
    """The user has refused a download. That is no failure of the command."""


class NotPublished(BuildUnusable):
    """A release, or one of its archives, does not exist. Another release may have it."""
