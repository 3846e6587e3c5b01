"""`dsd up` beside llama-server with RPC, with real weights on two machines that each have their own cores."""
