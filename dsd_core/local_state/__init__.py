"""What the programs of one machine tell each other through the data directory."""
