"""The store of chats that the terminal and the web page share. Start at store.py."""
