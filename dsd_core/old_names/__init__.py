"""Keep the module paths, names and keyword arguments of released versions working, so that no other module mentions them."""

from dsd_core.old_names.finder import Function, OldNames, old_keywords
from dsd_core.old_names.modules import MODULES
from dsd_core.old_names.names import NAMES

__all__ = ["MODULES", "NAMES", "Function", "OldNames", "old_keywords"]
