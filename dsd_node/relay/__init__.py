"""Relays, which connect callers to nodes behind NAT. TLS stays end to end.

    caller                          relay                           node
                                      <------ Register (gRPC) -------
      -- ClientHello, SNI = node --->
                                      ------- ticket --------------->
                                      <------ new connection, ticket
      <========================= bytes are copied ==================>

Start at `server.py`, which is the relay, and then read `client.py`, the relayed node's side. `survey.py` finds nearby relays.
The bytes are copied by `dsd_core/network/relaying/`.
"""
