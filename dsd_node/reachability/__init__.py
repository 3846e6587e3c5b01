"""NAT traversal: dial-back tests, UPnP port mapping, and the fallback to a relay."""
