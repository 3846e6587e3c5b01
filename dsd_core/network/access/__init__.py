"""Who may use or serve a swarm: its secret, signed records, and the founder's invitations and revocations."""
