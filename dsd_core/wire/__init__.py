"""The wire format: generated stubs, and the codec between them and the core's types."""

from dsd_core.wire.versions import Versions

PROTOCOL_VERSION = 2
"""The newest version of the protocol, which we speak. 2 brought grammars, and penalties and biases that 1 has no word for."""

VERSIONS = Versions(oldest=1, newest=PROTOCOL_VERSION)
"""What this release speaks."""
