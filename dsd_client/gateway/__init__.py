"""An OpenAI-compatible HTTP API and a web UI in front of the swarm."""
