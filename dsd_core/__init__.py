"""Code shared by nodes and clients."""

from dsd_core.old_names import OldNames

OldNames.install()
