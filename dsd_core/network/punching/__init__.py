"""TCP hole punching: direct connections to a node behind NAT. TLS stays end to end.

    caller                          relay                           node
      -- "DSD2", hash of the name -->
                                      ------- ticket (gRPC) -------->
                                      <------ new connection, ticket
      <-- the node's public address --+-- the caller's public address ->
      ---- SYN, from the same port -----><----- SYN, from the same port
      ---- greeting ------------------------------------------------>
      <--------------------------------------------------- welcome --
      <======================= TLS, without the relay ==============>

The relay answers both at the same moment. Its distances to them differ by less than their own distance, so each SYN leaves its
router before the other arrives there. That also gets past routers which answer an unexpected SYN with a reset.

Start at `puncher.py`, which does the simultaneous open. `punched_path.py` hands the socket to gRPC, and `guard.py` bounds what
a relay or a peer can make this process dial. The relay's side is `dsd_node/relay/server.py`.
"""
