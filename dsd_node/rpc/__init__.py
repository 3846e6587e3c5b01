"""The node's gRPC services, and the interceptor that admits calls."""
