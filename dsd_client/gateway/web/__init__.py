"""The web UI: its static files, and the routes behind the owner's controls."""
