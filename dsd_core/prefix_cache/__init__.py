"""The pure rules of prefix caching, for stages and clients: what is reused, what is evicted, and why a prompt missed."""
