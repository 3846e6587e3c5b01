"""The worker's side of its links to other workers. The backend's `link/__init__.py` shows both sides."""
