"""The store of chats that the terminal and the web page share, in SQLite.

Start at `store.py`, which holds one person's chats. `records.py` says what a chat consists of, `schema.py` has the tables,
`database.py` the transactions, `writers.py` knows who is writing an answer, and `sealing.py` encrypts the chats of guests.
docs/FORMATS.md lists the stored format.
"""
