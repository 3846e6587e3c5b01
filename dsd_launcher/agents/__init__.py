"""`dsd launch`: runs an installed coding agent on this swarm."""
