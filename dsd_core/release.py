"""The release of DSD, and the protocol that it speaks."""

RELEASE = "0.14.0"
"""The version of pyproject.toml. It is not read from the package's metadata, which is stale in a checkout after `git pull`."""

PROTOCOL_VERSION = 10
"""All machines of a swarm speak this protocol. A change of the wire that is not safe to ignore raises it, with no fallback."""
