"""Relays, which connect callers to nodes behind NAT. TLS stays end to end.

    caller                          relay                           node
                                      <------ Register (gRPC) -------
      -- ClientHello, SNI = node --->
                                      ------- ticket --------------->
                                      <------ new connection, ticket
      <========================= bytes are copied ==================>
"""
