"""The errors of the store of chats. A full disk raises `dsd_core.errors.StorageFull`."""

from dsd_core.errors import DsdError, Fault, StorageFull, UsageError


class ChatNotFound(UsageError):
    """This person has no such chat or turn. It may just have been deleted."""


class ChatConflict(DsdError):
    """A chat's state does not allow a change, as after one in another tab or terminal."""

    fault = Fault.USER


class QuotaExceeded(StorageFull):
    """A guest's chats, or those of all guests together, have reached their bound."""


class StoreUnavailable(DsdError):
    """The store is damaged, locked, unwritable or from a later release."""


class StoreUnwritable(StoreUnavailable):
    """The system refuses to open or write the store, as on a read-only disk or beyond a quota."""


class ChatDamaged(StoreUnavailable):
    """A record of one chat is damaged. The other chats may be sound."""
