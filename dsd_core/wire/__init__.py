"""The wire format: generated stubs, and the codec between them and the core's types."""

from dsd_core.wire.versions import Versions

PROTOCOL_VERSION = 8
"""The newest supported protocol version.

Version 2 added grammars, min-p, logit bias and more penalties, 3 compressed activations, 4 prompt log-probabilities, 5
grammars that match tokens such as `<html>` as text, 6 images, 7 rotated activations with a format per hop, and 8 a window for
penalties.
"""

PENALTY_WINDOW_PROTOCOL = 8

VERSIONS = Versions(oldest=1, newest=PROTOCOL_VERSION)
"""The range of protocol versions that this release supports."""
